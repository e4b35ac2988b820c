"""Warnings about a run, each with a measurement and a remedy. A healthy run has none.

The aggregator computes them during training, and the report at the end. The progress display, events,
`explain`, `status` and the summary show them.
"""

from backupsync.analysis.run_warnings.checks import RunContext, warnings_for
from backupsync.analysis.run_warnings.counters import RankOutcomes, RunCounters
from backupsync.reasons import Remark

__all__ = ["RankOutcomes", "Remark", "RunContext", "RunCounters", "warnings_for"]
