"""Writes checkpoints and model files to a directory atomically, and fences outdated aggregators.

Each number is claimed once, by exclusively creating `claims/epoch-00000003.json`, and the highest claim owns
the directory. An older aggregator notices at its next publish, and may then neither train nor write. A
claim that somebody has deleted is made again, unless another run has claimed the directory.

Files are prepared in a scratch folder, flushed, and renamed into place after a final check of the claim, so a
reader sees a complete checkpoint or none. `backupsync.checkpoints.layout` defines the layout.
"""

import errno
import json
import os
import shutil
import tempfile
import threading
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
    ABANDONED,
    AGGREGATOR_STATE,
    CLAIMS,
    DOCUMENT,
    GROUPING,
    MARKER,
    ORDER,
    SCRATCH,
    STATE,
    SUMS,
    CheckpointKey,
    claim_file,
    claim_numbers,
    highest_claim,
    is_checkpoint_file,
    is_other_run,
)
from backupsync.checkpoints.resume_iteration import CheckpointListing
from backupsync.checkpoints.retention import Retention
from backupsync.checkpoints.shard_files import (
    GROUPED_FORMAT,
    KEYED_FORMAT,
    PROGRAM_STATE_FORMAT,
    is_sharded,
    merge_shard_files,
)
from backupsync.errors import CheckpointError, Fenced
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import Schema, is_program_state
from backupsync.reasons import Remark
from backupsync.runtime.atomic_files import sync_folder
from backupsync.spec import JobSpec
from backupsync_aggregator.checkpoints.migration import with_current_names
from backupsync_aggregator.checkpoints.model_files import stale_files
from backupsync_aggregator.checkpoints.serialization import (
    SavedState,
    State,
    StateCopy,
    checked,
    contents_of,
    restore,
)
from backupsync_aggregator.checkpoints.tensor_files import file_digest, write_pieces, write_tensors
from backupsync_aggregator.tensors.model_state import ModelState

NO_SPACE_ERRORS: Final = (errno.ENOSPC, errno.EDQUOT)


class NoSpace(CheckpointError):  # noqa: N818 -- a state of the volume
    """The volume or its quota has no room for a file."""


