"""Compares a program's own optimizer, scheduler and clipping with their counterparts in the manifest."""

import inspect
import itertools
import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from numbers import Real
from typing import Any, Final, NamedTuple

from torch import Tensor, nn
from torch.optim import SGD, Optimizer, lr_scheduler

from backupsync.optim.arguments import numbers
from backupsync.optim.optimizer import IMPLEMENTATION, KIND, assign_groups, optimizer_classes
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.spec import TrainingSpec
from backupsync.spec.suggestions import in_program_or_ddp_mode, kept_by_ddp_mode
from backupsync.spec.training import Scaling

KEPT: Final = in_program_or_ddp_mode("optimizer and schedule")
_KEPT_CLIPPING: Final = kept_by_ddp_mode("clipping")
_NOT_COMPARED: Final = frozenset({"params", "lr", "capturable", "differentiable", *IMPLEMENTATION})
_TOLERANCE: Final = 1e-6
"""The relative difference up to which two settings are equal. A rate may be kept in a float32 tensor."""
_UNREACHED_LIMIT: Final = 1e9
"""Clipping to this limit or more only measures the norm, as infinity does. Training has diverged long before
a gradient is that large."""
_PROBED_STEPS: Final = (0, *(2**power for power in range(21)))
"""The steps at which the function of a LambdaLR is evaluated, to see at once whether it changes the rate."""
_COUNTS_STEPS: Final = frozenset({"T_max", "T_0", "step_size", "milestones", "total_iters", "total_steps"})
"""Scheduler arguments that rightly differ in the manifest if the script steps its scheduler once an epoch."""
_DECAYS_IN_STEPS: Final = frozenset({"StepLR", "MultiStepLR", "ExponentialLR"})
"""Schedules that can express each other, with other arguments."""
_CYCLES: Final = frozenset({"OneCycleLR", "CyclicLR"})
"""Schedules that replace the optimizer's own rate and momentum."""
_MAY_WARM_UP: Final = re.compile(r"^get_|Cycl|LinearLR|ConstantLR")
_NEED_CODE: Final = frozenset({"LambdaLR", "MultiplicativeLR"})


class Difference(NamedTuple):
    """How a program's code differs from the manifest, and the remedy. If not `is_sure`, it may be equal."""

    fact: str
    remedy: str
    is_sure: bool = True


class StandInOptimizer(SGD):
    """Takes the place of the job's optimizer when a Program's method builds a scheduler. It equals any."""


class _Settings(NamedTuple):
    field: str
    kind: str
    arguments: dict[str, Any]


