"""A real aggregator on a volume that is too small, fills up or grows."""

import json
import re
from pathlib import Path

import pytest
import torch
from message_facts import mentions
from real_jobs.small_volume import SmallVolume, bytes_on_disk, checkpoints_in
from safetensors.torch import load_file, save_file

from backupsync.protocol.control_api import LiveSettings
from backupsync.protocol.wire import messages as wire
from backupsync.protocol.wire.schema import Schema
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.termination_message import VARIABLE
from backupsync.spec import BackupSyncJob
from backupsync.spec.quantities import parse_quantity
from backupsync_aggregator.checkpoints import saver
from backupsync_aggregator.checkpoints.file_sizes import file_sizes

from .running_aggregator import CHUNK, SIZE, desired

FIELD = "spec.checkpoint.storage"
ELEMENTS = 100_000
MODEL = 4 * ELEMENTS
"""With Adam, a checkpoint is three times as large."""
ITERATIONS = 6


class Job:
    """One worker, and a checkpoint after every iteration."""

    def __init__(self, start, join, volume: SmallVolume, termination_log: Path) -> None:
        self._termination_log = termination_log
        self.volume = volume
        self.out = volume.path / "out"
        self.entries = (wire.TensorEntry("w", "float32", (ELEMENTS,), "trainable"),)
        self.launch = {"trace_limit": 0, "storage_field": FIELD, "checkpoint_directory": str(self.out)}
        self.aggregation = {"workers": 1, "backupWorkers": 0}
        self._start = start
        self._join = join
        self._epoch = 0

    def start(self, training=None, **checkpoint) -> "Job":
        self._epoch += 1
        changes = {
            "aggregation": self.aggregation,
            "training": {"iterations": ITERATIONS, "optimizer": {"name": "Adam", "lr": 0.01}}
            | (training or {}),
            "checkpoint": checkpoint,
        }
        self.aggregator = self._start(
            changes, desired((0, 1), workers=1, backups=0), epoch=self._epoch, **self.launch
        )
        return self

    def join(self) -> "Job":
        self.peer = self._join(self.aggregator, entries=self.entries)
        return self

    def train(self, iterations: int):
        """Return the status once the checkpoint of the last of these iterations has been tried."""
        for _ in range(iterations):
            assign = self._await(wire.Assign)
            self.peer.metrics = {"loss": -float(assign.iteration)}
            self.peer.push(assign, torch.ones(ELEMENTS).numpy().tobytes())
            self.peer.commit(assign)
            self.peer.expect(wire.Verdict)
        return self.aggregator.until_status(lambda s: s.iteration > assign.iteration, "the iteration")

    def finish(self, iterations: int = ITERATIONS):
        self.train(iterations)
        self._await(wire.Leave)
        return self.aggregator.until_status(lambda s: s.phase in ("Succeeded", "Failed"), "the end")

    def _await(self, kind: type):
        """Evaluate as often as asked, until a message of this kind arrives."""
        self.peer.ready()
        while not isinstance(message := self.peer.receive(), kind):
            if isinstance(message, wire.Evaluate):
                self.peer.ready()
        return message

    @property
    def error(self) -> str:
        return self._termination_log.read_text()

    @property
    def checkpoints(self) -> list[int]:
        return checkpoints_in(self.out)

    def model_iteration(self, name: str = "model.safetensors") -> int:
        """Each of Adam's steps moves the weights by the learning rate."""
        return round(float(load_file(self.out / name)["w"][SIZE]) / -0.01)


@pytest.fixture
def job_on(start, join, tmp_path, monkeypatch):
    """Return a job on a volume that is this many times as large as its model."""
    log = tmp_path / "termination-log"
    log.touch()
    monkeypatch.setenv(VARIABLE, str(log))
    return lambda models: Job(
        start, join, SmallVolume(tmp_path / "volume", int(models * MODEL), monkeypatch), log
    )


def size_in(message: str) -> int:
    return int(parse_quantity(re.search(rf"{FIELD} to (\d+[MG]i)", message)[1]))


@pytest.mark.parametrize(
    ("models", "keep", "left"), [(14, 3, [4, 5, 6]), (11, 3, [4, 5, 6]), (8, 3, [5, 6]), (7, 1, [6])]
)
def test_a_job_with_room_for_two_checkpoints_writes_all_of_them_and_its_model(job_on, models, keep, left):
    job = job_on(models).start(keep=keep).join()
    status = job.finish()
    assert (status.phase, job.model_iteration(), job.checkpoints) == ("Succeeded", ITERATIONS, left)
    assert not status.remarks
    assert job.volume.refusals == 0, "no write is begun that cannot fit"


