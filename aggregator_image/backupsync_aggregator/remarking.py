"""What deserves a word of the run as it stands: looked up for each status, logged once."""

import logging
from collections.abc import Mapping
from typing import Any

from backupsync.remarks import Remark, Standing, remarks_on
from backupsync.remarks.asked import SUMMED_UP
from backupsync.trace import Unsaved
from backupsync_aggregator.checkpoints.saver import Saver
from backupsync_aggregator.round import AnyRound
from backupsync_aggregator.telemetry.recorder import Recorder

_log = logging.getLogger(__name__)


class Remarks:
    """Reads the recorder's account for whoever watches."""

    def __init__(self, recorder: Recorder, saver: Saver, manifest: Mapping[str, Any]) -> None:
        self._recorder, self._saver, self._manifest = recorder, saver, manifest
        self._unsaved = ""
        self._said: set[str] = set()

    def now(self, round_: AnyRound, now: float, *, over: bool) -> tuple[Remark, ...]:
        """Return what is to be mentioned; `over`: the job has ended, and nothing more will be counted."""
        if not over:
            self._count_unsaved(round_.iteration, now)
        standing = Standing.of(
            self._manifest,
            handed_out=round_.next_ticket - len(round_.returned),
            length=self._recorder.batches_per_epoch,
            over=over,
        )
        remarks = remarks_on(self._recorder.account, standing)
        if problem := self._recorder.problem:
            lacks = "reports, plots and replays lack what came after; make room"
            remarks = (*remarks, Remark("TraceIncomplete", problem, lacks))
        if self._saver.slow:
            fewer = "raise checkpoint.everyIterations, or name a faster place"
            remarks = (*remarks, Remark("CheckpointsSlow", self._saver.slow, fewer))
        for remark in remarks:
            if remark.reason not in self._said:
                self._said.add(remark.reason)
                _log.warning("%s", remark.message)
        return remarks

    def _count_unsaved(self, iteration: int, now: float) -> None:
        """A checkpoint that failed is one more line of the trace."""
        problem = self._saver.problem
        if problem and problem != self._unsaved:
            self._recorder.write(Unsaved(at=now, iteration=iteration, error=problem))
        self._unsaved = problem


def with_facts(message: str, remarks: tuple[Remark, ...]) -> str:
    """Return how a job ended, and in one line whatever of it deserves a word."""
    return "; ".join([message, *(remark.fact for remark in remarks if remark.reason != SUMMED_UP)])
