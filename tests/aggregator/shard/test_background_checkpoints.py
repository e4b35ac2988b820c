"""Periodic checkpoints are written from a copy of the state, while the job trains."""

import errno
import json
import shutil
from pathlib import Path

import pytest
import torch
from message_facts import mentions
from safetensors.torch import load_file
from simulations.simulated_network import writer_of
from simulations.simulated_sharded_job import AGGREGATOR, Program, ShardedJob, Tensors

from backupsync import reasons
from backupsync.analysis.memory_needs import MEBIBYTE
from backupsync.analysis.run_warnings import RunCounters
from backupsync.analysis.waiting.totals import Finding, TimeBreakdown
from backupsync.checkpoints.layout import BEST, DOCUMENT, SCRATCH, SUMS
from backupsync.protocol.control_api import DesiredShard
from backupsync.protocol.wire import shard_messages as shard
from backupsync_aggregator.checkpoints import directory, model_files, saver
from backupsync_aggregator.checkpoints.directory import read_checkpoint
from backupsync_aggregator.checkpoints.grace_period import CheckpointTime
from backupsync_aggregator.memory_reporter import MemoryReporter
from backupsync_aggregator.shard import main as shard_main
from backupsync_aggregator.shard import part as shard_part

from .checked_training import CheckedTraining, same
from .test_faults_at_every_step import on_its_way, with_checkpoints

WRITER = writer_of(AGGREGATOR)
ADAM = {"optimizer": {"name": "AdamW", "lr": 0.01}, "emaDecay": 0.9}


class Adapter(Program):
    """Most of its model is frozen, so a copy of the rest takes less memory than loading did."""

    def model(self, rank):
        model = Tensors(rank, adapter=True)
        model.large = torch.nn.Parameter(torch.ones(8192), requires_grad=False)
        return model


def job_of(program=None, *, every=4, shards_write=False, checkpoint=None, **settings):
    settings = {"mirrors": True, "workers": 1, "training": ADAM} | settings
    job = ShardedJob(program, checkpoint={"everyIterations": every} | (checkpoint or {}), **settings)
    job.shards_write = shards_write
    return with_checkpoints(job)


def writers(job):
    return {WRITER, *map(writer_of, job.servers)}


def written(job):
    """Return the folder of each checkpoint by its iteration."""
    folders = Path(job.checkpoints).glob("checkpoint-*")
    return {json.loads((folder / DOCUMENT).read_text())["iteration"]: folder for folder in folders}


def hold_write_at(job, iteration):
    """Train until the checkpoint of this iteration has begun, on a disk that does not answer."""
    job.start()
    job.network.frozen |= writers(job)
    job.network.run_until(lambda: job.iteration == iteration and WRITER in job.network.processes)


def release_writes(job):
    job.network.frozen -= writers(job)


def wait_for_checkpoint(job, iteration):
    job.network.run_until(lambda: job.service._saver.newest >= iteration)


