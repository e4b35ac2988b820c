"""The script of the benchmark `trainer`: it fine-tunes distilgpt2 on CPython's documentation.

It runs under `backupsync run`, under torchrun, or as a single process that prints its held-out losses.
"""

import argparse
import json
import math
import os
import random
import time
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, Final

import torch
import transformers
from harness.local_runs import NEVER, print_timing

from backupsync.inject import Injector, load_profile, local_node
from backupsync.runtime.malloc_tuning import keep_freed_memory
from backupsync.transformers import Trainer

TOKENS: Final = 32
"""The length of an example."""
HELD_OUT: Final = 32
"""The number of examples that are not trained on."""


def examples(model: str) -> list[dict[str, torch.Tensor]]:
    """Cut the text into examples, in a fixed random order. Topics overlap, so keep each paragraph once."""
    paragraphs = (" ".join(one.split()) for name in sorted(topics) for one in topics[name].split("\n\n"))
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    tokens = tokenizer("\n".join(dict.fromkeys(paragraphs)), verbose=False)["input_ids"]
    rows = list(torch.tensor(tokens[: len(tokens) // TOKENS * TOKENS]).view(-1, TOKENS))
    random.Random(0).shuffle(rows)
    return [{"input_ids": row, "labels": row} for row in rows]


class InjectedSteps(transformers.TrainerCallback):  # type: ignore[misc]
    """Does under torchrun what `--inject` and the trace do in a job: it delays steps and times them."""

    def __init__(self, model: torch.nn.Module, profile: Path) -> None:
        self._rank = int(os.environ["RANK"])
        self._injector = Injector(load_profile(profile), self._rank, 1, local_node(self._rank, 1))
        self._started_at = self._due = time.perf_counter()
        # Sleep where a BackupSync worker does: between the loss and backward.
        model.register_forward_hook(lambda *_: time.sleep(max(0.0, self._due - time.perf_counter())))

    def on_step_begin(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        """Draw the step's duration."""
        step = self._injector.step(state.global_step, state.global_step * args.world_size + self._rank)
        self._due = time.perf_counter() + (step.seconds or 0.0)

    def on_step_end(self, *_: Any, **__: Any) -> None:
        """Print the iteration's duration."""
        before, self._started_at = self._started_at, time.perf_counter()
        if self._rank == 0:
            print_timing(self._started_at - before)


class HeldOutLosses(transformers.TrainerCallback):  # type: ignore[misc]
    """Prints the step and the loss of each evaluation, and stops at a target."""

    def __init__(self, target: float) -> None:
        self._target = target

    def on_evaluate(self, _: Any, state: Any, control: Any, metrics: dict[str, float], **__: Any) -> None:
        """Print one line of JSON."""
        print(json.dumps([state.global_step, metrics["eval_loss"]]), flush=True)
        control.should_training_stop |= metrics["eval_loss"] <= self._target


def parse_options() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", help="the name or directory of a pretrained model")
    parser.add_argument("--batch", type=int, default=1, help="examples per process and step")
    parser.add_argument("--steps", type=int, default=NEVER)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--eval-steps", type=int, help="evaluate at this interval")
    parser.add_argument("--until", type=float, default=-math.inf, help="stop at this held-out loss")
    parser.add_argument("--inject", type=Path, help="a straggler profile, under torchrun")
    parser.add_argument("--out", required=True, help="the Trainer's output_dir")
    return parser.parse_args()


def main() -> None:
    """Train with the Trainer's default optimizer and clipping, at a constant learning rate."""
    options = parse_options()
    keep_freed_memory()  # as BackupSync's processes do; it also speeds up DDP
    args = transformers.TrainingArguments(
        output_dir=options.out,
        max_steps=options.steps,
        seed=options.seed,
        per_device_train_batch_size=options.batch,
        lr_scheduler_type="constant",
        eval_strategy="steps" if options.eval_steps else "no",
        eval_steps=options.eval_steps,
        eval_on_start=bool(options.eval_steps),
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
        ddp_find_unused_parameters=False,
        ddp_broadcast_buffers=False,
    )
    rows, model = examples(options.model), transformers.AutoModelForCausalLM.from_pretrained(options.model)
    trainer = Trainer(model=model, args=args, train_dataset=rows[HELD_OUT:], eval_dataset=rows[:HELD_OUT])
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.add_callback(HeldOutLosses(options.until))
    if options.inject:
        trainer.add_callback(InjectedSteps(model, options.inject))
    trainer.train()


if __name__ == "__main__":
    main()