class Claims:
    """The claims that let only the newest aggregator write to a directory, and its scratch folders."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._folder = path / CLAIMS
        self._number: int | None = None
        self._owner = ""
        self._is_owner_written = False
        self._marker = b""
        self._verifying = threading.Lock()
        self.times_emptied = 0
        """How often this aggregator has found its lock file deleted, and has locked the directory again."""

    @property
    def number(self) -> int:
        """The number that this aggregator has claimed. Raises CheckpointError before `claim`."""
        if self._number is None:
            raise CheckpointError(
                f"{self.path}: cannot write before this aggregator has locked the directory"
            )
        return self._number

    def highest_claim(self) -> int:
        """Return the highest claimed number, or 0."""
        return highest_claim(self._claim_files())

    def owners(self) -> dict[int, str | None]:
        """Return the owner of each claim by number; None if its file is empty or unreadable."""
        return {number: self._owner_of(number) for number in claim_numbers(self._claim_files())}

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

    def _owner_of(self, number: int) -> str | None:
        try:
            with FileIO(f"{self._folder}/{claim_file(number)}") as file:
                owner = json.loads(file.readall()).get("owner")
        except (OSError, ValueError, AttributeError):
            return None
        return owner if isinstance(owner, str) else None

    def claim(self, number: int, owner: str) -> None:
        """Claim `number` for `owner`. Raises Fenced if this or a higher one is taken."""
        self._create_claim(number, owner)
        self._number = number
        self._owner = owner
        self._marker = self._read_marker()
        # The unfinished writes of earlier aggregators then fail.
        self._clear_scratch()

    def _create_claim(self, number: int, owner: str) -> None:
        if (highest := self.highest_claim()) >= number:
            raise taken_over(self.path, number, highest)
        self._is_owner_written = False
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            (self._folder / claim_file(number)).touch(exist_ok=False)
            self._write_owner(number, owner)
            sync_folder(self._folder)
        except FileExistsError as error:
            raise taken_over(self.path, number, number) from error
        except OSError as error:
            raise CheckpointError(f"{self._folder}: cannot be written: {error.strerror}") from error
        if (highest := self.highest_claim()) > number:
            raise taken_over(self.path, number, highest)

    def verify_claim(self) -> None:
        """Raise Fenced if another aggregator has taken over, and make a deleted claim again."""
        with self._verifying:  # a background write checks too
            highest = self.highest_claim()
            if highest < self.number:
                self._claim_again()
            # Another run may have emptied the directory and reused the same numbers.
            elif highest > self.number or self._owner_of(highest) not in (self._owner, None):
                raise taken_over(self.path, self.number, highest)

    def _claim_again(self) -> None:
        marker = self._read_marker()
        if marker not in (self._marker, b"") or is_other_run(self._owner, self.owners().values()):
            raise taken_by_another_run(self.path)
        self._create_claim(self.number, self._owner)
        self.times_emptied += 1
        if marker != self._marker:
            with suppress(OSError):  # saving does not depend on it
                write_pieces(self.path / MARKER, [self._marker], {})

    def _read_marker(self) -> bytes:
        with suppress(OSError):
            return (self.path / MARKER).read_bytes()
        return b""

    def scratch(self) -> Path:
        """Create a temporary folder in the checkpoint directory, to prepare files in. Raises OSError."""
        folder = self.path / f"{SCRATCH}{self.number:08d}-{uuid.uuid4().hex}"
        folder.mkdir()
        return folder

    def _write_owner(self, number: int, owner: str) -> None:
        """Write the owner into a claim. On a full volume that waits, as an empty file fences too."""
        text = json.dumps({"epoch": number, "owner": owner})
        try:
            with (self._folder / claim_file(number)).open("r+", encoding="utf-8") as file:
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


def taken_over(location: Path | str, number: int, highest: int) -> Fenced:
    """Build the error for an aggregator whose claim `number` is not the `highest`."""
    return Fenced(
        f"{location}: aggregator attempt {highest} has taken over this directory, so attempt {number} may "
        "not write checkpoints"
    )


def taken_by_another_run(location: Path | str) -> Fenced:
    """Build the error for a checkpoint location that was emptied, and then claimed by another run."""
    return Fenced(f"{location}: another run has taken over this directory, so this job may not write to it")


@dataclass(frozen=True, slots=True)
class LoadedCheckpoint:
    """The model, optimizer state and job progress that were read from a checkpoint, and which one it was."""

    model_state: ModelState | SavedState
    """With shards, no process holds the whole model, so the tensors are still mapped from the files."""
    progress: dict[str, Any]
    iteration: int
    path: Path
    skipped: tuple[str, ...]
    """Newer checkpoints that are damaged, each with its error."""
    key: CheckpointKey
    warnings: tuple[Remark, ...] = ()
    """How the resumed job may differ from the one that wrote the checkpoint, if that needed a migration."""


class DamagedCheckpoint(Exception):  # noqa: N818 -- a state of a file, which the loader steps over
    """A checkpoint is unreadable; the loader tries an older one."""


class NoIntactCheckpoint(CheckpointError):  # noqa: N818 -- a state of the directory
    """Every checkpoint that the loader has tried is damaged."""

    def __init__(self, location: Path | str, problems: list[str]) -> None:
        self.problems = "; ".join(problems)
        super().__init__(
            f"spec.checkpoint.path {location}: every checkpoint is damaged ({self.problems}); remove them to "
            "start from the beginning"
        )


class CheckpointTimes:
    """The times at which checkpoints were written, on the job's clock. Each is read only once."""

    def __init__(self, read: Callable[[str], bytes]) -> None:
        """Set up an empty cache. `read` returns a file's bytes, by its path in the job's checkpoints."""
        self._read = read
        self._seconds: dict[CheckpointKey, float] = {}

    def of(self, key: CheckpointKey) -> float | None:
        """Return when a checkpoint was written, on the job's clock; None if its metadata is damaged."""
        if key not in self._seconds:
            with suppress(OSError, ValueError, KeyError, TypeError):
                document = json.loads(self._read(f"{key.name}/{DOCUMENT}"))
                self._seconds[key] = float(document["progress"]["at"])
        return self._seconds.get(key)


