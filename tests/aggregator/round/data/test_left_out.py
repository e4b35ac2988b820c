"""A job leaves out unreadable and skipped mini-batches, but not without end."""

import pytest
from message_facts import mentions

from backupsync.protocol.wire.messages import SKIPPED_BATCH
from backupsync_aggregator.round import Origin, events

from ..round_dsl import Job, member

UNREADABLE = "dataset[7] raised OSError: truncated"


def give_up(job, why, count):
    """Let worker 0 give up this many different mini-batches."""
    for _ in range(count):
        ticket = job.assignments[member(0)].ticket
        while job.assignments[member(0)].ticket == ticket and job.round.phase == "Training":
            job.on(events.BatchAbandoned(member(0), job.round.iteration, ticket, unreadable=why))
            job.ready(0)


def test_a_new_job_fails_at_its_tenth_skip_and_tries_them_again_when_it_resumes():
    job = Job(1).start()
    give_up(job, SKIPPED_BATCH, 9)
    assert job.round.phase == "Training"
    give_up(job, SKIPPED_BATCH, 1)
    assert job.emitted.finish == ("Failed", "NothingTrained")
    assert job.round.given_up.declined == tuple(range(10))


def test_a_job_that_has_trained_fails_only_after_100_skips_in_a_row():
    job = Job(1, origin=Origin(iteration=5, next_ticket=5)).start()
    give_up(job, SKIPPED_BATCH, 99)
    job.push(0)
    give_up(job, SKIPPED_BATCH, 99)
    assert job.round.phase == "Training"
    give_up(job, SKIPPED_BATCH, 1)
    assert mentions(job.round.message, "100 mini-batches in a row", "`return`")


@pytest.mark.parametrize(("left_out", "phase"), [(99, "Training"), (100, "Failed")])
def test_a_job_fails_after_100_unreadable_mini_batches_in_a_row(left_out, phase):
    job = Job(1).start()
    while len(job.round.given_up.skipped) < left_out:
        give_up(job, UNREADABLE, 1)
    assert job.round.phase == phase
    assert (UNREADABLE in job.round.message) == (phase == "Failed")
