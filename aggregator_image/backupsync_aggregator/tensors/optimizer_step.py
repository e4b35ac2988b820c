"""Runs the optimizer step in pieces, each with its own torch optimizer so that they can run in parallel."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from backupsync.errors import CheckpointError
from backupsync.optim.optimizer import Group, assign_groups, build, needed_keys, step
from backupsync.spec import OptimizerSpec
from backupsync.spec.training import steps_elementwise
from backupsync.wire.messages import TensorEntry
from backupsync_aggregator.tensors.flat_storage import MasterWeights, Part, Piece

Scalar = bool | int | float | str | None
_Stepped = tuple[torch.optim.Optimizer, torch.Tensor]
"""A torch optimizer, and the tensor or slice of a tensor that it steps."""
Scalars = Mapping[str, Mapping[str, Scalar]]


@dataclass(frozen=True, eq=False, slots=True)
class OptimizerPiece:
    """A cache-sized run of adjacent weights with its own torch optimizer, so pieces can step in parallel."""

    piece: Piece
    tensors: list[torch.Tensor]
    optimizer: torch.optim.Optimizer

    def overwrite(self, written: Mapping[int, torch.Tensor]) -> None:
        """Overwrite this slice of the model's weights with the values that the user's program assigned.

        `written` holds whole tensors by their index, in which NaN marks an element that was not written.
        """
        for part, tensor in zip(self.piece.parts, self.tensors, strict=True):
            if (value := written.get(part.position)) is not None:
                new = value.view(-1)[part.start : part.stop].view_as(tensor).to(tensor.dtype)
                tensor.copy_(torch.where(new.isnan(), tensor, new))

    def apply(self, gradients: Sequence[torch.Tensor | None]) -> None:
        """Step the optimizer, skipping tensors without a gradient. Call under `torch.no_grad`."""
        step(self.optimizer, self.tensors, list(map(_cast, gradients, self.tensors)))


class PiecewiseOptimizer:
    """An optimizer that is split into one torch optimizer per piece of the weights, to run in parallel."""

    def __init__(self, spec: OptimizerSpec, trainable: Sequence[TensorEntry], masters: MasterWeights) -> None:
        groups = assign_groups(spec, trainable)
        group_of = {position: index for index, group in enumerate(groups) for position in group.positions}
        self.steps: list[OptimizerPiece] = []
        self._parts: dict[int, list[_Stepped]] = {position: [] for position in group_of}
        """For each trainable tensor, by index, the slices into which it is cut, in order and each with the
        optimizer that steps it."""
        self._shapes = [entry.shape for entry in trainable]
        for piece in masters.pieces(cut=steps_elementwise(spec)):
            tensors = masters.tensors(piece)
            piece_groups = [
                Group(
                    tuple(i for i, part in enumerate(piece.parts) if group_of[part.position] == index),
                    group.keywords,
                )
                for index, group in enumerate(groups)
            ]
            self.steps.append(OptimizerPiece(piece, tensors, build(spec, piece_groups, tensors)))
            for part, tensor in zip(piece.parts, tensors, strict=True):
                self._parts[part.position].append((self.steps[-1].optimizer, tensor))
        sizes = [step.piece.elements.stop - step.piece.elements.start for step in self.steps]
        self.largest = max(sizes, default=0)
        """The number of elements in the largest slice of the weights that one torch optimizer steps. It sizes
        the scratch buffers."""

    def set(self, groups: Sequence[Mapping[str, Any]]) -> None:
        """Set hyperparameters, such as the learning rate, from one mapping per parameter group, in order."""
        for optimizer_piece in self.steps:
            for group, values in zip(optimizer_piece.optimizer.param_groups, groups, strict=True):
                group.update(values)

    def state(self) -> tuple[dict[str, torch.Tensor], dict[str, dict[str, Scalar]]]:
        """Return the optimizer's state as if it were not split: its tensors, and its other values.

        The tensors are named `POSITION.KEY`, and the rest is {POSITION: {KEY: value}}. POSITION is the
        parameter's index.
        """
        named: dict[str, torch.Tensor] = {}
        scalars: dict[str, dict[str, Scalar]] = {}
        for position, stepped in self._parts.items():
            states = [optimizer.state.get(tensor, {}) for optimizer, tensor in stepped]
            for key, value in states[0].items():
                if isinstance(value, torch.Tensor):
                    named[f"{position}.{key}"] = _join_parts(states, key, self._shapes[position])
                else:
                    scalars.setdefault(str(position), {})[key] = value
        return named, scalars

    def restore(self, named: Mapping[str, torch.Tensor], scalars: Scalars) -> None:
        """Load optimizer state in the form that `state()` returns, and take ownership of its tensors.

        `named` holds the tensors as `INDEX.KEY`, and `scalars` the other values by the parameter's index and
        key. Raises CheckpointError if the optimizer's current arguments need a different state. A parameter
        that never had a gradient gets no state.
        """
        states: dict[int, dict[str, Any]] = {
            int(position): dict(values) for position, values in scalars.items()
        }
        for name, value in named.items():
            index, key = name.split(".", 1)
            states.setdefault(int(index), {})[key] = value
        for optimizer_piece in self.steps:
            needed = needed_keys(optimizer_piece.optimizer, optimizer_piece.tensors)
            for part, tensor, keys in zip(
                optimizer_piece.piece.parts, optimizer_piece.tensors, needed, strict=True
            ):
                if (state := states.get(part.position)) is None:
                    continue
                if keys != set(state):
                    raise CheckpointError(
                        f"checkpoint: the saved optimizer state has the keys {sorted(state)}, but "
                        f"spec.training.optimizer now needs {sorted(keys)}: restore its original arguments, "
                        "or set spec.checkpoint.path to a new directory to start from scratch"
                    )
                if len(self._parts[part.position]) > 1:
                    state = {key: _slice_state(value, part) for key, value in state.items()}
                optimizer_piece.optimizer.state[tensor] = state


def _join_parts(states: Sequence[dict[str, Any]], key: str, shape: Sequence[int]) -> torch.Tensor:
    """Return the optimizer state `key` of a whole parameter, joined from the `states` of its slices.

    The slices become views of the result, to avoid later copies.
    """
    parts: list[torch.Tensor] = [state[key] for state in states]
    first = parts[0]
    if len(parts) == 1 or not first.dim():  # step counters are equal in all parts
        return first
    whole = first.new_empty(0).set_(first.untyped_storage())
    if whole.numel() != sum(map(len, parts)):
        whole = torch.cat(parts)
        for state, view in zip(states, whole.split_with_sizes([len(part) for part in parts]), strict=True):
            state[key] = view
    return whole.view(shape)


def _slice_state(value: Any, part: Part) -> Any:
    """Return the slice of a parameter's optimizer state for the elements `part`; a scalar in full."""
    if not isinstance(value, torch.Tensor):
        return value
    # Each part counts its own steps.
    return value.view(-1)[part.start : part.stop] if value.dim() else value.clone()


def _cast(gradient: torch.Tensor | None, tensor: torch.Tensor) -> torch.Tensor | None:
    """Return the gradient in the tensor's dtype; None if empty, as some optimizers divide by size."""
    if gradient is None or not tensor.numel():
        return None
    return gradient if gradient.dtype is tensor.dtype else gradient.to(tensor.dtype)
