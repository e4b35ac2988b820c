"""Reads the figures that differ in the stored trace of a job with a chief, which no longer runs."""

from typing import Final

from msgspec import UNSET, structs

from backupsync import reasons
from backupsync.report.model import Report
from backupsync.report.stats import Histogram
from backupsync.report.trace_totals import Totals, read_sums
from backupsync.trace import Iteration, Line, Summary

_ADVICE_ON_SPEED: Final = frozenset({reasons.EXCHANGE_BOTTLENECK, reasons.BACKUPS_WASTED})
"""These warnings would blame the aggregator for the chief's time, or name settings that such a job lacked."""


class RetiredRun:
    """Corrects the report of a job in which a chief ran the script's own optimizer and evaluations."""

    def __init__(self) -> None:
        self._seconds = Histogram()

    def take(self, line: Line) -> None:
        """Record the chief's time in one line of the trace. Raises TraceError for an invalid summary."""
        if isinstance(line, Iteration) and line.chief_seconds is not UNSET:
            self._seconds.extend([line.chief_seconds])
        elif isinstance(line, Summary):
            self._seconds = read_sums(line, line.sums.get("chief", {}), Histogram)

    def complete(self, report: Report, sums: Totals) -> Report:
        """Return the `report` that was built from the trace's `sums`, with the figures that differ."""
        breakdown = report.time_breakdown
        if breakdown:
            # The remedies for delays of all workers name settings that such a job lacked.
            findings = tuple(
                finding if finding.ranks else structs.replace(finding, remedy="")
                for finding in breakdown.findings
            )
            breakdown = structs.replace(breakdown, findings=findings)
        return structs.replace(
            report,
            iterations=sums.last.iteration if sums.last else 0,  # a resumed script began at a later step
            chief_seconds=self._seconds.summary() or UNSET,
            time_breakdown=breakdown,
            final=report.final | sums.evaluated,  # the script decided when to evaluate
            remarks=[remark for remark in report.remarks if remark.reason not in _ADVICE_ON_SPEED],
        )
