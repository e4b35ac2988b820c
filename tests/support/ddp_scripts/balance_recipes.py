"""Trains with the guide's recipes for balanced batches, and with each framework's own DDP.

`run` starts this file once per rank. The ranks are in DDP mode, but have no aggregator.
"""

import contextlib
import os
import re
import sys
import time
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, DistributedSampler

import backupsync.ddp
from backupsync.analysis.balancing import GUIDE
from backupsync_worker.ddp.start import Rank
from ddp_scripts.ddp_cases import run_ranks

BATCH = 8
RANKS = 2
EPOCHS = 3
ACCUMULATION = 2
SECONDS = (0.003, 0.015)
"""For one example, by rank. Without a sleep, a step is so short that a busy CPU multiplies its time, and the
balancer keeps the batches equal because of that noise."""


def recipe(heading, **names):
    """Run the code under this heading of the guide, and return the names that it defines."""
    guide = (Path(__file__).parents[3] / GUIDE).read_text(encoding="utf-8")
    code = re.search(rf"### {heading}\n.*?```python\n(.*?)```", guide, re.DOTALL)[1]
    names |= {"backupsync": backupsync, "DataLoader": DataLoader, "DistributedSampler": DistributedSampler}
    exec(code, names)
    return names


def rows(batches):
    """An odd number of batches leaves a shorter accumulation. Each length has its own batch sizes."""
    torch.manual_seed(0)
    return [(inputs, inputs.sin()) for inputs in torch.randn(batches * RANKS * BATCH, 4)]


class Run:
    """Slows down rank 1 in a layer of the model, and records the batch sizes and the change of weights."""

    def __init__(self, model, layer, *, slow):
        self.model = model
        self.sizes = []
        self.start = self.weights()
        layer.register_forward_pre_hook(partial(self.on_forward, SECONDS[dist.get_rank()] * slow))

    def on_forward(self, seconds, layer, inputs):
        if layer.training:
            self.sizes.append(len(inputs[0]))
            time.sleep(seconds * len(inputs[0]))

    def weights(self):
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()

    def result(self):
        return {"sizes": self.sizes, "change": self.weights() - self.start}


def with_accelerate(mode, directory):
    import accelerate

    dataset = rows(21)
    # With this seed, Accelerate shuffles as a DistributedSampler does.
    seeded = accelerate.DataLoaderConfiguration(use_seedable_sampler=True, data_seed=0)
    accelerator = accelerate.Accelerator(
        cpu=True, dataloader_config=seeded, gradient_accumulation_steps=ACCUMULATION
    )
    model = nn.Linear(4, 4)
    run = Run(model, model, slow=mode != "plain")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    model, optimizer = accelerator.prepare(model, optimizer)
    if mode == "plain":
        loader = accelerator.prepare(DataLoader(dataset, BATCH, shuffle=True))
        for _ in range(EPOCHS):
            for inputs, targets in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(mse_loss(model(inputs), targets))
                    optimizer.step()
                    optimizer.zero_grad()
        return run.result()

    def save(*_):
        if len(run.sizes) == 2 * 21 + 6:
            accelerator.save_state(directory)

    if mode == "resumed":
        accelerator.load_state(directory)
    else:
        optimizer.optimizer.register_step_post_hook(save)
    names = {"accelerate": accelerate, "contextlib": contextlib, "accelerator": accelerator}
    names |= {"dataset": dataset, "model": model, "optimizer": optimizer, "criterion": mse_loss}
    position = {"first_epoch": 2, "trained_batches": 6}
    position = position if mode == "resumed" else dict.fromkeys(position, 0)
    recipe("Accelerate", batch_size=BATCH, epochs=EPOCHS, **names, **position)
    return run.result()


class Regression(nn.Module):
    """The Trainer does not divide its loss by a count."""

    def __init__(self):
        super().__init__()
        self.lm_head = nn.Linear(4, 4)

    def forward(self, inputs, labels):
        return {"loss": mse_loss(self.lm_head(inputs), labels)}


