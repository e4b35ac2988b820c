"""A real aggregator goes back to the checkpoint in `checkpoint.resumeIteration`, once."""

from pathlib import Path

import pytest
import torch
from message_facts import mentions
from real_jobs.small_volume import SmallVolume
from safetensors.torch import load_file

from backupsync.checkpoints.layout import ABANDONED, BEST, EVALUATING, MODEL, STATE, CheckpointKey
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.checkpoints.resume_iteration import CheckpointListing, record_file
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.termination_message import VARIABLE
from backupsync.spec import JobSpec
from backupsync_aggregator.checkpoints.evaluated_model import write_evaluated_model
from backupsync_aggregator.checkpoints.model_files import HeldModel
from backupsync_aggregator.checkpoints.rollback import Rollback
from backupsync_aggregator.checkpoints.warm_start import load_warm_start
from backupsync_client.cluster.download import ModelRequest, fetch_stored

from .running_aggregator import SIZE, manifest
from .test_small_volume import MODEL as MODEL_BYTES
from .test_small_volume import Job

LOWER_RATE = {"optimizer": {"name": "Adam", "lr": 0.001}}
EVALUATED = {"evaluation": {"everyIterations": 1}}
BEST_LOSS = {"metric": "loss", "direction": "Minimize"}


def warnings(status) -> dict[str, str]:
    return {remark.reason: remark.message for remark in status.remarks}


class JobWithHistory(Job):
    """A job that keeps four checkpoints. Each of its steps moves the weights by the learning rate."""

    def start(self, training=None, **checkpoint) -> "JobWithHistory":
        return super().start(training, **{"keep": 4} | checkpoint)

    def join(self) -> "JobWithHistory":
        super().join()
        self.peer.metrics = {"loss": -0.5}  # for an evaluation that was running at the checkpoint
        return self

    def resumed_at(self) -> int:
        self.join()
        return self.aggregator.until_status(lambda s: s.checkpoint_iteration is not None, "it").iteration

    def as_new_job(self, uid: str) -> "JobWithHistory":
        """Make the next aggregator the first one of a job with `checkpoint.resumeFrom`."""
        self.launch["resumed_by"] = uid
        self._epoch = 0
        return self

    @property
    def location(self) -> str:
        return self.launch["checkpoint_directory"]

    @property
    def listed(self) -> tuple[list[int], list[int]]:
        """The iterations of the current and of the abandoned checkpoints."""
        listing = CheckpointListing.of_files(ObjectStore(self.location).names())
        current = sorted(key.iteration for key in listing.current)
        return current, sorted(key.iteration for key in (*listing.abandoned, *listing.obsolete))

    @property
    def files(self) -> dict[Path, bytes]:
        """All files but the claims, to which every aggregator adds one."""
        paths = (path for path in self.out.rglob("*") if path.is_file() and path.parent.name != "claims")
        return {path: path.read_bytes() for path in paths}


def distance(tensors) -> float:
    """Return how far the weights have moved."""
    return round(-float(tensors["w"][SIZE]), 4)


@pytest.fixture
def job_on(start, join, tmp_path, monkeypatch):
    """Return a job on a volume that is this many times as large as its model."""
    log = tmp_path / "termination-log"
    log.touch()
    monkeypatch.setenv(VARIABLE, str(log))
    return lambda models: JobWithHistory(
        start, join, SmallVolume(tmp_path / "volume", int(models * MODEL_BYTES), monkeypatch), log
    )


@pytest.fixture(params=["directory", "object store"])
def job(request, job_on):
    job = job_on(100)
    if request.param == "object store":
        job.launch["checkpoint_directory"] = f"file://{job.out}"
    return job


@pytest.fixture
def finished(job):
    """A job that has succeeded with the checkpoints 3 to 6. Its last evaluation was the best."""
    job.start(EVALUATED, best=BEST_LOSS).join().finish()
    job.aggregator.stop()
    assert job.listed == ([3, 4, 5, 6], [])
    return job


def test_it_continues_from_the_chosen_checkpoint_and_then_deletes_the_abandoned_ones(finished):
    job = finished.start(LOWER_RATE, resumeIteration=4, everyIterations=2)
    assert job.resumed_at() == 4
    job.train(1)
    assert job.listed == ([3, 4], [5, 6])
    assert job.finish(1).phase == "Succeeded"
    assert job.listed == ([3, 4, 6], [])
    assert len(list(job.out.glob(f"*/{STATE}"))) == 3
    assert distance(load_file(job.out / MODEL)) == 0.042


def test_a_restart_before_the_first_new_checkpoint_resumes_from_the_chosen_one(finished):
    job = finished.start(resumeIteration=4)
    assert job.resumed_at() == 4
    job.aggregator.stop()
    assert job.start(resumeIteration=4).resumed_at() == 4
    job.aggregator.stop()
    assert job.start().resumed_at() == 4, "also without the field"
    assert job.listed == ([3, 4], [5, 6])