@pytest.mark.parametrize("keep", [1, 3])
def test_a_job_with_room_for_one_checkpoint_fails_before_it_trains(job_on, keep):
    job = job_on(5.5).start(keep=keep).join()
    assert job.aggregator.exit_code() == Exit.CANNOT_WRITE
    assert mentions(job.error, "two checkpoints", FIELD)
    assert size_in(job.error) > ((keep + 1) * 3 + 1) * MODEL
    assert job.checkpoints == []


def test_the_size_to_ask_for_counts_the_sparser_series(job_on):
    job = job_on(5).start(keepEverySeconds=3600).join()
    assert job.aggregator.exit_code() == Exit.CANNOT_WRITE
    job.volume.size = size_in(job.error)
    assert job.volume.size >= (7 * 3 + 1) * MODEL
    job.start(keepEverySeconds=3600).join().finish()
    assert job.checkpoints == [0, 4, 5, 6]


def test_without_room_for_the_model_it_fails_at_once_with_a_size_that_suffices(job_on):
    job = job_on(20)
    other = job.volume.fill()
    job.volume.size += MODEL // 2
    assert job.start().join().aggregator.exit_code() == Exit.CANNOT_WRITE
    job.volume.size = size_in(job.error) * 7 // 8
    status = job.start().join().finish()
    assert (status.phase, status.remarks, job.checkpoints) == ("Succeeded", (), [4, 5, 6])
    assert other.exists()


def test_the_best_model_and_the_moving_average_have_room_too(job_on):
    training = {"emaDecay": 0.5, "evaluation": {"everyIterations": 1}}
    job = job_on(10.3).start(training, best={"metric": "loss", "direction": "Minimize"}).join()
    status = job.finish()
    assert (status.phase, status.best.iteration, job.model_iteration()) == ("Succeeded", 6, 6)
    assert {file.name for file in job.out.glob("*.safetensors")} == {
        "model.safetensors",
        "model-ema.safetensors",
        "model-best.safetensors",
    }


def test_the_copy_of_the_starting_weights_counts(job_on, tmp_path):
    save_file({"w": torch.zeros(ELEMENTS)}, tmp_path / "weights.safetensors")
    job = job_on(7).start({"initFrom": str(tmp_path / "weights.safetensors")}).join()
    assert job.aggregator.exit_code() == Exit.CANNOT_WRITE
    assert "two checkpoints" in job.error


def fill_after_one_iteration(job: Job) -> Path:
    """Let the job train three iterations, of which only the first is saved; return the file in the way."""
    job.start(keep=1).join().train(1)
    job.aggregator.until_status(lambda s: s.checkpoint_iteration == 1, "checkpoint 1")
    other = job.volume.fill()
    job.train(2)
    return other


def test_once_a_full_volume_has_grown_checkpoints_are_written_again(job_on):
    job = job_on(8)
    fill_after_one_iteration(job)
    status = job.aggregator.until_status(lambda s: s.reason == "CheckpointFailed", "the failure")
    job.volume.size = size_in(status.message)
    status = job.train(1)
    assert (status.reason, job.checkpoints) == ("", [4])


@pytest.mark.parametrize("stop", [False, True], ids=["suspend", "Ctrl-C"])
def test_a_suspension_whose_checkpoint_fails_keeps_the_state_until_one_succeeds(job_on, monkeypatch, stop):
    job = job_on(8)
    other = fill_after_one_iteration(job)
    settings = LiveSettings(window_iterations=50, window_seconds=30, suspend_grace_seconds=0.1)
    job.aggregator.post_desired(
        desired((0, 1), workers=1, backups=0, generation=2, suspend=True, stop=stop, settings=settings)
    )
    status = job.aggregator.until_status(lambda s: s.suspension_problem, "the refusal")
    assert (status.phase, status.iteration, status.checkpoint_iteration) == ("Training", 3, 1)
    assert mentions(status.suspension_problem, "iteration 3", "not be written", FIELD)
    assert job.train(1).phase == "Training"
    other.unlink()
    monkeypatch.setattr(saver, "SUSPENSION_RETRY_SECONDS", 0.0)
    assert job.peer.await_leave().why == "suspended"
    job.aggregator.stop()
    assert job.checkpoints == [4]
    assert job.start().join().finish(2).phase == "Succeeded"
    assert job.model_iteration() == ITERATIONS


