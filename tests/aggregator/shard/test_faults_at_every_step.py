"""Faults at moments that only the simulated network can choose."""

import pytest
from message_facts import mentions
from safetensors.torch import load_file
from simulations.simulated_sharded_job import AGGREGATOR, TIMEOUT, ShardedJob

from backupsync.protocol.control_api import SHARD_LOST, DesiredMember, DesiredShard
from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.frames import decode
from backupsync.runtime.exit_codes import Exit
from backupsync.trace import Evaluation, Iteration
from backupsync_worker.connection.shards import ShardsUnreachable

from .checked_training import CheckedTraining, same


def on_its_way(job: ShardedJob, name: str, kind: type) -> bool:
    """Whether this message or question has been sent to a shard, and has not arrived yet."""
    messages = []
    for pipe in (client.down for client in job.network.clients if client.down.ends[1] == name):
        decoder = shard.AGGREGATOR_TO_SHARD if pipe.ends[0] == AGGREGATOR else shard.PRIMARY_TO_MIRROR
        sent = (decode(frames[:1], 0, decoder)[0] for frames in pipe.messages if frames)
        messages += [getattr(message, "message", message) for message in sent]
    questions = [getattr(message, "question", message) for message in messages]
    return any(isinstance(getattr(question, "question", question), kind) for question in questions)


def evaluating(job: ShardedJob) -> list[int]:
    return [member.rank for member, view in job.service._round.members.items() if view.evaluating]


def assigned(job: ShardedJob) -> bool:
    return any(view.assignment for view in job.service._round.members.values())


def with_checkpoints(job: ShardedJob) -> ShardedJob:
    job.checkpoints = str(job.folder / "checkpoints")
    return job


# ---- workers that cannot reach a shard -------------------------------------------------------------------


def test_a_worker_that_loses_a_shard_after_another_has_changed_roles_gets_the_new_layout():
    training = CheckedTraining()
    with training.job as job:
        job.start().train(1)
        job.network.delayed.add(("worker 1", job.shard(0)))
        training.plans[0].append("unfreeze")
        job.network.run_until(lambda: len(job.store.parameters.schema.trainable) == 3)
        job.network.cut("worker 1", job.shard(0))
        job.network.delayed.clear()
        job.train(3)


def test_an_evaluation_waits_for_a_shard_that_holds_only_frozen_tensors():
    training = CheckedTraining(adapter=True, workers=1, training={"evaluation": {"everyIterations": 1}})
    with training.job as job:
        job.start().train(1)
        job.desire(members=(*job.desired.members, DesiredMember(1, 1)))
        job.network.kill("worker 0")
        job.start_worker(1)  # its own frozen tensors are not the job's
        index = (job.store.parameters.partition.owners["small"][0] + 1) % 3
        job.network.delayed.add((job.shard(index), "worker 1"))
        job.network.run_until(lambda: evaluating(job) == [1])
        job.network.run_for(1)
        job.network.delayed.clear()
        job.network.run_until(lambda: any(line.metrics for line in job.lines(Evaluation)))
        assert not training.mistakes


def test_an_evaluation_that_loses_a_shard_is_repeated(monkeypatch):
    monkeypatch.setattr("backupsync_worker.connection.shards._MOVE_SECONDS", 0.0)
    training = CheckedTraining(workers=1, training={"iterations": 1})
    with training.job as job:
        job.start()
        job.network.run_until(lambda: job.metrics[0].phase == "evaluate")
        job.network.cut("worker 0", job.shard(1))
        for client in job.network.clients:
            if client.down.ends == (job.shard(1), "worker 0"):
                client.down.deliver()
        job.finish()
        assert [line.metrics for line in job.lines(Evaluation)] == [{}, {"loss": -1.0}]


