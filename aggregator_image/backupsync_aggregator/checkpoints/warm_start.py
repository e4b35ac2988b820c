"""Starts a new job from the checkpoint or model file of another one."""

import json
import logging
import os
import re
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file

from backupsync import reasons
from backupsync.checkpoints.layout import (
    ABANDONED,
    AGGREGATOR_STATE,
    BEST,
    DOCUMENT,
    INITIAL,
    MODEL,
    STATE,
    SUMS,
    UID_PATTERN,
    CheckpointKey,
    checkpoint_files,
    complete_checkpoints,
    is_checkpoint_file,
)
from backupsync.checkpoints.model_metadata import frozen_digests_in, iteration_in, origin_metadata
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.checkpoints.resume_iteration import CheckpointListing, files_of
from backupsync.checkpoints.state_dict_keys import source_field
from backupsync.errors import CheckpointError
from backupsync.protocol.wire.messages import WeightsHeader
from backupsync.protocol.wire.schema import Schema, is_program_state
from backupsync.reasons import Remark
from backupsync.runtime.file_status import exists, is_file, names_in
from backupsync.spec import JobSpec
from backupsync.spec.storage import WarmStartSpec
from backupsync.spec.store_urls import is_store_url
from backupsync_aggregator.checkpoints.directory import DamagedCheckpoint, read_checkpoint
from backupsync_aggregator.checkpoints.file_sizes import weights_file_bytes
from backupsync_aggregator.checkpoints.model_files import HEAD_BYTES
from backupsync_aggregator.checkpoints.saver import Checkpoints
from backupsync_aggregator.checkpoints.tensor_files import (
    INDEX,
    bytes_of,
    entry_of,
    read_state_dict,
    shard_names,
    write_tensors,
)

FIELD: Final = "spec.checkpoint.from"
MAX_SEARCH_DEPTH: Final = 4
"""The levels that are searched below a warm start's path, since each job on a volume has its folder."""
ROLES: Final = ("trainable", "buffer", "frozen")
_MODEL_FILES: Final = (MODEL, MODEL + INDEX, BEST, "pytorch_model.bin", "pytorch_model.bin" + INDEX)
"""The names of the model files that a warm start looks for in a directory, in order of preference."""
_WEIGHT_SUFFIXES: Final = (".safetensors", ".pt", ".pth", ".ckpt", ".bin")
_NO_OPTIMIZER: Final = "it is newer than the last checkpoint, but has no state for the optimizer"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class WarmStartSource:
    """A checkpoint or model file that a new job starts from."""

    path: Path | str
    tensors: Mapping[str, torch.Tensor]
    optimizer: str = ""
    """The name of the source's optimizer; empty if only weights are loaded."""
    state: Mapping[str, Mapping[str, torch.Tensor]] | None = None
    """Its tensors by parameter name; None if only weights are loaded."""
    scalars: Mapping[str, Mapping[str, Any]] | None = None
    field: str = FIELD
    """The manifest field that says where the warm start's checkpoint or model file is, for messages."""
    metadata: str | None = None
    """The `_metadata` of a model's `state_dict`, as JSON; None for a checkpoint."""
    foreign_optimizer: bool = False
    choice: str = ""
    """Why this file was chosen, if that may surprise the user, as when a claim has several runs."""
    frozen_digests: Mapping[str, str] | None = None
    """If the file omits the frozen parameters, the digests of those that it was trained with."""
    checkpoint: tuple[Mapping[str, Any], Mapping[str, torch.Tensor]] | None = None
    """The JSON metadata and all tensors of a checkpoint; None for a model file."""


def load_warm_start(spec: JobSpec, own_location: str | None) -> WarmStartSource | None:
    """Read the checkpoint or model that a new job starts from, if any, but not in its `own_location`."""
    weights = spec.training.init_from
    wanted = spec.checkpoint.from_
    field = source_field(spec)
    place = weights or (wanted.path if wanted else None)
    if place is None or field is None:
        return None
    if is_store_url(place):
        source = _fetch(place, field, wanted)
    else:
        source = read_source(Path(place), None if own_location is None else Path(own_location), field, wanted)
    if weights:
        choice = "" if source.choice == _NO_OPTIMIZER else source.choice
        return replace(source, optimizer="", state=None, scalars=None, foreign_optimizer=False, choice=choice)
    return source


