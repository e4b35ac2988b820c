"""The inbox reassembles parameters and ignores repeated, foreign and out-of-order messages."""

import operator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from backupsync.protocol.wire.messages import (
    AbortEvaluation,
    Assign,
    Evaluate,
    Outcome,
    Parameters,
    Stale,
    Verdict,
)
from backupsync.protocol.wire.schema import chunks
from backupsync_worker.connection.inbox import Inbox, Section

TOTAL = 100


def part(iteration, offset, size, total=TOTAL, epoch=1):
    return Parameters(epoch, iteration, "moving", offset, total), bytes([iteration % 256]) * size


def assign(iteration, ticket, to_the_end=False, epoch=1):
    return Assign(epoch, iteration, ticket, (), to_the_end)


def inbox():
    return Inbox(1, TOTAL, 0)


def test_chunks_are_kept_without_a_copy():
    section, chunks_sent = Section(TOTAL), [memoryview(bytes(size)) for size in (60, 40)]
    for offset, chunk in zip((0, 60), chunks_sent, strict=True):
        section.take(part(3, offset, 0)[0], chunk)
    assert all(map(operator.is_, section.parts_of(3), chunks_sent))


@given(st.integers(1, TOTAL))
def test_a_section_is_complete_exactly_when_its_last_byte_arrives(size):
    box = inbox()
    for offset, length in chunks(TOTAL, size):
        assert box.holds == -1
        box.take(*part(2, offset, length))
    assert box.holds == 2
    assert b"".join(box.section("moving", 2)) == b"\2" * TOTAL


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 120), st.integers(0, 120)), max_size=30))
def test_no_sequence_of_chunks_yields_a_section_mixed_of_two_iterations(sequence):
    box = inbox()
    for iteration, offset, size in sequence:
        box.take(*part(iteration, offset, size))
        if (held := box.section("moving", box.holds)) is not None:
            assert b"".join(held) == bytes([box.holds]) * TOTAL


def test_an_incoming_version_invalidates_the_previous_one():
    box = inbox()
    box.take(*part(1, 0, TOTAL))
    box.take(*part(2, 0, 50))
    assert box.holds == -1
    box.take(*part(2, 50, 50))
    assert box.holds == 2


def test_sections_of_another_size_or_epoch_are_ignored():
    box = inbox()
    box.take(*part(1, 0, TOTAL, total=TOTAL + 1))
    box.take(*part(1, 0, TOTAL, epoch=2))
    assert box.holds == -1


def test_an_empty_section_is_never_awaited():
    assert inbox().frozen() is None


def test_the_newest_assignment_counts_and_a_repeated_one_does_not():
    box = inbox()
    box.take(assign(1, 4), None)
    box.take(assign(2, 5), None)
    assert box.begin().ticket == 5
    box.take(assign(2, 5), None)
    assert box.assign is None
    box.take(assign(2, 6), None)
    assert box.assign.ticket == 6


@pytest.mark.parametrize("outcome", ["refused", "accepted"])
def test_a_refused_ticket_may_be_assigned_again(outcome):
    box = inbox()
    box.take(assign(1, 7), None)
    box.begin()
    box.take(Verdict(1, 7, Outcome(outcome)), None)
    box.take(assign(1, 7), None)
    assert (box.assign is not None) == (outcome == "refused")


def test_an_assignment_of_another_epoch_is_ignored():
    box = inbox()
    box.take(assign(1, 4, epoch=2), None)
    assert box.assign is None


def test_iterations_up_to_the_named_one_are_stale_unless_marked_to_the_end():
    box = inbox()
    box.take(Stale(3), None)
    box.take(Stale(1), None)
    assert [box.is_stale(assign(i, 0)) for i in (2, 3, 4)] == [True, True, False]
    assert not box.is_stale(assign(2, 0, to_the_end=True))


def test_a_cancelled_evaluation_is_dropped_and_a_later_one_is_kept():
    box = inbox()
    box.take(Evaluate(4, averaged=True), None)
    box.take(AbortEvaluation(4), None)
    assert box.evaluate is None
    box.take(Evaluate(5, averaged=True), None)
    box.take(AbortEvaluation(4), None)
    assert box.evaluate is not None


def test_a_cancelled_evaluation_may_be_requested_again():
    box = inbox()
    for message in (Evaluate(7, averaged=False), AbortEvaluation(7), Evaluate(7, averaged=False)):
        box.take(message, None)
    assert box.evaluate is not None
    assert box.aborted_iteration < 7


def test_a_ticket_whose_gradient_was_a_duplicate_can_be_assigned_again_in_its_iteration():
    box = inbox()
    box.take(assign(3, 7), None)
    box.begin()
    box.take(Verdict(3, 7, Outcome.DROPPED), None)
    box.take(assign(3, 7), None)
    assert box.assign == assign(3, 7)


@pytest.mark.parametrize("is_share", [False, True])
def test_only_the_examples_of_a_refused_share_are_tried_again(is_share):
    box = inbox()
    box.take(Assign(1, 3, 7, (), False, batches=(7, 8)) if is_share else assign(3, 7), None)
    box.begin()
    assert box.is_tried_again(Verdict(3, 7, Outcome.REFUSED)) == is_share
