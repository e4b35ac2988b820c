"""Validates `spec.training.schedule`, and warns about learning rate settings that are probably unintended.

A `Problem` rejects the manifest, whereas a `Remark` only warns. Throughout, `steps` is the job's length in
scheduler steps, or None if that is unknown. One scheduler step is one update with `referenceWorkers`
gradients, which is the number that `optimizer.lr` was tuned for.
"""

from collections.abc import Mapping
from typing import Any, Final

from backupsync import reasons
from backupsync.optim.arguments import (
    is_rate,
    keyword_problems,
    missing_problems,
    name_problem,
    number,
    numbers,
)
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.reasons import Remark
from backupsync.spec import OptimizerSpec, Problem, ScheduleSpec, TrainingSpec
from backupsync.spec.suggestions import in_program_or_ddp_mode
from backupsync_aggregator.tensors.cyclic_schedule_checks import (
    PER_GROUP,
    AnyOptimizer,
    list_problems,
    overridden_setting,
)
from backupsync_aggregator.tensors.lr_schedulers import (
    COMBINED,
    FRACTIONS,
    TRAINER_ALIASES,
    ScheduleConfig,
    integer_arguments,
    is_fraction,
    length_keyword,
    lengths_of,
    schedule_config,
    schedule_parts,
    scheduler_classes,
    takes_length,
)
from backupsync_aggregator.tensors.optimizer_checks import mistyped_problems
from backupsync_aggregator.tensors.shadow_schedule import Schedule

FIELD: Final = "spec.training.schedule"
_KEPT: Final = in_program_or_ddp_mode("scheduler")
_OTHER_SCHEDULE: Final = f"With another schedule, the job loses this one's learning rates. {_KEPT}"
_FUNCTION: Final = "needs a Python function, which a manifest cannot hold"
_UNSUPPORTED: Final = {
    "ReduceLROnPlateau": "depends on a validation loss, but here the learning rate depends only on the "
    "job's progress",
    "LambdaLR": _FUNCTION,
    "MultiplicativeLR": _FUNCTION,
}
_UNSUPPORTED_KEYWORDS: Final = {
    "optimizer": "is set by BackupSync",
    "last_epoch": "is set by BackupSync, which resumes the schedule exactly",
    "lr_init": "is taken from optimizer.lr",
    "verbose": "is not supported; the job's status and trace show the learning rate",
    "scale_fn": f"{_FUNCTION}; without it, `mode` scales the cycles. {_KEPT}",
}
_TRIAL_STEPS: Final = 3
"""The steps of a scheduler's trial run, which shows whether it accepts the manifest's arguments."""
_TRIAL_LENGTH: Final = 10_000
"""The job length that this run assumes."""
_MAX_TRIAL_STEPS: Final = 5000
"""A schedule that was mistakenly written in epochs reaches zero long before this step."""
_ZERO_RATIO: Final = 500
"""A learning rate this many times below its peak counts as zero."""
_LISTS: Final = ("schedulers", "milestones", *PER_GROUP)
"""The scheduler arguments that may be a list."""


def schedule_problems(optimizer: OptimizerSpec | None, schedule: ScheduleSpec | None) -> list[Problem]:
    """Return the errors in the manifest's learning-rate schedule; `optimizer` must already be valid."""
    if schedule is None:
        return []
    config = schedule_config(schedule)
    problems = _problems(FIELD, config)
    if optimizer is None:  # the program's groups are known only once a worker has joined
        return problems
    if not problems:
        for field, part in schedule_parts(FIELD, config):
            problems += list_problems(field, part, optimizer)
    failure = None if problems else _failure(optimizer, schedule)
    if failure:
        problems.append(Problem(FIELD, repr(schedule.keywords), f"is rejected by {schedule.name}: {failure}"))
    return problems


def length_problems(schedule: ScheduleSpec | None, steps: int | None) -> list[Problem]:
    """Return an error if the learning-rate schedule needs the job's number of `steps`, which is unknown."""
    if schedule is None or steps is not None or not takes_length(schedule_config(schedule)):
        return []
    remedy = (
        "is required, because the dataset has no length and the number of steps is unknown; set it to "
        "epochs × the stream's examples / (batchSize × aggregation.workers), or let the stream repeat itself "
        "without end and replace spec.training.epochs with spec.training.iterations"
    )
    return [Problem(f"{FIELD}.{length_keyword(schedule_config(schedule)) or 'schedulers'}", "", remedy)]