def _fetch(address: str, field: str, wanted: WarmStartSpec | None) -> WarmStartSource:
    """Download and read the file at a URL, or else the weights under it that are `wanted`."""
    index = address.rpartition("/")[2] if address.endswith(INDEX) else ""
    store = ObjectStore(address.removesuffix(index), field)
    names = [] if index else store.names()
    files = [index] if index else _files_to_fetch(store, names, wanted)
    if not files:
        raise CheckpointError(
            f"{store.label}: is not a file, and contains no checkpoint and no {MODEL}; "
            f"{_other_files(names) or 'check the address'}"
        )
    with tempfile.TemporaryDirectory(prefix="backupsync-") as folder:
        place = Path(folder, "fetched")
        try:
            for name in files:
                file = place / name.removeprefix(ABANDONED)
                file.parent.mkdir(parents=True, exist_ok=True)
                store.download(name, file)
                for shard in shard_names(file) if name.endswith(INDEX) else ():
                    store.download(shard, place / shard)
            source = read_source(place / index, None, field, wanted)
        except CheckpointError as error:
            if isinstance(error.__cause__, FileNotFoundError) and "/" in files[0]:
                listing = CheckpointListing.of_files(store.names())
                if gone := _deletion(store.address, files[0].partition("/")[0], listing):
                    raise CheckpointError(f"{field}: {gone}") from error
            raise type(error)(str(error).replace(str(place), store.address)) from error
    choice = _NO_OPTIMIZER if files == [MODEL] and complete_checkpoints(names) else source.choice
    return replace(source, path=str(source.path).replace(str(place), store.address), choice=choice)


def _newest_first(checkpoints: Iterable[CheckpointKey], model_head: bytes) -> list[str]:
    """Order the names of a job's checkpoints and of its final model, whose file has `model_head`."""
    keys = sorted(checkpoints, reverse=True)
    names = [key.name for key in keys]
    if model_head:
        recorded = iteration_in(model_head)
        # An old model that records no iteration is only known to be trained.
        iteration = 1 if recorded is None else recorded
        # A checkpoint precedes a model of the same iteration, since it also has the optimizer's state.
        older = (position for position, key in enumerate(keys) if key.iteration < iteration)
        names.insert(next(older, len(keys)), MODEL)
    return names


def _deletion(location: Path | str, folder: str, listing: CheckpointListing) -> str:
    """Explain that a running job has deleted the checkpoint `folder`; "" if `listing` still has that."""
    key = CheckpointKey.of(folder.removeprefix(ABANDONED))
    if key is None or key in listing.at(key.iteration):
        return ""
    return (
        f"the checkpoint of iteration {key.iteration} was deleted while it was read, and {location} now has "
        f"{listing.others(key.iteration) or 'none'}; choose a later one, or suspend the job that writes them"
    )


def _files_to_fetch(store: ObjectStore, names: list[str], wanted: WarmStartSpec | None) -> list[str]:
    """Return the objects of a checkpoint or a model file. The name "" stands for the URL itself."""
    if checkpoints := complete_checkpoints(names):
        if wanted is not None and wanted.needs_checkpoint:
            key = CheckpointListing.of_files(names).choose(wanted.iteration, store.label)
            return files_of(key.name, names)
        newest = _newest_first(checkpoints, store.read(MODEL, HEAD_BYTES) if MODEL in names else b"")[0]
        return [MODEL] if newest == MODEL else checkpoint_files(names, newest)
    if {DOCUMENT, SUMS} <= set(names):
        return checkpoint_files(names, "")
    return [name for name in ("", *_MODEL_FILES) if name in names][:1]


def read_source(
    place: Path, own: Path | None, field: str = FIELD, wanted: WarmStartSpec | None = None
) -> WarmStartSource:
    """Read the newest checkpoint or model at or below `place`, or the checkpoint that is `wanted`.

    The search skips the job's `own` directory. Raises CheckpointError, which names `field`.
    """
    try:
        source = _read_chosen(place, own, wanted)
        if wanted is not None and wanted.needs_checkpoint:
            _require_checkpoint(source, wanted.iteration)
    except CheckpointError as error:
        raise CheckpointError(f"{field}: {error}") from error
    return replace(source, field=field)


def _require_checkpoint(source: WarmStartSource, iteration: int | None) -> None:
    if source.checkpoint is None:
        raise CheckpointError(
            f"{source.path} is a model file, but `iteration` and `continue` need a checkpoint; name the "
            "job's checkpoint directory, or remove those fields"
        )
    document, _ = source.checkpoint
    if iteration not in (None, document["iteration"]):
        raise CheckpointError(
            f"{source.path} is the checkpoint of iteration {document['iteration']}, not {iteration}; name "
            "the directory that contains it, or remove `iteration`"
        )