class Counterparts:
    """Finds the differences between the manifest's `training` and a program's own code for `model`."""

    def __init__(self, model: nn.Module, training: TrainingSpec) -> None:
        self._model = model
        self._training = training

    @cached_property
    def _names(self) -> dict[int, list[str]]:
        names: dict[int, list[str]] = {}
        for name, tensor in self._model.state_dict(keep_vars=True).items():
            if isinstance(tensor, nn.Parameter):
                names.setdefault(id(tensor), []).append(name)
        return names

    @cached_property
    def _parameters(self) -> dict[int, tuple[str, _Settings]]:
        """The name of each of the model's parameters and its settings in the manifest, by its `id`."""
        spec = self._training.optimizer
        if spec is None:
            return {}
        names = self._names
        keys = list(names)
        # Only the names decide the group.
        entries = [
            TensorEntry(name, "float32", (), "trainable", tuple(more)) for name, *more in names.values()
        ]
        found = {}
        for index, group in enumerate(assign_groups(spec, entries)):
            field = "spec.training.optimizer" + (f".groups[{index - 1}]" if index else "")
            kind = group.keywords.get(KIND, spec.name)
            settings = _Settings(field, kind, _defaults(optimizer_classes()[kind]) | group.keywords)
            for position in group.positions:
                found[keys[position]] = (entries[position].name, settings)
        return found

    def _pairs(self, optimizer: Optimizer) -> Iterator[tuple[int, str, _Settings]]:
        """Yield each group's index with the manifest's settings for its parameters, and one's name."""
        for index, group in enumerate(optimizer.param_groups):
            seen = set()
            for parameter in group["params"]:
                name, settings = self._parameters.get(id(parameter), ("", None))
                if settings is not None and settings.field not in seen and parameter.requires_grad:
                    seen.add(settings.field)
                    yield index, name, settings

    def of_optimizer(self, optimizer: Optimizer, first_rates: Sequence[float]) -> Iterator[Difference]:
        """Compare an optimizer whose groups were created with `first_rates`."""
        if isinstance(optimizer, StandInOptimizer):
            return
        kind = _torch_class(optimizer)
        own = f"the program's {type(optimizer).__name__}"
        if self._training.optimizer is None:
            fact = f"{own} has no effect, because the job steps only what optimizer() has returned"
            yield Difference(fact, "return it there, with other optimizers in a list, or remove it")
            return
        if kind is None:
            fact = f"{own} is not a class of torch.optim, and the job uses spec.training.optimizer instead"
            yield Difference(fact, f"remove it. {KEPT}")
            return
        for index, name, settings in self._pairs(optimizer):
            group = optimizer.param_groups[index]
            if _update_rule(kind, group) != _update_rule(settings.kind, settings.arguments):
                yield _other_value(f"{own} trains {name!r}", f"{settings.field}.name", settings.kind, kind)
                continue
            skipped = {"decoupled_weight_decay"} if kind.startswith("Adam") else set()
            if "max_momentum" in group:  # a cyclic scheduler sets it
                skipped |= {"momentum", "betas"}
            for key, expected in settings.arguments.items():
                is_compared = key in group and key not in _NOT_COMPARED and key not in skipped
                if is_compared and not _equal(group[key], expected):
                    fact = f"{own} has {key}={group[key]} for {name!r}"
                    difference = _other_value(fact, f"{settings.field}.{key}", expected, group[key])
                    yield _in_a_group(difference, optimizer, key, group[key])
            rate = float(group["lr"])
            if index >= len(first_rates) or _equal(rate, first_rates[index]):
                for difference in self._of_rate(own, rate, name, settings):
                    yield _in_a_group(difference, optimizer, "lr", rate)
            elif not _equal(rate, settings.arguments["lr"]) and not self._varies_rate:
                yield _no_schedule(f"the code that changes the learning rate of {own} to {rate:g}", "")

    def _of_rate(self, own: str, rate: float, name: str, settings: _Settings) -> Iterator[Difference]:
        training = self._training
        expected = settings.arguments["lr"]
        if not _equal(rate, expected):
            fact = f"{own} has lr={rate} for {name!r}"
            is_scaled = training.scaling is not Scaling.NONE and training.reference_workers is not None
            yield _other_value(fact, f"{settings.field}.lr", expected, rate)._replace(is_sure=not is_scaled)

    def of_coverage(self, optimizers: Iterable[Optimizer], reached: set[int]) -> Iterator[Difference]:
        """Look for a parameter whose id is in `reached`, and that none of the program's optimizers has."""
        held = {
            id(p) for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]
        }
        for key, (name, settings) in self._parameters.items():
            if key in reached and key not in held and settings.arguments["lr"]:
                yield Difference(
                    f"the program's optimizer leaves out {name!r}, but spec.training.optimizer trains every "
                    "parameter that gets a gradient",
                    "freeze such parameters with requires_grad_(False), or remove the program's optimizer",
                )

    @property
    def _varies_rate(self) -> bool:
        return self._training.schedule is not None or self._training.warmup is not None

    def of_rates(self, what: str, rates: Sequence[float]) -> Iterator[Difference]:
        """Compare the successive learning `rates` that `what` sets, which is code of any kind."""
        changes = [after - before for before, after in itertools.pairwise(rates) if not _equal(before, after)]
        if not changes:
            return
        only_warms_up = min(changes) > 0 and self._training.warmup is not None
        if self._training.schedule is None and not only_warms_up:
            yield _no_schedule(what, "")
        else:
            yield _uncertain_schedule(what)

    def of_unknown_schedule(self, what: str) -> Difference:
        """Compare the scheduler `what`, whose rates are not known."""
        return _uncertain_schedule(what) if self._varies_rate else _no_schedule(what, "")

    def of_scheduler(self, scheduler: Any, whole: Any = None) -> Iterator[Difference]:
        """Compare a scheduler that may be a part of `whole`. One of unknown code yields nothing."""
        kind = type(scheduler).__name__
        what = f"the program's {kind}"
        whole = whole or scheduler
        if parts := getattr(scheduler, "_schedulers", None):
            for part in parts:
                yield from self.of_scheduler(part, whole)
            schedule = self._training.schedule
            milestones = getattr(scheduler, "_milestones", None)
            if schedule is not None and not _equal(milestones, schedule.keywords.get("milestones")):
                yield _uncertain_schedule(what)
        elif isinstance(scheduler, lr_scheduler.LambdaLR):
            for function in scheduler.lr_lambdas:
                yield from self.of_rates(what, _factors(function))
        elif isinstance(scheduler, lr_scheduler.ReduceLROnPlateau):
            fact = f"{what} has no effect, and spec.training.schedule cannot follow a metric"
            remedy = f"remove it, and set a fixed schedule there. {kept_by_ddp_mode('scheduler')}"
            yield Difference(fact, remedy)
        elif is_declarable(scheduler) and not _is_constant(scheduler):
            yield from self._of_schedule(what, scheduler, _as_manifest(whole))
            if kind not in _CYCLES:
                yield from self._of_initial_rates(f"the optimizer of {what}", scheduler.optimizer)

    def _of_initial_rates(self, own: str, optimizer: Optimizer) -> Iterator[Difference]:
        for index, name, settings in self._pairs(optimizer):
            group = optimizer.param_groups[index]
            if "initial_lr" in group and not isinstance(optimizer, StandInOptimizer):
                yield from self._of_rate(own, float(group["initial_lr"]), name, settings)

    def _of_schedule(self, what: str, scheduler: Any, declaration: str) -> Iterator[Difference]:
        kind = type(scheduler).__name__
        schedule = self._training.schedule
        declared = [] if schedule is None else list(_parts({"name": schedule.name, **schedule.keywords}))
        names = {part["name"] for part in declared}
        if alike := [list(_of_arguments(what, scheduler, p)) for p in declared if p["name"] == kind]:
            yield from min(alike, key=lambda found: (any(each.is_sure for each in found), len(found)))
        elif _warms_up(scheduler) and (self._training.warmup or any(map(_MAY_WARM_UP.search, names))):
            yield _uncertain_schedule(what)
        elif schedule is None:
            yield _no_schedule(what, declaration)
        elif any(_may_express(name, kind) for name in names):
            yield _uncertain_schedule(what)
        else:
            fact = f"{what} has no effect"
            yield _other_value(fact, "spec.training.schedule", schedule.name, declaration)

    def of_clipping(self, function: str, limit: float, norm_type: float | None) -> Iterator[Difference]:
        """Compare a call of `function` that clips to `limit`, by value if `norm_type` is None."""
        max_value = self._training.clip_mean_value
        max_norm = self._training.clip_mean_norm
        fact = f"the program's {function}() with a limit of {limit} has no effect"
        if norm_type is None:
            if not _equal(limit, max_value):
                yield _other_value(fact, "spec.training.clipMeanValue", max_value, limit, _KEPT_CLIPPING)
        elif norm_type != 2:
            fact += f", and spec.training.clipMeanNorm has no norm_type={norm_type}"
            remedy = f"remove the call, and clip by the 2-norm or by value there. {_KEPT_CLIPPING}"
            yield Difference(fact, remedy)
        elif not _equal(limit, max_norm) and not _equal(limit, self._training.clip_norm):
            yield _other_value(fact, "spec.training.clipMeanNorm", max_norm, limit, _KEPT_CLIPPING)

    def of_partial_clipping(self, function: str, left_out: set[int]) -> Iterator[Difference]:
        """Report that `function` has `left_out` parameters with a gradient, which are given by their ids."""
        for key, (name, *_) in self._names.items():
            if key in left_out:
                yield Difference(
                    f"the program's {function}() leaves out {name!r}, but spec.training clips all gradients "
                    "together",
                    f"remove the call to accept that. {_KEPT_CLIPPING}",
                )


