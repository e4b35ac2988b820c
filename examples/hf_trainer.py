"""Trains a small GPT-2 with Hugging Face's Trainer on the bytes of CPython's documentation.

    python examples/hf_trainer.py
    backupsync run --workers 2 --backup-workers 1 examples/hf_trainer.py

It is an ordinary script for torchrun, and runs in DDP mode.
"""

import argparse
from pydoc_data.topics import topics

import torch
from transformers import (
    EarlyStoppingCallback,
    GPT2Config,
    GPT2LMHeadModel,
    Trainer,
    TrainingArguments,
    set_seed,
)

LENGTH = 32
HELD_OUT = 64


def load() -> list[dict[str, torch.Tensor]]:
    """Cut the text into rows of LENGTH bytes."""
    text = " ".join(" ".join(topics[name] for name in sorted(topics)).split()).encode()
    rows = torch.tensor(list(text[: len(text) // LENGTH * LENGTH])).view(-1, LENGTH)
    return [{"input_ids": row, "labels": row} for row in rows]


def main() -> None:
    parser = argparse.ArgumentParser(description="Train a small GPT-2.")
    parser.add_argument("--steps", type=int, default=500)
    parser.add_argument("--out", default="out/hf-trainer")
    options = parser.parse_args()

    set_seed(0)
    rows = load()
    sizes = {"vocab_size": 256, "n_positions": LENGTH, "n_embd": 64, "n_layer": 2, "n_head": 4}
    args = TrainingArguments(
        output_dir=options.out,
        use_cpu=not torch.cuda.is_available(),  # without it, ranks on CPUs exchange no gradients
        max_steps=options.steps,
        per_device_train_batch_size=8,
        gradient_accumulation_steps=2,
        learning_rate=5e-3,
        lr_scheduler_type="cosine",
        warmup_steps=5,
        logging_steps=10,
        eval_strategy="steps",
        eval_steps=0.2,
        save_steps=0.2,
        save_total_limit=2,
        load_best_model_at_end=True,
        dataloader_pin_memory=torch.cuda.is_available(),
    )
    trainer = Trainer(
        model=GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)),
        args=args,
        train_dataset=rows[HELD_OUT:],
        eval_dataset=rows[:HELD_OUT],
        callbacks=[EarlyStoppingCallback(early_stopping_patience=2)],
    )
    trainer.train()
    trainer.save_model()
    trainer.save_metrics("eval", trainer.evaluate())


if __name__ == "__main__":
    main()