class CheckpointDirectory(Claims):
    """Saves, loads and prunes a job's checkpoints and model files in a directory on a file system."""

    def __init__(self, path: Path, keep: int, keep_every_seconds: float | None = None) -> None:
        super().__init__(Path(path))
        self._retention = Retention(keep, keep_every_seconds)
        self._times = CheckpointTimes(lambda name: (self.path / name).read_bytes())
        self._intact: Path | None = None
        """The checkpoint that this aggregator has last loaded or written."""
        try:
            self.path.mkdir(parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=self.path).close()
        except OSError as error:
            raise self._unwritable("", error) from error

    def save(self, iteration: int, model_state: State | StateCopy, progress: dict[str, Any]) -> Path:
        """Write the checkpoint after `iteration` updates, or change nothing; `progress` is any JSON."""
        with self._publishing(f"checkpoint {iteration}") as scratch:
            key = CheckpointKey(self.number, iteration)
            write_checkpoint(scratch, key, model_state, progress)
            sync_folder(scratch)
            self.verify_claim()
            target = self.path / key.with_unused_name(self.listing().current).name
            scratch.rename(target)
            self._intact = target
            sync_folder(self.path)
        self._prune()
        return target

    def load_newest(
        self,
        spec: JobSpec,
        on_schema: Callable[[Schema, OptimizerDescription | None], None] | None = None,
        iteration: int | None = None,
    ) -> LoadedCheckpoint | None:
        """Load the newest intact checkpoint, or the one at `iteration` even if abandoned; None if none.

        Raises CheckpointError if all are damaged, or have a different optimizer. See `load_first_intact`.
        """
        listing = self.listing()
        keys = listing.current if iteration is None else listing.at(iteration)
        folders = [self.path / listing.folder_of(key) for key in keys]
        loaded = load_first_intact(
            spec, self.path, list(zip(keys, folders, strict=True)), on_schema=on_schema
        )
        self._intact = None if loaded is None else loaded.path
        return loaded

    def listing(self) -> CheckpointListing:
        """Return the checkpoints in the directory."""
        try:
            return CheckpointListing.of_folders([entry.name for entry in self.path.iterdir()])
        except OSError as error:
            raise CheckpointError(
                f"spec.checkpoint.path {self.path}: cannot be read: {error.strerror}"
            ) from error

    def make_newest(self, chosen: CheckpointKey) -> None:
        """Roll back to `chosen`: abandon the later checkpoints, and restore abandoned ones up to it."""
        self.verify_claim()
        listing = self.listing()
        self.delete(ABANDONED + key.name for key in listing.obsolete)
        for key in listing.current:
            if key > chosen:
                self._rename(key.name, ABANDONED + key.name)
        for key in reversed(listing.abandoned):
            if key <= chosen:
                self._rename(ABANDONED + key.name, key.name)
        self._intact = self.path / chosen.name

    def abandon_model(self, name: str) -> None:
        """Rename a model file as abandoned after a rollback, so that it is not taken for the result."""
        self.verify_claim()
        self._rename(name, ABANDONED + name)

    def checkpoints_by_usefulness(self) -> list[Path]:
        """Return the checkpoints that are not abandoned, in the order in which to delete them.

        First come the damaged ones, then the older ones, then those kept for `keepEverySeconds`, and last the
        one to resume from.
        """
        keys = {self.path / key.name: key for key in reversed(self.listing().current)}
        folders = list(keys)
        if not folders:
            return []
        position = folders.index(self._intact) if self._intact in keys else len(folders) - 1
        series = self._retention.sparse_series(keys.values(), self._times.of)
        older = sorted(folders[:position], key=lambda folder: keys[folder] in series)
        return [*folders[position + 1 :], *older, folders[position]]

    def delete(self, names: Iterable[str]) -> None:
        """Delete the named checkpoints or model files, and ignore those that cannot be deleted."""
        self.verify_claim()
        for name in names:
            if CheckpointKey.of(name.removeprefix(ABANDONED)):
                shutil.rmtree(self.path / name, ignore_errors=True)
            else:
                with suppress(OSError):
                    (self.path / name).unlink()

    def head(self, name: str, size: int) -> bytes:
        """Return the first `size` bytes of a file in the directory; b"" if it is missing or unreadable."""
        with suppress(OSError), (self.path / name).open("rb") as file:
            return file.read(size)
        return b""

    def read(self, name: str, size: int) -> bytes:
        """Return the first `size` bytes of a file, or b"" if it is missing."""
        try:
            with (self.path / name).open("rb") as file:
                return file.read(size)
        except FileNotFoundError:
            return b""
        except OSError as error:
            raise CheckpointError(f"{self.path / name}: cannot be read: {error.strerror}") from error

    def local_file(self, name: str) -> AbstractContextManager[Path]:
        """Return a context with the path of a file, which an object store would have to download."""
        return nullcontext(self.path / name)

    def save_files(self, write: Callable[[Path], list[str]]) -> list[Path]:
        """Publish atomically each file that `write` creates in a scratch folder, and delete stale ones."""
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
        """Yield a scratch folder, and delete it afterwards. An OSError becomes a CheckpointError."""
        self.verify_claim()
        scratch: Path | None = None
        try:
            if not self._is_owner_written:
                self._write_owner(self.number, self._owner)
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

    def _rename(self, name: str, new_name: str) -> None:
        try:
            (self.path / name).replace(self.path / new_name)
            sync_folder(self.path)
        except OSError as error:
            raise self._unwritable(f"{new_name}: ", error) from error

    def _prune(self) -> None:
        listing = self.listing()
        kept = self._retention.kept(listing.current, self._times.of)
        obsolete = [ABANDONED + key.name for key in listing.obsolete]
        for name in (*obsolete, *(key.name for key in listing.current if key not in kept)):
            shutil.rmtree(self.path / name, ignore_errors=True)


