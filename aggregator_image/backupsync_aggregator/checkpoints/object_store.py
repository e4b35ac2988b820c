"""Checkpoints and model files in an object store, which has no atomic rename.

A checkpoint exists once its checksum file does, which is written last and deleted first. A number is claimed
with a conditional write. A model is uploaded under a temporary name and then copied into place; a successor
deletes the temporary objects, so that a fenced aggregator's copy fails.
"""

import json
import tempfile
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from backupsync.checkpoints.layout import (
    ABANDONED,
    CLAIMS,
    MARKER,
    SCRATCH,
    SUMS,
    CheckpointKey,
    claim_file,
    claim_numbers,
    complete_checkpoints,
    highest_claim,
    is_other_run,
)
from backupsync.checkpoints.object_store import ObjectStore, StoreError
from backupsync.checkpoints.resume_iteration import CheckpointListing, files_of
from backupsync.checkpoints.retention import Retention
from backupsync.errors import CheckpointError, Fenced
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import Schema
from backupsync.spec import JobSpec
from backupsync_aggregator.checkpoints.directory import (
    CheckpointTimes,
    LoadedCheckpoint,
    load_first_intact,
    taken_by_another_run,
    taken_over,
    write_checkpoint,
)
from backupsync_aggregator.checkpoints.model_files import stale_files
from backupsync_aggregator.checkpoints.serialization import State, StateCopy


