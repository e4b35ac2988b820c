"""Local jobs train the same model, and log the same values, as Lightning's own single process."""

import csv
import json
import os
import re
import runpy
import signal
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path

import fit_script
import pytest
import torch
import yaml
from fit_reference import OF_AN_EPOCH, assert_same_results, logged, train_reference
from fit_script import Options

from backupsync.report.trace_history import History

pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore")]

EXAMPLE = Path(__file__).parents[3] / "examples" / "lightning_digits.py"
ONE_WORKER = {"workers": 1}
STRAGGLER = {"kind": "Persistent", "factor": 4, "ranks": [0]}


def write(job, options, aggregation):
    return job.write_with_chief(fit_script.__file__, json.dumps(asdict(options)), aggregation=aggregation)


def inject(job, *rules):
    profile = job.directory / "profile.yaml"
    profile.write_text(yaml.safe_dump({"seed": 1, "stepSeconds": 0.05, "rules": list(rules)}))
    return "--inject", str(profile)


def gradients(job):
    return [line for line in History.read(job.trace).gradients if line.outcome == "accepted"]


def logged_steps(job):
    lines = map(json.loads, (job.directory / "logged.jsonl").read_text().splitlines())
    return [line["step"] for line in lines if "loss_step" in line]


@pytest.mark.integration
def test_one_worker_matches_lightning_and_only_the_chief_writes(job):
    options = Options({"accumulate_grad_batches": 2, "limit_train_batches": 6}, {"monitor": "val_loss"})
    assert write(job, options, ONE_WORKER).run() == 0, job.explain()

    assert_same_results(job.directory, train_reference(job, options))
    assert logged_steps(job) == list(range(12))
    assert (job.directory / "prepared.txt").read_text() == "prepared\n" * 2  # for fit() and for test()
    assert not list(Path(tempfile.gettempdir()).glob(f"*{job.home.read_settings().uid}*"))
    assert [path.name for path in (job.directory / "logs/lightning_logs").iterdir()] == ["version_0"]
    assert len(list((job.directory / "logs").rglob("*.ckpt"))) == 1
    assert not re.search("Lightning[A-Z]", job.output), "the job warned about a hook that works"
    progress = job.status.progress
    assert progress.iterations_total == 12
    assert progress.evaluation["val_loss"] == pytest.approx(logged(job.directory)[11, "val_loss"])