def test_short_interruptions_far_apart_do_not_lose_a_shard():
    """The gradient takes longer than the timeout to arrive, so none succeeds between the two."""
    with ShardedJob(workers=1) as job:
        job.start().train(1)
        for _ in range(2):
            job.network.cut("worker 0", job.shard(0))
            job.network.run_until(lambda: job.loss or not assigned(job))
            assert not job.loss
            job.network.run_until(lambda: assigned(job))
            job.network.delayed.add(("worker 0", job.shard(0)))
            job.network.run_for(4 * TIMEOUT)
            job.network.delayed.clear()
        job.train(1)


def test_a_shard_that_most_workers_cannot_reach_for_the_timeout_is_lost():
    with ShardedJob(workers=2, backups=1) as job:
        job.start().train(1)
        began = job.network.now
        for name in ("worker 0", "worker 2"):
            job.network.blocked.add((name, job.shard(1)))
            job.network.cut(name, job.shard(1))
        job.network.run_until(lambda: job.loss)
        assert mentions(job.loss, "shard 1 (attempt 1)", "2 of 3 workers", "cannot connect")
        assert TIMEOUT < job.network.now - began < 2 * TIMEOUT


def test_a_worker_that_cannot_reach_a_shard_for_long_exits_and_the_others_continue():
    with ShardedJob(workers=2, backups=1) as job:
        job.start().train(1)
        job.network.blocked.add(("worker 2", job.shard(1)))
        job.network.cut("worker 2", job.shard(1))
        job.train(2)
        job.network.delayed.add(("worker 0", job.shard(0)))  # time passes only while all wait
        assert isinstance(job.exit_code("worker 2"), ShardsUnreachable)
        job.network.delayed.clear()
        job.train(1)


# ---- shards that are lost or move ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("after", "message", "shards_write"),
    [(0, shard.Restore, False), (2, shard.Read, False), (2, shard.Save, True), (3, shard.Read, True)],
    ids=["fill", "streamed checkpoint", "parallel checkpoint", "final model"],
)
def test_a_job_that_loses_a_shard_while_it_waits_for_it_resumes(after, message, shards_write):
    settings = {"workers": 1, "training": {"iterations": 3}, "checkpoint": {"everyIterations": 2}}
    with with_checkpoints(ShardedJob(**settings)) as job:
        job.shards_write = shards_write
        job.start_aggregator()
        for index in range(3):
            job.start_shard(index)
        job.start_worker(0)
        job.network.run_until(lambda: job.iteration == after and on_its_way(job, job.shard(1), message))
        job.network.kill(job.shard(1))
        job.network.run_until(lambda: job.loss)
        status = job.status
        assert (status.phase, status.reason) == ("Joining", SHARD_LOST)
        assert [one.state for one in status.shards] == ["Live", "Lost", "Live"]
        assert not list((job.folder / "checkpoints").glob("model*"))

        job.add_attempt(1)
        job.network.kill(AGGREGATOR)
        job.start_aggregator()
        job.finish()
        assert same(load_file(job.folder / "checkpoints" / "model.safetensors"), job.models[0].state_dict())


@pytest.mark.parametrize("message", [shard.Write, shard.Restore])
def test_a_successor_that_dies_while_it_is_filled_only_cancels_the_move(message):
    training = CheckedTraining()
    with training.job as job:
        job.start().train(1)
        before, successor = job.live, job.add_attempt(2)
        job.network.run_until(lambda: on_its_way(job, successor, message))
        job.network.kill(successor)
        job.train(2)
        assert job.live == before
        job.add_attempt(2)
        assert job.exit_code(before[2]) == Exit.FENCED
        job.train(1)
        training.check_shards()


def test_the_best_model_survives_a_move_during_its_evaluation():
    best = {"best": {"metric": "loss", "direction": "Maximize"}}
    evaluation = {"evaluation": {"everyIterations": 2}, "emaDecay": 0.5}
    training = CheckedTraining(workers=1, backups=1, training=evaluation, checkpoint=best)
    with with_checkpoints(training.job) as job:
        job.start().network.run_until(lambda: evaluating(job))
        evaluated = job.iteration
        job.network.delayed.add((f"worker {evaluating(job)[0]}", AGGREGATOR))
        successors = [job.add_attempt(index) for index in range(3)]
        job.network.run_until(lambda: job.live == successors)
        job.network.delayed.clear()
        job.network.run_until(lambda: job.service._saver.best.written)
        written = load_file(job.folder / "checkpoints" / "model-best.safetensors")
        assert same(written, training.averages[evaluated])


