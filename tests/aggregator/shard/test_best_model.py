"""The best model is the same after a stop or a crash, with and without shards."""

import math
import os
import shutil
from pathlib import Path

import pytest
import torch
from message_facts import mentions
from real_jobs.small_volume import SmallVolume, bytes_on_disk, checkpoints_in
from safetensors.torch import load_file
from simulations.simulated_sharded_job import AGGREGATOR, Program, ShardedJob

from backupsync.checkpoints.layout import BEST, EVALUATING, MODEL
from backupsync.errors import CheckpointError
from backupsync.protocol.control_api import DesiredShard
from backupsync.trace import Ended, Evaluation, Noticed
from backupsync_aggregator.checkpoints.model_files import BestModel

LAYOUTS = {"no shards": (0, None), "shards": (2, False), "mirrors": (2, True)}
each_layout = pytest.mark.parametrize("layout", LAYOUTS)


class BestAtFour(Program):
    """Its evaluation of iteration 4 is the best one, and lasts until the test ends it."""

    def __init__(self):
        self.job = None
        self.blocks = True
        self.trains = True
        self.evaluator = None
        self.evaluated = []
        """The model that each evaluation of iteration 4 was given."""

    def model(self, rank):
        model = super().model(rank)
        model.steps = 0
        return model

    def loss(self, model, rank, step):
        if not self.trains:
            self.job.network.current.pause(lambda: self.trains)
        model.steps += 1
        return super().loss(model, rank, step)

    def evaluate(self, model, iteration):
        if iteration == 4:
            self.evaluated.append({name: tensor.clone() for name, tensor in model.state_dict().items()})
            assert model.steps == 4
            self.evaluator = self.job.network.current.name
            self.job.network.current.pause(lambda: not self.blocks)
        return abs(iteration - 4)


def job_of(layout="no shards", backups=0, every=1000, keeps_best=True, **training):
    shards, mirrors = LAYOUTS[layout]
    program = BestAtFour()
    best = {"metric": "loss", "direction": "Minimize"} if keeps_best else None
    job = ShardedJob(
        program,
        shards=shards,
        mirrors=mirrors,
        workers=1,
        backups=backups,
        training={"iterations": 12, "evaluation": {"everyIterations": 4}} | training,
        checkpoint={"best": best, "everyIterations": every},
    )
    job.checkpoints = str(job.folder / "checkpoints")
    program.job = job
    return job


def train_until_evaluating(job, iteration):
    job.start()
    job.network.run_until(lambda: job.program.evaluated and job.iteration >= iteration)


def stop(job):
    job.terminate_aggregator()
    job.exit_code(AGGREGATOR)


def resume(job, outcome="Succeeded"):
    """Kill what still runs, and start the job again. Its evaluations no longer block."""
    for name in list(job.network.processes):
        job.network.kill(name)
    job.program.blocks = False
    job.attempts = {index: attempt + 1 for index, attempt in job.attempts.items()}
    job.desire(shards=tuple(DesiredShard(*pair) for pair in job.attempts.items()))
    job.start().finish(outcome)


def assert_best_is_what_was_first_evaluated(job):
    assert str(job.lines(Ended)[-1].best) == "loss 0 at iteration 4"
    first, *repeated = job.program.evaluated
    for tensors in (*repeated, load_file(Path(job.checkpoints, BEST))):
        torch.testing.assert_close(tensors, first, rtol=0, atol=0)
    assert job.lines(Noticed) == []


@each_layout
@pytest.mark.parametrize("crashes", [False, True], ids=["stop", "crash"])
def test_the_evaluation_of_the_checkpoint_is_repeated(layout, crashes):
    with job_of(layout, every=4 if crashes else 1000) as job:
        train_until_evaluating(job, 4)
        if not crashes:
            stop(job)
        resume(job)
        assert len(job.program.evaluated) == 2
        assert_best_is_what_was_first_evaluated(job)


@each_layout
@pytest.mark.parametrize(("crashes", "decay"), [(False, None), (True, 0.9)], ids=["stop", "crash-average"])
def test_the_evaluation_of_an_earlier_iteration_is_repeated_on_its_own_parameters(layout, crashes, decay):
    with job_of(layout, backups=1, every=6 if crashes else 1000, emaDecay=decay) as job:
        train_until_evaluating(job, 7)
        if crashes:
            job.network.run_until(Path(job.checkpoints, EVALUATING).exists)
        else:
            stop(job)
        resume(job)
        assert len(job.program.evaluated) == 2
        assert_best_is_what_was_first_evaluated(job)
        assert not Path(job.checkpoints, EVALUATING).exists()


@pytest.mark.parametrize("size", [0, 600], ids=["empty", "truncated"])
def test_an_evaluation_whose_parameters_are_lost_is_named(size):
    with job_of(backups=1) as job:
        train_until_evaluating(job, 6)
        stop(job)
        stopped_at = job.iteration
        os.truncate(Path(job.checkpoints, EVALUATING), size)
        resume(job)
        [warning] = job.lines(Noticed)
        assert mentions(warning.fact, "iteration 4", EVALUATING)
        assert job.lines(Ended)[-1].best.iteration == stopped_at


