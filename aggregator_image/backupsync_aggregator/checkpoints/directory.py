"""Writes checkpoints and model files to a directory atomically, and fences outdated aggregators.

Each epoch is claimed once, by exclusively creating `claims/epoch-00000003.json`, and the highest claim owns
the directory. An older aggregator notices at its next publish, and may then neither train nor write.

Files are prepared in a scratch folder, flushed, and renamed into place after a final check of the claim, so a
reader sees a complete checkpoint or none. `backupsync.checkpoints.layout` defines the layout.
"""

import errno
import json
import os
import shutil
import tempfile
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from io import FileIO
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from backupsync.checkpoints.layout import (
    AGGREGATOR_STATE,
    CLAIMS,
    DOCUMENT,
    ORDER,
    SCRATCH,
    STATE,
    SUMS,
    CheckpointKey,
    claim_file,
    claimed_epochs,
    highest_claim,
    is_checkpoint_file,
)
from backupsync.checkpoints.shard_files import KEYED_FORMAT, is_sharded, merge_shard_files
from backupsync.errors import CheckpointError, Fenced
from backupsync.spec import JobSpec
from backupsync.wire.schema import Schema
from backupsync_aggregator.checkpoints.model_files import stale_files
from backupsync_aggregator.checkpoints.serialization import SavedState, State, checked, contents_of, restore
from backupsync_aggregator.checkpoints.tensor_files import file_digest, write_pieces, write_tensors
from backupsync_aggregator.tensors.model_state import ModelState

NO_SPACE_ERRORS: Final = (errno.ENOSPC, errno.EDQUOT)


class NoSpace(CheckpointError):  # noqa: N818 -- a state of the volume
    """The volume or its quota has no room for a file."""