def regression():
    dataset = [{"inputs": inputs, "labels": labels} for inputs, labels in rows(23)]
    return Regression(), dataset


def language_model():
    """The Trainer divides its loss by the tokens of all ranks, whose number differs between examples."""
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    tokens = torch.randint(16, (25 * RANKS * BATCH, 8))
    dataset = [{"input_ids": text, "labels": text.where(text < 12, -100)} for text in tokens]
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=16, **sizes)), dataset


def with_trainer(task, mode, directory):
    import transformers

    model, dataset = task()
    run = Run(model, model.lm_head, slow=mode != "plain")
    arguments = transformers.TrainingArguments(
        directory,
        use_cpu=True,
        ddp_backend="gloo",
        ddp_find_unused_parameters=False,
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATION,
        optim="sgd",
        learning_rate=0.1,
        eval_strategy="epoch",
        save_strategy="steps" if mode == "balanced" else "no",
        save_steps=29,
        disable_tqdm=True,
    )
    balanced = recipe("The Trainer", transformers=transformers)["BalancedTrainer"]
    kind = transformers.Trainer if mode == "plain" else balanced
    trainer = kind(model, arguments, train_dataset=dataset, eval_dataset=dataset[:BATCH])
    trainer.train(resume_from_checkpoint=str(directory / "checkpoint-29") if mode == "resumed" else None)
    return run.result()


def with_lightning(mode, directory):
    import lightning

    class MyModule(lightning.LightningModule):
        batch_size = BATCH
        dataset = rows(19)

        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(4, 4)

        def train_dataloader(self):
            return DataLoader(self.dataset, BATCH, shuffle=True)

        def training_step(self, batch, batch_idx):
            return mse_loss(self.layer(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.01, momentum=0.9)

    model = MyModule() if mode == "plain" else recipe("Lightning", MyModule=MyModule)["BalancedModule"]()
    run = Run(model, model.layer, slow=mode != "plain")
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=RANKS,
        strategy="ddp",
        max_epochs=EPOCHS,
        accumulate_grad_batches=ACCUMULATION,
        logger=False,
        enable_progress_bar=False,
        callbacks=lightning.pytorch.callbacks.ModelCheckpoint(directory / mode, "{epoch}", save_top_k=-1),
    )
    trainer.fit(model, ckpt_path=directory / "balanced" / "epoch=0.ckpt" if mode == "resumed" else None)
    return run.result()


RECIPES = {
    "Accelerate": with_accelerate,
    "Trainer with a count": partial(with_trainer, language_model),
    "Trainer with a mean": partial(with_trainer, regression),
    "Lightning": with_lightning,
}


def main(directory, rank):
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=str(RANKS), LOCAL_WORLD_SIZE=str(RANKS))
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0", TORCHELASTIC_RUN_ID="recipes")
    dist.init_process_group("gloo", f"file://{directory}/store", rank=int(rank), world_size=RANKS)
    warnings = []
    reports = []
    Rank(on_done=reports.append, backups=0, node="").connection.warn = warnings.append
    found = {name: {} for name in RECIPES}
    for mode in ("plain", "balanced", "resumed"):
        for name, train in RECIPES.items():
            found[name][mode] = train(mode, Path(directory, name)) | {
                "warnings": [warning.message for warning in warnings],
                "examples": sum(done.examples for done in reports),
                "can_balance": reports[-1].can_balance,
            }
            warnings.clear()
            reports.clear()
            dist.barrier()
    torch.save(found, Path(directory, f"{rank}.pt"))
    dist.barrier()
    os._exit(0)


def run(directory):
    """Return what each rank found, by recipe and mode."""
    run_ranks([[__file__, directory, str(rank)] for rank in range(RANKS)])
    return [torch.load(directory / f"{rank}.pt") for rank in range(RANKS)]


if __name__ == "__main__":
    main(*sys.argv[1:])
