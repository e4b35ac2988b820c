"""Runs the optimizer step in pieces, each with its own torch optimizer so that they can run in parallel."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from backupsync.optim.described import build_described, is_from_torch
from backupsync.optim.plain_values import flat_state, from_plain, from_plain_settings, nested_state, to_plain
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync_aggregator.tensors.flat_storage import MasterWeights, Part, Piece
from backupsync_aggregator.tensors.job_optimizer import import_classes, only_elementwise

Scalars = Mapping[str, Mapping[str, Any]]
"""The optimizer's state that is not tensors, as plain values, by the index of a parameter or of a group."""


class _BuiltOptimizer:
    """The job's optimizers, built for some of the master weights."""

    def __init__(self, description: OptimizerDescription, members: Sequence[Sequence[torch.Tensor]]) -> None:
        self._keeps_gradients = description.couples_tensors
        """Whether gradients wait for those of other pieces, and so must leave the scratch memory."""
        self._parameters: dict[torch.Tensor, torch.Tensor] = {}
        """For each master weight that is in a group, the tensor that the optimizer holds."""
        for group, tensors in zip(description.groups, members, strict=True):
            is_direct = is_from_torch(description.optimizers[group.optimizer])
            for tensor in tensors:
                self._parameters[tensor] = tensor if is_direct else torch.nn.Parameter(tensor)
        held = [[self._parameters[tensor] for tensor in tensors] for tensors in members]
        self._optimizer = build_described(description, held)
        self.groups = self._optimizer.param_groups
        self.step = self._optimizer.step

    def give(self, tensor: torch.Tensor, gradient: torch.Tensor | None) -> None:
        """Set a master weight's gradient for the next step."""
        parameter = self._parameters.get(tensor)
        if parameter is None:
            return
        if parameter is not tensor:
            parameter.data = tensor  # the master weights move
        if gradient is not None and tensor.numel():  # some optimizers divide by the size
            parameter.grad = gradient.to(tensor.dtype, copy=self._keeps_gradients)

    def state_of(self, tensor: torch.Tensor) -> dict[str, Any]:
        """Return the live state of a master weight; empty if it has none."""
        parameter = self._parameters.get(tensor)
        return {} if parameter is None else self._optimizer.state.get(parameter, {})

    def set_state(self, tensor: torch.Tensor, state: dict[str, Any]) -> None:
        """Replace the state of a master weight that is in a group."""
        self._optimizer.state[self._parameters[tensor]] = state


@dataclass(eq=False, slots=True)
class OptimizerPiece:
    """A cache-sized run of adjacent weights, which is averaged and stepped in one go."""

    piece: Piece
    tensors: list[torch.Tensor]

    def overwrite(self, written: Mapping[int, torch.Tensor]) -> None:
        """Overwrite this piece with what the program assigned. NaN marks an element that it did not."""
        for part, tensor in zip(self.piece.parts, self.tensors, strict=True):
            if (value := written.get(part.position)) is not None:
                new = value.view(-1)[part.start : part.stop].view_as(tensor).to(tensor.dtype)
                tensor.copy_(torch.where(new.isnan(), tensor, new))