def write_checkpoint(
    folder: Path,
    key: CheckpointKey,
    model: State | StateCopy,
    progress: dict[str, Any],
    place: str | None = None,
) -> list[str]:
    """Write a checkpoint into an empty folder; return its new files' names, the checksum file last.

    `place` is the name under which shards write their own files, by default that of `folder`.
    """
    contents = contents_of(model, place or folder.name)
    for leftover in folder.iterdir():  # by the other shards, if one of them has failed
        if leftover.name not in contents.written:
            leftover.unlink()
    metadata = contents.document | {"iteration": key.iteration, "epoch": key.claim, "progress": progress}
    if any(is_program_state(entry["name"]) for entry in contents.document["schema"]):
        metadata["format"] = PROGRAM_STATE_FORMAT
    elif GROUPING in progress or progress.get(ORDER) == "keyed":
        metadata["format"] = GROUPED_FORMAT if GROUPING in progress else KEYED_FORMAT
    text = json.dumps(metadata, indent=None if contents.written else 1)
    sums = {
        **contents.written,
        contents.file: write_tensors(folder / contents.file, contents.tensors, {"format": "pt"}),
        DOCUMENT: write_pieces(folder / DOCUMENT, [text.encode()], {}),
    }
    write_pieces(folder / SUMS, [f"{digest}  {name}\n".encode() for name, digest in sums.items()], {})
    return [contents.file, DOCUMENT, SUMS]


def load_first_intact(
    spec: JobSpec,
    location: Path | str,
    checkpoints: list[tuple[CheckpointKey, Path]],
    fetch: Callable[[Path], AbstractContextManager[Path]] = nullcontext,
    on_schema: Callable[[Schema, OptimizerDescription | None], None] | None = None,
) -> LoadedCheckpoint | None:
    """Load the first of `checkpoints` that is intact; `fetch` provides each as a local folder.

    `on_schema` is called before the tensors are read into memory. Raises NoIntactCheckpoint if all are
    damaged.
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
                on_schema(saved.schema, saved.program_optimizer)
            state = saved if spec.aggregation.shard_replicas else restore(spec, document, tensors)
        return LoadedCheckpoint(state, document["progress"], key.iteration, path, tuple(skipped), key)
    if skipped:
        raise NoIntactCheckpoint(location, skipped)
    return None


def read_checkpoint(folder: Path) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
    """Return a checkpoint's document and memory-mapped tensors. Raises like `verify_checkpoint`."""
    document = verify_checkpoint(folder)
    if not is_sharded(document):
        return with_current_names(document, load_file(folder / STATE))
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
    """Verify the checksums, and return the document. Raises DamagedCheckpoint, OSError or ValueError."""
    lines = (folder / SUMS).read_text(encoding="ascii").removesuffix("\n").split("\n")
    sums = {name: digest for digest, _, name in (line.partition("  ") for line in lines)}
    has_state = bool(sums.keys() & {STATE, AGGREGATOR_STATE})
    if DOCUMENT not in sums or not has_state or not all(map(is_checkpoint_file, sums)):
        raise DamagedCheckpoint(f"{SUMS}: is truncated")
    for name, digest in sums.items():
        if file_digest(folder / name) != digest:
            raise DamagedCheckpoint(f"{name}: SHA-256 mismatch")
    document: dict[str, Any] = json.loads((folder / DOCUMENT).read_bytes())
    return document
