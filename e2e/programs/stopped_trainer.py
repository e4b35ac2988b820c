"""A Trainer without periodic checkpoints, to which tests append the manual's recipe for SIGTERM.

Each rank appends its steps to `steps-RANK`.
"""

import multiprocessing
import os
import time
from pathlib import Path

import torch
from transformers import Trainer, TrainerCallback, TrainerState, TrainingArguments


class Model(torch.nn.Linear):
    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        time.sleep(0.02)
        return {"loss": super().forward(x).pow(2).mean()}


class LogSteps(TrainerCallback):
    def on_step_end(self, _arguments: object, state: TrainerState, _control: object, **_: object) -> None:
        with Path(f"steps-{os.environ['RANK']}").open("a") as log:
            print(state.global_step, file=log)


multiprocessing.set_start_method("fork", force=True)  # the script has no guard for `__main__`
arguments = TrainingArguments(
    "out",
    use_cpu=True,
    ddp_backend="gloo",
    max_steps=100_000,
    save_steps=100_000,
    gradient_accumulation_steps=2,
    dataloader_num_workers=1,
    disable_tqdm=True,
)
examples = [{"x": x} for x in torch.randn(4096, 8)]
trainer = Trainer(Model(8, 1), arguments, train_dataset=examples, callbacks=[LogSteps()])
