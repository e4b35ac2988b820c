"""Carries what a Trainer counts and logs per micro-batch from the workers to the chief, which logs it."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from statistics import fmean
from typing import Any, Final

import msgspec
from torch import Tensor

from backupsync.runtime.patches import Patch

_LIBRARIES: Final = ("transformers.", "backupsync_worker.")


class Statistics(msgspec.Struct, omit_defaults=True):
    """What a worker's Trainer has counted and logged for one micro-batch.

    It is sent to the chief, the copy of the script whose Trainer runs the optimizer and writes the logs.
    """

    flos: float = 0.0
    input_tokens: int = 0
    logs: dict[str, float] = {}
    """The numbers that `compute_loss` or `training_step` passed to `Trainer.log` for this micro-batch, by
    name."""
    trl_metrics: dict[str, list[float]] = {}
    trl_tokens: int = 0
    sums: bytes | None = None
    """What the micro-batch has added to attributes of the model or the Trainer, as in `self.correct += n`,
    encoded by `encode_sums`; None if there is nothing to send."""


class FlosCounter:
    """Counts the floating-point operations of each micro-batch, with the Trainer's `floating_point_ops`.

    The default method counts all parameters on every call, so its result is cached by input size.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        owners = (trainer, *type(trainer).__mro__, trainer.model, *type(trainer.model).__mro__)
        methods = filter(None, (vars(owner).get("floating_point_ops") for owner in owners))
        self._is_default = all(str(method.__module__).startswith(_LIBRARIES) for method in methods)
        self._by_size: dict[int, float] = {}

    def count(self, batch: Any) -> float:
        """Return the floating-point operations of a micro-batch."""
        inputs = batch.get(main_input_name(self._trainer)) if isinstance(batch, Mapping) else None
        if not (self._is_default and isinstance(inputs, Tensor)):
            return float(self._trainer.floating_point_ops(batch))
        size = inputs.numel()
        if size not in self._by_size:
            self._by_size[size] = float(self._trainer.floating_point_ops(batch))
        return self._by_size[size]


@contextmanager
def collect(trainer: Any, batch: Any, flos: FlosCounter) -> Iterator[Statistics]:
    """Yield a `Statistics` that gathers a worker's FLOPs, tokens and logs for one micro-batch.

    The `with` block computes that micro-batch, `batch`, and the result is complete once it ends. `flos`
    counts the FLOPs.
    """
    collected = Statistics(flos.count(batch), _input_tokens(trainer, batch))
    tokens_before = getattr(trainer, "_total_train_tokens", 0)

    def log(logs: Mapping[str, Any], *_: Any, **__: Any) -> None:
        for name, value in logs.items():
            with suppress(TypeError, ValueError, RuntimeError):  # only numbers have a mean
                collected.logs[name] = float(value)

    with Patch.TRAINER.replace(trainer, "log", log):
        yield collected
    metrics = _trl_metrics(trainer)
    collected.trl_metrics = {name: [float(value) for value in values] for name, values in metrics.items()}
    collected.trl_tokens = int(getattr(trainer, "_total_train_tokens", 0) - tokens_before)
    metrics.clear()


def record(trainer: Any, accepted: Sequence[Statistics]) -> None:
    """Add the FLOPs, tokens and logs of the workers' micro-batches to the Trainer that runs the optimizer.

    `accepted` has those of the micro-batches whose gradients are in this step's update.
    """
    logs = defaultdict(list)
    metrics = _trl_metrics(trainer)
    for batch in accepted:
        trainer.current_flos += batch.flos
        trainer.state.num_input_tokens_seen += batch.input_tokens
        for name, value in batch.logs.items():
            logs[name].append(value)
        for name, values in batch.trl_metrics.items():
            metrics.setdefault(name, []).extend(values)
        if batch.trl_tokens:
            trainer._total_train_tokens += batch.trl_tokens
            metrics["num_tokens"] = [trainer._total_train_tokens]
    if logs:
        trainer.log({name: fmean(values) for name, values in logs.items()})


def _trl_metrics(trainer: Any) -> dict[str, list[Any]]:
    """Return the training metrics that a TRL Trainer has gathered for its next log; `{}` for others."""
    for name in ("_metrics", "_stored_metrics"):
        with suppress(AttributeError, KeyError, TypeError):
            metrics = getattr(trainer, name)["train"]
            if isinstance(metrics, dict) and all(isinstance(values, list) for values in metrics.values()):
                return metrics
    return {}


def _input_tokens(trainer: Any, batch: Any) -> int:
    """Count a batch's input tokens as `include_num_input_tokens_seen` says; 0 if that is turned off."""
    mode = trainer.args.include_num_input_tokens_seen
    name = main_input_name(trainer)
    if mode in ("no", False) or name not in batch:
        return 0
    if mode == "non_padding":
        if "attention_mask" in batch:
            return int(batch["attention_mask"].sum())
        if (padding := getattr(trainer.processing_class, "pad_token_id", None)) is not None:
            return int((batch[name] != padding).sum())
    return int(batch[name].numel())


def main_input_name(trainer: Any) -> str:
    """Return the key of the model's main input in a batch, such as `input_ids`, for counting tokens."""
    return str(getattr(trainer.model, "main_input_name", "input_ids"))