LAYOUTS = {
    "through the aggregator": {},
    "by the shards": {"shards_write": True},
    "compressed": {"wire": {"compression": "Int8"}},
    "an adapter without mirrors": {"program": Adapter(), "mirrors": False, "shards": 2},
    "an adapter without shards": {"program": Adapter(), "mirrors": None, "shards": 0},
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_checkpoint_that_is_written_during_training_equals_a_blocking_one(layout, monkeypatch):
    def contents(job):
        folder = written(job)[4]
        digests = [line for line in (folder / SUMS).read_text().splitlines() if not line.endswith(DOCUMENT)]
        document = json.loads((folder / DOCUMENT).read_text())
        for time in ("started", "at", "account"):
            del document["progress"][time]
        return digests, document

    with job_of(**LAYOUTS[layout]) as job:
        hold_write_at(job, 4)
        job.train(3)
        assert (job.status.checkpoint_iteration, list(written(job))) == (0, [0])
        release_writes(job)
        wait_for_checkpoint(job, 4)
        in_background = contents(job)
    monkeypatch.setattr(MemoryReporter, "copy_obstacle", lambda _: "there is no memory")
    with job_of(**LAYOUTS[layout]) as job:
        job.start()
        wait_for_checkpoint(job, 4)
        assert WRITER not in job.network.processes
        assert contents(job) == in_background


def test_training_waits_if_the_next_multiple_comes_during_a_write_and_nothing_is_pruned_early():
    with job_of(checkpoint={"keep": 1}) as job:
        hold_write_at(job, 4)
        job.train(4)
        job.network.run_for(30)
        assert (job.iteration, list(written(job))) == (8, [0])
        release_writes(job)
        wait_for_checkpoint(job, 8)
        assert list(written(job)) == [8]


def test_a_period_of_seconds_begins_when_the_write_has_ended():
    with job_of(every=None, checkpoint={"everySeconds": 20}) as job:
        job.start().train(1)
        job.network.frozen.add(WRITER)
        job.network.now += 20
        job.network.run_until(lambda: WRITER in job.network.processes)
        begun = job.iteration
        job.network.now += 40
        job.train(3)
        release_writes(job)
        wait_for_checkpoint(job, begun)
        job.train(3)
        assert sorted(written(job)) == [0, begun]
        assert not job.network.processes[WRITER].alive


@pytest.mark.parametrize("shards_write", [False, True])
def test_a_failover_cancels_the_write_and_another_follows_once_the_mirrors_are_filled(shards_write):
    with job_of(every=40, shards_write=shards_write) as job:
        hold_write_at(job, 40)
        job.network.kill(job.shard(1))
        job.network.run_until(lambda: job.shard(1) not in job.live)
        release_writes(job)
        job.train(3)
        assert list(written(job)) == [0]
        running = (server for name, server in job.servers.items() if name in job.live)
        assert all(part.copy is None for server in running for part in server.parts.values())
        job.add_attempt(1)
        wait_for_checkpoint(job, 40)
        assert job.mirrored
        assert 40 < job.status.checkpoint_iteration < min(job.iteration + 1, 80)
        assert not list(Path(job.checkpoints).glob(f"{SCRATCH}*"))
        assert job.status.reason != reasons.CHECKPOINT_FAILED


def test_a_shard_returns_a_copys_memory_to_the_kernel_only_in_a_failover(monkeypatch):
    copy_exists_at_trims = []

    def trim_memory():
        survivor = job.servers[job.shard(0)]
        copy_exists_at_trims.append(any(part.copy is not None for part in survivor.parts.values()))

    with job_of(every=40, shards=2) as job:
        job.start()
        job.train(1)
        monkeypatch.setattr(shard_part, "trim_memory", trim_memory)
        wait_for_checkpoint(job, 40)
        job.network.frozen |= writers(job)
        job.network.run_until(lambda: job.iteration == 80)
        job.train(1)
        assert job.servers[job.shard(0)].parts[0].copy is not None
        assert copy_exists_at_trims == []
        job.network.kill(job.shard(1))
        job.network.run_until(lambda: job.shard(1) not in job.live)
        release_writes(job)
        job.train(3)
        assert copy_exists_at_trims == [False]


def test_training_waits_for_a_checkpoint_if_a_lost_shard_is_not_replaced_in_time():
    with job_of(every=20) as job:
        hold_write_at(job, 20)
        job.network.kill(job.shard(1))
        job.network.run_until(lambda: job.shard(1) not in job.live)
        release_writes(job)
        job.train(1)
        job.network.frozen.add("worker 0")
        job.network.run_for(saver.LONGEST_DELAY_SECONDS - 40)
        assert list(written(job)) == [0]
        job.network.run_for(70)
        assert sorted(written(job)) == [0, job.iteration]


def test_a_multiple_is_written_at_once_while_a_shard_serves_two_parts():
    with job_of() as job:
        job.start().train(1)
        job.network.kill(job.shard(1))
        wait_for_checkpoint(job, 4)
        assert 4 in written(job)
        assert WRITER not in job.network.processes


def test_writes_that_are_cancelled_again_and_again_end_in_a_blocking_one():
    with job_of(every=20) as job:
        hold_write_at(job, 20)
        for _ in range(saver.MOST_CANCELLED_WRITES):
            assert list(written(job)) == [0]
            writer = job.network.processes[WRITER]
            job.parts.release_copy()
            writer.take_turn()
            job.network.run_until(
                lambda old=writer: job.network.processes[WRITER] is not old or len(written(job)) > 1
            )
        assert len(written(job)) == 2


STAGES = {
    "before the copy": lambda job: on_its_way(job, job.shard(1), shard.CopyState),
    "while it is listed": lambda job: on_its_way(job, job.shard(1), shard.ListState),
    "while it is read": lambda job: on_its_way(job, job.shard(1), shard.Read | shard.Save),
    "with files on disk": lambda job: any(Path(job.checkpoints).glob(f"{SCRATCH}*/*")),
    "before it is recorded": lambda job: 4 in written(job),
}


@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.parametrize("victim", [AGGREGATOR, "shard 1.1"])
@pytest.mark.parametrize("shards_write", [False, True])
def test_a_kill_at_any_stage_leaves_an_intact_checkpoint(stage, victim, shards_write, tmp_path):
    checkpoint = {"everyIterations": 2, "keep": 1}
    training = CheckedTraining(mirrors=True, workers=1, checkpoint=checkpoint)
    with with_checkpoints(training.job) as job:
        job.shards_write = shards_write
        job.start().train(3)
        wait_for_checkpoint(job, 2)
        job.network.run_until(lambda: job.iteration >= 4 and STAGES[stage](job))
        if victim == AGGREGATOR:  # a killed process cleans nothing up
            job.checkpoints = shutil.copytree(job.checkpoints, tmp_path / "at the kill")
        else:
            job.network.kill(victim)
            wait_for_checkpoint(job, 4)
        assert max(written(job)) >= 2
        for iteration, folder in written(job).items():
            _, tensors = read_checkpoint(folder)
            saved = {key.partition(".")[2]: one for key, one in tensors.items() if "optimizer" not in key}
            assert same(saved, training.versions[iteration])


def test_the_loss_of_a_last_copy_during_a_write_ends_it():
    with job_of(Adapter(), mirrors=False, shards=2) as job:
        hold_write_at(job, 4)
        job.network.kill(job.shard(1))
        job.network.run_until(lambda: job.parts.links.lost)
        release_writes(job)
        job.network.run_until(lambda: job.loss)
        assert (job.status.checkpoint_iteration, list(written(job))) == (0, [0])
        assert not job.network.processes[WRITER].alive


STOPS = {
    "suspension": lambda job: job.desire(suspend=True),
    "eviction": lambda job: job.terminate_aggregator(),
    "notice": lambda job: job.desire(notice="node a has a termination notice"),
}


@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize(("checkpoint_seconds", "is_kept"), [(59.0, False), (61.0, True)])
def test_a_stop_replaces_the_running_write_unless_a_new_one_would_take_too_long(
    stop, checkpoint_seconds, is_kept
):
    with job_of(every=10) as job:
        hold_write_at(job, 10)
        job.train(2)
        job.service._saver.checkpoint_time = CheckpointTime(checkpoint_seconds)
        STOPS[stop](job)
        job.network.run_for(10)
        current = job.iteration
        release_writes(job)
        wait_for_checkpoint(job, current)
        assert sorted(written(job)) == ([0, 10, current] if is_kept else [0, current])


def test_a_stop_completes_a_running_write_of_the_current_iteration():
    with job_of() as job:
        hold_write_at(job, 4)
        job.network.frozen.add("worker 0")
        job.terminate_aggregator()
        job.network.run_for(10)
        release_writes(job)
        job.exit_code(AGGREGATOR)
        assert sorted(written(job)) == [0, 4]
        assert job.service._metrics.checkpoint_failures._value.get() == 0


def test_a_failed_write_is_reported_and_the_next_one_is_tried(monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    with job_of() as job:
        job.start()
        with monkeypatch.context() as patch:
            patch.setattr(directory, "write_tensors", fail)
            job.network.run_until(lambda: job.service._saver.problem)
        assert job.status.reason == reasons.CHECKPOINT_FAILED
        assert mentions(job.status.message, "iteration 4", "Input/output error")
        wait_for_checkpoint(job, 8)
        assert sorted(written(job)) == [0, 8]
        assert job.status.reason != reasons.CHECKPOINT_FAILED


def test_a_best_model_that_fails_too_does_not_hide_the_failed_checkpoint(monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    best = {"best": {"metric": "loss", "direction": "Minimize"}}
    evaluation = {"evaluation": {"everyIterations": 6, "deadlineSeconds": 1e6}}
    with job_of(every=6, training=evaluation, checkpoint=best) as job:
        hold_write_at(job, 6)
        job.train(2)
        for module in (directory, model_files):
            monkeypatch.setattr(module, "write_tensors", fail)
        release_writes(job)
        job.network.run_until(lambda: job.service._saver.problem)
        assert mentions(job.status.message, "checkpoint at iteration 6")


def test_a_best_model_does_not_make_training_wait_for_the_running_write():
    best = {"best": {"metric": "loss", "direction": "Minimize"}}
    evaluation = {"evaluation": {"everyIterations": 6, "deadlineSeconds": 1e6}}
    training = CheckedTraining(
        mirrors=True, workers=1, training=evaluation, checkpoint={"everyIterations": 6} | best
    )
    with with_checkpoints(training.job) as job:
        hold_write_at(job, 6)
        job.train(3)
        assert not Path(job.checkpoints, BEST).exists()
        release_writes(job)
        job.network.run_until(lambda: job.service._saver.best.written)
        assert same(load_file(Path(job.checkpoints, BEST)), training.versions[6])


def test_parameters_can_be_unfrozen_during_a_write():
    training = CheckedTraining(mirrors=True, workers=1, checkpoint={"everyIterations": 10})
    with with_checkpoints(training.job) as job:
        hold_write_at(job, 10)
        training.plans[0].append("unfreeze")
        job.network.run_for(10)
        release_writes(job)
        job.train(2)
        document, tensors = read_checkpoint(written(job)[10])
        assert document["updates"] == 10
        assert "frozen.late" in tensors
        training.check_shards()


@pytest.mark.parametrize(
    ("settings", "limit_mebibytes", "facts"),
    [
        ({"mirrors": False}, None, ["mirrored shards"]),
        ({"mirrors": None, "shards": 0}, None, ["mirrored shards"]),
        ({"mirrors": None, "shards": 0, "training": {"optimizer": {"lr": 0.1}}}, None, ["mirrored shards"]),
        ({}, 100, ["memory limit of shard 0", "100Mi"]),
    ],
    ids=["no mirrors", "no shards", "plain SGD", "a low limit"],
)
def test_a_job_without_the_memory_for_a_copy_waits_and_says_why(
    settings, limit_mebibytes, facts, monkeypatch
):
    monkeypatch.setattr(
        shard_main, "memory_limit_bytes", lambda: limit_mebibytes and limit_mebibytes * MEBIBYTE
    )
    monkeypatch.setattr(saver, "_SLOW_SECONDS", 0.0)
    monkeypatch.setattr(saver, "_SLOW_SHARE", 0.0)
    with job_of(every=2, **settings) as job:
        job.start()
        wait_for_checkpoint(job, 4)
        assert 4 in written(job)
        assert WRITER not in job.network.processes
        (warning,) = (one for one in job.status.remarks if one.reason == reasons.CHECKPOINTS_SLOW)
        assert mentions(warning.fact, "not written in the background", *facts)


def test_the_remedy_for_time_lost_to_checkpoints_says_why_training_waits(monkeypatch):
    finding = Finding(cause="checkpoints", ratio=0.5, message="waiting", remedy="save less often")
    monkeypatch.setattr(RunCounters, "breakdown", lambda *_: TimeBreakdown(findings=(finding,)))
    with job_of(every=2, mirrors=False) as job:
        job.start()
        wait_for_checkpoint(job, 4)
        (shown,) = job.status.time_breakdown.findings
        assert mentions(shown.remedy, "save less often", "mirrored shards")


def test_a_job_resumes_from_a_checkpoint_that_was_written_in_the_background():
    def final_weights(*, crashes):
        with job_of(training=ADAM | {"iterations": 10}) as job:
            job.start()
            if crashes:
                wait_for_checkpoint(job, 4)
                for name in list(job.network.processes):
                    job.network.kill(name)
                job.attempts = dict.fromkeys(job.attempts, 2)
                job.desire(shards=tuple(DesiredShard(*pair) for pair in job.attempts.items()))
                job.start()
            job.finish()
            return load_file(Path(job.checkpoints, "model.safetensors"))

    torch.testing.assert_close(final_weights(crashes=True), final_weights(crashes=False), rtol=0, atol=0)
