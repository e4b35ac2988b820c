"""Notices a rank that trains without a process group, and so trains its own copy of the model.

A script may warm up or probe before it forms its group, and may compute gradients without training. So a rank
counts only if it has updated a model, and has then ended or gone on for longer than a warm-up takes.
"""

import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from backupsync_worker.ddp.graph import Graph, is_inside_backward, tensors_in
from backupsync_worker.ddp.measurement.without_ddp import OBSERVATION_ERRORS

WARM_UP_STEPS: Final = 150
"""The most steps that count as a warm-up. A search for a learning rate usually takes 100."""
WARM_UP_SECONDS: Final = 600.0
"""How long a warm-up may go on after `_UNTIMED_STEPS`, so that a script with slow steps also fails early."""
_UNTIMED_STEPS: Final = 10
"""The first steps may take any time, because they compile the model."""
_SAMPLED_TENSORS: Final = 8
"""How many tensors are watched for an update. They are the smallest, as they cannot be freed meanwhile."""
_SAMPLED_VALUES: Final = 64
"""How many values of a watched tensor are compared. So many do not all follow a gradient by chance."""


class _Sample(NamedTuple):
    tensor: Tensor
    values: list[float]
    gradient: list[float]

    def has_changed(self) -> bool:
        return any(abs(new - old) > 0 for new, old in zip(_values(self.tensor), self.values, strict=False))

    def descends_to(self, later: "_Sample") -> bool:
        """Whether `later` is a step down the gradient, as after `w = w - lr * gradient`."""
        if not len(self.values) == len(self.gradient) == len(later.values):
            return False
        columns = zip(self.values, later.values, self.gradient, strict=True)
        slopes = [(new - old) * gradient for old, new, gradient in columns]
        return max(slopes) <= 0 and min(slopes) < 0


class SeparateCopyCheck:
    """Calls `on_found` once if this process trains, but has never had a process group with other ranks.

    Its argument says whether the script has ended. `Hooks` calls the methods from torch's patched
    functions. They do nothing in a forked child.
    """

    def __init__(self, on_found: Callable[[bool], None], clock: Callable[[], float] = time.monotonic) -> None:
        self._on_found = on_found
        self._clock = clock
        self._pid = os.getpid()
        self._is_decided = False
        self._passes = 0
        self._optimizer_steps = 0
        self._samples: list[_Sample] = []
        self._has_updated = False
        self._deadline: float | None = None
        self._seen_backend = _latest_backend()

    def look_for_group(self, exchanged: object = None) -> None:
        """End the check if there is a process group now. `exchanged` is what the script is about to send."""
        if self._is_decided or not dist.is_initialized():
            return
        self._seen_backend = _latest_backend()
        if dist.get_world_size() > 1 and (tensors_in(exchanged) or not _accelerate_runs_alone()):
            self._is_decided = True
            self._samples = []

    def after_gradients(self, arguments: Sequence[Any], gradients: Sequence[Tensor | None] | None) -> None:
        """Note a backward pass, given the positional arguments and the result of torch's autograd engine."""
        if not self._is_watching():
            return
        self._passes += 1
        if not self._has_updated and self._passes <= WARM_UP_STEPS:
            with suppress(*OBSERVATION_ERRORS):  # some tensors have no values, as on the meta device
                roots, _, _, _, inputs, *_ = arguments
                returned = dict(zip(map(id, inputs), gradients or (), strict=False))
                self._compare(_take_samples(tensors_in(roots), returned))
        elif self._passes % WARM_UP_STEPS == 1:  # reading values makes the host wait for the GPU
            self._look_for_update()
        self._check_warm_up()

    def after_optimizer_step(self) -> None:
        """Note a step of any optimizer."""
        if not self._is_watching():
            return
        self._optimizer_steps += 1
        # torch's distributed checkpoints take one step without a backward pass to create the state.
        if self._passes or self._optimizer_steps > 1:
            self._has_updated = True
            self._samples = []
        self._check_warm_up()

    def after_script(self) -> None:
        """Decide, because the script has succeeded and so will form no process group."""
        # A resumed script with no step left forms and destroys its group without calling any hook.
        if self._is_watching() and _latest_backend() == self._seen_backend:
            self._look_for_update()
            if self._has_updated:
                self._found(has_ended=True)

    def _is_watching(self) -> bool:
        self.look_for_group()
        if self._is_decided or os.getpid() != self._pid:
            return False
        is_captured = torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]
        return not (is_captured or torch.compiler.is_compiling() or is_inside_backward())

    def _look_for_update(self) -> None:
        with suppress(*OBSERVATION_ERRORS):
            self._has_updated = self._has_updated or any(sample.has_changed() for sample in self._samples)

    def _compare(self, samples: list[_Sample]) -> None:
        """Look for an update that the script has made by hand since the previous backward pass."""
        self._look_for_update()
        for earlier, later in zip(self._samples, samples, strict=False):
            self._has_updated = self._has_updated or earlier.descends_to(later)
        self._samples = [] if self._has_updated else samples

    def _check_warm_up(self) -> None:
        # A step may have several backward passes, or several optimizers.
        steps = min(count for count in (self._passes, self._optimizer_steps) if count)
        if not self._has_updated or steps < _UNTIMED_STEPS:
            return
        if self._deadline is None:
            self._deadline = self._clock() + WARM_UP_SECONDS
        if steps > WARM_UP_STEPS or self._clock() > self._deadline:
            self._found(has_ended=False)

    def _found(self, *, has_ended: bool) -> None:
        self._is_decided = True
        self._on_found(has_ended)


def _latest_backend() -> object:
    """Return the backend of the latest default process group, which torch keeps when that is destroyed."""
    return getattr(dist.distributed_c10d, "_backend", None)


def _accelerate_runs_alone() -> bool:
    """Whether Accelerate trains as a single process. On CPUs, it may form a group that it then never uses."""
    state: Any = sys.modules.get("accelerate.state")
    is_imported = hasattr(state, "AcceleratorState")
    return bool(is_imported and state.is_initialized() and state.PartialState().num_processes == 1)


def _take_samples(roots: list[Tensor], returned: dict[int, Tensor | None]) -> list[_Sample]:
    """Sample the parameters of `roots`, or else other leaves. `returned` has gradients by their leaf's id."""
    # Subclasses, such as the fake tensors of torch.compile, may run any code when they are read.
    leaves = [leaf for leaf in Graph(roots).leaves if type(leaf) in (Tensor, nn.Parameter) and leaf.numel()]
    parameters = [leaf for leaf in leaves if isinstance(leaf, nn.Parameter)]
    samples = []
    for leaf in sorted(parameters or leaves, key=Tensor.numel)[:_SAMPLED_TENSORS]:
        gradient = None if parameters else returned.get(id(leaf), leaf.grad)
        samples.append(_Sample(leaf, _values(leaf), [] if gradient is None else _values(gradient)))
    return samples


def _values(tensor: Tensor) -> list[float]:
    stride = max(1, tensor.numel() // _SAMPLED_VALUES)
    return tensor.detach().flatten()[::stride].tolist()
