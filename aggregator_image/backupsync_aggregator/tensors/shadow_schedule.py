"""Runs the manifest's schedule on a shadow of the optimizer, which has its groups but not its tensors."""

import inspect
import logging
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

import torch

from backupsync.optim.optimizer import KIND, Group, assign_groups, build, optimizer_classes
from backupsync.optim.plain_values import from_plain, to_plain
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.spec import OptimizerSpec, ScheduleSpec
from backupsync_aggregator.tensors.lr_schedulers import (
    BuiltScheduler,
    build_scheduler,
    schedule_config,
    takes_length,
)

_log = logging.getLogger(__name__)


class Schedule:
    """Looks up the rates at any step. It takes every step, so that recursive schedulers are exact."""

    def __init__(
        self, optimizer: OptimizerSpec | OptimizerDescription, schedule: ScheduleSpec | None
    ) -> None:
        self._optimizer = optimizer
        self._config = schedule_config(schedule) if schedule else None
        self.uses_job_length = self._config is not None and takes_length(self._config)
        """Whether the manifest omits the schedule's own length, or gives its warmup as a fraction."""
        self._shadow = _shadow(optimizer)
        self._built: BuiltScheduler | None = None
        self._steps = 0
        self._length: int | None = None
        self._warned = False

    def advance(self, steps: int, length: int | None) -> None:
        """Move to step `steps`. Past its end a schedule keeps its last rate, and going back is slow."""
        if self._config is None:
            return
        length = length if self.uses_job_length else None
        if self.uses_job_length and length is not None:
            steps = min(steps, length - 1)  # the last examples may come in smaller batches than the others
        if self._built is None or length != self._length or steps < self._steps:
            self._shadow = _shadow(self._optimizer)
            self._built = build_scheduler(self._config, self._shadow, length)
            self._length = length
            self._steps = 0
        if steps > self._built.last and not self._warned:
            self._warned = True
            _log.warning(
                "the learning rate schedule ends at step %d; the rate stays constant from now on",
                self._built.last,
            )
        while self._steps < min(steps, self._built.last):
            self._built.scheduler.step()
            self._steps += 1

    def groups(self) -> list[dict[str, Any]]:
        """Return each parameter group's current `lr`, and its momentum if the schedule cycles that too."""
        cycles_momentum = self._built is not None and self._built.cycles_momentum
        return [
            {"lr": group["lr"], **(self._cycled(index, group) if cycles_momentum else {})}
            for index, group in enumerate(self._shadow.param_groups)
        ]

    def _cycled(self, index: int, group: dict[str, Any]) -> dict[str, Any]:
        """Return the momentum that a cyclic schedule has set for `group`, as `betas` or as `momentum`."""
        # torch chooses the key by the first group's optimizer, but this group's may use the other.
        momentum = group["betas"][0] if "betas" in self._shadow.defaults else group["momentum"]
        if isinstance(self._optimizer, OptimizerDescription):
            return _with_momentum(self._optimizer.groups[index].settings, momentum)
        if _has_betas(group.get(KIND, self._optimizer.name)):
            return {"betas": (momentum, *group["betas"][1:])}
        return {"momentum": momentum}


@cache
def _has_betas(optimizer: str) -> bool:
    return "betas" in inspect.signature(optimizer_classes()[optimizer]).parameters


def _with_momentum(settings: Mapping[str, Any], momentum: float) -> dict[str, Any]:
    """Return the change that gives a program's group this momentum; none if its optimizer has no momentum."""
    if "betas" in settings:
        return {"betas": to_plain((momentum, *from_plain(settings["betas"])[1:]))}
    return {"momentum": momentum} if "momentum" in settings else {}


def _shadow(optimizer: OptimizerSpec | OptimizerDescription) -> torch.optim.Optimizer:
    """Return a dummy optimizer for a scheduler to act on, with one tiny tensor in each of the same groups."""
    if isinstance(optimizer, OptimizerSpec):
        return _with_dummies(optimizer, [group.keywords for group in assign_groups(optimizer, ())])
    rates = [{"lr": group.settings["lr"]} for group in optimizer.groups]
    shadow = _with_dummies(OptimizerSpec(name="SGD", lr=1), rates)
    # Transformers' polynomial schedule decays from the constructor's rate.
    shadow.defaults["lr"] = optimizer.optimizers[0].arguments.get("lr") or shadow.defaults["lr"]
    return shadow


def _with_dummies(spec: OptimizerSpec, groups: Sequence[dict[str, Any]]) -> torch.optim.Optimizer:
    dummies = [torch.zeros(1, 1) for _ in groups]
    return build(spec, [Group((index,), keywords) for index, keywords in enumerate(groups)], dummies)
