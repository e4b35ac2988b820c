"""What is wrong with `spec.training.schedule`, and what is right but does not fit the job."""

from collections.abc import Mapping
from typing import Any, Final

from backupsync.optimizing.catalogue import (
    is_rate,
    keyword_problems,
    missing_problems,
    name_problem,
    number,
)
from backupsync.spec import OptimizerSpec, Problem, ScheduleSpec
from backupsync_aggregator.tensors.optimizer_checks import mistyped_problems
from backupsync_aggregator.tensors.schedule import Schedule
from backupsync_aggregator.tensors.schedule_making import (
    COMBINED,
    Words,
    kinds,
    length_keyword,
    takes_length,
    words_of,
)
from backupsync_aggregator.tensors.warmed_schedules import TRAINERS

FIELD: Final = "spec.training.schedule"

_FUNCTION: Final = "needs a Python function, which a manifest cannot hold"
_UNFIT: Final = {
    "ReduceLROnPlateau": "follows a validation loss; here the rate is a function of the job's progress alone",
    "LambdaLR": _FUNCTION,
    "MultiplicativeLR": _FUNCTION,
}
_UNFIT_KEYWORDS: Final = {
    "optimizer": "is filled by BackupSync",
    "last_epoch": "is filled by BackupSync: resuming is exact",
    "lr_init": "is the optimizer's lr",
    "verbose": "prints nothing useful here; GET /status and the trace carry the rate",
    "scale_fn": _FUNCTION,
}
_TRIAL_STEPS: Final = 3
_TRIAL_LENGTH: Final = 10_000


def schedule_problems(optimizer: OptimizerSpec, schedule: ScheduleSpec | None) -> list[Problem]:
    """Return everything wrong with the schedule of an optimizer that itself has no problems."""
    if schedule is None:
        return []
    problems = _problems(FIELD, words_of(schedule))
    failure = None if problems else _failure(optimizer, schedule)
    if failure:
        problems.append(
            Problem(FIELD, repr(schedule.keywords), f"is not taken by {schedule.name}: {failure}")
        )
    return problems


def length_problems(schedule: ScheduleSpec | None, steps: int | None) -> list[Problem]:
    """Return what is wrong with a schedule that ends with the job where nobody knows when that is."""
    if schedule is None or steps is not None or not takes_length(words_of(schedule)):
        return []
    remedy = (
        "must be given: the data set has no length, so nobody knows when its epochs end; or let the job end "
        "by iterations or examples"
    )
    return [Problem(f"{FIELD}.{length_keyword(words_of(schedule)) or 'schedulers'}", "", remedy)]


def misfit(schedule: ScheduleSpec | None, steps: int | None) -> tuple[str, str] | None:
    """Return (fact, remedy) for a schedule whose own length is another than the job's."""
    own = _own_length(FIELD, words_of(schedule)) if schedule else None
    if own is None or steps is None:
        return None
    field, length = own
    if abs(length - steps) <= max(1, steps // 100):
        return None
    fate = (
        f"stops at {100 * steps // length} % of its way"
        if length > steps
        else f"is past its end for the last {steps - length}"
    )
    fact = f"{field} is {length:g}, but the job makes {steps} steps of its schedule, which {fate}"
    return fact, f"leave {field.rsplit('.', 1)[-1]} out, and the schedule ends with the job"


def ends_early(schedule: ScheduleSpec | None, backups: int) -> tuple[str, str] | None:
    """Return (fact, remedy) for a schedule that waits for gradients of dropped mini-batches."""
    if schedule is None or not backups or not takes_length(words_of(schedule)):
        return None
    fact = "mini-batches of late workers are left out of the epochs, so the schedule does not come to its end"
    return fact, "let them come back (aggregation.droppedBatches: Requeue), or count iterations"


def _own_length(field: str, words: Words) -> tuple[str, float] | None:
    if words["name"] == "SequentialLR":
        last = len(words["schedulers"]) - 1
        own = _own_length(f"{field}.schedulers.{last}", words["schedulers"][last])
        return own and (own[0], own[1] + (number(words["milestones"][-1]) if last else 0))
    if words["name"] == "OneCycleLR" and {"epochs", "steps_per_epoch"} <= words.keys():
        return f"{field}.epochs × steps_per_epoch", words["epochs"] * words["steps_per_epoch"]
    keyword = length_keyword(words)
    given = number(words.get(keyword)) if keyword else None
    return (f"{field}.{keyword}", given) if isinstance(given, int | float) else None


def _problems(field: str, words: Mapping[str, Any]) -> list[Problem]:
    name, known = words["name"], kinds()
    if name in TRAINERS:
        return [Problem(f"{field}.name", repr(name), f"is called {TRAINERS[name]} here, as in transformers")]
    known.setdefault("ReduceLROnPlateau", object)
    unknown = name_problem(f"{field}.name", name, known, _UNFIT, "torch.optim.lr_scheduler")
    if unknown:
        return [unknown]
    kind: Any = known[name]
    keywords = {key: value for key, value in words.items() if key != "name"}
    filled = {keyword: "" for keyword in (length_keyword(words),) if keyword}
    problems = keyword_problems(field, kind, keywords, _UNFIT_KEYWORDS)
    problems += missing_problems(field, kind, keywords, _UNFIT_KEYWORDS | filled)
    problems = problems or mistyped_problems(field, keywords)
    if name in COMBINED and not problems:
        problems = _part_problems(field, words["schedulers"])
    return problems


def _part_problems(field: str, parts: Any) -> list[Problem]:
    if not isinstance(parts, list) or not parts:
        return [Problem(f"{field}.schedulers", repr(parts), "must be a list of schedules, each with a name")]
    problems: list[Problem] = []
    for index, part in enumerate(parts):
        where = f"{field}.schedulers.{index}"
        if isinstance(part, dict) and isinstance(part.get("name"), str):
            problems += _problems(where, part)
        else:
            problems.append(Problem(where, repr(part), "must be a schedule: a mapping with a name"))
    return problems


def _failure(optimizer: OptimizerSpec, schedule: ScheduleSpec) -> str | None:
    try:
        trial = Schedule(optimizer, schedule)
        for step in range(_TRIAL_STEPS):
            trial.advance(step, _TRIAL_LENGTH)
            rates = [group["lr"] for group in trial.groups()]
            if not all(map(is_rate, rates)):
                return f"the learning rate after {step} steps would be {rates[0]}"
    except Exception as error:  # torch raises whatever the class of its choice does
        return f"{error}" or type(error).__name__
    return None
