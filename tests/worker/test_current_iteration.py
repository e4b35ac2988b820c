"""`current_iteration()` tells a program the iteration and the epoch of its mini-batch."""

import copy
import pickle
import re
from functools import partial
from pathlib import Path
from textwrap import dedent

import pytest
from message_facts import mentions
from torch import nn
from torch.utils.data import IterableDataset

import backupsync
from backupsync import Iteration, ProgramError, current_iteration
from backupsync.protocol.wire.messages import Commit, Evaluated
from backupsync_worker.data.batches import Batches
from backupsync_worker.session import _sessions

from .line_training import TRAINING, finish, line_data, square
from .test_evaluation import ask


class Stream(IterableDataset):
    def __iter__(self):
        return iter(line_data())


@pytest.mark.parametrize("dataset", [line_data, Stream])
def test_each_micro_batch_has_the_epoch_of_its_ticket(aggregator, start, dataset):
    seen = []

    def loss(model, batch):
        seen.append(current_iteration())
        return square(model, batch)

    training = TRAINING | {"accumulate": 2, "iterations": None, "epochs": 3}
    worker = start({"training": training}, loss=loss, dataset=dataset())
    _sessions.append(worker.session)
    aggregator.welcome()
    expected = [(4, 8, 1), (5, 7, 0), (9, 23, 2)]
    for iteration, ticket, _ in expected:
        aggregator.one_iteration(iteration, ticket)
    finish(aggregator, worker)
    for steps in (seen, worker.steps):
        assert [(*step, step.epoch) for step in steps] == [
            (iteration, ticket, part, epoch) for iteration, ticket, epoch in expected for part in (0, 1)
        ]


def test_examples_that_are_left_after_a_resume_keep_their_epoch():
    batches = Batches(line_data(), 4, 0)
    batches.set_ranges({9: ((28, 32),)})
    assert [batches.get(ticket)[0].epoch for ticket in (9, 10)] == [0, 1]


def test_evaluate_has_an_iteration_and_no_epoch(aggregator, start):
    def evaluate(model):
        with pytest.raises(ProgramError, match=r"in evaluate\(\), use .iteration"):
            _ = current_iteration().epoch
        return {"iteration": current_iteration().iteration}

    worker = start(evaluate=evaluate)
    _sessions.append(worker.session)
    ask(aggregator, iteration=4)
    assert aggregator.receive(Evaluated).metrics == {"iteration": 4}
    finish(aggregator, worker)


@pytest.mark.parametrize("attached", [True, False])
def test_collate_is_refused(aggregator, start, attached):
    def body(session):
        _sessions.append(session)
        session.attach(
            nn.Linear(2, 1), line_data() if attached else None, None, lambda _: current_iteration()
        )
        for _ in session:
            session.batch(line_data())

    worker = start(body=body)
    aggregator.welcome()
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    with pytest.raises(ProgramError) as refusal:
        worker.join()
    assert mentions(str(refusal.value), "current_iteration()", "loss()", "collate()")


def test_a_call_outside_a_job_is_refused():
    with pytest.raises(ProgramError, match="outside a running job"):
        current_iteration()


def test_an_iteration_is_still_a_tuple_of_three():
    step = Iteration(1, 2, epoch=3)
    assert step == (1, 2, 0) == Iteration(iteration=1, ticket=2) == Iteration._make([1, 2, 0])
    assert repr(step) == "Iteration(iteration=1, ticket=2, micro_batch=0, epoch=3)"
    for other in (copy.copy(step), pickle.loads(pickle.dumps(step)), step._replace(ticket=5)):
        assert other.epoch == 3


@pytest.mark.parametrize(("iteration", "trains"), [(4, False), (5, True), (9, True)])
def test_the_guides_loss_unfreezes_a_layer_in_a_worker_that_starts_late(aggregator, start, iteration, trains):
    page = Path(__file__).parents[2] / "docs/guide/write-a-program.md"
    blocks = re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
    names = {"backupsync": backupsync, "nn": nn}
    exec(dedent(next(block for block in blocks if "if step >= 5" in block)), names)
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 1))
    worker = start(model=model, loss=partial(names["loss"], None))
    _sessions.append(worker.session)
    aggregator.welcome()
    aggregator.parameters(iteration, section="frozen")
    aggregator.parameters(iteration)
    aggregator.assign(iteration, 0)
    aggregator.receive(Commit)
    assert model[0].weight.requires_grad is trains
