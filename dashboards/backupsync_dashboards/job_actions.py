"""What the operator did to a job: a panel, and the marks on every time axis."""

from typing import Final

from backupsync.planner.stragglers.types import RemediationKind
from backupsync_dashboards.model import BLUE, GREY, ORANGE, PURPLE, RED, Annotation, Panel, Query
from backupsync_dashboards.observed_jobs import IS_OBSERVED, NOT_OBSERVED
from backupsync_dashboards.query_helpers import JOB, MEMBER, NEVER_DONE, NEVER_SLOW, WORKER, largest, select

_REMEDIATIONS: Final = "backupsync_remediations_total"
_ACTION_NAMES: Final[dict[RemediationKind, str]] = {
    "Surge": "began a replacement",
    "Restart": "restarted a slow worker",
    "CancelSurge": "cancelled a replacement",
}
_SCRAPE_GAP: Final = "10m"
"""A series that returns within this time had failed scrapes, and is not new."""
_MARK_STEP: Final = "15s"
"""A mark is late by up to this much, and must precede the change that it explains."""


def _at_previous_point(series: str) -> str:
    """Query the value one point earlier in the graph, so that each event appears once at any zoom."""
    return f"last_over_time({series}[{_SCRAPE_GAP}] offset $__interval)"


def _new_events(by: str, counter: str, labels: str = "") -> str:
    """Query the events since the previous point. A new counter starts at 1, which increase() misses."""
    series = select(counter, labels, JOB)
    return f"max by ({by}) ({series} - {_at_previous_point(series)} or {series}) > 0"


def _bar(expr: str, state: int, legend: str, optional: str) -> Query:
    """Show a bar in the colour of `state` wherever `expr` has a value."""
    return Query(expr=f"({expr}) * 0 + {state}", legend=legend, optional=optional)


_LATER_PODS: Final = select("up", 'attempt!="1"', WORKER)
_NEW_PODS: Final = f"count by (rank, attempt) ({_LATER_PODS} unless {_at_previous_point(_LATER_PODS)})"
_SLOW_RANKS: Final = largest("rank, rank_node", "backupsync_straggler_info", of=JOB)
_GUARDS: Final = _new_events("guard", "backupsync_remediations_suppressed_total")
_OBSERVED: Final = 1
_HELD_BACK: Final = 2
_ACTED: Final = 3
_NOT_ITS_JOB: Final = 4

ACTIONS: Final = Panel(
    title="What the operator did",
    description="Which workers it found slow, which guard held it back, what it did about them, and each new "
    "worker pod, also after a failure. `backupsync explain` gives the reasons.",
    unit="none",
    kind="timeline",
    queries=(
        _bar(_SLOW_RANKS, _OBSERVED, "found worker {{rank}} slow on {{rank_node}}", NEVER_SLOW),
        _bar(_GUARDS, _HELD_BACK, "held back by the guard {{guard}}", NEVER_SLOW),
        *(
            _bar(_new_events("action", _REMEDIATIONS, f'action="{action}"'), _ACTED, name, NEVER_DONE)
            for action, name in _ACTION_NAMES.items()
        ),
        _bar(_NEW_PODS, _ACTED, f"started {MEMBER}", NEVER_DONE),
        _bar(IS_OBSERVED, _NOT_ITS_JOB, "nothing: it never acts on an observed job", NOT_OBSERVED),
    ),
    states=(
        (str(_OBSERVED), "observed", ORANGE),
        (str(_HELD_BACK), "held back", GREY),
        (str(_ACTED), "acted", BLUE),
        (str(_NOT_ITS_JOB), "does not apply", GREY),
    ),
    empty_text="No action was recorded",
)
REMEDIATION_MARKS: Final = Annotation(
    name="Remediations",
    expr=_new_events("action, reason", _REMEDIATIONS),
    title="Operator acted",
    text="{{action}}: {{reason}}",
    step=_MARK_STEP,
    colour=RED,
)
NEW_POD_MARKS: Final = Annotation(
    name="Replacements",
    expr=_NEW_PODS,
    title="New pod",
    text=f"{MEMBER} started",
    step=_MARK_STEP,
    colour=PURPLE,
)