def only_measures(limit: float) -> bool:
    """Whether clipping to `limit` changes no gradient."""
    return limit >= _UNREACHED_LIMIT


def is_declarable(scheduler: object) -> bool:
    """Whether a manifest can name the class of this scheduler."""
    kind = type(scheduler)
    return kind.__module__ == lr_scheduler.__name__ and kind.__name__ not in _NEED_CODE


def _other_value(fact: str, field: str, declared: object, wanted: object, kept: str = KEPT) -> Difference:
    shown = list(wanted) if isinstance(wanted, tuple) else wanted
    return Difference(
        f"{fact}, but the job follows {field}, which is {'not set' if declared is None else declared}",
        f"set {field} to {shown}, or remove that code. {kept}",
    )


def _in_a_group(difference: Difference, optimizer: Optimizer, key: str, value: object) -> Difference:
    if all(_equal(group.get(key), value) for group in optimizer.param_groups):
        return difference
    return difference._replace(
        remedy=f"give the parameters of that group {key}: {value} in spec.training.optimizer.groups, or "
        f"remove that code. {KEPT}"
    )


def _no_schedule(what: str, declaration: str) -> Difference:
    value = "or warmup instead"
    if declaration:
        value = (
            f"to {declaration}, in which a step is one update (if the script steps it once per epoch, "
            "convert its arguments to updates)"
        )
    return Difference(
        f"{what} has no effect, and spec.training.schedule is not set",
        f"set spec.training.schedule {value}, or remove that code. {KEPT}",
    )


