"""An ordinary iteration of a job with shards is measured like one without them."""

import pytest
from simulations.simulated_sharded_job import ShardedJob

from backupsync_aggregator.telemetry.recorder import Recorder
from backupsync_aggregator.telemetry.slowdown_monitor import SlowdownMonitor


@pytest.mark.parametrize(
    ("mirrors", "observer", "method", "expected"),
    [
        (False, Recorder, "wrote_checkpoint", 1),
        (False, SlowdownMonitor, "pause", 1),
        # With mirrors, another thread writes. It slows the aggregator, but no worker waits for it.
        (True, Recorder, "wrote_checkpoint", 0),
        (True, SlowdownMonitor, "pause", 1),
    ],
)
def test_only_an_iteration_with_a_checkpoint_is_excused(monkeypatch, mirrors, observer, method, expected):
    """In an excused iteration, neither a slow worker nor a slow aggregator is charged with the waiting."""
    excused = []
    original = getattr(observer, method)

    def record(*arguments):
        excused.append(arguments)
        return original(*arguments)

    with ShardedJob(mirrors=mirrors, checkpoint={"everyIterations": 6}) as job:
        job.checkpoints = str(job.folder / "checkpoints")
        job.start().train(1)
        monkeypatch.setattr(observer, method, record)
        job.train(3)
        assert not excused
        job.train(3)
        assert len(excused) == expected
