"""Validates `spec.training.optimizer`: its name, arguments and parameter groups."""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch
from msgspec import structs

from backupsync.optim.arguments import keyword_problems, name_problem, number
from backupsync.optim.optimizer import (
    KIND,
    Group,
    assign_groups,
    build,
    matches,
    optimizer_classes,
    trial_step,
)
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.spec import OptimizerSpec, Problem
from backupsync.spec.suggestions import in_program_or_ddp_mode

FIELD: Final = "spec.training.optimizer"

_UNSUPPORTED: Final = {
    "LBFGS": "needs a closure to recompute the loss, and the aggregator has no model to run",
    "SparseAdam": "accepts only sparse gradients, and workers send dense ones",
}
_UNSUPPORTED_KEYWORDS: Final = {
    "params": "is set by BackupSync to the model's trainable parameters",
    "differentiable": "is for differentiating through the optimizer step, which the aggregator never does",
    "capturable": "is for CUDA graphs; the optimizer runs on the aggregator's CPU",
}
_UNSUPPORTED_IN_GROUP: Final = _UNSUPPORTED_KEYWORDS | {
    "foreach": f"applies to all groups: move it to {FIELD}",
    "fused": f"applies to all groups: move it to {FIELD}",
}

_GROUP_EXAMPLE: Final = "groups: [{match: ['*.bias', '*norm*'], name: AdamW, lr: 0.001}]"


def optimizer_problems(spec: OptimizerSpec, *, is_outer: bool = False) -> list[Problem]:
    """Return the errors that show without a model. `is_outer` is for `aggregation.outerOptimizer`."""
    classes = optimizer_classes()
    unknown = _name_problem(f"{FIELD}.name", spec.name, is_outer=is_outer)
    if unknown:
        return [unknown]
    optimizer_class = classes[spec.name]
    problems = keyword_problems(FIELD, optimizer_class, spec.keywords, _UNSUPPORTED_KEYWORDS)
    problems = problems or mistyped_problems(FIELD, spec.keywords)
    for index, group in enumerate(spec.groups):
        where = f"{FIELD}.groups.{index}"
        if group.name:
            unknown = _name_problem(f"{where}.name", group.name, is_outer=is_outer)
            if unknown:
                problems.append(unknown)
                continue
        group_class = classes[group.name or spec.name]
        problems += keyword_problems(where, group_class, group.overrides, _UNSUPPORTED_IN_GROUP)
        problems += mistyped_problems(where, group.overrides)
    return problems or _value_problems(spec)


def _name_problem(field: str, name: str, *, is_outer: bool) -> Problem | None:
    advice = ""
    if not is_outer:  # a script has no outer optimizer to keep
        kept = in_program_or_ddp_mode("optimizer")
        advice = f"With another optimizer, the job loses this one's update rule and tuned settings. {kept}"
    return name_problem(field, name, optimizer_classes(), _UNSUPPORTED, "torch.optim", advice)


def group_problems(
    spec: OptimizerSpec, trainable: Sequence[TensorEntry], frozen: Sequence[TensorEntry] = ()
) -> list[Problem]:
    """Return the errors in otherwise valid optimizer settings that show only with the model's tensors.

    These are a parameter group that matches nothing, and a shape that an optimizer cannot train. It is no
    error if a group matches only `frozen` tensors, because the program may unfreeze them later.
    """
    groups = assign_groups(spec, trainable)
    problems = []
    for index, (wanted, group) in enumerate(zip(spec.groups, groups[1:], strict=True)):
        if not group.positions and not any(matches(wanted.match, entry) for entry in frozen):
            why = _unmatched(spec, index, trainable)
            problems.append(Problem(f"{FIELD}.groups.{index}.match", repr(wanted.match), why))
    for group in groups:
        # An optimizer may accept only some numbers of dimensions, so try one tensor with each.
        entries = [trainable[position] for position in group.positions]
        by_dimensions = {len(entry.shape): entry for entry in entries}
        for entry in by_dimensions.values():
            miniature = torch.ones([1] * len(entry.shape))
            failure = _failure(spec, group.keywords, miniature)
            if failure:
                failure = failure.replace(str(miniature.shape), str(list(entry.shape)))
                why = (
                    f"cannot train parameter {entry.name} of shape {list(entry.shape)}: {failure}; put such "
                    f"parameters in a group with a different optimizer, as in {_GROUP_EXAMPLE}"
                )
                problems.append(Problem(f"{FIELD}.name", repr(group.keywords.get(KIND, spec.name)), why))
    return problems