class Claims:
    """The lock files of a checkpoint directory, which let only the newest aggregator write to it.

    Each aggregator claims the directory by creating a file named after its epoch, a number that each
    replacement of the aggregator raises. The highest epoch owns the directory. This class also provides the
    temporary folders in which files are prepared.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._folder = path / CLAIMS
        self._epoch: int | None = None
        self._owner = ""
        self._is_owner_written = False

    @property
    def epoch(self) -> int:
        """The number under which this aggregator has locked the checkpoint directory.

        Each replacement of the aggregator has a higher one. Raises CheckpointError if `claim` has not been
        called yet.
        """
        if self._epoch is None:
            raise CheckpointError(
                f"{self.path}: cannot write before this aggregator has locked the directory"
            )
        return self._epoch

    def highest_claim(self) -> int:
        """Return the highest number under which an aggregator has locked the directory, or 0 if none has.

        Each replacement of the aggregator has a higher number. Raises CheckpointError if the lock files
        cannot be listed.
        """
        return highest_claim(self._claim_files())

    def owners(self) -> dict[int, str | None]:
        """Return the owner named in each of the checkpoint directory's lock files, by the lock's number.

        Each replacement of the aggregator locks under a higher number. An owner is None if its file is empty
        or unreadable. Raises CheckpointError if the files cannot be listed.
        """
        return {epoch: self._owner_of(epoch) for epoch in claimed_epochs(self._claim_files())}

    def _claim_files(self) -> list[str]:
        try:
            return os.listdir(self._folder)  # noqa: PTH208 -- names only, before every update
        except (FileNotFoundError, NotADirectoryError):
            return []
        except OSError as error:
            raise CheckpointError(f"{self._folder}: cannot be read: {error.strerror}") from error

    def owner(self) -> str | None:
        """Return the owner named in the checkpoint directory's newest lock file, or None if unknown."""
        return self._owner_of(self.highest_claim())

    def _owner_of(self, epoch: int) -> str | None:
        try:
            with FileIO(f"{self._folder}/{claim_file(epoch)}") as file:
                owner = json.loads(file.readall()).get("owner")
        except (OSError, ValueError, AttributeError):
            return None
        return owner if isinstance(owner, str) else None

    def claim(self, epoch: int, owner: str) -> None:
        """Lock the checkpoint directory for this aggregator, under the number `epoch`.

        Each replacement of the aggregator has a higher number. `owner` is a readable name for the lock file.
        Raises Fenced if this or a higher number has already locked the directory. The temporary folders of
        earlier aggregators are removed, so that their unfinished writes fail.
        """
        if (highest := self.highest_claim()) >= epoch:
            raise self._fenced(epoch, highest)
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            (self._folder / claim_file(epoch)).touch(exist_ok=False)
            self._write_owner(epoch, owner)
            sync_folder(self._folder)
        except FileExistsError as error:
            raise self._fenced(epoch, epoch) from error
        except OSError as error:
            raise CheckpointError(f"{self._folder}: cannot be written: {error.strerror}") from error
        if (highest := self.highest_claim()) > epoch:
            raise self._fenced(epoch, highest)
        self._epoch = epoch
        self._owner = owner
        self._clear_scratch()

    def verify_claim(self) -> None:
        """Check that this aggregator still holds the lock on the checkpoint directory.

        Raises Fenced if another aggregator has taken over, and CheckpointError if the lock file was removed.
        """
        highest = self.highest_claim()
        if highest > self.epoch:
            raise self._fenced(self.epoch, highest)
        if highest < self.epoch:
            raise CheckpointError(
                f"{self._folder}: the lock file of this aggregator (attempt {self.epoch}) was removed, so "
                "it may not write checkpoints"
            )
        # Another run may have emptied the directory and reused the same numbers.
        if self._owner_of(highest) not in (self._owner, None):
            raise self._fenced(self.epoch, highest)

    # The former names of these methods
    highest = highest_claim
    verify = verify_claim

    def scratch(self) -> Path:
        """Create a temporary folder in the checkpoint directory, to prepare files in. Raises OSError."""
        folder = self.path / f"{SCRATCH}{self.epoch:08d}-{uuid.uuid4().hex}"
        folder.mkdir()
        return folder

    def _write_owner(self, epoch: int, owner: str) -> None:
        """Write the owner's name into the checkpoint directory's lock file with the number `epoch`.

        A full volume is no error: an empty file also locks out older aggregators, and the name is written
        later.
        """
        text = json.dumps({"epoch": epoch, "owner": owner})
        try:
            with (self._folder / claim_file(epoch)).open("r+", encoding="utf-8") as file:
                file.write(text + "\n")
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            if error.errno not in NO_SPACE_ERRORS:
                raise
        else:
            self._is_owner_written = True

    def _clear_scratch(self) -> None:
        for folder in self.path.glob(f"{SCRATCH}*"):
            removed = folder.with_name(f"{SCRATCH}removed-{uuid.uuid4().hex}")
            try:
                folder.rename(removed)  # atomic: its writer's own rename now fails
            except OSError:
                continue  # its writer was faster
            shutil.rmtree(removed, ignore_errors=True)

    def _fenced(self, epoch: int, highest: int) -> Fenced:
        return Fenced(
            f"{self.path}: aggregator attempt {highest} has taken over this directory, so attempt {epoch} "
            "may not write checkpoints"
        )


def sync_folder(folder: Path) -> None:
    """Make renames and creations in `folder` durable."""
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(handle)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # some network file systems cannot, and need not
            raise
    finally:
        os.close(handle)


@dataclass(frozen=True, slots=True)
class LoadedCheckpoint:
    """The model, optimizer state and job progress that were read from a checkpoint, and which one it was."""

    model_state: ModelState | SavedState
    """The model's tensors and the optimizer's state. In a job with shards, no process holds the whole model,
    so this is a `SavedState` whose tensors are still mapped from the checkpoint's files."""
    progress: dict[str, Any]
    iteration: int
    path: Path
    skipped: tuple[str, ...]
    """Newer checkpoints that are damaged, each with its error."""


class DamagedCheckpoint(Exception):  # noqa: N818 -- a state of a file, which the loader steps over
    """A checkpoint is unreadable; the loader tries an older one."""


