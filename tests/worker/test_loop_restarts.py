"""Leaving the training loop and starting it again, during the job and after it has ended."""

import contextlib
import random

import numpy as np
import pytest
import torch

from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import Abandoned, Ready, Stale
from backupsync.runtime.exit_codes import Exit

from .line_training import TRAINING, finish, line_data, square


def pushes(session, model):
    session.push(square(model, session.batch()))


@pytest.mark.parametrize("accumulate", [1, 2])
def test_an_unpushed_ticket_is_returned_and_may_be_assigned_again(aggregator, start, line, accumulate):
    def body(session):
        session.attach(line, line_data())
        for _ in session:
            break
        for _ in session:
            pushes(session, line)

    worker = start({"training": TRAINING | {"accumulate": accumulate}}, model=line, body=body)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 3)
    assert aggregator.receive(Abandoned).ticket == 3
    aggregator.receive(Ready)
    aggregator.assign(0, 3)
    commit, gradient = aggregator.gradient()
    aggregator.assign(0, 4)
    aggregator.gradient()
    aggregator.assign(0, 3)
    again, same = aggregator.gradient()
    assert (commit.ticket, commit.examples) == (again.ticket, again.examples) == (3, 4)
    assert gradient == same
    finish(aggregator, worker)


@pytest.mark.parametrize("takes", [False, True])
def test_a_partly_pushed_ticket_continues_in_the_next_loop(aggregator, start, line, takes):
    def body(session):
        session.attach(line, line_data())
        first = iter(session)
        next(first)
        pushes(session, line)
        if takes:
            next(first)
            session.batch()
        for _ in session:
            first.close()
            pushes(session, line)

    worker = start({"training": TRAINING | {"accumulate": 2}}, model=line, body=body)
    aggregator.welcome()
    broken, whole = (aggregator.one_iteration(iteration, 3)[1] for iteration in range(2))
    finish(aggregator, worker)
    assert broken == whole
    assert not any(isinstance(message, Abandoned) for message in aggregator.received)


def test_random_draws_and_backward_between_loops_do_not_affect_the_ticket(aggregator, start, line):
    def noisy(session):
        session.push(square(line, session.batch()) * torch.rand(()) * random.random() * np.random.rand())

    def body(session):
        session.attach(line, line_data())
        for _ in session:
            noisy(session)
            break
        (line(torch.rand(2)).sum() * random.random() * np.random.rand()).backward()
        for _ in session:
            noisy(session)

    worker = start({"training": TRAINING | {"accumulate": 2}}, model=line, body=body)
    aggregator.welcome()
    broken, whole = (aggregator.one_iteration(iteration, 3)[1] for iteration in range(2))
    finish(aggregator, worker)
    assert broken == whole


def test_new_parameters_after_a_break_are_not_mistaken_for_writes(aggregator, start, line):
    def body(session):
        session.attach(line, line_data())
        for _ in session:
            pushes(session, line)
            break
        for step in session:
            session._member.inbox.take(Stale(step.iteration), None)
            pushes(session, line)

    worker = start(model=line, body=body)
    aggregator.welcome()
    aggregator.one_iteration(0, 0)
    aggregator.parameters(1, b"?" * aggregator.schema.section_bytes(aggregator.schema.moving))
    aggregator.assign(1, 1)
    assert aggregator.receive(Abandoned).ticket == 1
    finish(aggregator, worker)


def test_a_write_between_two_loops_is_refused_as_any_after_a_push(aggregator, start, line):
    def body(session):
        session.attach(line, line_data())
        for _ in session:
            pushes(session, line)
            break
        line.weight.data = line.weight.data.clone()  # put back after an evaluation: no write
        line.bias.data += 1
        with pytest.raises(ProgramError, match="'bias': was written after push"):
            next(iter(session))
        refused.append(True)

    refused = []
    worker = start(model=line, body=body)
    aggregator.welcome()
    aggregator.one_iteration(0, 0)
    finish(aggregator, worker)
    assert refused


def test_closing_an_old_loop_does_not_affect_the_next(aggregator, start, line):
    def body(session):
        session.attach(line, line_data())
        first = iter(session)
        next(first)
        for number, _ in enumerate(session):
            first.close()
            pushes(session, line)
            if number == 1:
                break
        finished.append(session.exit_code)

    finished = []
    worker = start(model=line, body=body)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 3)
    assert aggregator.receive(Abandoned).ticket == 3
    for ticket in (4, 5):
        aggregator.assign(0, ticket)
        assert aggregator.gradient()[0].ticket == ticket
    finish(aggregator, worker)
    assert finished == [None]


@pytest.mark.parametrize("outer", [range(500), iter(int, 1)])
def test_loops_after_the_end_are_empty_and_limited_in_number(aggregator, start, line, outer):
    """`range(500)` comes to its end, and what follows runs; `iter(int, 1)` is `while True`."""
    reached = []

    def body(session):
        session.attach(line, line_data())
        for _ in outer:
            for _ in session:
                pushes(session, line)
        reached.append(True)

    worker = start(model=line, body=body)
    aggregator.welcome()
    aggregator.one_iteration(0, 0)
    aggregator.receive(Ready)
    aggregator.dismiss()
    ends = contextlib.nullcontext() if isinstance(outer, range) else pytest.raises(SystemExit)
    with ends as ended:
        worker.join()
    assert reached == ([True] if ended is None else [])
    assert worker.session.exit_code == Exit.SUCCESS
    assert ended is None or ended.value.code == Exit.SUCCESS