def _read_chosen(place: Path, own: Path | None, wanted: WarmStartSpec | None) -> WarmStartSource:
    if is_file(place):
        return _read_model(place)
    is_checkpoint = any(exists(place / name) for name in (STATE, AGGREGATOR_STATE))
    candidates = [place] if is_checkpoint else _candidates(place, own)
    if not candidates:
        remedy = _other_files(sorted(path.name for path in place.iterdir()))
        raise CheckpointError(
            f"{place} holds no checkpoint and no {MODEL}; "
            f"{remedy or 'name a job that has already trained, or its checkpoint directory'}"
        )
    choice = _choice(place, candidates)
    chosen = candidates[0]
    run = chosen.parent
    if wanted is not None and wanted.needs_checkpoint and not is_checkpoint:
        listing = CheckpointListing.of_folders(names_in(run))
        chosen = run / listing.folder_of(listing.choose(wanted.iteration, run))
        choice = "" if choice == _NO_OPTIMIZER else choice
    try:
        source = _read_model(chosen) if is_file(chosen) else _read_checkpoint(chosen)
    except (CheckpointError, DamagedCheckpoint, OSError, SafetensorError, ValueError, KeyError) as error:
        if gone := _deletion(run, chosen.name, CheckpointListing.of_folders(names_in(run))):
            raise CheckpointError(gone) from error
        problem = str(error) if isinstance(error, CheckpointError) else f"{chosen}: {error}"
        other = next((path for path in candidates if path != chosen), None)
        remedy = f"; to start from other weights, name their path, such as {other}" if other else ""
        what = "newest" if chosen == candidates[0] else "chosen"
        raise CheckpointError(
            f"the {what} checkpoint or model at {place} cannot be read: {problem[:2048]}{remedy}"
        ) from error
    return replace(source, choice=choice)


def _choice(place: Path, candidates: list[Path]) -> str:
    """Explain a surprising choice of the first candidate. Raises CheckpointError if it is unclear."""
    folders = list(dict.fromkeys(path.parent for path in candidates))
    if len(folders) == 1:
        has_checkpoints = any(CheckpointKey.of(path.name) for path in candidates)
        return _NO_OPTIMIZER if candidates[0].name == MODEL and has_checkpoints else ""
    if all(
        folder.parent == folders[0].parent and re.fullmatch(UID_PATTERN, folder.name) for folder in folders
    ):
        return f"it is from the latest of {len(folders)} runs"
    raise CheckpointError(
        f"{place} has no checkpoint or model of its own, and {len(folders)} subdirectories have one; name "
        f"the path of the right one, such as {folders[0]} or {folders[1]}"
    )


def _other_files(names: list[str]) -> str:
    weight_files = [name for name in names if name.endswith(_WEIGHT_SUFFIXES)]
    return f"name one of its files, such as {', '.join(weight_files[:3])}" if weight_files else ""


def _candidates(place: Path, own: Path | None) -> list[Path]:
    """Return what a warm start could load at or below `place` but not in `own`, the newest first."""
    ranked: list[tuple[float, list[Path]]] = []
    for checkpoints, models in _saved_below(place, own):
        paths = [*checkpoints.values(), *models[:1]]
        if not paths:
            continue
        folder = paths[0].parent
        written = max(path.stat().st_mtime for path in paths)
        if checkpoints:
            newest_first = [folder / name for name in _newest_first(checkpoints, _head(folder / MODEL))]
            paths = list(dict.fromkeys((*newest_first, *models[:1])))
        ranked.append((written, paths))
    return [path for _, paths in sorted(ranked, reverse=True) for path in paths]


def _head(file: Path) -> bytes:
    with suppress(OSError), file.open("rb") as opened:
        return opened.read(HEAD_BYTES)
    return b""


def _saved_below(place: Path, own: Path | None) -> Iterator[tuple[dict[CheckpointKey, Path], list[Path]]]:
    """Yield the checkpoints and models of each folder, without descending below one that has any."""

    def unreadable(error: OSError) -> None:
        raise CheckpointError(f"{error.filename}: {error.strerror}") from error

    for path, subfolders, files in os.walk(place, onerror=unreadable):
        folder = Path(path)
        checkpoints = {key: folder / name for name in subfolders if (key := CheckpointKey.of(name))}
        models = [folder / name for name in _MODEL_FILES if name in files and is_file(folder / name)]
        if folder != own:
            yield checkpoints, models
        is_too_deep = len(folder.relative_to(place).parts) >= MAX_SEARCH_DEPTH
        if checkpoints or models or folder == own or is_too_deep:
            subfolders.clear()
        else:
            subfolders[:] = [name for name in subfolders if not name.startswith(".")]


def _read_model(file: Path) -> WarmStartSource:
    state_dict = read_state_dict(file)
    return WarmStartSource(
        file,
        state_dict.tensors,
        metadata=state_dict.metadata,
        foreign_optimizer=state_dict.has_optimizer,
        frozen_digests=state_dict.frozen_digests,
    )


@contextmanager
def _held_open(checkpoint: Path) -> Iterator[Path]:
    """Yield a folder with a checkpoint's files, which stay readable if a running job deletes them."""
    with ExitStack() as stack:
        links = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="backupsync-")))
        for name in filter(is_checkpoint_file, names_in(checkpoint)):
            file = stack.enter_context((checkpoint / name).open("rb"))
            (links / name).symlink_to(f"/proc/self/fd/{file.fileno()}")
        try:
            yield links
        except FileNotFoundError as error:
            raise DamagedCheckpoint(f"{Path(error.filename or '').name}: is missing") from error


