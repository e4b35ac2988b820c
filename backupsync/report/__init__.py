"""The report of a run: a JSON document built from its trace."""

from backupsync.report.builder import from_trace
from backupsync.report.model import (
    Arrival,
    BatchStatistics,
    CurvePoint,
    DataShardsReport,
    DdpReport,
    EvaluationPoint,
    Inherited,
    LoggedPoint,
    Quantiles,
    RedistributionReport,
    Report,
    ReportError,
    Staleness,
    WorkerReport,
    read_report,
)

__all__ = [
    "Arrival",
    "BatchStatistics",
    "CurvePoint",
    "DataShardsReport",
    "DdpReport",
    "EvaluationPoint",
    "Inherited",
    "LoggedPoint",
    "Quantiles",
    "RedistributionReport",
    "Report",
    "ReportError",
    "Staleness",
    "WorkerReport",
    "from_trace",
    "read_report",
]
