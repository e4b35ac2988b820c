"""The mind that judges stragglers: pure functions over plain data, the same for pods and processes.

In the order of a judgement, which `assess` keeps: `samples` (what is known of the newest window), `measures`
(who is slow in it), `patience` (who stays slow), `verdicts` (in words), `guards` (what forbids a remedy),
`remedies` (which one is taken), `steps` (what came of it).
"""

from backupsync.stragglers.assess import assess
from backupsync.stragglers.patience import detection_latency, window_length
from backupsync.stragglers.samples import METRICS, Samples, Series, WorkerSample, samples_of, unusable
from backupsync.stragglers.steps import remaining, set_back
from backupsync.stragglers.types import (
    Assessment,
    Finding,
    MemberView,
    Notice,
    RankRecord,
    Remedy,
    Scene,
    Step,
    StragglerHistory,
    Suspicion,
    Verdict,
)

__all__ = [
    "METRICS",
    "Assessment",
    "Finding",
    "MemberView",
    "Notice",
    "RankRecord",
    "Remedy",
    "Samples",
    "Scene",
    "Series",
    "Step",
    "StragglerHistory",
    "Suspicion",
    "Verdict",
    "WorkerSample",
    "assess",
    "detection_latency",
    "remaining",
    "samples_of",
    "set_back",
    "unusable",
    "window_length",
]