@pytest.mark.parametrize("compression", ["None", "Int8"])
def test_a_resumed_job_does_not_keep_its_checkpoint_mapped_so_deleting_it_frees_space(job_on, compression):
    job = job_on(20)
    job.aggregation["wire"] = {"chunkBytes": CHUNK, "compression": compression}
    job.start().join().aggregator.until_status(lambda s: s.checkpoint_iteration == 0, "checkpoint 0")
    job.aggregator.stop()
    job.start().join()
    assert str(job.out) not in Path("/proc/self/maps").read_text()


def test_a_job_that_fails_gives_the_room_of_its_model_to_its_last_checkpoint(job_on):
    job = job_on(8).start({"evaluation": {"everyIterations": 2}, "stopWhen": {"metric": "typo", "below": 0}})
    job.join().aggregator.until_status(lambda s: s.checkpoint_iteration == 0, "checkpoint 0")
    job.volume.size = int(3.5 * MODEL)
    job.train(2)
    assert job.peer.await_leave().why == "failed"
    job.aggregator.stop()
    assert job.checkpoints == [2]
    assert job.start().aggregator.exit_code() == Exit.CANNOT_WRITE, "no second one would fit beside it"
    assert job.checkpoints == [2]
    job.volume.size = size_in(job.error)
    assert job.start().join().finish(4).phase == "Succeeded"


def test_a_volume_that_somebody_else_fills_costs_older_checkpoints_also_across_a_restart(job_on):
    job = job_on(14).start().join()
    job.train(3)
    job.aggregator.stop()
    other = job.volume.fill()
    job.volume.size = job.volume.used
    status = job.start().join().finish(3)
    assert (status.phase, job.model_iteration(), job.checkpoints) == ("Succeeded", ITERATIONS, [5, 6])
    assert other.exists()
    assert json.loads((job.out / "claims/epoch-00000002.json").read_text())["owner"]


def test_the_only_trained_checkpoint_is_not_given_up_even_for_the_model(job_on):
    job = job_on(8).start(keep=1).join()
    job.train(3)
    job.volume.fill()
    status = job.finish(3)
    assert (status.phase, status.reason, job.checkpoints) == ("Failed", "CheckpointFailed", [3])
    assert mentions(status.message, "model", "No space left", FIELD)


def test_a_damaged_checkpoint_does_not_count_as_the_trained_state(job_on):
    job = job_on(7.5).start().join()
    job.train(3)
    job.aggregator.stop()
    (damaged,) = job.out.glob("checkpoint-00000003*/checkpoint.json")
    damaged.write_text("{}")
    job.start().join().train(1)
    assert sorted(folder.name[18:] for folder in job.out.glob("checkpoint-*")) == [
        "2-epoch-00000001",
        "3-epoch-00000002",
    ]


def test_a_job_that_is_continued_replaces_its_earlier_model(job_on):
    job = job_on(7.5)
    job.start().join().finish()
    job.aggregator.stop()
    status = job.start({"iterations": 8}).join().finish(2)
    assert (status.phase, job.model_iteration(), job.checkpoints) == ("Succeeded", 8, [8])


@pytest.mark.parametrize("reported", [0, 1 << 40], ids=["no size", "quota"])
@pytest.mark.parametrize(("models", "left"), [(14, [4, 5, 6]), (7.5, [5, 6]), (3.5, []), (1.5, [])])
def test_a_limit_that_the_file_system_does_not_report_is_found_by_writing(job_on, reported, models, left):
    job = job_on(models)
    job.volume.reported = reported
    status = job.start().join().finish()
    assert (status.phase, job.model_iteration(), job.checkpoints) == ("Succeeded", ITERATIONS, left)
    assert any("quota" in remark.message for remark in status.remarks) == (not left)


def test_a_quota_without_room_for_checkpoint_0_fails_at_once(job_on):
    job = job_on(0.5)
    job.volume.reported = 1 << 40
    assert job.start().join().aggregator.exit_code() == Exit.CANNOT_WRITE
    assert size_in(job.error) > 13 * MODEL


def test_the_trace_on_the_volume_has_room_too(job_on):
    job = job_on(1.5)
    job.launch |= {"trace_limit": 64 << 20, "trace_file": str(job.volume.path / "trace.jsonl")}
    assert job.start().join().aggregator.exit_code() == Exit.CANNOT_WRITE
    assert size_in(job.error) > 13 * MODEL * 4 / 3


def test_the_computed_size_covers_the_progress_of_a_real_job(job_on):
    job = job_on(14).start().join()
    job.finish()
    spec = BackupSyncJob.model_validate(job.aggregator.launch.manifest).spec
    real = max(map(bytes_on_disk, job.out.glob("checkpoint-*")))
    assert real <= file_sizes(spec, Schema(job.entries)).checkpoint