def _uncertain_schedule(what: str) -> Difference:
    return Difference(
        f"{what} has no effect, and may differ from spec.training.schedule and warmup, which the job follows",
        "check that the manifest has the rates that you want, and remove that code",
        is_sure=False,
    )


def _equal(own: Any, declared: Any) -> bool:
    if isinstance(own, Tensor) and own.numel() == 1:
        own = own.item()
    if isinstance(own, Real) and isinstance(declared, Real):
        return math.isclose(own, declared, rel_tol=_TOLERANCE)
    if isinstance(own, list | tuple) and isinstance(declared, list | tuple):
        return len(own) == len(declared) and all(map(_equal, own, declared))
    return bool(own == declared)


def _defaults(kind: type) -> dict[str, Any]:
    parameters = inspect.signature(kind).parameters.values()
    return {each.name: each.default for each in parameters if each.default is not each.empty}


def _torch_class(optimizer: Optimizer) -> str | None:
    """Return the name of the class in `torch.optim` whose update `optimizer` makes; None if there is none."""
    step = inspect.unwrap(type(optimizer).step)
    for base in type(optimizer).__mro__:
        if base.__module__.startswith("torch.optim.") and base is not Optimizer:
            return base.__name__ if inspect.unwrap(base.step) is step else None  # type: ignore[attr-defined]
    return None


def _update_rule(kind: str, arguments: Mapping[str, Any]) -> str:
    if kind not in ("Adam", "AdamW"):
        return kind
    is_decoupled = kind == "AdamW" or arguments.get("decoupled_weight_decay")
    return "AdamW" if is_decoupled or not arguments["weight_decay"] else "Adam"


