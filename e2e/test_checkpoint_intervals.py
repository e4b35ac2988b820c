"""The checkpoint intervals of a running job are edited, and its aggregators follow them."""

import pytest

from backupsync.protocol.control_api import CheckpointIntervals
from support.api import name_of
from support.cli import Cli
from support.job import Job, uids
from support.manifest import endless
from support.namespace import Namespace
from support.warning_events import LOST_AGGREGATOR

INTERVAL_METRIC = "backupsync_checkpoint_interval_seconds"


def checkpoint_after(job: Job, iteration: int) -> int:
    """Wait for a checkpoint of a later iteration, and return that iteration."""

    def later_checkpoint() -> int:
        answer = job.answer()
        saved = (answer.checkpoint_iteration or 0) if answer else 0
        return saved if saved > iteration else 0

    return job.wait(later_checkpoint)


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_AGGREGATOR)
def test_an_edited_interval_replaces_no_pod_and_outlives_the_aggregator(ns: Namespace, cli: Cli) -> None:
    rarely = {"everyIterations": None, "everySeconds": 3600}
    job = ns.start_durable("edited", **endless(), aggregation={"workers": 1}, checkpoint=rarely)
    job.wait(lambda: job.state == "Running" and job.status.get("progress", {}).get("iteration"))
    pods = uids(job.pods())
    assert "the model is untrained" in cli("get-model", job.name).err
    assert job.metric(INTERVAL_METRIC) == 3600

    job.patch(checkpoint={"everySeconds": None, "everyIterations": 17})

    overdue = checkpoint_after(job, 0)
    assert checkpoint_after(job, overdue) % 17 == 0
    assert job.metric(INTERVAL_METRIC) == 0
    assert uids(job.pods()) == pods
    assert job.condition("Accepted")["reason"] == "Accepted"
    assert "untrained" not in cli("get-model", job.name).err

    job.patch(checkpoint={"everySeconds": 2, "everyIterations": None})
    job.wait(lambda: job.metric(INTERVAL_METRIC) == 2)
    aggregator = job.aggregator()
    assert aggregator is not None
    ns.api.delete("pod", ns.name, name_of(aggregator))

    successor = job.wait(lambda: answer if (answer := job.answer()) and answer.epoch == 2 else None)
    assert successor.settings is not None
    assert successor.settings.checkpoint_intervals == CheckpointIntervals(seconds=2)
    checkpoint_after(job, successor.iteration)
