"""The report of a run: a JSON document built from its trace."""

from backupsync.report.builder import from_trace
from backupsync.report.model import Report, ReportError, read_report

__all__ = ["Report", "ReportError", "from_trace", "read_report"]
