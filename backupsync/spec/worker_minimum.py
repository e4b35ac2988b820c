"""How many workers a job needs before `stragglers.mode` can act. The model and the CRD share these texts."""

from typing import Final, Literal, NamedTuple

from backupsync.spec.aggregation import AggregationSpec, Mode
from backupsync.spec.program import ProgramSpec
from backupsync.spec.stragglers import StragglerRule, StragglerSpec

BREAK_EVEN_WORKERS: Final = 2
"""The rule BreakEven needs one other worker to compare a slow one with."""

ThresholdCause = Literal["rule", "tuned", "ddp", "async"]


class _Wording(NamedTuple):
    because: str
    remedy: str


_WORDING: Final[dict[ThresholdCause, _Wording]] = {
    "rule": _Wording("stragglers.rule selects it", "set stragglers.rule to BreakEven"),
    "tuned": _Wording(
        "stragglers.slow, late, patience or recovery differs from its default",
        "set stragglers.rule to BreakEven",
    ),
    "ddp": _Wording(
        "this is a DDP job without program.savesOnSigterm",
        "set program.savesOnSigterm if the script saves on SIGTERM",
    ),
    "async": _Wording("aggregation.mode is Async", "add workers"),
}


def too_few_for_threshold(cause: ThresholdCause) -> str:
    """Return the error's %-format, for the mode, `minimumPeers`, and the needed and actual workers."""
    wording = _WORDING[cause]
    return (
        f"stragglers.mode %s can never act: the rule Threshold applies because {wording.because}, and "
        "comparing a worker with minimumPeers (%d) others needs %d workers, but workers + backupWorkers is "
        f"%d; {wording.remedy}, lower minimumPeers (its minimum of 2 needs 3 workers), or set mode to "
        "Observe"
    )


def threshold_cause(
    stragglers: StragglerSpec, program: ProgramSpec, aggregation: AggregationSpec
) -> ThresholdCause | None:
    """Return why a job's slow workers are judged by the rule Threshold, or None if BreakEven applies."""
    if aggregation.mode is Mode.ASYNC:  # no worker waits for another, so there is no loss to measure
        return "async"
    if stragglers.rule is not None:
        return "rule" if stragglers.rule is StragglerRule.THRESHOLD else None
    if stragglers.tuned_thresholds:
        return "tuned"
    if program.ddp and not program.saves_on_sigterm:
        return "ddp"
    return None


def minimum_workers(stragglers: StragglerSpec, program: ProgramSpec, aggregation: AggregationSpec) -> int:
    """Return the fewest workers, including backups, that a job needs to detect and replace a slow one."""
    if threshold_cause(stragglers, program, aggregation) is None:
        return BREAK_EVEN_WORKERS
    return stragglers.minimum_peers + 1
