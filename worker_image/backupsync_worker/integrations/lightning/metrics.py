"""Carries the updates that `training_step` makes to torchmetrics objects from the workers to the chief."""

from collections.abc import Callable
from functools import partial, wraps
from typing import Any, Final

import msgspec
import torch
from torch import Tensor, nn
from torchmetrics import Metric, MetricCollection
from torchmetrics.utilities.data import dim_zero_cat, dim_zero_max, dim_zero_min, dim_zero_sum

from backupsync.runtime.patches import Patch

_MERGE: Final[dict[Any, Callable[[Tensor, Tensor], Tensor]]] = {
    dim_zero_sum: torch.add,
    dim_zero_max: torch.maximum,
    dim_zero_min: torch.minimum,
}

Call = tuple[tuple[Any, ...], dict[str, Any]]


class MetricUpdate(msgspec.Struct, array_like=True):
    """What one batch on a worker has added to a torchmetrics object.

    The chief, the copy of the script that runs the optimizer and the loggers, adds it to its own object.
    """

    count: int
    value: Any
    """The metric's value for this batch alone, if `training_step` has computed it; else None."""
    states: dict[str, Any]
    calls: list[Call]
    """The arguments of a worker's `update()` calls on a torchmetrics object whose states cannot be added up.
    The process that runs the optimizer and the loggers repeats the calls. Empty for other metrics."""


class MetricRecorder:
    """Collects what each batch adds to a worker's torchmetrics objects.

    That is sent to the chief, the copy of the script that runs the optimizer and logs the metrics.
    """

    def __init__(self, model: nn.Module) -> None:
        self.metrics: dict[str, Metric] = {
            path: part for path, part in model.named_modules() if isinstance(part, Metric)
        }
        self._calls: dict[str, list[Call]] = {}
        for part in model.modules():
            if isinstance(part, MetricCollection):  # A compute group would update only its first metric.
                part._enable_compute_groups = False
                part._groups_checked = False
                part._groups = {}
        for path, metric in self.metrics.items():
            metric.reset()
            if not _can_merge(metric):
                update = partial(self._record_call, path, metric.update)
                Patch.LIGHTNING.replace(metric, "update", wraps(metric.update)(update))

    def take(self) -> dict[str, MetricUpdate]:
        """Return what was added to each torchmetrics object since the last call, and reset the objects.

        The keys are their names in the model's `named_modules()`. Unchanged objects are left out.
        """
        updates = {}
        for path, metric in self.metrics.items():
            if metric._update_count or metric._forward_cache is not None:
                states = {name: getattr(metric, name) for name in metric._defaults if _can_merge(metric)}
                states = {
                    name: [*state] if isinstance(state, list) else state for name, state in states.items()
                }
                value = metric._forward_cache if isinstance(metric._forward_cache, Tensor) else None
                updates[path] = MetricUpdate(metric._update_count, value, states, self._calls.pop(path, []))
        for path in updates:
            self.metrics[path].reset()
        return updates

    def _record_call(self, path: str, update: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        metric = self.metrics[path]
        # Metric.forward() updates such a metric a second time, to compute the value of the batch.
        is_repeated = metric._enable_grad and (
            metric.full_state_update is not False or metric.dist_sync_on_step
        )
        if not is_repeated:
            self._calls.setdefault(path, []).append((args, kwargs))
        update(*args, **kwargs)


def apply_updates(metric: Any, updates: list[MetricUpdate]) -> None:
    """Add what the workers' `training_step` has added to a torchmetrics object in one batch to `metric`.

    `metric` is its counterpart in the chief, which runs the optimizer but computes no batches.
    """
    for update in updates:
        for args, kwargs in update.calls:
            metric.update(*args, **kwargs)
        for name, added in update.states.items():
            state = getattr(metric, name)
            if isinstance(state, list):
                merged: Any = state + added
            else:
                merge = _MERGE[metric._reductions[name]]
                merged = merge(state, added)
            setattr(metric, name, merged)
        if not update.calls:
            metric._update_count += update.count
    values = [update.value for update in updates if update.value is not None]
    same_shape = len({value.shape for value in values}) == 1
    metric._forward_cache = sum(values) / len(values) if same_shape else None
    metric._computed = None


def _can_merge(metric: Metric) -> bool:
    for name, reduction in metric._reductions.items():
        is_list = isinstance(metric._defaults[name], list)
        mergeable = (dim_zero_cat, None) if is_list else _MERGE
        if reduction not in mergeable:
            return False
    return True
