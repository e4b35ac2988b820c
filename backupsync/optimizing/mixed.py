"""Several classes of torch's optimizers as one: Muon for matrices, AdamW for everything else."""

import inspect
from collections.abc import Callable, Sequence
from typing import Any, Final

import torch

KIND: Final = "kind"
"""Key of a group that names its class."""


class Mixed(torch.optim.Optimizer):
    """Groups that each are stepped by a class of their own; their state is one."""

    make: Callable[[str, dict[str, Any]], torch.optim.Optimizer]
    """Return the optimizer of a single group, of the class that it names."""

    def __init__(self, groups: Sequence[dict[str, Any]]) -> None:
        self._parts = [type(self).make(group[KIND], group) for group in groups]
        super().__init__([part.param_groups[0] for part in self._parts], self._parts[0].defaults)
        for part, group in zip(self._parts, self.param_groups, strict=True):
            part.param_groups, part.state = [group], self.state

    # Without what imports torch's compiler: see `optimizer.uncompiled`.
    add_param_group = inspect.unwrap(torch.optim.Optimizer.add_param_group)

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Step every group; to be called under `torch.no_grad`."""
        for part in self._parts:
            part.step(closure)

    step.hooked = True  # type: ignore[attr-defined]