def _read_checkpoint(folder: Path) -> WarmStartSource:
    with _held_open(folder) as held:
        document, stored = read_checkpoint(held)
    trainable = [entry["name"] for entry in document["schema"] if f"trainable.{entry['name']}" in stored]
    tensors: dict[str, torch.Tensor] = {}
    state: dict[str, dict[str, torch.Tensor]] = {}
    for name, tensor in stored.items():
        role, _, rest = name.partition(".")
        if role in ROLES and not is_program_state(rest):
            tensors[rest] = tensor
        elif role == "optimizer":
            position, _, key = rest.partition(".")
            state.setdefault(trainable[int(position)], {})[key] = tensor
    scalars = {trainable[int(position)]: values for position, values in document["optimizer_scalars"].items()}
    frozen_digests = frozen_digests_in(origin_metadata(document.get("progress", {})))
    return WarmStartSource(
        folder,
        tensors,
        document["optimizer"],
        state,
        scalars,
        frozen_digests=frozen_digests,
        checkpoint=(document, stored),
    )


class StartingWeights:
    """The warm-start weights, which every worker loads before it joins, even late or after a resume.

    A script may copy its model after `attach()`, and all such copies must be equal. So the job saves the
    weights next to its checkpoints and does not depend on their source afterwards.
    """

    def __init__(self, spec: JobSpec, directory: Checkpoints | None, source: WarmStartSource | None) -> None:
        """Take the weights from `source`, or on a resume from the job's saved copy. Raises StoreError."""
        self._directory = directory
        self._tensors: Mapping[str, torch.Tensor] = {}
        self._metadata: dict[str, Any] = {}
        self._frozen_digests: dict[str, str] = {}
        self._job_tensors: tuple[str, ...] | None = None
        if source is not None:
            self._frozen_digests = dict(source.frozen_digests or {})
            self._tensors = source.tensors
            self._metadata = {"source": _printable(source.path), "metadata": source.metadata}
        elif source_field(spec) is not None:
            self._map_saved()

    @property
    def file_bytes(self) -> int:
        """The bytes that the job's saved copy of its warm-start weights takes; 0 without such weights."""
        return weights_file_bytes(self._tensors) if self._tensors else 0

    def save(self) -> None:
        """Save any starting weights beside the job's checkpoints."""
        if self._tensors and self._directory is not None:
            self._directory.save_files(self._write)
            self._map_saved()

    def begin(self, schema: Schema) -> None:
        """Tell the workers that ask from now on that the job synchronizes the tensors of `schema`."""
        self._job_tensors = tuple(entry.name for entry in schema.entries)
        self._frozen_digests = {}

    def message(self, mac: bytes) -> tuple[WeightsHeader, list[memoryview]]:
        """Return the reply to a worker that asks for the weights: its header, and each tensor's bytes."""
        entries = tuple(entry_of(name, tensor.dtype, tensor.shape) for name, tensor in self._tensors.items())
        header = WeightsHeader(
            mac,
            tensors=entries,
            frozen_digests=self._frozen_digests,
            job_tensors=self._job_tensors,
            **self._metadata,
        )
        return header, [bytes_of(tensor) for tensor in self._tensors.values()]

    def _write(self, folder: Path) -> list[str]:
        write_tensors(
            folder / INITIAL, self._tensors, {"format": "pt", "backupsync": json.dumps(self._metadata)}
        )
        return [INITIAL]

    def _map_saved(self) -> None:
        """Memory-map the saved copy in place of the weights in memory, so they need only page cache."""
        directory = self._directory
        if directory is None or not directory.head(INITIAL, 1):
            return
        try:
            with directory.local_file(INITIAL) as file:
                with safe_open(file, "pt") as opened:
                    metadata = json.loads(opened.metadata()["backupsync"])
                self._tensors = load_file(file)
                self._metadata = metadata
        except (OSError, SafetensorError, KeyError, TypeError, ValueError) as error:
            _log.warning("%s in %s cannot be read: %s", INITIAL, directory.path, error)


def choice_warning(source: WarmStartSource) -> Remark | None:
    """Return a warning if the file chosen for a warm start may surprise the user."""
    if not source.choice:
        return None
    fact = f"the job starts from {_printable(source.path)}: {source.choice}"
    remedy = f"if these are not the right weights, name their file or directory in {source.field}"
    return Remark(reasons.STARTING_WEIGHTS_CHOSEN, fact, remedy)


def _printable(path: Path | str) -> str:
    return str(path).encode(errors="replace").decode()[-2048:]