@pytest.mark.integration
def test_backup_workers_with_a_straggler_and_a_killed_worker_match_lightning(job):
    options = Options({"accumulate_grad_batches": 2}, {"monitor": "val_loss"})
    write(job, options, {"workers": 2, "backupWorkers": 1})
    kill = {"kind": "Kill", "ranks": [1], "attempts": [1], "firstIteration": 14}
    assert job.run(*inject(job, STRAGGLER, kill)) == 0, job.explain()

    assert_same_results(job.directory, train_reference(job, options))
    assert logged_steps(job) == list(range(4 * fit_script.EXAMPLES // (2 * 2 * fit_script.BATCH_SIZE)))
    by_straggler = [line.iteration for line in gradients(job) if line.rank == 0]
    assert len(by_straggler) < job.iteration, "the straggler never skipped a step"
    assert by_straggler[-1] > 14, "the straggler did not take over from the killed worker"


@pytest.mark.parity
def test_processes_and_shards_match_lightning(job):
    options = Options({"limit_train_batches": 4})
    write(job, options, {"workers": 1, "shards": 2})
    assert job.run("--set", "worker.processes=2") == 0, job.explain()
    assert_same_results(job.directory, train_reference(job, options, processes=2))


@pytest.mark.integration
def test_a_job_with_a_frozen_shard_matches_lightning(job):
    options = Options({"accumulate_grad_batches": 2, "limit_train_batches": 6}, faults={"4": "wait"})
    write(job, options, {"workers": 1, "shards": 2}).start()
    job.wait((job.directory / "fault-4").exists)
    job.kill(job.shard_pid(1), signal.SIGSTOP)
    (job.directory / "continue").touch()
    assert job.finish() == 0, job.explain()
    assert_same_results(job.directory, train_reference(job, options))
    assert (job.status.aggregator.attempt, logged_steps(job)) == (1, list(range(12)))


def example_accuracy(directory):
    with (directory / "out/lightning-digits/version_0/metrics.csv").open() as file:
        return float(list(csv.DictReader(file))[-1]["test_accuracy"])


def test_the_example_trains_alone(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", [str(EXAMPLE), "--epochs", "1"])
    monkeypatch.setattr(os, "environ", os.environ.copy())  # seed_everything() sets variables
    runpy.run_path(str(EXAMPLE), run_name="__main__")
    assert example_accuracy(tmp_path) > 0.85


@pytest.mark.integration
def test_the_example_trains_in_a_job(job):
    job.write_with_chief(str(EXAMPLE), "--epochs", "2", aggregation=ONE_WORKER)
    assert job.run() == 0, job.explain()
    assert example_accuracy(job.directory) > 0.9


@pytest.mark.parity
@pytest.mark.parametrize(
    ("package", "options"),
    [
        ("pytorch_lightning", Options(trainer={"max_epochs": 20, "limit_train_batches": 5}, patience=2)),
        (
            "lightning.pytorch",
            Options(
                trainer={"max_steps": 30, "val_check_interval": 7, "precision": "bf16-mixed"}, plateau=False
            ),
        ),
    ],
    ids=["stopping-early", "bfloat16"],
)
def test_other_arguments_match_lightning(job, package, options):
    assert write(job, options, ONE_WORKER).start(LIGHTNING_PACKAGE=package).finish() == 0, job.explain()
    assert_same_results(job.directory, train_reference(job, options))
    assert 10 < job.iteration <= 30


@pytest.mark.parity
def test_a_new_worker_joins_at_a_late_epoch(job):
    options = Options(trainer={"limit_train_batches": 4})
    write(job, options, ONE_WORKER)
    kill = {"kind": "Kill", "ranks": [0], "attempts": [1], "firstIteration": 10}
    assert job.run(*inject(job, kill)) == 0, job.explain()
    assert {line.attempt for line in gradients(job)} == {1, 2}
    assert_same_results(job.directory, train_reference(job, options))


@pytest.mark.integration
@pytest.mark.timeout(600)  # Three chiefs import Lightning, one after another.
def test_a_terminated_chief_and_a_stopped_job_lose_no_step(job):
    trainer = {"accumulate_grad_batches": 2, "limit_train_batches": 8}
    options = Options(trainer, {"monitor": "val_loss"}, faults={"8": "SIGTERM", "10": "wait"})
    write(job, options, ONE_WORKER).start()
    job.wait((job.directory / "fault-10").exists)
    job.interrupt()
    job.wait(lambda: job.aggregator_pid() is None)  # It has told the chief to save.
    (job.directory / "continue").touch()
    job.finish()
    assert not (job.directory / "result.pt").exists()
    assert list(job.directory.rglob("suspended-*.ckpt")), job.explain()

    assert job.run("--resume") == 0, job.explain()
    assert logged_steps(job) == list(range(16))
    assert_same_results(job.directory, train_reference(job, options), ignore=OF_AN_EPOCH)


@pytest.mark.integration
def test_a_killed_chief_resumes_from_its_newest_checkpoint(job):
    """Without ReduceLROnPlateau, which Lightning steps only after it has saved an epoch's checkpoint."""
    options = Options(trainer={"limit_train_batches": 4}, plateau=False, faults={"10": "SIGKILL"})
    assert write(job, options, ONE_WORKER).run() == 0, job.explain()
    assert logged_steps(job) == [*range(9), *range(8, 16)]
    assert_same_results(job.directory, train_reference(job, options))


@pytest.mark.parity
def test_a_chief_that_is_killed_after_stopping_early_trains_no_further(job):
    trainer = {"max_epochs": 20, "limit_train_batches": 4}
    options = Options(trainer, plateau=False, patience=1, faults={"end": "SIGKILL"})
    assert write(job, options, ONE_WORKER).run() == 0, job.explain()
    assert (job.directory / "fault-end").exists()
    assert len(logged_steps(job)) < 20 * 4, "the script did not stop early"
    # Lightning counts an epoch as completed only after it has saved that epoch's checkpoint.
    assert_same_results(job.directory, train_reference(job, options), ignore=["epoch"])


@pytest.mark.parity
def test_a_killed_chief_does_not_go_back_to_the_checkpoint_of_another_run(job, monkeypatch):
    monkeypatch.chdir(job.directory)
    trainer = {"limit_train_batches": 4}
    fit_script.train(Options(trainer | {"max_epochs": 1}, {"dirpath": "saved", "filename": "old"}), "auto")
    options = Options(trainer, {"dirpath": "saved"}, ckpt_path="saved/old.ckpt", faults={"6": "SIGKILL"})
    assert write(job, options, ONE_WORKER).run() != 0
    assert [line.iteration for line in gradients(job)] == [4, 5]
    assert "NoCheckpoint" in job.output, job.explain()
    assert "ModelCheckpoint" in job.output
    assert torch.load("result.pt")["steps"] == 4


@pytest.mark.parity
def test_a_refused_argument_fails_the_job_before_it_prepares_data(job):
    assert write(job, Options(trainer={"overfit_batches": 2}), ONE_WORKER).run() != 0
    assert "Trainer(overfit_batches=2)" in job.output
    assert not (job.directory / "prepared.txt").exists()


CURRICULUM = """
import lightning, torch

class Examples(torch.utils.data.Dataset):
    epoch = -1
    def __len__(self):
        return 8
    def __getitem__(self, index):
        return float(self.epoch)

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight, self.examples = torch.nn.Parameter(torch.zeros(1)), Examples()
    def on_train_epoch_start(self):
        self.examples.epoch = self.current_epoch
    def training_step(self, batch, index):
        return batch.mean() + 0 * self.weight.sum()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

model = Model()
loader = torch.utils.data.DataLoader(model.examples, 4, num_workers=1)
lightning.Trainer(strategy="backupsync", max_epochs=3, logger=False).fit(model, loader)
"""


@pytest.mark.integration
def test_a_hook_changes_the_dataset_for_its_own_epoch(job):
    (job.directory / "curriculum.py").write_text(CURRICULUM)
    assert job.write_with_chief("curriculum.py", aggregation=ONE_WORKER).run() == 0, job.explain()
    assert [line.loss for line in gradients(job)] == [0, 0, 1, 1, 2, 2]