def test_the_noise_samples_do_not_depend_on_when_the_shards_report():
    def noise(seed: int) -> list:
        with ShardedJob(training={"iterations": 2}) as job:
            job.network.random.seed(seed)
            job.start().finish()
            return [line.noise for line in job.lines(Iteration)]

    first = noise(0)
    assert any(first)
    assert noise(1) == noise(2) == first


# ---- the start and the end -------------------------------------------------------------------------------


@pytest.mark.parametrize("resumes", [False, True], ids=["new job", "resumed job"])
@pytest.mark.parametrize(("how", "code"), [("stop", Exit.SUCCESS), ("SIGTERM", Exit.RESTART)])
def test_an_aggregator_that_waits_for_shards_can_be_ended(resumes, how, code):
    with with_checkpoints(ShardedJob(workers=1)) as job:
        if resumes:
            job.start().train(1)
            for name in (job.shard(0), AGGREGATOR):
                job.network.kill(name)
            job.start_aggregator()
        else:
            job.start_aggregator()
            job.start_shard(1)
            job.start_worker(0)
        job.network.run_for(2)
        assert job.status.reason == "WaitingForShards"
        if how == "stop":
            job.desire(stop=True)
        else:
            job.terminate_aggregator()
        assert job.exit_code(AGGREGATOR) == code
        assert job.status.phase == "Suspended"


@pytest.mark.parametrize("mirrors", [None, True])
@pytest.mark.parametrize("kind", [shard.Commands, shard.SquaredNorm])
def test_a_handover_in_the_middle_of_an_update_loses_no_iteration(mirrors, kind):
    sections = {"training": {"iterations": 6, "clipMeanNorm": 20.0}}
    training = CheckedTraining(mirrors=mirrors, **sections)
    with with_checkpoints(training.job) as job:
        job.start().train(2)
        job.network.run_until(lambda: on_its_way(job, job.shard(1), kind))
        job.desire(hand_over=True)
        assert job.exit_code(AGGREGATOR) == Exit.RESTART
        assert job.status.checkpoint_iteration == job.iteration >= 2
        assert all(job.network.processes[job.shard(index)].alive for index in job.attempts)


def test_a_shard_that_is_terminated_after_the_end_causes_no_handover():
    with ShardedJob(workers=1, runPolicy={"suspendGraceSeconds": 3}) as job:
        job.start().train(1)
        job.desire(suspend=True)
        job.network.run_until(lambda: job.ended)
        job.signals[job.shard(0)].count = 1
        for _ in range(20):
            job.service._mailbox.read()
            job.network.run_for(0.5)
        assert job.network.processes[job.shard(0)].result == Exit.SUCCESS
        job.desire(stop=True)
        assert job.exit_code(AGGREGATOR) == Exit.SUCCESS


def test_deleting_the_aggregator_of_a_suspended_job_ends_it_and_its_shards_with_code_0():
    with with_checkpoints(ShardedJob(workers=1)) as job:
        job.start().train(1)
        job.desire(suspend=True)
        job.network.run_until(lambda: job.ended)
        job.terminate_aggregator()
        assert job.exit_code(AGGREGATOR) == Exit.SUCCESS
        assert {job.exit_code(job.shard(index)) for index in job.attempts} == {Exit.SUCCESS}
        assert job.status.phase == "Suspended"


def test_a_shard_that_is_no_longer_listed_is_fenced():
    with ShardedJob(workers=1) as job:
        job.start().train(1)
        job.desire(shards=(DesiredShard(0, 1), DesiredShard(1, 2), DesiredShard(2, 1)))
        assert job.exit_code(job.shard(1)) == Exit.FENCED
        assert "shard 1 (attempt 1)" in job.loss
