"""Warnings about a user-defined DataLoader's batch size and ordering."""

import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler, TensorDataset

from backupsync.protocol.wire.messages import Noticed, Ready
from backupsync.runtime.exit_codes import Exit
from backupsync.spec import parse_manifest
from backupsync_worker.checks.dataloader_seeding_and_checks import DataLoaderCheck, observe

from ..line_training import TRAINING

DATA = TensorDataset(torch.arange(64.0))
SCRIPT = """
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
import backupsync_worker

data = TensorDataset(torch.arange(64.))
loader, rows = DataLoader(data, SIZE, shuffle=True), DataLoader(data, 16)

def forever():
    while True:
        yield from loader

with backupsync_worker.join() as session:
    model = session.attach(nn.Linear(1, 1), data)
    batches = forever()
    for _ in session:
        x, = next(batches)
        session.push(model(x[:, None]).square().mean())
        with torch.no_grad():
            [model(x[:, None]) for x, in rows]
"""


class Numbers(IterableDataset):
    def __iter__(self):
        return iter(torch.arange(64.0))


class Bands(BatchSampler):
    """Yields as many mini-batches as the program asks for."""


@pytest.fixture
def warnings():
    """Run passes of a loop; return the warnings by reason."""

    def run(one_pass, accumulate=1, passes=4):
        training = (
            f"{{iterations: 9, batchSize: 8, accumulate: {accumulate}, optimizer: {{name: SGD, lr: 1}}}}"
        )
        job = parse_manifest(
            "apiVersion: backupsync.dev/v1alpha1\nkind: BackupSyncJob\nmetadata: {name: own}\n"
            f"spec: {{program: {{script: a.py}}, aggregation: {{workers: 2}}, training: {training}}}"
        )
        message = {}

        def notice(reason, fact, remedy):
            message[reason] = (fact, remedy)

        own = DataLoaderCheck(job.spec, 0, notice, lambda _: None)

        def begin(loader):
            return observe(loader, job.spec, lambda: own)

        for number in range(passes):
            own.pushed(number, torch.zeros(()), handed_out=bool(one_pass(begin, number)))
        return message

    return run


def drawing(loader, count=1):
    """Passes that draw `count` mini-batches each."""
    begun = []

    def one_pass(begin, _):
        begun[:] = begun or [begin(loader)]
        for _ in range(count):
            next(begun[0])

    return one_pass


@pytest.mark.parametrize(
    ("loader", "count", "accumulate", "examples"),
    [
        (DataLoader(DATA, 16, shuffle=True), 1, 1, 16),
        (DataLoader(DATA, 4, shuffle=True), 1, 1, 4),
        (DataLoader(DATA, 8, shuffle=True), 1, 2, 16),
        (DataLoader(DATA, 4, shuffle=True), 4, 1, 16),
        (DataLoader(DATA, batch_sampler=BatchSampler(RandomSampler(DATA), 2, False)), 1, 1, 2),
        (DataLoader(Numbers(), 16), 1, 1, 16),
    ],
    ids=["larger", "smaller", "accumulated", "added up by the program", "by a sampler", "a stream"],
)
def test_a_batch_size_that_differs_from_the_manifest_is_reported(
    warnings, loader, count, accumulate, examples
):
    message = warnings(drawing(loader, count), accumulate)
    assert list(message) == ["BatchSizeDiffers"]
    fact, remedy = message["BatchSizeDiffers"]
    assert f"each gradient covers {examples} examples" in fact
    assert "spec.training.batchSize, which is 8" in fact
    assert remedy == f"set spec.training.batchSize to {examples}"


@pytest.mark.parametrize(
    ("loader", "count", "accumulate"),
    [
        (DataLoader(DATA, 8, shuffle=True), 1, 1),
        (DataLoader(DATA, 4, shuffle=True), 1, 2),
        (DataLoader(DATA, 4, shuffle=True), 2, 1),
        (DataLoader(DATA, batch_sampler=Bands(RandomSampler(DATA), 2, False)), 1, 1),
        (DataLoader(Numbers(), batch_size=None), 1, 1),
    ],
    ids=["the same", "accumulated", "added up by the program", "cut by the program", "not cut"],
)
def test_a_matching_or_unknown_batch_size_is_not_reported(warnings, loader, count, accumulate):
    assert warnings(drawing(loader, count), accumulate) == {}


def test_an_unshuffled_loader_is_reported_wherever_it_starts(warnings):
    assert list(warnings(drawing(DataLoader(DATA, 8)))) == ["SameMiniBatches"]


def test_evaluation_loaders_are_not_checked(warnings):
    rows = DataLoader(DATA, 64)

    def beside_job_data(begin, _):
        return len(list(begin(rows)))

    def now_and_then(begin, number):
        if number % 2:
            list(begin(rows))

    @torch.no_grad()
    def without_gradients(begin, _):
        list(begin(rows))

    for one_pass in (beside_job_data, now_and_then, without_gradients):
        assert warnings(one_pass) == {}


@pytest.mark.parametrize(("size", "reasons"), [(8, ["BatchSizeDiffers"]), (4, [])])
@pytest.mark.integration
def test_a_script_is_warned_once(aggregator, spawn, tmp_path, size, reasons):
    (tmp_path / "own.py").write_text(SCRIPT.replace("SIZE", str(size)))
    worker = spawn({"program": {"script": "own.py"}, "training": TRAINING})
    aggregator.welcome(send_initial=True)
    for iteration in range(4):
        aggregator.one_iteration(iteration, iteration)
    aggregator.receive(Ready)
    aggregator.dismiss()
    assert worker.wait() == Exit.SUCCESS
    assert [m.reason for m in aggregator.received if isinstance(m, Noticed)] == reasons
