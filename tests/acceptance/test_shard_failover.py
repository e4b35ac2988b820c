"""Real jobs whose shards are killed, frozen and terminated train what they train undisturbed."""

import signal

import pytest

from backupsync.trace import Resumed

from .test_shards import assert_replays
from .test_shards_faults import live_shards, write

WIRE = {"heartbeatSeconds": 0.5, "timeoutSeconds": 20}


def disturb(job) -> None:
    def primaries() -> list[int]:
        return [part.primary for part in status.parts] if (status := job.asked()) else []

    def restored(attempts: list[int]) -> bool:
        parts = status.parts if (status := job.asked()) else ()
        whole = [part.primary for part in parts if part.mirror is not None]
        return whole == [0, 1] and live_shards(job) == list(enumerate(attempts))

    job.wait_for_iteration(5)
    job.wait(lambda: restored([1, 1]))
    job.kill(job.shard_pid(1))
    job.wait(lambda: restored([1, 2]))
    job.kill(frozen := job.shard_pid(0), signal.SIGSTOP)
    job.wait(lambda: primaries() == [1, 1])
    job.wait_for_more(3)
    job.kill(frozen, signal.SIGCONT)
    job.wait(lambda: restored([1, 2]))
    job.kill(frozen, signal.SIGTERM)
    job.wait(lambda: restored([2, 2]))
    job.wait_for_more(3)
    assert (job.epoch, job.lines(Resumed), job.live()) == (1, [], {(0, 1), (1, 1)}), job.explain()


@pytest.mark.parametrize("compression", ["None", "Int8"])
def test_with_mirrors_a_replay_without_faults_has_the_same_bits(jobs, compression):
    aggregation = {"mirrorShards": True, "wire": WIRE | {"compression": compression}}
    job = write(jobs("mirrored"), 2, **aggregation).start()
    disturb(job)
    job.wait(lambda: job.metric('backupsync_shard_parts{state="CopiesOnOneNode"}') == 2)
    assert job.stop() == 130, job.explain()
    total = job.iteration + 2
    assert write(job, 2, total, **aggregation).run() == 0, job.explain()
    assert_replays(job)