class CheckpointStore:
    """A `CheckpointDirectory` in an object store such as S3, with the same guarantees and errors."""

    def __init__(self, address: str, keep: int, keep_every_seconds: float | None = None) -> None:
        self.store = ObjectStore(address)
        self.path = self.store.address
        self._retention = Retention(keep, keep_every_seconds)
        self._times = CheckpointTimes(self.store.read)
        self._number = 0
        self._owner = ""
        self._marker = b""
        self.times_emptied = 0

    def highest_claim(self) -> int:
        """Return the highest claimed number, or 0."""
        return highest_claim(self._claim_files())

    def owners(self) -> dict[int, str | None]:
        """Return the owner of each claim by number; None if its file is unreadable."""
        return {number: self._owner_of(number) for number in claim_numbers(self._claim_files())}

    def owner(self) -> str | None:
        """Return the owner of the highest claim; None if there is none, or it is unreadable."""
        return self._owner_of(self.highest_claim())

    def claim(self, number: int, owner: str) -> None:
        """Claim `number` for `owner`. Raises Fenced, or CheckpointError without conditional writes."""
        self._create_claim(number, owner)
        self._number = number
        self._owner = owner
        self._marker = self.store.read(MARKER)
        self._verify()
        self.store.remove(*(name for name in self.store.names() if name.startswith(SCRATCH)))

    def _create_claim(self, number: int, owner: str) -> None:
        name = f"{CLAIMS}/{claim_file(number)}"
        text = json.dumps({"epoch": number, "owner": owner, "nonce": uuid.uuid4().hex}).encode()
        if self.highest_claim() >= number or not self.store.create(name, text):
            raise Fenced(
                f"{self.path}: is already in use by another aggregator (attempt {number} or later), so this "
                "aggregator may not write checkpoints"
            )
        if self.store.create(name, text):
            self.store.remove(name)
            raise CheckpointError(
                f"{self.store.label}: the store overwrites existing files on a create-only write, so two "
                "aggregators could write at once; use a store with conditional writes (If-None-Match), or "
                "a volume"
            )

    def verify_claim(self) -> None:
        """Do nothing, so that updates never wait for the store. Each write verifies the claim instead."""

    def save(self, iteration: int, model_state: State | StateCopy, progress: dict[str, Any]) -> None:
        """Write the checkpoint after `iteration` updates, and delete those that are no longer kept."""
        self._verify()
        times_emptied = self.times_emptied
        key = CheckpointKey(self._number, iteration).with_unused_name(
            complete_checkpoints(self.store.names())
        )
        try:
            with self._staging() as folder:
                for part in write_checkpoint(folder, key, model_state, progress, key.name):
                    if part == SUMS:
                        self._verify()
                    if self.times_emptied != times_emptied:
                        raise CheckpointError(f"{self.store.label}: was emptied during the write")
                    self.store.upload(folder / part, f"{key.name}/{part}")
        finally:
            with suppress(CheckpointError, Fenced):  # the next save or the next writer prunes
                self._prune()

    def save_files(self, write: Callable[[Path], list[str]]) -> None:
        """Upload the files that `write` creates in a temporary folder, so that each appears atomically."""
        temporary = f"{SCRATCH}{self._number:08d}-{uuid.uuid4().hex}"
        with self._staging() as folder:
            names = write(folder)
            for name in names:
                self.store.upload(folder / name, temporary)
                try:
                    self._verify()
                    self.store.copy(temporary, name)
                finally:
                    with suppress(StoreError):
                        self.store.remove(temporary)
            self.store.remove(*stale_files(names))

    def delete(self, names: Iterable[str]) -> None:
        """Delete the named files."""
        self._verify()
        self.store.remove(*names)

    def head(self, name: str, size: int) -> bytes:
        """Return the first bytes of a file, or b"" if it does not exist."""
        return self.store.read(name, size)

    read = head

    def listing(self) -> CheckpointListing:
        """Return the checkpoints in the store."""
        return CheckpointListing.of_files(self.store.names())

    @contextmanager
    def local_file(self, name: str) -> Iterator[Path]:
        """Yield a temporary copy of a file. It can stay memory-mapped afterwards."""
        with tempfile.TemporaryDirectory(prefix="backupsync-") as folder:
            self.store.download(name, Path(folder, name))
            yield Path(folder, name)

    def make_newest(self, chosen: CheckpointKey) -> None:
        """Roll back to `chosen`: abandon the later checkpoints, and restore abandoned ones up to it."""
        listing = self.listing()
        self.delete(map(_abandoned_sums, listing.obsolete))
        for key in listing.current:
            if key > chosen:
                self._move_small_file(f"{key.name}/{SUMS}", _abandoned_sums(key))
        for key in reversed(listing.abandoned):
            if key <= chosen:
                self._move_small_file(_abandoned_sums(key), f"{key.name}/{SUMS}")

    def abandon_model(self, name: str) -> None:
        """Rename a model file as abandoned after a rollback, so that it is not taken for the result."""
        self._verify()
        self.store.copy(name, ABANDONED + name)
        self.delete((name,))

    def load_newest(
        self,
        spec: JobSpec,
        on_schema: Callable[[Schema, OptimizerDescription | None], None] | None = None,
        iteration: int | None = None,
    ) -> LoadedCheckpoint | None:
        """Like `CheckpointDirectory.load_newest`. An unreachable store is no reason to load an older one."""
        names = self.store.names()

        @contextmanager
        def download(path: Path) -> Iterator[Path]:
            with self._staging() as folder:
                for name in files_of(path.name, names):
                    self.store.download(name, folder / Path(name).name)
                yield folder

        listing = CheckpointListing.of_files(names)
        keys = listing.current if iteration is None else listing.at(iteration)
        checkpoints = [(key, Path(key.name)) for key in keys]
        return load_first_intact(spec, self.path, checkpoints, download, on_schema)

    def _move_small_file(self, name: str, new_name: str) -> None:
        self.store.write(new_name, self.store.read(name))
        self.store.remove(name)

    def _claim_files(self) -> list[str]:
        return [name.rpartition("/")[2] for name in self.store.names(CLAIMS)]

    def _owner_of(self, number: int) -> str | None:
        with suppress(ValueError, KeyError, TypeError):
            return str(json.loads(self.store.read(f"{CLAIMS}/{claim_file(number)}"))["owner"])
        return None

    def _verify(self) -> None:
        highest = self.highest_claim()
        if highest < self._number:
            self._claim_again()
            highest = self.highest_claim()
        if highest > self._number or self._owner_of(highest) != self._owner:
            raise taken_over(self.path, self._number, highest)

    def _claim_again(self) -> None:
        marker = self.store.read(MARKER)
        if marker not in (self._marker, b"") or is_other_run(self._owner, self.owners().values()):
            raise taken_by_another_run(self.path)
        self._create_claim(self._number, self._owner)
        self.times_emptied += 1
        if marker != self._marker:
            self.store.write(MARKER, self._marker)

    def _prune(self) -> None:
        """Delete old and unfinished checkpoints, except those that a newer aggregator may be writing."""
        names = self.store.names()
        self._verify()  # a run that replaces this one numbers its claims from 1 again
        listing = CheckpointListing.of_files(names)
        self.store.remove(*map(_abandoned_sums, listing.obsolete))
        kept = {*self._retention.kept(listing.current, self._times.of), *listing.abandoned}
        keys = {name: CheckpointKey.of(name.partition("/")[0]) for name in names}
        old = [name for name, key in keys.items() if key and key not in kept and key.claim <= self._number]
        self.store.remove(*sorted(old, key=lambda name: not name.endswith(SUMS)))

    @contextmanager
    def _staging(self) -> Iterator[Path]:
        try:
            with tempfile.TemporaryDirectory(prefix="backupsync-") as folder:
                yield Path(folder)
        except OSError as error:
            raise CheckpointError(
                f"{self.store.label}: cannot write temporary checkpoint files to TMPDIR: "
                f"{error.strerror or error}; TMPDIR needs space for one checkpoint"
            ) from error


def _abandoned_sums(key: CheckpointKey) -> str:
    """Return the name of an abandoned checkpoint's checksum file. Its other files keep their names."""
    return f"{ABANDONED}{key.name}/{SUMS}"