def _factors(function: Any) -> list[float]:
    factors = []
    with suppress(Exception):  # as when it looks up a table that ends with the job
        for step in _PROBED_STEPS:
            factors.append(float(function(step)))  # noqa: PERF401 -- keeps those before an error
    return factors


def _is_constant(scheduler: Any) -> bool:
    kind = type(scheduler).__name__
    if kind in _DECAYS_IN_STEPS:
        return bool(scheduler.gamma == 1 or not getattr(scheduler, "milestones", True))
    if kind == "LinearLR":
        return bool(scheduler.start_factor == scheduler.end_factor == 1)
    return kind == "ConstantLR" and (scheduler.factor == 1 or not scheduler.total_iters)


def _warms_up(scheduler: Any) -> bool:
    if isinstance(scheduler, lr_scheduler.LinearLR):
        return scheduler.start_factor < scheduler.end_factor
    return isinstance(scheduler, lr_scheduler.ConstantLR)


def _may_express(declared: str, kind: str) -> bool:
    """Whether the manifest's schedule named `declared` can give the rates of the other class `kind`."""
    if kind in _DECAYS_IN_STEPS:
        return declared in _DECAYS_IN_STEPS
    shapes = (("cosine",), ("linear", "polynomial"))
    return any(
        all(any(word in name.lower() for word in shape) for name in (declared, kind)) for shape in shapes
    )


def _parts(schedule: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    if "schedulers" in schedule:
        for part in schedule["schedulers"]:
            yield from _parts(part)
    else:
        yield numbers(schedule)


def _arguments(scheduler: Any) -> dict[str, Any]:
    known = vars(scheduler).copy()
    if "milestones" in known:
        known["milestones"] = sorted(known["milestones"].elements())
    if type(scheduler).__name__ in _CYCLES:
        groups = scheduler.optimizer.param_groups
        peaks = known.get("max_lrs") or [group["max_lr"] for group in groups]
        if len(set(peaks)) == 1:
            known["max_lr"] = peaks[0]
    names = inspect.signature(type(scheduler)).parameters
    return {
        name: known[name]
        for name in names
        if name != "last_epoch" and isinstance(known.get(name), Real | list | str)
    }


def _of_arguments(what: str, scheduler: Any, declared: Mapping[str, Any]) -> Iterator[Difference]:
    kind = type(scheduler).__name__
    expected = _defaults(type(scheduler)) | dict(declared)
    for key, value in _arguments(scheduler).items():
        spans_the_job = key in _COUNTS_STEPS and key not in declared
        if spans_the_job or _equal(value, expected.get(key)):
            continue
        if key in _COUNTS_STEPS or kind == "ExponentialLR" or isinstance(expected.get(key), list):
            yield _uncertain_schedule(what)
        else:
            field = f"spec.training.schedule.{key}"
            yield _other_value(f"{what} has {key}={value}", field, expected.get(key), value)
    if kind in _CYCLES:  # they do not keep all of their arguments
        yield _uncertain_schedule(what)


def _as_manifest(scheduler: Any) -> str:
    kind = type(scheduler).__name__
    if not is_declarable(scheduler):
        return "{name: …}"
    if kind in _CYCLES:
        return f"{{name: {kind}, …its arguments}}"
    defaults = _defaults(type(scheduler))
    arguments = _arguments(scheduler).items()
    fields = {"name": kind} | {
        key: value for key, value in arguments if key in _COUNTS_STEPS or value != defaults.get(key)
    }
    if parts := getattr(scheduler, "_schedulers", None):
        fields["schedulers"] = f"[{', '.join(map(_as_manifest, parts))}]"
    if milestones := getattr(scheduler, "_milestones", None):
        fields["milestones"] = list(milestones)
    return "{" + ", ".join(f"{key}: {value}" for key, value in fields.items()) + "}"