class CheckpointDirectory(Claims):
    """A job's checkpoint directory, with the newest `keep` checkpoints. Raises CheckpointError."""

    def __init__(self, path: Path, keep: int) -> None:
        super().__init__(Path(path))
        self._keep = keep
        self._intact: Path | None = None
        """The checkpoint that this aggregator has last loaded or written."""
        try:
            self.path.mkdir(parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=self.path).close()
        except OSError as error:
            raise self._unwritable("", error) from error

    def save(self, iteration: int, model_state: State, progress: dict[str, Any]) -> Path:
        """Write the checkpoint after `iteration` updates and return its folder; `progress` is any JSON.

        Raises CheckpointError if the write fails, which leaves the directory unchanged, and Fenced if a newer
        aggregator has taken over.
        """
        with self._publishing(f"checkpoint {iteration}") as scratch:
            key = CheckpointKey(self.epoch, iteration)
            write_checkpoint(scratch, key, model_state, progress)
            sync_folder(scratch)
            self.verify_claim()
            target = self.path / key.with_unused_name(taken for taken, _ in self._checkpoints()).name
            scratch.rename(target)
            self._intact = target
            sync_folder(self.path)
        self._prune()
        return target

    def load_newest(
        self, spec: JobSpec, on_schema: Callable[[Schema], None] | None = None
    ) -> LoadedCheckpoint | None:
        """Load the newest intact checkpoint, if there is one.

        Raises CheckpointError if all are damaged, or if it was written with a different optimizer.
        """
        loaded = load_first_intact(spec, self.path, self._checkpoints(), on_schema=on_schema)
        self._intact = None if loaded is None else loaded.path
        return loaded

    def checkpoints_by_usefulness(self) -> list[Path]:
        """Return the damaged checkpoints, then the others from the oldest to the one to resume from."""
        folders = [folder for _, folder in reversed(self._checkpoints())]
        if self._intact not in folders:
            return folders
        first_damaged = folders.index(self._intact) + 1
        return folders[first_damaged:] + folders[:first_damaged]

    def delete(self, names: Iterable[str]) -> None:
        """Delete checkpoints or model files, as far as that is possible. Raises like `save`."""
        self.verify_claim()
        for name in names:
            if CheckpointKey.of(name):
                shutil.rmtree(self.path / name, ignore_errors=True)
            else:
                with suppress(OSError):
                    (self.path / name).unlink()

    def head(self, name: str, size: int) -> bytes:
        """Return the first `size` bytes of a file in the directory; b"" if it is missing or unreadable."""
        with suppress(OSError), (self.path / name).open("rb") as file:
            return file.read(size)
        return b""

    def save_files(self, write: Callable[[Path], list[str]]) -> list[Path]:
        """Atomically publish each file that `write` puts into a folder. Raises like `save`."""
        with self._publishing("the model") as scratch:
            names = write(scratch)
            self.verify_claim()
            for name in names:
                (scratch / name).replace(self.path / name)
            for name in stale_files(names):
                (self.path / name).unlink(missing_ok=True)
            sync_folder(self.path)
        return [self.path / name for name in names]

    @contextmanager
    def _publishing(self, what: str) -> Iterator[Path]:
        """Yield a temporary folder in which to prepare checkpoint or model files, and delete it afterwards.

        An OSError in the block becomes a CheckpointError. Raises Fenced if a newer aggregator has taken over.
        """
        self.verify_claim()
        scratch: Path | None = None
        try:
            if not self._is_owner_written:
                self._write_owner(self.epoch, self._owner)
            scratch = self.scratch()
            yield scratch
        except OSError as error:
            self.verify_claim()  # a successor may have moved the scratch folder away
            if error.errno in NO_SPACE_ERRORS:
                raise NoSpace(f"{self.path}: {error.strerror}") from error
            raise self._unwritable(f"{what}: ", error) from error
        finally:
            if scratch is not None:
                shutil.rmtree(scratch, ignore_errors=True)

    def _unwritable(self, what: str, error: OSError) -> CheckpointError:
        return CheckpointError(
            f"spec.checkpoint.path {self.path}: {what}cannot be written: {error.strerror or error}; it must "
            "be a writable directory with space for one checkpoint more than spec.checkpoint.keep"
        )

    def _checkpoints(self) -> list[tuple[CheckpointKey, Path]]:
        try:
            checkpoints = [
                (key, path) for path in self.path.iterdir() if (key := CheckpointKey.of(path.name))
            ]
        except OSError as error:
            raise CheckpointError(
                f"spec.checkpoint.path {self.path}: cannot be read: {error.strerror}"
            ) from error
        return sorted(checkpoints, reverse=True)

    def _prune(self) -> None:
        kept: set[tuple[int, int]] = set()
        for key, folder in self._checkpoints():
            identity = (key.epoch, key.iteration)
            if identity in kept or len(kept) >= self._keep:
                shutil.rmtree(folder, ignore_errors=True)
            kept.add(identity)


