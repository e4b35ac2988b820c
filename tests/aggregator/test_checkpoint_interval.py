"""When `checkpoint.everySeconds` and `checkpoint.everyIterations` write checkpoints, with a given clock."""

from types import SimpleNamespace

import pytest
from documents import job_document, training
from msgspec import structs

from backupsync.errors import CheckpointError
from backupsync.protocol.control_api import CheckpointIntervals, LiveSettings
from backupsync.spec import JobSpec
from backupsync.spec.storage import CheckpointSpec
from backupsync.trace import Waiting
from backupsync_aggregator.checkpoints import saver
from backupsync_aggregator.launch_settings import windows_of
from backupsync_aggregator.status import RunWarnings
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.recorder import Recorder


class Job:
    """A saver, and a checkpoint directory whose writes advance the clock."""

    path = "out"
    times_emptied = 0

    def __init__(self, spec, write_seconds):
        self.now = 1000.0
        self.iteration = 0
        self.attempts = []
        self.fails = False
        self.write_seconds = write_seconds
        self.saver = saver.Saver(self, spec.every_iterations, Metrics(), every_seconds=spec.every_seconds)

    def verify_claim(self):
        pass

    def save(self, iteration, model, progress):
        self.now += self.write_seconds
        self.attempts.append(iteration)
        if self.fails:
            raise CheckpointError("the disk is gone")

    def train(self, iterations, step_seconds=1.0):
        for _ in range(iterations):
            self.saver.save_when_due(self.iteration, model=None)
            self.now += step_seconds
            self.saver.save_when_due(self.iteration, model=None)
            self.iteration += 1
            self.saver.save_when_due(self.iteration, model=None)
        return self.attempts


@pytest.fixture
def job_with(monkeypatch):
    def create(write_seconds=0.0, **fields):
        job = Job(CheckpointSpec(**fields), write_seconds)
        monkeypatch.setattr(
            saver, "time", SimpleNamespace(monotonic=lambda: job.now, perf_counter=lambda: job.now)
        )
        return job

    return create


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, [100, 200, 300]),
        ({"everySeconds": 140}, [140, 280]),
        ({"everySeconds": 140, "everyIterations": 100}, [100, 200, 300]),
        ({"everySeconds": 70, "everyIterations": 100}, [70, 100, 170, 200, 270, 300]),
    ],
)
def test_seconds_replace_only_the_default_of_iterations(job_with, fields, expected):
    assert job_with(**fields).train(300) == expected


@pytest.mark.parametrize("fails", [False, True])
def test_a_write_that_outlasts_the_interval_leaves_all_of_it_for_training(job_with, fails):
    job = job_with(write_seconds=96, everySeconds=10)
    job.fails = fails
    assert job.train(30) == [10, 20, 30]


def test_steps_that_outlast_the_interval_get_one_checkpoint_each(job_with):
    assert job_with(everySeconds=10).train(3, step_seconds=45) == [1, 2, 3]


def test_an_extra_checkpoint_begins_a_new_interval(job_with):
    job = job_with(everySeconds=10)
    job.train(7)
    job.saver.save(7, model=None)
    assert job.train(15) == [7, 17]


def test_the_time_to_resume_is_no_part_of_the_interval(job_with):
    job = job_with(everySeconds=10)
    job.iteration = 123
    job.saver.resumed_from(123)
    job.now += 500
    assert job.train(15) == [133]


@pytest.mark.parametrize(
    ("before", "iterations", "seconds", "expected"),
    [
        ({"everySeconds": 600}, None, 40, [40, 80]),
        ({"everySeconds": 600}, None, 20, [26, 46, 66]),
        ({"everySeconds": 30}, None, 70, [70]),
        ({"everySeconds": 30}, 40, None, [40, 80]),
        ({"everyIterations": 100}, 20, None, [26, 40, 60, 80]),
        ({"everyIterations": 30}, None, 50, [50]),
    ],
)
def test_an_edited_interval_counts_from_the_previous_checkpoint(
    job_with, before, iterations, seconds, expected
):
    job = job_with(**before)
    job.train(25)
    assert job.saver.interval.change(iterations, seconds)
    assert not job.saver.interval.change(iterations, seconds)
    assert job.train(60) == expected


def test_checkpoints_are_no_longer_called_slow_at_a_longer_interval(job_with):
    job = job_with(write_seconds=20, everySeconds=10)
    job.train(50)
    assert job.saver.slow
    job.saver.interval.change(None, 600)
    job.saver.forget_slowness()
    assert job.train(1200)[-2:] == [650, 1250]
    assert job.saver.slow == ""


def test_advice_is_derived_from_the_edited_interval():
    manifest = job_document({"name": "digits"}, {"training": training(20, 8)})
    spec = JobSpec.model_validate(manifest["spec"])
    manifest["spec"] = spec.model_dump(mode="json", by_alias=True)
    recorder = Recorder(None, Metrics(), windows_of(spec))
    warnings = RunWarnings(recorder, saver.Saver(None, 100, Metrics()), manifest, None)
    edited = structs.replace(LiveSettings.of(spec), checkpoint_intervals=CheckpointIntervals(seconds=10))
    recorder.counters.take(
        Waiting(
            at=0, iteration=0, seconds=100, communication_seconds=0, loading_seconds=0, checkpoint_seconds=50
        )
    )
    warnings.refresh(SimpleNamespace(iteration=0), 0.0, edited, over=False)
    (finding,) = warnings.breakdown().findings
    assert "checkpoint.everySeconds: 200;" in finding.remedy
    assert "everyIterations" not in finding.remedy


def test_advice_names_the_fields_that_apply(job_with):
    assert job_with().saver.interval.fields == "checkpoint.everyIterations"
    assert job_with(everySeconds=10).saver.interval.fields == "checkpoint.everySeconds"


@pytest.mark.parametrize(("fields", "iterations"), [({}, 100), ({"every_seconds": 600}, None)])
def test_a_stored_spec_keeps_its_interval(fields, iterations):
    stored = CheckpointSpec(**fields).model_dump(by_alias=True)
    assert stored["everyIterations"] == iterations
    assert CheckpointSpec.model_validate(stored).every_iterations == iterations
