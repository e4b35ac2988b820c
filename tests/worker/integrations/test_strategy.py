"""The strategy's name, a single process without a job, and what a job refuses."""

import subprocess
import sys
from importlib import import_module
from pathlib import Path

import fit_script
import pytest
import torch
from fit_reference import assert_same_results
from fit_script import Model, Options, pl
from torch.utils.data import DataLoader, IterableDataset

import backupsync.lightning
from backupsync.errors import ProgramError
from backupsync_worker.integrations.lightning.checks import check_epoch_ends, check_trainer

pytestmark = pytest.mark.filterwarnings("ignore")

ROOT = Path(__file__).parents[3]
QUIET = {"logger": False, "enable_checkpointing": False, "accelerator": "cpu"}


@pytest.mark.integration
def test_the_pth_file_imports_only_the_hook_and_registers_the_name_with_lightning(tmp_path):
    """A package of Lightning's name spares this interpreter the import of torch."""
    strategies = tmp_path / "pytorch_lightning" / "strategies.py"
    strategies.parent.mkdir()
    strategies.write_text(
        "class StrategyRegistry:\n    def register(name, create, **_): print('registered', name)\n"
    )
    program = f"""
import site, sys
sys.path += [{str(ROOT / "worker_image")!r}, {str(tmp_path)!r}]
import locale, encodings.utf_8_sig  # site reads .pth files with these
before = set(sys.modules)
site.addpackage({str(ROOT / "backupsync")!r}, "backupsync-startup.pth", set())
print(*sorted(set(sys.modules) - before))
import pytorch_lightning.strategies
"""
    printed = subprocess.run(
        [sys.executable, "-ES", "-c", program], capture_output=True, text=True, check=True
    )
    assert printed.stdout.splitlines() == [
        "backupsync_startup backupsync_startup.import_callbacks",
        "registered backupsync",
    ]


@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
def test_both_packages_know_the_name_and_use_one_device(package):
    trainer = import_module(package).Trainer(strategy="backupsync", devices=2, **QUIET)
    assert type(trainer.strategy).__name__ == "BackupSyncStrategy"
    assert (trainer.world_size, trainer.num_devices, trainer.strategy.launcher) == (1, 1, None)


def test_the_class_can_be_passed_instead_of_the_name():
    strategy = backupsync.lightning.BackupSyncStrategy()
    assert pl.Trainer(strategy=strategy, **QUIET).strategy.root_device == torch.device("cpu")


def test_without_a_job_it_trains_as_lightning_does(tmp_path, monkeypatch):
    for strategy in ("auto", "backupsync"):
        (tmp_path / strategy).mkdir()
        monkeypatch.chdir(tmp_path / strategy)
        fit_script.train(Options(trainer={"max_epochs": 2, "limit_train_batches": 3}), strategy)
    assert_same_results(tmp_path / "backupsync", tmp_path / "auto")
    assert not (tmp_path / "backupsync" / ".backupsync-checkpoints").exists()


class Manual(Model):
    automatic_optimization = False


class Iterating(Model):
    def training_step(self, dataloader_iter): ...


class OwnBackward(Model):
    def backward(self, loss): ...


def connected(model_class=Model, **arguments):
    trainer = pl.Trainer(**QUIET, **arguments)
    trainer.strategy.connect(model_class(Options()))
    return trainer


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"model_class": Manual}, "Manual.automatic_optimization = False.*one optimizer"),
        ({"model_class": Iterating}, "dataloader_iter.*take `batch`"),
        ({"model_class": OwnBackward}, r"OwnBackward.backward\(\).*on_after_backward"),
        ({"reload_dataloaders_every_n_epochs": 2}, "every_n_epochs=2.*remove"),
        ({"overfit_batches": 3}, "overfit_batches=3.*Subset"),
        ({"callbacks": pl.callbacks.GradientAccumulationScheduler({1: 2})}, "set accumulate_grad_batches"),
        ({"callbacks": pl.callbacks.LearningRateFinder()}, "LearningRateFinder.*run the Tuner"),
        ({"callbacks": pl.callbacks.StochasticWeightAveraging(0.1)}, "BatchNorm.*use the WeightAveraging"),
        ({"plugins": pl.plugins.DeepSpeedPrecision("32-true")}, "DeepSpeedPrecision.*remove the plugin"),
    ],
)
def test_a_job_refuses_with_a_remedy(arguments, message):
    with pytest.raises(ProgramError, match=message):
        check_trainer(connected(**arguments))


def test_a_stream_needs_an_epoch_length():
    class Stream(IterableDataset):
        def __iter__(self):
            return iter(range(8))

    check_epoch_ends(connected(limit_train_batches=4), DataLoader(Stream()))
    with pytest.raises(ProgramError, match=r"Stream has no length.*limit_train_batches"):
        check_epoch_ends(connected(), DataLoader(Stream()))