def _value_problems(spec: OptimizerSpec) -> list[Problem]:
    """Build and step the optimizer once per group, as torch checks a group's values only then."""
    base, *groups = assign_groups(spec, ())
    problem = _value_problem(spec, FIELD, base.keywords, spec.keywords)
    if problem:
        return [problem]
    problems = (
        _value_problem(spec, f"{FIELD}.groups.{index}", group.keywords, spec.groups[index].overrides)
        for index, group in enumerate(groups)
    )
    return [problem for problem in problems if problem]


def _value_problem(
    spec: OptimizerSpec, field: str, keywords: dict[str, Any], given: dict[str, Any]
) -> Problem | None:
    """If torch rejects `keywords`, blame the first of the `given` ones that fails alone, or else all."""
    failure = _failure(spec, keywords, torch.ones(2, 2))
    if not failure:
        return None
    kind = keywords.get(KIND, spec.name)
    for key, value in given.items():
        alone = _failure(spec, {"lr": spec.lr, key: number(value), KIND: kind}, torch.ones(2, 2))
        if alone:
            return Problem(f"{field}.{key}", repr(value), f"is rejected by {kind}: {alone}")
    return Problem(field, repr(given), f"is rejected by {kind}: {failure}")


def mistyped_problems(field: str, keywords: Mapping[str, Any]) -> list[Problem]:
    """Return problems for values that YAML parsed as the wrong type, which torch might accept."""
    checked = ((key, value, _mistyped(value)) for key, value in keywords.items())
    return [Problem(f"{field}.{key}", repr(value), why) for key, value, why in checked if why]


def _mistyped(value: object) -> str:
    if (
        isinstance(value, list)
        and len(value) == 4
        and value[2] == 0
        and all(isinstance(i, int) for i in value)
    ):
        first, second = (f"{whole}.{rest}" for whole, rest in (value[:2], value[2:]))
        return (
            f"is read as four numbers, because YAML has no decimal comma; did you mean [{first}, {second}]?"
        )
    if not isinstance(value, str):
        return ""
    if (word := value.lower()) in ("true", "yes", "on", "false", "no", "off"):
        meant = "true" if word in ("true", "yes", "on") else "false"
        return f"is a string, which torch would treat as true: write {meant}, without quotes"
    if value == "None":
        return "is a string: write null, or omit the field"
    if re.fullmatch(r"\(.*\)|[^\[,]+(, [^,]+)+", value):
        return f"is a string: write a list as [{value.strip('()')}]"
    if re.fullmatch(r"-?\d+,[\de-]+", value):
        return f"has a decimal comma: write {value.replace(',', '.')}"
    return ""


def _failure(spec: OptimizerSpec, keywords: dict[str, Any], tensor: torch.Tensor) -> str | None:
    """Return the error from building the optimizer and stepping it on `tensor`, if any."""
    try:
        trial_step(build(spec, [Group((0,), keywords)], [tensor]))
    except Exception as error:  # each class raises its own exception types
        return f"{error}" or type(error).__name__
    return None


def _unmatched(spec: OptimizerSpec, index: int, trainable: Sequence[TensorEntry]) -> str:
    """Say why the manifest's group `index` has no tensor."""
    taken = [entry for entry in trainable if matches(spec.groups[index].match, entry)]
    for entry in taken:
        owner = next(place for place, group in enumerate(spec.groups) if matches(group.match, entry))
        all_names = (entry.name, *entry.aliases)
        by_name = (structs.replace(entry, name=name, aliases=()) for name in all_names)
        patterns = (spec.groups[owner].match, spec.groups[index].match)
        if not any(all(matches(match, named) for match in patterns) for named in by_name):
            return (
                f"matches only parameters that belong to an earlier group: {' and '.join(all_names)} are one "
                f"tied weight, which is in groups.{owner}; remove one of the two groups, or untie the weight"
            )
    if taken:
        return (
            "matches only parameters that belong to an earlier group; the first match wins, so move this "
            "group up, or remove it"
        )
    names = ", ".join(entry.name for entry in trainable[:8]) + (", ..." if len(trainable) > 8 else "")
    return f"matches no trainable parameter; the model has {names}"
