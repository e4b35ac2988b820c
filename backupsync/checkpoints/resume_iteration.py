"""The checkpoints that a job has kept, and the record that `checkpoint.resumeIteration` has chosen one.

A job that goes back abandons its later checkpoints: their names get the prefix `ABANDONED`, so that no reader
of any version takes one for the newest checkpoint. In an object store, only the checksum file moves to the
new name.
"""

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple, Self

from msgspec import Struct

from backupsync.checkpoints.layout import ABANDONED, SUMS, CheckpointKey, checkpoint_files
from backupsync.errors import BackupSyncError, CheckpointError

RECORD_PATTERN: Final = r"backupsync-resumed-\d{8,}\.json"
"""The name of the file which records that a job has gone back to an earlier checkpoint."""
_MAX_LISTED_ITERATIONS: Final = 100
"""The error that offers these iterations must fit into a pod's termination message of 4 kB."""


class ResumeRecord(Struct, frozen=True, kw_only=True):
    """The contents of the file which records that a job has gone back to an earlier checkpoint."""

    format: int = 1
    checkpoint: str
    """The name of the checkpoint that `checkpoint.resumeIteration` has chosen."""
    job: str
    """The UID of the job that went back to the checkpoint chosen by `checkpoint.resumeIteration`."""


class CheckpointListing(NamedTuple):
    """A job's complete checkpoints. Each list has the newest first."""

    current: list[CheckpointKey]
    """The job resumes from the first of these that is intact."""
    abandoned: list[CheckpointKey]
    """Those that it has left behind by going back. Only `resumeIteration` can choose one of them."""
    obsolete: list[CheckpointKey]
    """Abandoned ones that are due for deletion, because the job has written a new one since."""

    @classmethod
    def of_folders(cls, names: Collection[str]) -> Self:
        """Classify checkpoint folders by name, ignoring other names."""
        current = _keys(names)
        renamed = _keys(name.removeprefix(ABANDONED) for name in names if name.startswith(ABANDONED))
        abandoned = [key for key in renamed if not current or key > current[0]]
        return cls(current, abandoned, [key for key in renamed if key not in abandoned])

    @classmethod
    def of_files(cls, paths: Iterable[str]) -> Self:
        """Return the complete checkpoints that are found among the file `paths` of an object store."""
        return cls.of_folders([path.removesuffix(f"/{SUMS}") for path in paths if path.endswith(f"/{SUMS}")])

    def at(self, iteration: int) -> list[CheckpointKey]:
        """Return the checkpoints of this iteration that `resumeIteration` can choose, newest first."""
        return [key for key in (*self.abandoned, *self.current) if key.iteration == iteration]

    def choose(self, iteration: int | None, location: object) -> CheckpointKey:
        """Return the newest checkpoint of `iteration`, or of all if that is None. Raises CheckpointError."""
        if keys := self.current if iteration is None else self.at(iteration):
            return keys[0]
        if not (self.current or self.abandoned):
            raise CheckpointError(f"{location} has no checkpoint")
        raise CheckpointError(
            f"{location} has no checkpoint of iteration {iteration}; choose one of {self.others(iteration)}"
        )

    def folder_of(self, key: CheckpointKey) -> str:
        """Return the name that a checkpoint's folder has on a file system."""
        return ABANDONED + key.name if key in self.abandoned else key.name

    def others(self, iteration: int | None = None) -> str:
        """List the iterations of the checkpoints that are nearest to `iteration`, without that one."""
        others = {key.iteration for key in (*self.current, *self.abandoned)} - {iteration}
        nearest = sorted(others, key=lambda other: abs(other - (iteration or 0)))[:_MAX_LISTED_ITERATIONS]
        current = {key.iteration for key in self.current}
        return ", ".join(
            str(other) if other in current else f"{other} (abandoned)" for other in sorted(nearest)
        )

    def require(self, iteration: int, location: str) -> None:
        """Raise BackupSyncError unless a current or abandoned checkpoint has this iteration."""
        if self.at(iteration):
            return
        if not (self.current or self.abandoned):
            raise no_checkpoints_error(iteration)
        raise BackupSyncError(
            f"spec.checkpoint.resumeIteration = {iteration}: {location} has no checkpoint of this iteration; "
            f"{self.remedy(iteration)}"
        )

    def remedy(self, iteration: int) -> str:
        """Return the advice for a `resumeIteration` that names no usable checkpoint."""
        if others := self.others(iteration):
            return f"choose one of {others}, or remove the field to resume from the latest checkpoint"
        return "there is no other checkpoint, so remove the field and start over"


def files_of(checkpoint: str, paths: Collection[str]) -> list[str]:
    """Return the files of a current or an abandoned checkpoint among the `paths` of an object store."""
    return checkpoint_files(paths, ABANDONED + checkpoint) + checkpoint_files(paths, checkpoint)


def record_file(iteration: int) -> str:
    """Return the name of the file that exists once a job has gone back to this iteration."""
    return f"backupsync-resumed-{iteration:08d}.json"


def no_checkpoints_error(iteration: int) -> BackupSyncError:
    """Build the error of a job that sets `resumeIteration` although it starts from the beginning."""
    return BackupSyncError(
        f"spec.checkpoint.resumeIteration = {iteration}: this job starts from the beginning, so it has no "
        "checkpoint to go back to; remove the field, or continue the earlier job with --resume (with "
        "kubectl, set spec.checkpoint.resumeFrom)"
    )


def already_used(iteration: int, location: str) -> tuple[str, str]:
    """Return the message and the advice for a `resumeIteration` that the job has already gone back to."""
    fact = (
        f"spec.checkpoint.resumeIteration = {iteration} was already used, so the job continues from its "
        "latest checkpoint"
    )
    remedy = (
        f"remove the field; to go back to iteration {iteration} again, delete "
        f"{location}/{record_file(iteration)} and resume the job"
    )
    return fact, remedy


def _keys(names: Iterable[str]) -> list[CheckpointKey]:
    return sorted(filter(None, map(CheckpointKey.of, names)), reverse=True)
