"""A script for Hugging Face's Trainer: `trainer_cases.py CASE [STEP:FAULT ...]`.

Each case builds a Trainer from the classes that it is given, so that the reference can build the same one
from Transformers' own.
"""

import json
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import nn
from torch.utils.data import IterableDataset
from transformers import EarlyStoppingCallback, TrainerCallback, TrainingArguments

from backupsync.transformers import Seq2SeqTrainer, Trainer, TrainerMixin

STEPS, EXAMPLES, VOCABULARY = 12, 48, 32
Extend = Callable[[type], type]
"""Turns a class of Transformers or TRL into the one to train with."""


def arguments(kind: type = TrainingArguments, **changes: Any) -> Any:
    # With Adam's default epsilon, a gradient that is only rounding error would cause a full step.
    defaults = {
        "output_dir": "out",
        "max_steps": STEPS,
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "learning_rate": 3e-3,
        "adam_epsilon": 1e-3,
        "weight_decay": 0.1,
        "lr_scheduler_type": "cosine",
        "warmup_steps": 2,
        "max_grad_norm": 0.7,
        "logging_steps": 1,
        "save_steps": 4,
        "report_to": "none",
        "disable_tqdm": True,
        "use_cpu": True,
        "dataloader_pin_memory": False,
    }
    return kind(**defaults | changes)


def gpt2(kind: type = transformers.GPT2LMHeadModel) -> Any:
    sizes = {"vocab_size": VOCABULARY, "n_positions": 16, "n_embd": 16, "n_layer": 1, "n_head": 2}
    return kind(transformers.GPT2Config(**sizes, pad_token_id=0, bos_token_id=1, eos_token_id=1))


def sentences(count: int = EXAMPLES) -> list[dict[str, list[int]]]:
    """Sentences of uneven lengths, so that the weight of a micro-batch matters."""
    return [{"input_ids": torch.randint(2, VOCABULARY, (3 + 5 * row % 11,)).tolist()} for row in range(count)]


def pad(rows: list[dict[str, list[int]]]) -> dict[str, torch.Tensor]:
    ids = nn.utils.rnn.pad_sequence([torch.tensor(row["input_ids"]) for row in rows], batch_first=True)
    return {"input_ids": ids, "attention_mask": (ids > 0).long(), "labels": ids.masked_fill(ids == 0, -100)}


def causal(kind: type, model: Any = None, data: Any = None, **changes: Any) -> Any:
    return kind(model or gpt2(), arguments(**changes), pad, data or sentences(), sentences(4))


def language(extend: Extend, **changes: Any) -> Any:
    """Token-weighted loss, dropout, NEFTune, gradient checkpointing, evaluation and token counts."""
    options = {
        "neftune_noise_alpha": 5.0,
        "gradient_checkpointing": True,
        "eval_strategy": "steps",
        "eval_steps": 4,
        "include_num_input_tokens_seen": "non_padding",
        "save_total_limit": 1,
    }
    return causal(extend(transformers.Trainer), **options | changes)


def epochs(extend: Extend) -> Any:
    return language(extend, max_steps=-1, num_train_epochs=2, report_to="tensorboard")


def only_model(extend: Extend) -> Any:
    return language(extend, save_only_model=True)