class PiecewiseOptimizer:
    """An optimizer that is built once for each piece of the weights, so that pieces can step in parallel.

    One that couples its tensors is built once for all pieces.
    """

    def __init__(
        self, description: OptimizerDescription, trainable: Sequence[TensorEntry], masters: MasterWeights
    ) -> None:
        self._trainable = trainable
        pieces = masters.pieces(cut=only_elementwise(description))
        self.pieces = [OptimizerPiece(piece, masters.tensors(piece)) for piece in pieces]
        self._parts: list[list[tuple[OptimizerPiece, Part, torch.Tensor]]] = [[] for _ in trainable]
        """For each trainable tensor, the slices into which it is cut, in order."""
        for step in self.pieces:
            for part, tensor in zip(step.piece.parts, step.tensors, strict=True):
                self._parts[part.position].append((step, part, tensor))
        sizes = [step.piece.elements.stop - step.piece.elements.start for step in self.pieces]
        self.largest_piece = max(sizes, default=0)
        """In elements. It sizes the scratch buffers."""
        self.build(description)

    def build(self, description: OptimizerDescription) -> None:
        """Build the optimizer anew, without state. Each tensor must keep its class."""
        import_classes(description)  # also those of other shards, whose parts this one may take over
        self._description = description
        self._planned: Sequence[Mapping[str, Any]] = [{} for _ in description.groups]
        """The values that `set` was last given."""
        positions = {entry.name: position for position, entry in enumerate(self._trainable)}
        members = {step: [list[torch.Tensor]() for _ in description.groups] for step in self.pieces}
        whole_members = [list[torch.Tensor]() for _ in description.groups]
        for index, group in enumerate(description.groups):
            for name in filter(positions.__contains__, group.parameters):
                for step, _, tensor in self._parts[positions[name]]:
                    members[step][index].append(tensor)
                    whole_members[index].append(tensor)
        if description.couples_tensors:
            self._built = [_BuiltOptimizer(description, whole_members)]
            self._optimizer_of = dict.fromkeys(self.pieces, self._built[0])
        else:
            self._built = [_BuiltOptimizer(description, members[step]) for step in self.pieces]
            self._optimizer_of = dict(zip(self.pieces, self._built, strict=True))

    def apply(self, step: OptimizerPiece, gradients: Sequence[torch.Tensor | None]) -> None:
        """Step one piece under `torch.no_grad`, or keep its gradients until `step_coupled`."""
        optimizer = self._optimizer_of[step]
        for tensor, gradient in zip(step.tensors, gradients, strict=True):
            optimizer.give(tensor, gradient)
        if not self._description.couples_tensors:
            optimizer.step()

    @torch.no_grad()
    def step_coupled(self) -> None:
        """Step an optimizer that couples its tensors, after `apply` was called for every piece."""
        self._built[0].step()

    def set(self, groups: Sequence[Mapping[str, Any]]) -> None:
        """Set each group's values, such as its rate. One that only the previous call has set is reset."""
        for index, (described, given) in enumerate(zip(self._description.groups, groups, strict=True)):
            ended = self._planned[index].keys() - given.keys()
            original = {key: described.settings[key] for key in ended & described.settings.keys()}
            values = from_plain_settings({**original, **given})
            for optimizer in self._built:
                for key in ended:
                    optimizer.groups[index].pop(key, None)
                optimizer.groups[index].update(values)
        self._planned = groups

    def state(self) -> tuple[dict[str, torch.Tensor], dict[str, dict[str, Any]]]:
        """Return the whole state: tensors as `POSITION.KEY`, and the rest as {POSITION: {KEY: value}}."""
        named: dict[str, torch.Tensor] = {}
        scalars: dict[str, dict[str, Any]] = {}
        for position, parts in enumerate(self._parts):
            states = [self._optimizer_of[step].state_of(tensor) for step, _, tensor in parts]
            for key, value in flat_state(states[0]).items():
                if isinstance(value, torch.Tensor):
                    shape = self._trainable[position].shape
                    named[f"{position}.{key}"] = _join_parts(states, key, shape) if parts[1:] else value
                else:
                    scalars.setdefault(str(position), {})[key] = value
        return named, scalars

    def group_state(self) -> dict[str, dict[str, Any]]:
        """Return the values that the optimizer's steps have changed in its groups, by the group's index."""
        states = {}
        for index, described in enumerate(self._description.groups):
            if is_from_torch(self._description.optimizers[described.optimizer]):
                continue
            copies = [optimizer.groups[index] for optimizer in self._built]
            # While all of its tensors are frozen, only some copies of a group are stepped.
            for group in [group for group in copies if group["params"]][:1] or copies:
                if changed := _changed_values(group, described.settings, self._planned[index]):
                    states[str(index)] = changed
        return states

    def restore(self, named: Mapping[str, torch.Tensor], scalars: Scalars, groups: Scalars) -> None:
        """Load what `state` and `group_state` return, and take ownership of the tensors."""
        for position, state in states_by_position(named, scalars).items():
            parts = self._parts[position]
            for step, part, tensor in parts:
                sliced = (
                    {key: _slice_state(value, part) for key, value in state.items()} if parts[1:] else state
                )
                self._optimizer_of[step].set_state(tensor, sliced)
        for index, values in groups.items():
            for optimizer in self._built:
                optimizer.groups[int(index)].update({key: _loaded(value) for key, value in values.items()})


def states_by_position(named: Mapping[str, torch.Tensor], scalars: Scalars) -> dict[int, dict[str, Any]]:
    """Return each parameter's state by its index, from the two results of `PiecewiseOptimizer.state`."""
    states = {int(position): dict(values) for position, values in scalars.items()}
    for name, value in named.items():
        position, key = name.split(".", 1)
        states.setdefault(int(position), {})[key] = value
    return {position: nested_state(state) for position, state in states.items()}


def _changed_values(
    group: Mapping[str, Any], described: Mapping[str, Any], planned: Mapping[str, Any]
) -> dict[str, Any]:
    values = {key: _stored(value) for key, value in group.items() if key != "params" and key not in planned}
    return {key: value for key, value in values.items() if key not in described or described[key] != value}


def _stored(value: Any) -> Any:
    """Return a group's value as plain data. Unlike with `to_plain`, a tensor comes back as a tensor."""
    if isinstance(value, torch.Tensor):
        return {"tensor": to_plain(value.tolist()), "dtype": to_plain(value.dtype)}
    return to_plain(value)


def _loaded(stored: Any) -> Any:
    if isinstance(stored, dict) and "tensor" in stored:
        return torch.tensor(from_plain(stored["tensor"]), dtype=from_plain(stored["dtype"]))
    return from_plain(stored)


def _join_parts(states: Sequence[dict[str, Any]], key: str, shape: Sequence[int]) -> torch.Tensor:
    """Join the state `key` of a parameter's slices, which become views of it to avoid later copies."""
    parts: list[torch.Tensor] = [state[key] for state in states]
    first = parts[0]
    if not first.dim():  # step counters are equal in all parts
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
