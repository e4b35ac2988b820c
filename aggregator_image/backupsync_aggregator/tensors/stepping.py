"""The optimizer's step, piece by piece: each has an instance of torch's class, so several step at once."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from backupsync.errors import CheckpointError
from backupsync.optimizing.optimizer import (
    Group,
    assign_groups,
    build,
    needed_keys,
    step,
    steps_elementwise,
)
from backupsync.spec import OptimizerSpec
from backupsync.wire.messages import TensorEntry
from backupsync_aggregator.tensors.sections import MasterStore, Part, Piece

Scalar = bool | int | float | str | None
_Stepped = tuple[torch.optim.Optimizer, torch.Tensor]
"""A tensor, or a part of one, and what steps it."""
Scalars = Mapping[str, Mapping[str, Scalar]]


@dataclass(frozen=True, eq=False, slots=True)
class SteppedPart:
    """What is stepped at a time: neighbouring tensors or parts of them, by an optimizer of their own."""

    piece: Piece
    tensors: list[torch.Tensor]
    optimizer: torch.optim.Optimizer

    def overwrite(self, written: Mapping[int, torch.Tensor]) -> None:
        """Take what the program wrote to tensors, by position; NaN stands for what it did not write."""
        for part, tensor in zip(self.piece.parts, self.tensors, strict=True):
            if (value := written.get(part.position)) is not None:
                new = value.view(-1)[part.start : part.stop].view_as(tensor).to(tensor.dtype)
                tensor.copy_(torch.where(new.isnan(), tensor, new))

    def make(self, gradients: Sequence[torch.Tensor | None]) -> None:
        """Change the tensors; an optimizer leaves out those without a gradient. Under `torch.no_grad`."""
        step(self.optimizer, self.tensors, list(map(_fitting, gradients, self.tensors)))


class Stepper:
    """The optimizer of all masters."""

    def __init__(self, spec: OptimizerSpec, trainable: Sequence[TensorEntry], masters: MasterStore) -> None:
        groups = assign_groups(spec, trainable)
        home = {position: index for index, group in enumerate(groups) for position in group.positions}
        self.steps: list[SteppedPart] = []
        self._parts: dict[int, list[_Stepped]] = {position: [] for position in home}
        """Of each tensor, in order."""
        self._shapes = [entry.shape for entry in trainable]
        for piece in masters.pieces(cut=steps_elementwise(spec)):
            tensors = masters.tensors(piece)
            here = [
                Group(
                    tuple(i for i, part in enumerate(piece.parts) if home[part.position] == index),
                    group.keywords,
                )
                for index, group in enumerate(groups)
            ]
            self.steps.append(SteppedPart(piece, tensors, build(spec, here, tensors)))
            for part, tensor in zip(piece.parts, tensors, strict=True):
                self._parts[part.position].append((self.steps[-1].optimizer, tensor))
        sizes = [step.piece.elements.stop - step.piece.elements.start for step in self.steps]
        self.largest = max(sizes, default=0)
        """Elements of the largest piece."""

    def set(self, groups: Sequence[Mapping[str, Any]]) -> None:
        """Change keywords of every parameter group, such as its learning rate."""
        for one in self.steps:
            for group, values in zip(one.optimizer.param_groups, groups, strict=True):
                group.update(values)

    def state(self) -> tuple[dict[str, torch.Tensor], dict[str, dict[str, Scalar]]]:
        """Return the tensors of the state, named `POSITION.KEY`, and the rest as {POSITION: {KEY: value}}."""
        named: dict[str, torch.Tensor] = {}
        scalars: dict[str, dict[str, Scalar]] = {}
        for position, stepped in self._parts.items():
            states = [optimizer.state.get(tensor, {}) for optimizer, tensor in stepped]
            for key, value in states[0].items():
                if isinstance(value, torch.Tensor):
                    named[f"{position}.{key}"] = _whole(states, key, self._shapes[position])
                else:
                    scalars.setdefault(str(position), {})[key] = value
        return named, scalars

    def restore(self, named: Mapping[str, torch.Tensor], scalars: Scalars) -> None:
        """Put back what `state` returned; the tensors become the optimizer's own.

        Raises CheckpointError when the optimizer with its present keywords needs another state. A tensor that
        never had a gradient has no state yet, and gets none.
        """
        states: dict[int, dict[str, Any]] = {int(p): dict(values) for p, values in scalars.items()}
        for name, value in named.items():
            index, key = name.split(".", 1)
            states.setdefault(int(index), {})[key] = value
        for one in self.steps:
            needed = needed_keys(one.optimizer, one.tensors)
            for part, tensor, keys in zip(one.piece.parts, one.tensors, needed, strict=True):
                if (state := states.get(part.position)) is None:
                    continue
                if keys != set(state):
                    raise CheckpointError(
                        f"checkpoint: the optimizer's state holds {sorted(state)}, spec.training.optimizer "
                        f"as it stands needs {sorted(keys)}: restore the keywords it was written with, or "
                        "name another directory in spec.checkpoint.path to start afresh"
                    )
                if len(self._parts[part.position]) > 1:
                    state = {key: _share(value, part) for key, value in state.items()}
                one.optimizer.state[tensor] = state


def _whole(states: Sequence[dict[str, Any]], key: str, shape: Sequence[int]) -> torch.Tensor:
    """Return the state of a whole tensor, whose parts are in `states`.

    From then on they are views of it: nothing is copied the next time.
    """
    parts: list[torch.Tensor] = [state[key] for state in states]
    first = parts[0]
    if len(parts) == 1 or not first.dim():  # what counts steps is the same in each
        return first
    whole = first.new_empty(0).set_(first.untyped_storage())
    if whole.numel() != sum(map(len, parts)):
        whole = torch.cat(parts)
        for state, view in zip(states, whole.split_with_sizes([len(part) for part in parts]), strict=True):
            state[key] = view
    return whole.view(shape)


def _share(value: Any, part: Part) -> Any:
    """Return what belongs to a part of a tensor with this state."""
    if not isinstance(value, torch.Tensor):
        return value
    # Each part counts its own steps.
    return value.view(-1)[part.start : part.stop] if value.dim() else value.clone()


def _fitting(gradient: torch.Tensor | None, tensor: torch.Tensor) -> torch.Tensor | None:
    """Return the gradient in the tensor's type; none for one of no elements: some divide by their number."""
    if gradient is None or not tensor.numel():
        return None
    return gradient if gradient.dtype is tensor.dtype else gradient.to(tensor.dtype)