def test_on_a_full_volume_the_parameters_of_a_running_evaluation_give_way_to_the_model(monkeypatch):
    with job_of(backups=1, every=6) as job:
        train_until_evaluating(job, 7)
        folder = Path(job.checkpoints)
        shutil.rmtree(min(folder.glob("checkpoint-*")))
        SmallVolume(folder, bytes_on_disk(folder), monkeypatch)
        assert (folder / EVALUATING).exists()
        assert job.store.save_model(1)
        assert (checkpoints_in(folder), (folder / EVALUATING).exists()) == ([6], False)


def test_a_stop_during_the_final_evaluation_writes_the_model_and_leaves_the_best_one_to_the_resume():
    with job_of(iterations=4) as job:
        train_until_evaluating(job, 4)
        stop(job)
        assert Path(job.checkpoints, MODEL).exists()
        resume(job)
        assert_best_is_what_was_first_evaluated(job)


@each_layout
def test_a_best_model_that_could_not_be_written_is_taken_from_its_checkpoint(layout, monkeypatch):
    def refuse(*_, **__):
        raise CheckpointError("the volume is full")

    with job_of(layout) as job:
        train_until_evaluating(job, 4)
        with monkeypatch.context() as patches:
            patches.setattr(BestModel, "write", refuse)
            job.program.blocks = False
            job.network.run_until(lambda: job.lines(Evaluation))
            stop(job)
        resume(job)
        assert len(job.program.evaluated) == 1
        assert_best_is_what_was_first_evaluated(job)


def test_a_job_that_stopped_early_at_a_periodic_checkpoint_trains_further_when_it_is_resumed():
    with job_of(every=4, stopWhen={"metric": "loss", "below": 1.0}) as job:
        job.program.blocks = False
        job.start().finish()
        resume(job)
        assert [(line.reason, line.iteration) for line in job.lines(Ended)] == [
            ("StoppedEarly", 4),
            ("Completed", 12),
        ]


@pytest.mark.parametrize("evaluate", [lambda *_: 1 / 0, lambda *_: math.nan], ids=["raises", "nan"])
def test_a_job_without_its_best_model_fails_and_keeps_the_final_one(evaluate, monkeypatch):
    with job_of(iterations=8) as job:
        with monkeypatch.context() as patches:
            patches.setattr(job.program, "evaluate", evaluate)
            job.start().finish("Failed")
        assert job.status.reason == "NoBestModel"
        assert mentions(job.status.message, "checkpoint.best.metric = 'loss'", BEST, "--resume")
        assert Path(job.checkpoints, MODEL).exists()
        resume(job)
        assert job.status.best.iteration == 8


@pytest.mark.parametrize("improves", [False, True])
def test_a_best_model_that_died_with_its_aggregator_fails_the_job_unless_it_is_beaten(improves, monkeypatch):
    def refuse(*_, **__):
        raise CheckpointError("the volume is full")

    with job_of() as job:
        job.program.blocks = False
        with monkeypatch.context() as patches:
            patches.setattr(BestModel, "write", refuse)
            job.start().train(6)
            stop(job)
        if improves:
            monkeypatch.setattr(job.program, "evaluate", lambda _, iteration: -iteration)
        for _ in range(2):  # the later checkpoints must not forget it
            resume(job, "Succeeded" if improves else "Failed")
            end = job.lines(Ended)[-1]
            assert end.reason == ("Completed" if improves else "BestModelLost")
        assert improves or mentions(end.message, "loss 0 at iteration 4", BEST, "loss 4 at iteration 8")
        assert Path(job.checkpoints, MODEL).exists()


def test_a_best_model_that_is_deleted_with_its_directory_fails_the_job():
    with job_of() as job:
        job.program.blocks = False
        job.start().train(6)
        shutil.rmtree(job.checkpoints)
        Path(job.checkpoints).mkdir()
        job.finish("Failed")
        assert job.status.reason == "BestModelLost"
        assert Path(job.checkpoints, MODEL).exists()


@each_layout
@pytest.mark.parametrize(("keeps_best", "decay"), [(True, None), (False, 0.9)], ids=["best", "stop-average"])
def test_an_evaluation_whose_worker_is_killed_is_repeated_on_its_own_parameters(layout, keeps_best, decay):
    training = {} if keeps_best else {"stopWhen": {"metric": "loss", "below": 1.0}}
    with job_of(layout, backups=1, keeps_best=keeps_best, emaDecay=decay, **training) as job:
        train_until_evaluating(job, 6)
        job.network.kill(job.program.evaluator)
        job.program.trains = False  # simulated time stands still while a worker is busy
        job.network.run_until(lambda: job.lines(Evaluation))
        job.program.trains = True
        job.program.blocks = False
        job.finish()
        first, repeated = job.program.evaluated
        torch.testing.assert_close(repeated, first, rtol=0, atol=0)
        if keeps_best:
            assert_best_is_what_was_first_evaluated(job)
        else:
            assert mentions(job.lines(Ended)[-1].message, "loss was 0 at iteration 4")
        assert "EvaluationsMissing" not in {remark.reason for remark in job.status.remarks}


def test_early_stopping_gets_the_result_of_an_earlier_iteration_after_a_resume():
    with job_of(backups=1, keeps_best=False, stopWhen={"metric": "loss", "below": 1.0}) as job:
        train_until_evaluating(job, 7)
        stop(job)
        resume(job)
        first, repeated = job.program.evaluated
        torch.testing.assert_close(repeated, first, rtol=0, atol=0)
        assert mentions(job.lines(Ended)[-1].message, "loss was 0 at iteration 4")
        assert not Path(job.checkpoints, EVALUATING).exists()
