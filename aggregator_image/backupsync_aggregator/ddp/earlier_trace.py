"""Reads the totals of earlier aggregators from their trace, as a DDP job's aggregator has no checkpoints."""

import logging
from dataclasses import dataclass, field
from pathlib import Path

from backupsync.analysis.run_warnings import RunCounters
from backupsync.protocol.launch_config import AggregatorLaunch
from backupsync.report.trace_totals import Totals
from backupsync.runtime.file_status import exists
from backupsync.trace import Header, Iteration, Line, Summary, TraceError, read_trace
from backupsync_aggregator.telemetry.trace_file import earlier_traces

_log = logging.getLogger(__name__)


@dataclass
class EarlierTrace:
    """The progress and the totals of a DDP job before its aggregator restarted, as read from the trace."""

    started: float | None = None
    """Unix time of the job's first start; None if no earlier aggregator has left a trace."""
    iteration: int = 0
    examples: int = 0
    counters: RunCounters = field(default_factory=RunCounters)

    def take(self, line: Line) -> None:
        """Update the progress and the totals from a trace line. Raises TraceError."""
        self.counters.take(line)
        if isinstance(line, Header):
            self.started = self.started or line.started
        elif isinstance(line, Iteration):
            self.iteration = line.iteration + 1
            self.examples = line.examples
        elif isinstance(line, Summary):
            totals = Totals.load(line)
            self.counters = RunCounters.load(totals.account)
            if totals.last is not None:
                self.iteration = totals.last.iteration
                self.examples = totals.last.examples


def read_earlier_trace(launch: AggregatorLaunch) -> EarlierTrace:
    """Read as much as is readable: a damaged trace must not keep the aggregator from serving."""
    earlier = EarlierTrace()
    if launch.epoch == 1 or launch.trace_file is None:
        return earlier
    current = Path(launch.trace_file)
    if not exists(current.parent):
        return earlier
    for path in filter(exists, [*earlier_traces(current), current]):
        try:
            for line in read_trace(path):
                earlier.take(line)
        except TraceError as error:
            _log.warning("the job's totals will be incomplete: %s", error)
    return earlier