class Normalized(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": nn.functional.mse_loss(self.layers(x), labels)}


class Adversarial(transformers.Trainer):
    """Runs backward twice, and perturbs a parameter along its gradient in between."""

    def training_step(self, model, inputs, num_items_in_batch=None):
        bias = model.layers[3].bias
        before = 0 if bias.grad is None else bias.grad.clone()
        loss = super().training_step(model, inputs, num_items_in_batch)
        shifted = {**inputs, "labels": inputs["labels"] - 0.1 * (bias.grad - before).sign()}
        super().training_step(model, shifted, num_items_in_batch)
        return loss


def buffers(extend: Extend) -> Any:
    """BatchNorm, and an override of `training_step` that reads gradients."""
    rows = [{"x": x, "labels": x[:1] * x[1:2]} for x in torch.randn(2 * EXAMPLES, 4)]
    return extend(Adversarial)(Normalized(), arguments(per_device_train_batch_size=4), train_dataset=rows)


class OwnLoss(transformers.Trainer):
    """Ignores `num_items_in_batch`, as most overrides do, and logs a value."""

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        self.log({"step_of_loss": self.state.global_step})
        return model(**inputs).loss / (2 + self.state.global_step / STEPS)


def own_loss(extend: Extend) -> Any:
    return causal(extend(OwnLoss))


class Annealed(transformers.Trainer):
    """A loss that a new worker computes correctly only if it knows the step and the learning rate."""

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        factor = self.state.global_step / STEPS + 100 * self.lr_scheduler.get_last_lr()[0]
        return super().compute_loss(model, inputs, return_outputs, num_items_in_batch) * factor


def annealed(extend: Extend) -> Any:
    return causal(extend(Annealed))


class Curriculum(TrainerCallback):
    """Changes the dropout at one step, and the parameters after every step."""

    def on_step_begin(self, args, state, control, model, **_):
        if state.global_step == 2:
            model.transformer.drop.p = 0.4

    def on_step_end(self, args, state, control, model, **_):
        with torch.no_grad():
            model.transformer.ln_f.weight.mul_(0.99)


def curriculum(extend: Extend) -> Any:
    trainer = causal(extend(transformers.Trainer))
    trainer.add_callback(Curriculum())
    return trainer


def lora(extend: Extend) -> Any:
    import peft

    config = peft.LoraConfig(r=2, lora_dropout=0.1, fan_in_fan_out=True, task_type="CAUSAL_LM")
    return causal(extend(transformers.Trainer), peft.get_peft_model(gpt2(), config))


def bfloat16(extend: Extend) -> Any:
    return causal(extend(transformers.Trainer), bf16=True, gradient_accumulation_steps=1)


class Stream(IterableDataset):
    def __init__(self) -> None:
        self.rows = sentences(16)

    def __iter__(self):
        return iter(self.rows)


def stream(extend: Extend) -> Any:
    """A stream that ends before `max_steps`."""
    return causal(extend(transformers.Trainer), data=Stream())


def early_stopping(extend: Extend) -> Any:
    """The first evaluation is the best one, and the third stops training."""
    options = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "load_best_model_at_end": True}
    trainer = causal(extend(transformers.Trainer), metric_for_best_model="youth", **options)
    trainer.compute_metrics = lambda _: {"youth": -trainer.state.global_step}
    trainer.add_callback(EarlyStoppingCallback(early_stopping_patience=2))
    return trainer