def length_mismatch(schedule: ScheduleSpec | None, steps: int | None) -> Remark | None:
    """Return a warning if the schedule's explicit length is over about 1 % off the job's `steps`, or None."""
    explicit = _explicit_length(FIELD, schedule_config(schedule)) if schedule else None
    if explicit is None or steps is None:
        return None
    field, length = explicit
    if abs(length - steps) <= _length_tolerance(steps):
        return None
    outcome = (
        f"stops {100 * steps // length} % of the way through"
        if length > steps
        else f"runs {steps - length} steps past its end"
    )
    fact = (
        f"{field} is {length:g}, but the job takes {steps} schedule steps, so the learning rate schedule "
        f"{outcome}"
    )
    remedy = f"omit {field.rsplit('.', 1)[-1]} to make the schedule end with the job"
    return Remark(reasons.SCHEDULE_DIFFERS, fact, remedy)


def _length_tolerance(steps: int) -> int:
    return max(1, steps // 100)


def _explicit_length(field: str, config: ScheduleConfig) -> tuple[str, float] | None:
    """Return the manifest field that sets a schedule's length, and its last step; None if none is set."""
    if config["name"] == "SequentialLR":
        last = len(config["schedulers"]) - 1
        explicit = _explicit_length(f"{field}.schedulers.{last}", config["schedulers"][last])
        if explicit is None:
            return None
        last_field, last_length = explicit
        last_start = number(config["milestones"][-1]) if last else 0
        return last_field, last_length + last_start
    if config["name"] == "OneCycleLR" and {"epochs", "steps_per_epoch"} <= config.keys():
        return f"{field}.epochs × steps_per_epoch", config["epochs"] * config["steps_per_epoch"]
    keyword = length_keyword(config)
    given = number(config.get(keyword)) if keyword else None
    return (f"{field}.{keyword}", given) if isinstance(given, int | float) else None


def _problems(field: str, config: Mapping[str, Any]) -> list[Problem]:
    name = config["name"]
    classes = scheduler_classes()
    if name in TRAINER_ALIASES:
        return [
            Problem(
                f"{field}.name", repr(name), f"is called {TRAINER_ALIASES[name]} here, as in transformers"
            )
        ]
    unknown = name_problem(
        f"{field}.name", name, classes, _UNSUPPORTED, "torch.optim.lr_scheduler", _OTHER_SCHEDULE
    )
    if unknown:
        return [unknown]
    kind: Any = classes[name]
    keywords = {key: value for key, value in config.items() if key != "name"}
    length_name = length_keyword(config)
    # The length defaults to that of the job, so its keyword is never reported as missing.
    filled = {length_name: ""} if length_name else {}
    problems = keyword_problems(field, kind, keywords, _UNSUPPORTED_KEYWORDS)
    problems += missing_problems(field, kind, keywords, _UNSUPPORTED_KEYWORDS | filled)
    problems = problems or mistyped_problems(field, keywords)
    problems = problems or _number_problems(field, kind, keywords)
    if name in COMBINED and not problems:
        problems = _part_problems(field, config["schedulers"])
    if name == "SequentialLR" and not problems:
        problems = _milestone_problems(field, config["milestones"], len(config["schedulers"]))
    return problems


def _number_problems(field: str, kind: type, keywords: Mapping[str, Any]) -> list[Problem]:
    """Refuse misplaced fractions and lists, on which torch would fail only when it reaches them."""
    integers = integer_arguments(kind)
    problems = []
    for name, value in numbers(keywords).items():
        values = value if isinstance(value, list) else [value]
        is_whole = all(entry.is_integer() for entry in values if isinstance(entry, float))
        if isinstance(value, list) and name not in _LISTS:
            why = "must be a single value, which applies to all parameter groups"
        elif name in FRACTIONS and not is_whole and not is_fraction(value):
            why = "must be a whole number of updates, or a fraction of the job between 0 and 1"
        elif name in integers and not is_whole:
            why = _whole_number_remedy(name, values)
        else:
            continue
        problems.append(Problem(f"{field}.{name}", repr(keywords[name]), why))
    return problems


def _whole_number_remedy(name: str, values: list[Any]) -> str:
    if name in ("T_mult", "epochs") or not any(map(is_fraction, values)):
        return "takes only whole numbers; round it"
    return (
        "takes only whole numbers of updates, and no fraction of the job; multiply it by the job's number of "
        "updates. For a stable rate and then a decay, use get_wsd_schedule, whose num_warmup_steps and "
        "num_decay_steps may be fractions"
    )


def _milestone_problems(field: str, given: Any, parts: int) -> list[Problem]:
    milestones = number(given)
    are_numbers = isinstance(milestones, list) and all(map(is_rate, milestones))
    if are_numbers and len(milestones) == parts - 1 and milestones == sorted(milestones):
        return []
    why = "must list the update at which each of the schedulers after the first begins, in rising order"
    return [Problem(f"{field}.milestones", repr(given), why)]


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
    """Run the first steps of the schedule, and return why they fail, or None if they succeed."""
    try:
        trial = Schedule(optimizer, schedule)
        for step in range(_TRIAL_STEPS):
            trial.advance(step, _TRIAL_LENGTH)
            rates = [group["lr"] for group in trial.groups()]
            if not all(map(is_rate, rates)):
                return f"the learning rate after {step} steps would be {rates[0]}"
    except Exception as error:  # each class raises its own exception types
        return f"{error}" or type(error).__name__
    return None


def learning_rate_warning(
    training: TrainingSpec,
    steps: int | None,
    reference_workers: int,
    program_optimizer: OptimizerDescription | None = None,
) -> Remark | None:
    """Return the first warning about settings such as a warmup that outlasts the job, or None."""
    optimizer = training.optimizer or program_optimizer
    if steps is None:
        return _overridden(training.schedule, optimizer)
    return (
        length_mismatch(training.schedule, steps)
        or _unfit_phases(training.schedule, steps)
        or _unfinished_warmup(training, steps * reference_workers * training.batch_size)
        or _early_end(training.schedule, optimizer, steps)
        or _overridden(training.schedule, optimizer)
    )


def _unfit_phases(schedule: ScheduleSpec | None, steps: int) -> Remark | None:
    """Return a warning if the warmup, stable phase and decay of `get_wsd_schedule` do not fit the job."""
    if schedule is None or schedule.name != "get_wsd_schedule":
        return None
    config = schedule_config(schedule)
    given = numbers(config) | lengths_of(config, steps)
    stable = given.get("num_stable_steps")
    length = given["num_warmup_steps"] + (stable or 0) + given["num_decay_steps"]
    excess = length - steps
    if (excess if stable is None else abs(excess)) <= _length_tolerance(steps):
        return None
    fact = f"the phases of {FIELD} add up to {length:g} steps, but the job takes {steps}"
    if stable is None:
        return Remark(reasons.SCHEDULE_DIFFERS, fact, "lower num_warmup_steps or num_decay_steps")
    return Remark(reasons.SCHEDULE_DIFFERS, fact, "omit num_stable_steps to make the decay end with the job")


def _overridden(schedule: ScheduleSpec | None, optimizer: AnyOptimizer | None) -> Remark | None:
    """Return a warning if a cyclic schedule overrides a learning rate or momentum, or None."""
    if schedule is None or optimizer is None:
        return None
    parts = schedule_parts(FIELD, schedule_config(schedule))
    warnings = (overridden_setting(field, part, optimizer) for field, part in parts)
    return next(filter(None, warnings), None)


def _unfinished_warmup(training: TrainingSpec, examples: int) -> Remark | None:
    warmup = training.warmup
    if warmup is None or warmup.examples <= examples:
        return None
    fact = (
        f"spec.training.warmup.examples is {warmup.examples}, but the job trains on only {examples}, so the "
        "learning rate never reaches optimizer.lr"
    )
    return Remark(reasons.SCHEDULE_DIFFERS, fact, "lower warmup.examples")


def _early_end(spec: ScheduleSpec | None, optimizer: AnyOptimizer | None, steps: int) -> Remark | None:
    """Warn if the rate is almost zero for half of the steps, as for a schedule written in epochs."""
    if spec is None or optimizer is None:
        return None
    schedule = Schedule(optimizer, spec)
    rates = []
    for step in range(min(steps, _MAX_TRIAL_STEPS)):
        schedule.advance(step, steps)
        rates.append(max(float(group["lr"]) for group in schedule.groups()))
    highest = max(rates, default=0.0)
    end = max((step for step, rate in enumerate(rates, 1) if rate * _ZERO_RATIO > highest), default=0)
    if 2 * end > len(rates):
        return None
    fact = (
        f"{FIELD} advances with every update, so the learning rate is almost zero after {end} of {steps} "
        "updates"
    )
    return Remark(reasons.SCHEDULE_DIFFERS, fact, "give the schedule's settings in updates, not in epochs")
