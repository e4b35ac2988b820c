"""What an earlier job left, for a new one to begin with: its newest checkpoint, or a model.

A job that has a checkpoint of its own goes on from that, and never looks here.
"""

import os
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from backupsync.checkpoint_names import BEST, MODEL, PARTS, STATE, CheckpointKey, newest_parts
from backupsync.errors import CheckpointError
from backupsync.optimizing.former_names import name_today
from backupsync.spec import JobSpec
from backupsync.stores import ObjectStore, is_address
from backupsync_aggregator.checkpoints.checkpoint import Damaged, verified

FIELD: Final = "spec.checkpoint.from"
DEEPEST: Final = 4
"""Folders below the one that was named: on a claim each job has its own, and jobs may share a claim."""
ROLES: Final = ("trainable", "buffer", "frozen")


@dataclass(frozen=True, slots=True)
class Earlier:
    """A checkpoint, or a model, that was read."""

    path: Path | str
    tensors: Mapping[str, torch.Tensor]
    """Of the model, by their names in its `state_dict`."""
    optimizer: str = ""
    """Its name; empty for a model, which has none."""
    state: Mapping[str, Mapping[str, torch.Tensor]] | None = None
    """The optimizer's, by the name of the tensor that it belongs to."""
    scalars: Mapping[str, Mapping[str, Any]] | None = None
    field: str = FIELD
    """That names it."""


def read_beginning(spec: JobSpec, own: str | None) -> Earlier | None:
    """Read what a new job is to begin with; an engine has made a path or an address of it.

    `own` is the place of this job's checkpoints. Raises CheckpointError.
    """
    weights, wanted = spec.training.init_from, spec.checkpoint.from_
    place = weights or (wanted.path if wanted else None)
    if place is None:
        return None
    field = "spec.training.initFrom" if weights else FIELD
    if is_address(place):
        found = _fetch(ObjectStore(place, field), field)
    else:
        found = read_earlier(Path(place), None if own is None else Path(own), field)
    return Earlier(found.path, found.tensors, field=field) if weights else found


def _fetch(store: ObjectStore, field: str) -> Earlier:
    """Read the file at an address; else the newest checkpoint there, or the model."""
    names = store.names()
    wanted = newest_parts(names)
    wanted = wanted or [name for name in ("", MODEL, BEST, *PARTS) if name in names]
    if not wanted:
        raise CheckpointError(
            f"{store.said}: is no file, and holds no checkpoint and no {MODEL}; check the address"
        )
    with tempfile.TemporaryDirectory(prefix="backupsync-") as folder:
        place = Path(folder, "fetched")
        for name in wanted:
            (place / name).parent.mkdir(parents=True, exist_ok=True)
            store.download(name, place / name)
        try:
            return replace(read_earlier(place, None, field), path=store.address)
        except CheckpointError as error:
            raise CheckpointError(str(error).replace(str(place), store.address)) from error


def read_earlier(place: Path, own: Path | None, field: str = FIELD) -> Earlier:
    """Read the newest whole checkpoint at `place`, or else a model; `own` is this job's directory.

    Raises CheckpointError where there is neither.
    """
    try:
        return _read_newest(place, own)
    except CheckpointError as error:
        raise CheckpointError(f"{field}: {error}") from error


def _read_newest(place: Path, own: Path | None) -> Earlier:
    if place.is_file():
        return _read_model(place)
    damaged = []
    for folder in [place] if (place / STATE).exists() else _candidates(place, own):
        try:
            return _read_model(folder) if folder.is_file() else _read_checkpoint(folder)
        except (CheckpointError, Damaged, OSError, SafetensorError, ValueError, KeyError) as error:
            damaged.append(f"{folder}: {error}")
    if damaged:
        raise CheckpointError(f"nothing at {place} can be read: {'; '.join(damaged)[:2048]}")
    raise CheckpointError(
        f"{place} holds no checkpoint and no {MODEL}: name a job that has trained, or the directory "
        "that it wrote to"
    )


def _candidates(place: Path, own: Path | None) -> list[Path]:
    """Checkpoints, newest first; behind them models."""
    found: list[tuple[bool, float, CheckpointKey, Path]] = []
    for folder in _folders(place, own):
        inside = list(folder.iterdir())
        keys = [(key, path) for path in inside if (key := CheckpointKey.of(path.name))]
        newest = max((path.stat().st_mtime for _, path in keys), default=0.0)
        found += [(True, newest, key, path) for key, path in keys]
        model = MODEL if folder / MODEL in inside else BEST
        found += [(False, p.stat().st_mtime, CheckpointKey(0, 0), p) for p in inside if p.name == model]
    return [path for *_, path in sorted(found, reverse=True)]


def _folders(place: Path, own: Path | None) -> Iterator[Path]:
    """Folders that may hold checkpoints, from `place` downwards."""

    def unreadable(error: OSError) -> None:
        raise CheckpointError(f"{error.filename}: {error.strerror}") from error

    for name, below, _ in os.walk(place, onerror=unreadable):
        folder = Path(name)
        if own is not None and folder == own:
            below.clear()
            continue
        yield folder
        deep = len(folder.relative_to(place).parts) >= DEEPEST
        below[:] = [] if deep else [one for one in below if not CheckpointKey.of(one) and one[0] != "."]


def _read_model(file: Path) -> Earlier:
    try:
        tensors = load_file(file)
    except (OSError, SafetensorError) as error:
        tensors = _saved_by_torch(file)
        if not tensors:
            raise CheckpointError(
                f"{file} is no safetensors file ({error}), nor what torch.save(model.state_dict(), file) "
                f"writes"
            ) from error
    return Earlier(file, {name_today(name): tensor for name, tensor in tensors.items()})


def _saved_by_torch(file: Path) -> dict[str, torch.Tensor]:
    """Return a `state_dict`, also from within the usual dictionaries around it; nothing of any other file."""
    try:
        found = torch.load(file, map_location="cpu", weights_only=True)  # runs no code of the file's
        found = next(
            (found[key] for key in ("state_dict", "model_state_dict", "model") if key in found), found
        )
        return {str(name): tensor.detach() for name, tensor in found.items()}
    except Exception:
        return {}


def _read_checkpoint(folder: Path) -> Earlier:
    document = verified(folder)
    stored = load_file(folder / STATE)
    trainable = [name_today(e["name"]) for e in document["schema"] if f"trainable.{e['name']}" in stored]
    tensors: dict[str, torch.Tensor] = {}
    state: dict[str, dict[str, torch.Tensor]] = {}
    for name, tensor in stored.items():
        role, _, rest = name.partition(".")
        if role in ROLES:
            tensors[name_today(rest)] = tensor
        elif role == "optimizer":
            position, _, key = rest.partition(".")
            state.setdefault(trainable[int(position)], {})[key] = tensor
    scalars = {trainable[int(at)]: found for at, found in document["optimizer_scalars"].items()}
    return Earlier(folder, tensors, document["optimizer"], state, scalars)