def seq2seq(extend: Extend) -> Any:
    sizes = {"vocab_size": VOCABULARY, "d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 1, "num_heads": 2}
    model = transformers.T5ForConditionalGeneration(transformers.T5Config(**sizes, decoder_start_token_id=0))
    options = {"predict_with_generate": True, "generation_max_length": 4, "eval_strategy": "steps"}
    args = arguments(transformers.Seq2SeqTrainingArguments, eval_steps=6, **options)
    trainer = extend(transformers.Seq2SeqTrainer)(model, args, pad, sentences(), sentences(4))
    trainer.compute_metrics = lambda generated: {"sum": float(generated.predictions.sum())}
    return trainer


def tokenizer() -> Any:
    from tokenizers import Tokenizer, models, pre_tokenizers

    # With two digits, no word begins with a special token, which would split it.
    words = Tokenizer(models.WordLevel({f"w{number:02}": number for number in range(VOCABULARY)}, "w02"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="w00", eos_token="w01")


def texts() -> list[str]:
    return ["".join(f" w{number:02}" for number in row["input_ids"]) + " " for row in sentences()]


def sft(extend: Extend) -> Any:
    import datasets
    import trl

    data = datasets.Dataset.from_dict({"text": texts()})
    args = arguments(trl.SFTConfig, bf16=False)
    return extend(trl.SFTTrainer)(gpt2(), args, train_dataset=data, processing_class=tokenizer())


def dpo(extend: Extend) -> Any:
    import datasets
    import trl

    data = datasets.Dataset.from_dict(
        {"prompt": ["w03 w04"] * EXAMPLES, "chosen": texts(), "rejected": texts()}
    )
    args = arguments(trl.DPOConfig, bf16=False)
    return extend(trl.DPOTrainer)(gpt2(), gpt2(), args, train_dataset=data, processing_class=tokenizer())


def deepspeed(extend: Extend) -> Any:
    return causal(extend(transformers.Trainer), deepspeed="zero3.json")


def fsdp(extend: Extend) -> Any:
    return causal(extend(transformers.Trainer), fsdp="full_shard")


def compiled(extend: Extend) -> Any:
    """All batches have one shape, because compiling for dynamic shapes takes minutes."""
    rows = [{"input_ids": (row["input_ids"] + [0] * 8)[:8]} for row in sentences()]
    return causal(extend(transformers.Trainer), data=rows, torch_compile_backend="eager")


def lbfgs(extend: Extend) -> Any:
    trainer = causal(extend(transformers.Trainer))
    trainer.optimizer = torch.optim.LBFGS(trainer.model.parameters())
    return trainer


class Average(TrainerCallback):
    """An exponential moving average, which it keeps in the checkpoints."""

    def on_train_begin(self, args, state, control, model, **_):
        self.tensors = {name: tensor.detach().clone() for name, tensor in model.named_parameters()}
        if state.global_step:
            self.tensors = torch.load(Path(args.output_dir, f"checkpoint-{state.global_step}", "ema.pt"))

    def on_optimizer_step(self, args, state, control, model, **_):
        for name, tensor in model.named_parameters():
            self.tensors[name].lerp_(tensor.detach(), 0.1)

    def on_save(self, args, state, control, **_):
        torch.save(self.tensors, Path(args.output_dir, f"checkpoint-{state.global_step}", "ema.pt"))


class Faults(TrainerCallback):
    """Strikes the chief once at each given step, and records what each process sees."""

    def __init__(self, faults: list[str], accelerator: Any) -> None:
        self.faults, self.accelerator = faults, accelerator

    def on_train_begin(self, args, state, control, **_):
        zero = [state.is_world_process_zero, state.is_local_process_zero, args.should_save]
        zero.append(self.accelerator.is_main_process)
        Path(f"process-{os.getpid()}.json").write_text(json.dumps({"zero": zero, "world": args.world_size}))

    def on_log(self, args, state, control, **_):
        if not state.is_world_process_zero:
            with Path(f"steps-{os.getpid()}.txt").open("a") as file:
                file.write(f"[{state.global_step}, {state.epoch}]\n")

    def on_optimizer_step(self, args, state, control, **_):
        if self.strikes(f"{state.global_step}:kill"):
            os.kill(os.getpid(), signal.SIGKILL)
        if self.strikes(f"{state.global_step}:wait"):
            while not Path(f"{state.global_step}:continue").exists():
                time.sleep(0.02)

    def on_train_end(self, args, state, control, **_):
        if self.strikes("end:kill"):
            os.kill(os.getpid(), signal.SIGKILL)

    def strikes(self, fault: str) -> bool:
        if fault not in self.faults or Path(fault).exists():
            return False
        Path(fault).touch()
        return True


def build(case: str, extend: Extend) -> Any:
    transformers.set_seed(0)
    trainer = globals()[case](extend)
    trainer.add_callback(Average())
    return trainer


def train(trainer: Any, resume: str | None = None) -> None:
    """Train, and write what the tests compare."""
    trainer.train(resume_from_checkpoint=resume)
    tensors = {
        "model": trainer.model.state_dict(),
        "optimizer": trainer.optimizer.state_dict()["state"],
        "average": trainer.pop_callback(Average).tensors,
    }
    torch.save(tensors, Path(trainer.args.output_dir, "result.pt"))
    trainer.save_state()


def with_backup_workers(kind: type) -> type:
    ours = {transformers.Trainer: Trainer, transformers.Seq2SeqTrainer: Seq2SeqTrainer}
    return ours.get(kind) or type(kind.__name__, (TrainerMixin, kind), {})


if __name__ == "__main__":
    made = build(sys.argv[1], with_backup_workers)
    made.add_callback(Faults(sys.argv[2:], made.accelerator))
    train(made, next((a for a in sys.argv[2:] if "checkpoint-" in a), None))
