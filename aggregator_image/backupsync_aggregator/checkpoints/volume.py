"""Measures the checkpoint volume before each write, and makes room on it as `space` decides."""

import logging
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from backupsync.checkpoints.layout import ABANDONED, AVERAGED, BEST, EVALUATING, MODEL, MODELS, CheckpointKey
from backupsync.checkpoints.retention import Retention
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import Schema
from backupsync.runtime.file_status import is_file, is_symlink
from backupsync.spec import JobSpec
from backupsync_aggregator.checkpoints import space
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory, NoSpace
from backupsync_aggregator.checkpoints.file_sizes import file_sizes
from backupsync_aggregator.checkpoints.space import Deletions, FileSizes, SizeSetting, StoredFiles, Usage
from backupsync_aggregator.telemetry.trace_file import TraceFile, earlier_traces

Write = Callable[[], object]
"""Writes files into the checkpoint directory."""
_UNLIMITED: Final = 1 << 62
"""The size of a file system that reports none. Files are then deleted only after a write has failed."""

_log = logging.getLogger(__name__)


class Volume:
    """Refuses a volume that is too small, and deletes old files. Call `check` before the first write."""

    def __init__(
        self, directory: CheckpointDirectory, spec: JobSpec, field: str | None, trace: TraceFile | None
    ) -> None:
        """`field` is the manifest's setting of the size. `trace` counts if it is on the same volume."""
        self.expects_model = True
        """False once the job has failed, so that its last checkpoint may take the final model's room."""
        self.program_optimizer: OptimizerDescription | None = None
        """Set before the first check, in a job whose program defines the optimizer."""
        self._directory = directory
        self._spec = spec
        retention = Retention(spec.checkpoint.keep, spec.checkpoint.keep_every_seconds)
        self._keep = retention.most_checkpoints
        self._setting = SizeSetting(str(directory.path), field)
        self._trace = trace if trace is not None and _same_volume(trace.path, directory.path) else None
        self._schema: Schema | None = None
        self._sizes = FileSizes(checkpoint=0, first_checkpoint=0, model=0)
        self._has_model = False

    @property
    def has_checkpoint(self) -> bool:
        """Whether the job's checkpoint directory contains any checkpoint."""
        return any(CheckpointKey.of(folder.name) for folder in self._directory.path.glob("checkpoint-*"))

    def check(self, schema: Schema, starting_weights: int = 0) -> None:
        """Raise NoSpace unless there is room for two checkpoints, and for one beside the models."""
        self._update_expected_sizes(schema)
        sizes = replace(self._sizes, starting_weights=starting_weights)
        usage = self._measure()
        self._limit_trace(sizes, usage)
        if problem := space.shortage(sizes, usage, self._keep, self._setting):
            raise NoSpace(problem)

    def write_starting_weights(self, write: Write) -> None:
        """Call `write` to save the job's starting weights, for which `check` has already found room."""
        self._write(write, (), lambda _: ())

    def write_record(self, write: Write) -> None:
        """Write a tiny file, such as a rollback's record, deleting older checkpoints if need be."""
        self._write(write, (), lambda usage: usage.older)

    def write_checkpoint(self, write: Write, schema: Schema, iteration: int) -> None:
        """Make room and call `write`. Raises NoSpace rather than endanger the models or a resume."""
        self._update_expected_sizes(schema)
        usage = self._measure()
        if self._has_model:
            deletions = space.plan_checkpoint_after_model(self._sizes, usage)
        else:
            self._limit_trace(self._sizes, usage)
            sizes = self._sizes if self.expects_model else replace(self._sizes, model=0)
            deletions = space.plan_checkpoint(sizes, usage, is_first=iteration == 0)
        if deletions is None:
            size = self._sizes.checkpoint if iteration else self._sizes.first_checkpoint
            remedy = space.shortage_remedy(self._sizes, usage, self._keep, self._setting)
            raise NoSpace(f"the volume has no room for its {space.format_bytes(size)}; {remedy}")
        # Under a quota, checkpoint 0 stays until a newer one fits, as the model may need its room.
        self._write(write, deletions, lambda usage: usage.older)

    def write_best(self, write: Write) -> None:
        """Make room on the volume, and call `write` to save the best model, even if it seems not to fit."""
        usage = self._measure()
        self._limit_trace(self._sizes, usage)
        self._write(write, space.plan_best(self._sizes, usage), space.expendable_for_model)

    def write_model(self, write: Write) -> None:
        """Make room on the volume, and call `write` to save the final model, even if it seems not to fit."""
        usage = self._measure()
        self._limit_trace(self._sizes, usage)
        self._write(write, space.plan_model(self._sizes, usage), space.expendable_for_model)
        self._has_model = True

    def delete_checkpoints(self) -> None:
        """Delete all checkpoints but the one to resume from, and that one too if it is from iteration 0."""
        self._delete(self._measure().expendable)

    def _write(
        self, write: Write, deletions: Deletions, expendable: Callable[[Usage], tuple[StoredFiles, ...]]
    ) -> None:
        """Delete `deletions` and call `write`, and then the next `expendable` file at each NoSpace."""
        self._delete(deletions or ())
        remaining: list[StoredFiles] | None = None
        while True:
            try:
                write()
            except NoSpace as error:
                usage = self._measure()
                remaining = list(expendable(usage)) if remaining is None else remaining
                if not remaining:
                    raise NoSpace(f"{error}; {self._remedy(usage)}") from error
                self._delete((remaining.pop(0),))
            else:
                return

    def _remedy(self, usage: Usage) -> str:
        """Return how to make room. If the volume seems to have enough, a quota is taken to be the cause."""
        if usage.free + usage.own >= space.needed_bytes(self._sizes, self._keep):
            return space.quota_remedy(self._sizes, self._keep, self._setting)
        return space.shortage_remedy(self._sizes, usage, self._keep, self._setting)

    def _delete(self, deletions: tuple[StoredFiles, ...]) -> None:
        for files in deletions:
            _log.warning(
                "deleting %s to make room on the checkpoint volume; to keep %d checkpoints, %s",
                ", ".join(files.names),
                self._keep,
                self._remedy(self._measure()),
            )
            self._directory.delete(files.names)

    def _update_expected_sizes(self, schema: Schema) -> None:
        if schema is not self._schema:
            self._schema = schema
            trace = 0 if self._trace is None else self._trace.asked
            self._sizes = replace(file_sizes(self._spec, schema, self.program_optimizer), trace=trace)

    def _limit_trace(self, sizes: FileSizes, usage: Usage) -> None:
        if self._trace is not None:
            self._trace.reserved = space.reserved_bytes(sizes, usage, self._keep)

    def _measure(self) -> Usage:
        path = self._directory.path
        total, free = _disk_space(path)
        folders = self._directory.checkpoints_by_usefulness()
        checkpoints = [StoredFiles((folder.name,), _bytes_in(folder)) for folder in folders]
        newest_key = CheckpointKey.of(folders[-1].name) if folders else None
        models = tuple(name for name in (AVERAGED, MODEL) if is_file(path / name))
        traces = [] if self._trace is None else [self._trace.path, *earlier_traces(self._trace.path)]
        evaluating = [StoredFiles((EVALUATING,), size)] if (size := _bytes_of(path / EVALUATING)) else []
        return Usage(
            total=total,
            free=free,
            older=(*self._abandoned_files(), *checkpoints[:-1], *evaluating),
            newest=checkpoints[-1] if checkpoints else None,
            is_trained=newest_key is not None and newest_key.iteration > 0,
            model=StoredFiles(models, sum(_bytes_of(path / name) for name in models)) if models else None,
            best=_bytes_of(path / BEST),
            trace=sum(map(_bytes_of, traces)),
        )

    def _abandoned_files(self) -> list[StoredFiles]:
        """Return the abandoned checkpoints, starting with the newest, and then the abandoned models."""
        path = self._directory.path
        listing = self._directory.listing()
        folders = [ABANDONED + key.name for key in (*listing.obsolete, *listing.abandoned)]
        models = [ABANDONED + name for name in MODELS if is_file(path / (ABANDONED + name))]
        return [
            *(StoredFiles((name,), _bytes_in(path / name)) for name in folders),
            *(StoredFiles((name,), _bytes_of(path / name)) for name in models),
        ]


def _disk_space(path: Path) -> tuple[int, int]:
    try:
        usage = shutil.disk_usage(path)
    except OSError:
        return _UNLIMITED, _UNLIMITED
    return (usage.total, usage.free) if usage.total else (_UNLIMITED, _UNLIMITED)


def _same_volume(file: Path, directory: Path) -> bool:
    try:
        return file.parent.stat().st_dev == directory.stat().st_dev
    except OSError:
        return False


def _bytes_in(folder: Path) -> int:
    with suppress(OSError):
        if not is_symlink(folder):
            return sum(map(_bytes_of, folder.iterdir()))
    return 0


def _bytes_of(file: Path) -> int:
    """Return the space that deleting a file frees, which is none if it has another hard link."""
    try:
        status = file.lstat()
    except OSError:
        return 0
    return status.st_size if status.st_nlink == 1 else 0
