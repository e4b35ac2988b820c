"""Late mini-batches of a script's own loader fail the job only if their loss is surely different."""

import random
from types import SimpleNamespace

import pytest
from message_facts import mentions

from backupsync.protocol.wire.messages import Commit, OwnBatches
from backupsync.spec import parse_manifest
from backupsync_aggregator.handlers.own_loaders import LateLosses
from backupsync_aggregator.handlers.program_warnings import ScriptReports


def iterations_until_failure(losses, limit):
    test = LateLosses()
    for iteration in range(limit):
        first, late = losses()
        test.add(iteration, first, is_late=False)
        if test.add(iteration, late, is_late=True):
            return iteration + 1
    return None


@pytest.mark.parametrize("losses", [(1.0, 1.5), (1.5, 1.0)])
def test_a_late_loss_that_always_differs_fails_after_155_iterations(losses):
    assert iterations_until_failure(lambda: losses, 1000) == 155


@pytest.mark.parametrize(("share", "fails"), [(0.5, False), (0.6, False), (0.75, True)])
def test_only_a_clear_majority_of_higher_losses_fails(share, fails):
    draw = random.Random(0).random
    found = iterations_until_failure(lambda: (1.0, 9.0 if draw() < share else 0.9), 20_000)
    assert (found is not None) is fails


def test_a_small_difference_never_fails():
    assert iterations_until_failure(lambda: (1.0, 1.04), 1000) is None


@pytest.mark.parametrize(
    ("aggregation", "has_loader", "fails"),
    [
        ("backupWorkers: 1", True, True),
        ("backupWorkers: 1", False, False),
        ("backupWorkers: 1, droppedBatches: Discard", True, False),
        ("mode: Async", True, False),
    ],
)
def test_only_a_job_that_would_requeue_the_batches_of_a_loader_fails(aggregation, has_loader, fails):
    spec = parse_manifest(
        "apiVersion: backupsync.dev/v1alpha1\nkind: BackupSyncJob\nmetadata: {name: own}\n"
        f"spec:\n  program: {{script: a.py}}\n  aggregation: {{workers: 2, {aggregation}}}\n"
        "  training: {iterations: 999, batchSize: 8, optimizer: {name: SGD, lr: 1}}"
    ).spec
    round_ = SimpleNamespace(iteration=0)
    failures = []
    reports = ScriptReports(None, round_, lambda: 0.0, failures.append, spec)
    if has_loader:
        reports.own_batches(0, OwnBatches(0, bytes(32), is_proof=False))
    for iteration in range(200):
        for rank, loss in enumerate((1.0, 1.5)):
            round_.iteration = iteration + rank
            reports.committed(rank, Commit(1, 1, iteration, 0, 1.0, 8, True, 1.0, loss, own_data=True))
    assert bool(failures) is fails
    assert all(mentions(failure.remedy, "session.batch", "Discard") for failure in failures)