def write_checkpoint(
    folder: Path, key: CheckpointKey, model: State, progress: dict[str, Any], place: str | None = None
) -> list[str]:
    """Write a checkpoint into an empty folder; return its new files, the checksums last. Raises OSError.

    Shards write to `place` in the job's checkpoints, which by default is the folder itself.
    """
    contents = contents_of(model, place or folder.name)
    for leftover in folder.iterdir():  # by the other shards, if one of them has failed
        if leftover.name not in contents.written:
            leftover.unlink()
    metadata = contents.document | {"iteration": key.iteration, "epoch": key.epoch, "progress": progress}
    files = {contents.file: contents.tensors}
    if progress.get(ORDER) == "keyed":
        metadata["format"] = KEYED_FORMAT
        # Without this file, an older version would call the checkpoint damaged, and load an earlier one.
        files.setdefault(STATE, {})
    text = json.dumps(metadata, indent=None if contents.written else 1)
    sums = {
        **contents.written,
        **{name: write_tensors(folder / name, tensors, {"format": "pt"}) for name, tensors in files.items()},
        DOCUMENT: write_pieces(folder / DOCUMENT, [text.encode()], {}),
    }
    write_pieces(folder / SUMS, [f"{digest}  {name}\n".encode() for name, digest in sums.items()], {})
    return [*files, DOCUMENT, SUMS]


def load_first_intact(
    spec: JobSpec,
    location: Path | str,
    checkpoints: list[tuple[CheckpointKey, Path]],
    fetch: Callable[[Path], AbstractContextManager[Path]] = nullcontext,
    on_schema: Callable[[Schema], None] | None = None,
) -> LoadedCheckpoint | None:
    """Load the first of `checkpoints` that is intact; `fetch` provides each one as a local folder.

    `on_schema` is called with the model's schema before the tensors are read into memory. Returns None if the
    list is empty, and raises NoIntactCheckpoint if all are damaged.
    """
    skipped: list[str] = []
    for key, path in checkpoints:
        with fetch(path) as folder:
            try:
                document, tensors = read_checkpoint(folder)
            except (DamagedCheckpoint, OSError, SafetensorError, ValueError) as error:
                skipped.append(f"{path.name}: {error}")
                continue
            saved = checked(spec, document, tensors)
            if on_schema is not None:
                on_schema(saved.schema)
            state = saved if spec.aggregation.shard_replicas else restore(spec, document, tensors)
        return LoadedCheckpoint(state, document["progress"], key.iteration, path, tuple(skipped))
    if skipped:
        raise CheckpointError(
            f"spec.checkpoint.path {location}: every checkpoint is damaged ({'; '.join(skipped)}); "
            "remove them to start from the beginning"
        )
    return None


def read_checkpoint(folder: Path) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
    """Return a checkpoint's JSON metadata and its memory-mapped tensors, with any per-shard files merged.

    Raises DamagedCheckpoint, OSError or ValueError if it is damaged, and CheckpointError if merging fails.
    """
    document = verify_checkpoint(folder)
    if not is_sharded(document):
        return document, load_file(folder / STATE)
    try:
        with tempfile.TemporaryDirectory(prefix="backupsync-") as scratch:
            document = merge_shard_files(folder, document, Path(scratch, STATE))
            return document, load_file(Path(scratch, STATE))
    except OSError as error:  # not damage, so an older checkpoint is no remedy
        raise CheckpointError(
            f"{folder}: the checkpoint's per-shard files cannot be merged in TMPDIR: "
            f"{error.strerror or error}; TMPDIR needs space for one checkpoint"
        ) from error


def verify_checkpoint(folder: Path) -> dict[str, Any]:
    """Verify the SHA-256 checksums of a checkpoint's files, and return its JSON metadata.

    Raises DamagedCheckpoint if a checksum is wrong or missing, and OSError or ValueError if a file cannot be
    read or parsed.
    """
    lines = (folder / SUMS).read_text(encoding="ascii").removesuffix("\n").split("\n")
    sums = {name: digest for digest, _, name in (line.partition("  ") for line in lines)}
    if (
        DOCUMENT not in sums
        or not sums.keys() & {STATE, AGGREGATOR_STATE}
        or not all(map(is_checkpoint_file, sums))
    ):
        raise DamagedCheckpoint(f"{SUMS}: is truncated")
    for name, digest in sums.items():
        if file_digest(folder / name) != digest:
            raise DamagedCheckpoint(f"{name}: SHA-256 mismatch")
    document: dict[str, Any] = json.loads((folder / DOCUMENT).read_bytes())
    return document
