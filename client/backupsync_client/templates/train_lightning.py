"""An ordinary Lightning script that resumes from its checkpoint, and saves on SIGTERM.

Run it with backup workers with `backupsync run job.yaml`, or as a single process with `python train.py`.
"""

import argparse
import math
import os
import signal
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import lightning
import torch
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

BATCH_SIZE = 32  # per rank

stop_requested = threading.Event()


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Classify the points of three spirals.")
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--lr", type=float, default=0.01)
    parser.add_argument("--save-every", type=int, default=100, help="steps between checkpoints")
    parser.add_argument("--out", type=Path, default=Path("out"))
    parser.add_argument("--backend", default="gloo", help="nccl is faster, but needs one GPU per rank")
    return parser.parse_args()


def spirals(count: int, seed: int) -> TensorDataset:
    """Generate points on three spiral arms, labelled with their arm. Replace this with your data."""
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(3, (count,), generator=generator)
    radius = 0.2 + 1.8 * torch.rand(count, generator=generator)
    angle = 2 * math.pi * labels / 3 + 2.5 * radius + 0.3 * torch.randn(count, generator=generator)
    return TensorDataset(torch.stack([radius * angle.cos(), radius * angle.sin()], dim=1), labels)


class Classifier(lightning.LightningModule):
    def __init__(self, lr: float) -> None:
        super().__init__()
        self.save_hyperparameters({"lr": lr})
        self.layers = nn.Sequential(
            nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 3)
        )

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        points, labels = batch
        loss = nn.functional.cross_entropy(self.layers(points), labels)
        self.log("train_loss", loss)
        return loss

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        points, labels = batch
        accuracy = (self.layers(points).argmax(dim=1) == labels).float().mean()
        self.log("accuracy", accuracy, prog_bar=True, sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=self.hparams.lr)


class ResumableSampler(DistributedSampler):
    """Leaves out the examples that were trained before a resume, which Lightning would repeat."""

    position = (0, 0)  # an epoch, and how many of this rank's examples in it are done

    def __iter__(self) -> Iterator[int]:
        epoch, done = self.position
        return iter(list(super().__iter__())[done if epoch == self.epoch else 0 :])


class SaveOnSigterm(lightning.Callback):
    """Saves regularly, and saves and exits after SIGTERM, which BackupSync sends after the same step."""

    def __init__(self, path: Path, save_every: int, sampler: ResumableSampler) -> None:
        self.path = path
        self.save_every = save_every
        self.sampler = sampler
        self.first_step = 0

    def on_train_start(self, trainer: lightning.Trainer, _module: Classifier) -> None:
        signal.signal(signal.SIGTERM, lambda *_: stop_requested.set())  # replaces Lightning's handler
        self.first_step = trainer.global_step

    def on_train_batch_start(
        self, trainer: lightning.Trainer, _module: Classifier, _batch: Any, index: int
    ) -> None:
        if index % trainer.accumulate_grad_batches or trainer.global_step == self.first_step:
            return
        must_stop = stop_requested.is_set()
        if must_stop or trainer.global_step % self.save_every == 0:
            self.sampler.position = (trainer.current_epoch, index * BATCH_SIZE)
            self.save(trainer)
        if must_stop:
            sys.exit()

    def on_train_end(self, trainer: lightning.Trainer, _module: Classifier) -> None:
        self.save(trainer)

    def save(self, trainer: lightning.Trainer) -> None:
        """Replace the checkpoint atomically, so that a killed process leaves a complete one."""
        trainer.save_checkpoint(self.path.with_suffix(".tmp"))
        if trainer.is_global_zero:
            self.path.with_suffix(".tmp").replace(self.path)

    def on_save_checkpoint(self, trainer: lightning.Trainer, _module: Classifier, checkpoint: dict) -> None:
        checkpoint["resume"] = (self.sampler.position, trainer.should_stop)

    def on_load_checkpoint(self, trainer: lightning.Trainer, _module: Classifier, checkpoint: dict) -> None:
        print(f"resuming from step {checkpoint['global_step']}")
        self.sampler.position, trainer.should_stop = checkpoint["resume"]
        self.sampler.set_epoch(checkpoint["epoch"])


def exists(path: Path) -> bool:
    """Unlike `Path.exists`, raise if the volume fails, so that the training does not start over."""
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def main() -> None:
    args = parse_arguments()
    # The launcher sets these variables, so the script fits any number of workers.
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    ranks_per_node = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    rank = int(os.environ.get("RANK", "0"))

    lightning.seed_everything(0)
    data = spirals(6400, seed=0)
    sampler = ResumableSampler(data, ranks, rank)
    checkpoint = args.out / "last.ckpt"
    trainer = lightning.Trainer(
        strategy=DDPStrategy(process_group_backend=args.backend) if ranks > 1 else "auto",
        devices=ranks_per_node,
        num_nodes=ranks // ranks_per_node,
        max_steps=args.steps,
        logger=CSVLogger(args.out),
        log_every_n_steps=10,
        enable_checkpointing=False,
        callbacks=[SaveOnSigterm(checkpoint, args.save_every, sampler)],
    )
    train = DataLoader(data, BATCH_SIZE, sampler=sampler)
    validation = DataLoader(spirals(1000, seed=1), batch_size=250)
    trainer.fit(Classifier(args.lr), train, validation, ckpt_path=checkpoint if exists(checkpoint) else None)
    trainer.save_checkpoint(args.out / "model.ckpt")
    if trainer.is_global_zero and not stop_requested.is_set():
        checkpoint.unlink(missing_ok=True)  # the next run starts from the beginning


if __name__ == "__main__":
    main()
