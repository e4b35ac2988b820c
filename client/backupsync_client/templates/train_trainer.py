"""An ordinary script with Hugging Face's Trainer that resumes from its checkpoints, and saves on SIGTERM.

Run it with backup workers with `backupsync run job.yaml`, or as a single process with `python train.py`.
"""

import argparse
import os
import shutil
import signal
import sys
import threading
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch
import torch.distributed as dist
from transformers import (
    GPT2Config,
    GPT2LMHeadModel,
    Trainer,
    TrainerCallback,
    TrainerControl,
    TrainerState,
    TrainingArguments,
    set_seed,
)

LENGTH = 32
HELD_OUT = 64
COMPLETE = "complete"  # the file that marks a checkpoint that all ranks have finished writing

stop_requested = threading.Event()


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Train a tiny GPT-2 to predict the next byte of a text.")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--lr", type=float, default=0.005)
    parser.add_argument("--save-every", type=int, default=50, help="steps between checkpoints")
    parser.add_argument("--out", type=Path, default=Path("out"))
    parser.add_argument("--backend", default="gloo", help="nccl is faster, but needs one GPU per rank")
    return parser.parse_args()


def load_rows() -> list[dict[str, torch.Tensor]]:
    """Cut Python's own help texts into rows of LENGTH bytes. Replace this with your data."""
    text = " ".join(" ".join(topics[name] for name in sorted(topics)).split()).encode()
    rows = torch.tensor(list(text[: len(text) // LENGTH * LENGTH])).view(-1, LENGTH)
    return [{"input_ids": row, "labels": row} for row in rows]


def exists(path: Path) -> bool:
    """Unlike `Path.exists`, raise if the volume fails, so that the training does not start over."""
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def complete_checkpoints(out: Path) -> dict[int, Path]:
    """Return the checkpoints by step, without those whose save was interrupted."""
    entries = out.iterdir() if exists(out) else ()
    found = [path for path in entries if path.match("checkpoint-*") and exists(path / COMPLETE)]
    return {int(path.name.removeprefix("checkpoint-")): path for path in found}


def remove_checkpoints(out: Path, keep: int) -> None:
    checkpoints = complete_checkpoints(out)
    for step in sorted(checkpoints, reverse=True)[keep:][::-1]:
        (checkpoints[step] / COMPLETE).unlink()
        shutil.rmtree(checkpoints[step], ignore_errors=True)


class SaveOnSigterm(TrainerCallback):
    """Saves and exits after SIGTERM, which BackupSync sends to all ranks after the same step."""

    must_stop = False

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        if not state.epoch.is_integer():  # otherwise the epoch's evaluation comes first
            self.on_epoch_end(args, state, control)

    def on_epoch_end(
        self, _args: TrainingArguments, _state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        self.must_stop = stop_requested.is_set()
        control.should_save |= self.must_stop

    def on_save(
        self, args: TrainingArguments, state: TrainerState, _control: TrainerControl, **_: Any
    ) -> None:
        if dist.is_initialized():
            dist.barrier()  # each rank writes its own random state
        if state.is_world_process_zero:
            Path(args.output_dir, f"checkpoint-{state.global_step}", COMPLETE).touch()
            remove_checkpoints(Path(args.output_dir), keep=2)  # save_total_limit also counts incomplete ones
        if self.must_stop:
            sys.exit()


def create_trainer(args: argparse.Namespace) -> Trainer:
    set_seed(0)
    rows = load_rows()
    sizes = {"vocab_size": 256, "n_positions": LENGTH, "n_embd": 64, "n_layer": 2, "n_head": 4}
    return Trainer(
        model=GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)),
        args=TrainingArguments(
            output_dir=str(args.out),
            use_cpu=not torch.cuda.is_available(),  # without it, ranks on CPUs exchange no gradients
            ddp_backend=args.backend if "RANK" in os.environ else None,
            ddp_find_unused_parameters=False,
            max_steps=args.steps,
            learning_rate=args.lr,
            per_device_train_batch_size=8,
            logging_steps=25,
            eval_strategy="steps",
            eval_steps=50,
            save_steps=args.save_every,
            restore_callback_states_from_checkpoint=True,
            dataloader_pin_memory=torch.cuda.is_available(),
            report_to="none",
        ),
        train_dataset=rows[HELD_OUT:],
        eval_dataset=rows[:HELD_OUT],
        callbacks=[SaveOnSigterm()],
    )


def resume_and_train(trainer: Trainer, out: Path) -> None:
    checkpoints = complete_checkpoints(out)
    if not checkpoints:
        trainer.train()
        return
    step = max(checkpoints)
    print(f"resuming from step {step}")
    if step >= trainer.args.max_steps:  # only load the model, or the Trainer would take one more step
        trainer.args.num_train_epochs = 0
        trainer.args.max_steps = -1
    trainer.train(resume_from_checkpoint=str(checkpoints[step]))


def main() -> None:
    args = parse_arguments()
    trainer = create_trainer(args)
    signal.signal(signal.SIGTERM, lambda *_: stop_requested.set())
    resume_and_train(trainer, args.out)
    trainer.save_model()
    trainer.save_metrics("eval", trainer.evaluate())
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()
    if trainer.state.is_world_process_zero and not stop_requested.is_set():
        remove_checkpoints(args.out, keep=0)  # the next run starts from the beginning


if __name__ == "__main__":
    main()