def test_neither_a_restart_nor_a_later_job_goes_back_again_until_the_record_is_deleted(finished):
    job = finished.as_new_job("second").start(resumeIteration=3).join()
    job.train(2)
    job.aggregator.stop()
    assert job.start(resumeIteration=3).resumed_at() == 5
    assert "ResumeIterationUsed" not in warnings(job.aggregator.status())
    job.aggregator.stop()

    assert job.as_new_job("third").start(resumeIteration=3).resumed_at() == 5
    warning = warnings(job.aggregator.status())["ResumeIterationUsed"]
    assert mentions(warning, "resumeIteration = 3", record_file(3))
    job.aggregator.stop()

    (job.out / record_file(3)).unlink()
    assert job.as_new_job("fourth").start(resumeIteration=3).resumed_at() == 3
    assert job.listed == ([3], [4, 5])


def test_an_aggregator_that_crashes_before_the_record_leaves_the_task_to_the_next(finished, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Rollback, "write_record", lambda *_: 1 / 0)
        assert finished.start(resumeIteration=4).aggregator.exit_code() == Exit.CRASHED
    assert finished.start(resumeIteration=4).resumed_at() == 4
    assert finished.listed == ([3, 4], [5, 6])
    assert (finished.out / record_file(4)).exists()


def test_an_abandoned_checkpoint_can_be_chosen_until_a_new_one_is_written(finished):
    job = finished.start(resumeIteration=3)
    assert job.resumed_at() == 3
    job.aggregator.stop()
    assert job.start(LOWER_RATE, resumeIteration=5).resumed_at() == 5
    assert job.listed == ([3, 4, 5], [6])
    job.finish(1)
    assert distance(load_file(job.out / MODEL)) == 0.051


def test_no_reader_takes_an_abandoned_checkpoint_or_model(finished, tmp_path):
    write_evaluated_model(HeldModel(5, lambda: {"w": torch.zeros(1)}, {}), finished.out)
    job = finished.start(EVALUATED, best=BEST_LOSS, resumeIteration=4)
    assert job.resumed_at() == 4
    assert not {MODEL, BEST, EVALUATING} & {path.name for path in job.out.iterdir()}
    for kind in ("newest", "finished"):
        (fetched,) = fetch_stored(job.location, kind, ModelRequest(tmp_path / kind))
        assert distance(load_file(fetched)) == 0.04
    spec = JobSpec.model_validate(manifest(checkpoint={"from": {"path": job.location}})["spec"])
    assert distance(load_warm_start(spec, None).tensors) == 0.04


def test_the_best_model_is_chosen_anew_if_it_was_abandoned(finished):
    job = finished.start(EVALUATED | LOWER_RATE | {"iterations": 5}, best=BEST_LOSS, resumeIteration=4).join()
    status = job.finish(1)
    assert (status.best.iteration, distance(load_file(job.out / BEST))) == (5, 0.041)
    assert mentions(warnings(status)["BestModelAbandoned"], "iteration 6", ABANDONED + BEST)
    assert distance(load_file(job.out / (ABANDONED + BEST))) == 0.06


def test_going_back_again_keeps_the_better_abandoned_model_and_names_the_latest_return(finished):
    job = finished.start(EVALUATED | LOWER_RATE | {"iterations": 5}, best=BEST_LOSS, resumeIteration=4).join()
    job.finish(1)
    job.aggregator.stop()
    job.start(EVALUATED | {"iterations": 4}, best=BEST_LOSS, resumeIteration=3).join()
    assert mentions(warnings(job.finish(1))["BestModelAbandoned"], "back to iteration 3")
    assert distance(load_file(job.out / (ABANDONED + BEST))) == 0.06


def test_a_best_model_from_before_the_chosen_checkpoint_stays(job):
    first_is_best = BEST_LOSS | {"direction": "Maximize"}
    best = job.start(EVALUATED, best=first_is_best).join().finish().best
    job.aggregator.stop()
    status = job.start(EVALUATED, best=first_is_best, resumeIteration=4).join().finish(2)
    assert (status.best, job.model_iteration(BEST)) == (best, 1)
    assert "BestModelAbandoned" not in warnings(status)


@pytest.mark.parametrize(
    ("training", "iteration", "facts"),
    [
        ({}, 2, ("resumeIteration = 2", "3, 4, 5, 6")),
        ({}, 5, ("resumeIteration = 5", "damaged", "3, 4, 6")),
        ({"seed": 7}, 4, ("spec.training.seed = 7",)),
        ({"optimizer": {"name": "SGD", "lr": 0.1}}, 4, ("optimizer", "Adam")),
    ],
)
def test_a_refused_job_changes_nothing(finished, training, iteration, facts):
    (finished.out / CheckpointKey(1, 5).name / STATE).write_bytes(b"damaged")
    before = finished.files
    job = finished.as_new_job("second").start(training, resumeIteration=iteration)
    assert job.aggregator.exit_code() == Exit.BAD_INPUT
    assert mentions(job.error, *facts)
    assert job.files == before


def test_a_new_job_with_the_field_does_not_train_from_the_beginning(job):
    assert job.start(resumeIteration=4).aggregator.exit_code() == Exit.BAD_INPUT
    assert mentions(job.error, "resumeIteration = 4", "resumeFrom")


def test_a_full_volume_deletes_abandoned_checkpoints_first(job_on):
    job = job_on(100).start().join()
    job.finish()
    job.aggregator.stop()
    job.volume.fill()
    assert job.start(resumeIteration=3).resumed_at() == 3
    assert job.listed == ([3], [4, 5]), "one has made room for the record"
    job.volume.fill()
    job.train(1)
    assert job.listed == ([3, 4], [])
