"""Returns a job to the checkpoint that `checkpoint.resumeIteration` names, once.

The later models and checkpoints are abandoned first, and the record is written last. Training begins only
after that, so an aggregator that crashes in between leaves its successor the same task.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from backupsync import reasons
from backupsync.analysis.best_and_mean_metrics import Best
from backupsync.checkpoints.layout import (
    ABANDONED,
    AVERAGED,
    BEST,
    EVALUATING,
    MODEL,
    CheckpointKey,
)
from backupsync.checkpoints.model_metadata import iteration_in
from backupsync.checkpoints.resume_iteration import ResumeRecord, already_used, record_file
from backupsync.errors import BackupSyncError
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import Schema
from backupsync.reasons import Remark
from backupsync.spec import JobSpec
from backupsync_aggregator.checkpoints.directory import LoadedCheckpoint, NoIntactCheckpoint
from backupsync_aggregator.checkpoints.model_files import HEAD_BYTES, score_in
from backupsync_aggregator.checkpoints.saver import Checkpoints
from backupsync_aggregator.checkpoints.tensor_files import write_pieces

_RECORD_BYTES: Final = 4096

_log = logging.getLogger(__name__)


class Rollback:
    """Takes a job back to the checkpoint of one iteration, unless a record says that it has been done."""

    def __init__(self, directory: Checkpoints, iteration: int, job: str) -> None:
        """`job` is this job's own UID, even if it continues another job's checkpoints."""
        self.iteration = iteration
        self._directory = directory
        self._job = job
        self._record = directory.read(record_file(iteration), _RECORD_BYTES)

    @property
    def is_due(self) -> bool:
        """Whether the job has yet to go back to the checkpoint that `checkpoint.resumeIteration` names."""
        return not self._record

    def load(
        self, spec: JobSpec, on_schema: Callable[[Schema, OptimizerDescription | None], None] | None
    ) -> LoadedCheckpoint:
        """Load the checkpoint without changing any file. Raises BackupSyncError, which lists the others."""
        listing = self._directory.listing()
        listing.require(self.iteration, str(self._directory.path))
        try:
            loaded = self._directory.load_newest(spec, on_schema, self.iteration)
        except NoIntactCheckpoint as error:
            raise BackupSyncError(
                f"spec.checkpoint.resumeIteration = {self.iteration}: this checkpoint is damaged "
                f"({error.problems}); {listing.remedy(self.iteration)}"
            ) from error
        assert loaded is not None, "only this aggregator deletes checkpoints"
        return loaded

    def abandon_later_files(self, chosen: CheckpointKey) -> Best | None:
        """Make `chosen` the newest file. Return the best model's score if that was abandoned too."""
        current = self._directory.listing().current
        # If the chosen checkpoint is itself abandoned, the models are on its path only up to the current one.
        last_shared = min(key.iteration for key in (chosen, *current[:1]))
        if self._is_later(EVALUATING, last_shared):
            self._directory.delete((EVALUATING,))
        for name in (AVERAGED, MODEL):
            if self._is_later(name, last_shared):
                self._directory.abandon_model(name)
        best = self._score_of(BEST)
        if best is None or best.iteration <= last_shared:
            best = None
        elif best.beats(self._score_of(ABANDONED + BEST)):
            self._directory.abandon_model(BEST)
        else:  # an earlier rollback has set aside a better one
            self._directory.delete((BEST,))
        self._directory.make_newest(chosen)
        _log.info("went back to %s, as spec.checkpoint.resumeIteration asks", chosen.name)
        return best

    def write_record(self, chosen: CheckpointKey) -> None:
        """Write a file that marks this rollback as done, so that no later aggregator repeats it."""
        self._save(msgspec.json.encode(ResumeRecord(checkpoint=chosen.name, job=self._job)) + b"\n")

    def restore_record(self) -> None:
        """Write the record of a finished rollback again, after the directory was emptied."""
        if self._record:
            self._save(self._record)

    def _save(self, record: bytes) -> None:
        name = record_file(self.iteration)

        def write(folder: Path) -> list[str]:
            write_pieces(folder / name, [record], {})
            return [name]

        self._directory.save_files(write)
        self._record = record

    def already_used_warning(self) -> Remark | None:
        """Return a warning that `resumeIteration` is ignored, unless this job did the rollback itself."""
        with suppress(msgspec.MsgspecError):
            if msgspec.json.decode(self._record, type=ResumeRecord).job == self._job:
                return None
        return Remark(reasons.RESUME_ITERATION_USED, *already_used(self.iteration, str(self._directory.path)))

    def _score_of(self, name: str) -> Best | None:
        return score_in(self._directory.read(name, HEAD_BYTES))

    def _is_later(self, name: str, iteration: int) -> bool:
        """Whether a model file exists and may be from after `iteration`, as one that records none may."""
        head = self._directory.read(name, HEAD_BYTES)
        saved = iteration_in(head)
        return bool(head) and (saved is None or saved > iteration)


def abandoned_best_warning(best: Best, iteration: int) -> Remark:
    """Return the warning that a rollback to `iteration` has abandoned the best model."""
    return Remark(
        reasons.BEST_MODEL_ABANDONED,
        f"the job went back to iteration {iteration}, so its best model ({best}) is abandoned, and {BEST} "
        "will hold the best of the evaluations from now on",
        f"if you need the best of the abandoned models, copy {ABANDONED}{BEST} from the checkpoints",
    )
