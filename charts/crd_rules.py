"""Generates the CRD's validation rules, in CEL, from the tables that the manifest's models also use.

The API server refuses a CRD whose rules might cost too much, so try a new form of rule with `make e2e`.
"""

import json
import re
from collections.abc import Iterator
from string import Template
from typing import Any, Final

from pydantic.alias_generators import to_snake

from backupsync.spec import ddp, defaults, features, worker_minimum
from backupsync.spec.features import Feature, On, Rule
from backupsync.spec.retired import UPGRADE_STEP

Schema = dict[str, Any]

_RULES: Final = "x-kubernetes-validations"
_NUMBER_OR_AUTO: Final = "x-kubernetes-int-or-string"
_CLAUSES: Final = {
    # Every field of such a job may change, so that the user can correct what the operator has refused.
    "NEVER_ACCEPTED": "(has(self.status) && !has(self.status.startTime) && has(self.status.conditions) && "
    "self.status.conditions.exists(c, c.type == 'Accepted' && c.status == 'False' && c.reason != "
    "'ManagedBy'))",
    # The job was suspended before this edit, and has either stopped or never started.
    "FULLY_SUSPENDED": "(oldSelf.spec.runPolicy.suspend && (!has(self.status) || "
    "!has(self.status.startTime) || (has(self.status.state) && self.status.state == 'Suspended')))",
}
"""The clauses that the rules in crd-frame.yaml use as `$NAME`."""
_WITHOUT_DEFAULT: Final = {
    "checkpoint.storage": "''",
    "aggregation.droppedBatches": "''",  # it then depends on the data, so any value may be a change
    "aggregation.shards": "1",
    "aggregation.overlapForward": "false",
    "aggregation.belowQuorum.policy": "'Wait'",
}
"""What a field means that is neither set nor in `status.defaults`. The rules in crd-frame.yaml get its value
after and before an edit as `$NEW_NAME` and `$OLD_NAME`."""
NEW_JOB: Final = (
    "To continue with the change, run `backupsync submit FILE --resume` when the job is suspended or has "
    "ended. Or note its metadata.uid, delete it, and create it again with that UID in checkpoint.resumeFrom; "
    "if that field is already set, keep its value. Otherwise a new job starts at iteration 0"
)
"""The remedy for a field that cannot be changed."""


def complete(root: Schema) -> None:
    """Fill in the clauses of a job's handwritten rules, and add the generated rules to its schema."""
    spec = root["properties"]["spec"]
    clauses = _CLAUSES | {
        "SAME_FIXED_CHECKPOINT_FIELDS": _same_fixed_fields(spec["properties"]["checkpoint"])
    }
    for path in _WITHOUT_DEFAULT:
        name = to_snake(path.rpartition(".")[2]).upper()
        clauses[f"NEW_{name}"] = _value_in_force("self", path)
        clauses[f"OLD_{name}"] = _value_in_force("oldSelf", path)
    messages = {"NEW_JOB": NEW_JOB, "UPGRADE_STEP": UPGRADE_STEP}
    for handwritten in root[_RULES]:
        handwritten["rule"] = Template(handwritten["rule"]).safe_substitute(clauses)
        handwritten["message"] = Template(handwritten["message"]).safe_substitute(messages)
    for rule in features.RULES:
        # The API server would check the rules of a deeper section against that section's empty default.
        holder = _Holder(spec, rule.section.partition(".")[0])
        holder.schema[_RULES].append(_feature_rule(rule, holder))
    training = [f"training.{name}" for name in spec["properties"]["training"]["properties"]]
    spec[_RULES] += _ddp_rules([*ddp.UNUSED_FIELDS, *training], _Holder(spec))
    root[_RULES] += _worker_minimum_rules(spec["properties"]["stragglers"])


def _value_in_force(job: str, path: str) -> str:
    """Return an expression for the value with which `job`, which is self or oldSelf, runs.

    Both read the same status, so that a new record does not count as an edit.
    """
    written = f"{job}.spec.{path}"
    recorded = f"self.status.defaults.{path.replace('.', '__dot__')}"
    is_recorded = f"has(self.status) && has(self.status.defaults) && has({recorded})"
    return f"(has({written}) ? {written} : {is_recorded} ? {recorded} : {_WITHOUT_DEFAULT[path]})"


def _same_fixed_fields(checkpoint: Schema) -> str:
    """Return an expression for whether an edit keeps `spec.checkpoint`, apart from its intervals and size."""
    terms = []
    for name, field in checkpoint["properties"].items():
        if name in ("everyIterations", "everySeconds", "storage"):
            continue
        new = f"self.spec.checkpoint.{name}"
        old = f"oldSelf.spec.checkpoint.{name}"
        if "default" in field:
            terms.append(f"{new} == {old}")
            continue
        terms += [f"has({new}) == has({old})", f"(!has({new}) || {new} == {old})"]
    return f"({' && '.join(terms)})"


class _Holder:
    """The section of `spec` that holds a rule, and that the rule calls `self`. Paths start below `spec`."""

    def __init__(self, spec: Schema, section: str = "") -> None:
        self._section = section
        self.schema: Schema = spec["properties"][section] if section else spec

    def names(self, path: str) -> list[str]:
        """Return the names that lead from this section to a field."""
        names = path.split(".") if path else []
        return names[1:] if self._section else names

    def field(self, path: str) -> Schema:
        """Return the schema of a field."""
        schema = self.schema
        for name in self.names(path):
            schema = schema["properties"][name]
        return schema

    def reference(self, path: str) -> str:
        """Return the expression for a field's value."""
        return ".".join(["self", *self.names(path)])

    def presence_checks(self, path: str) -> list[str]:
        """Return `has(…)` for the field and for each of its sections, if a job may lack them."""
        checks = []
        schema = self.schema
        reference = "self"
        for name in self.names(path):
            is_required = name in schema.get("required", ())
            schema = schema["properties"][name]
            reference += f".{name}"
            if not is_required and "default" not in schema:
                checks.append(f"has({reference})")
        return checks


def _feature_rule(rule: Rule, holder: _Holder) -> Schema:
    """Return the CRD's form of a rule of the table."""
    entry = {
        "rule": " || ".join([*_off_terms(rule.feature, holder), _other_features_fit(rule, holder)]),
        "message": rule.message_without_values or re.sub(r" \([^(]*\{.*\}\)$", "", rule.message),
    }
    if features.PLACEHOLDER.search(rule.message):
        entry["messageExpression"] = _message_expression(rule.message, holder)
    if blamed := holder.names(rule.blames or rule.section):
        entry["fieldPath"] = "." + ".".join(blamed)
    return entry


def _other_features_fit(rule: Rule, holder: _Holder) -> str:
    """Return an expression for whether the required feature is on, or the excluded features are off."""
    if rule.requires is not None:
        return _is_on(rule.requires, holder)
    off_terms = [_off_terms(feature, holder) for feature in rule.excludes]
    if len(off_terms) == 1:
        return " || ".join(off_terms[0])
    if all(len(terms) == 1 for terms in off_terms):
        return "(" + " && ".join(term for (term,) in off_terms) + ")"
    return "!(" + " || ".join(_is_on(feature, holder) for feature in rule.excludes) + ")"


def _is_on(feature: Feature, holder: _Holder) -> str:
    """Return an expression for whether a feature is on."""
    terms = holder.presence_checks(feature.path)
    if feature.on is not On.IF_SET:
        when_on, _ = _comparisons(feature, holder)
        terms.append(when_on)
    return terms[0] if len(terms) == 1 else f"({' && '.join(terms)})"


def _off_terms(feature: Feature, holder: _Holder) -> list[str]:
    """Return expressions of which at least one holds if a feature is off, and none if it is on."""
    terms = [f"!{check}" for check in holder.presence_checks(feature.path)]
    if feature.on is not On.IF_SET:
        _, when_off = _comparisons(feature, holder)
        terms.append(when_off)
    return terms


def _comparisons(feature: Feature, holder: _Holder) -> tuple[str, str]:
    """Return the expressions for a value that turns the feature on, and for one that leaves it off."""
    value = holder.reference(feature.path)
    if feature.on is On.IF_TRUE:
        return value, f"!{value}"
    if feature.on is On.IF_ABOVE_ONE and _NUMBER_OR_AUTO in holder.field(feature.path):
        return f"({value} != 1 && {value} != 'Auto')", f"({value} == 1 || {value} == 'Auto')"
    if feature.on is On.IF_ABOVE_ONE:
        return f"{value} > 1", f"{value} == 1"  # such fields have the minimum 1
    operand = repr(feature.operand)
    if feature.operand == {}:  # a rule cannot read the keys of a free-form mapping, but it can count them
        value = f"size(dyn({value}))"
        operand = "0"
    if feature.on is On.IF_EQUAL:
        return f"{value} == {operand}", f"{value} != {operand}"
    return f"{value} != {operand}", f"{value} == {operand}"


def _message_expression(message: str, holder: _Holder) -> str:
    """Return an expression that fills the job's values into a message."""

    def format_of(placeholder: re.Match[str]) -> str:
        field = holder.field(placeholder[1])
        return "%d" if _NUMBER_OR_AUTO in field or field["type"] == "integer" else "%s"

    def value_of(path: str) -> str:
        reference = holder.reference(path)
        return f"int({reference})" if _NUMBER_OR_AUTO in holder.field(path) else reference

    text = features.PLACEHOLDER.sub(format_of, message)
    values = ", ".join(map(value_of, features.PLACEHOLDER.findall(message)))
    return f"{text!r}.format([{values}])"  # CEL quotes a string as Python does


def _ddp_rules(paths: list[str], holder: _Holder) -> Iterator[Schema]:
    """Yield a rule for each of these fields that a DDP job must leave at its default."""
    for path in paths:
        message = features.error_with_ddp(path)
        if message is None:
            continue
        terms = _off_terms(features.DDP, holder)
        if path.startswith("training."):
            terms.append("!has(self.training)")
        terms.append(f"({_is_default(f'self.{path}', holder.field(path))})")
        terms += (f"self.{path} == {json.dumps(value)}" for value in features.allowed_with_ddp(path))
        yield {"rule": " || ".join(terms), "message": message, "fieldPath": f".{path}"}


def _worker_minimum_rules(stragglers: Schema) -> Iterator[Schema]:
    """Yield the rules that refuse a stragglers.mode for which a job has too few workers, but several."""
    mode = "self.spec.stragglers.mode"
    peers = "self.spec.stragglers.minimumPeers"
    total = "self.spec.aggregation.workers + self.spec.aggregation.backupWorkers"
    causes = _threshold_causes(stragglers)
    for cause, applies in causes.items():
        message = worker_minimum.too_few_for_threshold(cause)
        arguments = [mode, peers, f"{peers} + 1", total]
        yield from _mode_rules(f"{total} == 1 || {total} > {peers} || !({applies})", message, arguments)


def _threshold_causes(stragglers: Schema) -> dict[worker_minimum.ThresholdCause, str]:
    """Return `worker_minimum.threshold_cause` as one CEL expression for each of its results."""
    is_synchronous = "self.spec.aggregation.mode != 'Async'"
    has_no_rule = f"{is_synchronous} && !has(self.spec.stragglers.rule)"
    untuned = " && ".join(
        _is_default(f"self.spec.stragglers.{name}", stragglers["properties"][name])
        for name in ("slow", "late", "patience", "recovery")
    )
    selects_threshold = "has(self.spec.stragglers.rule) && self.spec.stragglers.rule == 'Threshold'"
    is_ddp = "has(self.spec.program.ddp) && self.spec.program.ddp"
    saves = "has(self.spec.program.savesOnSigterm) && self.spec.program.savesOnSigterm"
    return {
        "rule": f"{is_synchronous} && {selects_threshold}",
        "tuned": f"{has_no_rule} && !({untuned})",
        "ddp": f"{has_no_rule} && {untuned} && {is_ddp} && !({saves})",
        "async": f"!({is_synchronous})",
    }


def _mode_rules(enough: str, message: str, arguments: list[str]) -> Iterator[Schema]:
    """Yield a rule for a new job and one for an edit. An existing job may be scaled below the minimum."""
    unchanged = " && ".join(
        (
            "has(oldSelf.spec.stragglers.mode)",
            "self.spec.stragglers.mode == oldSelf.spec.stragglers.mode",
            "self.spec.stragglers.minimumPeers == oldSelf.spec.stragglers.minimumPeers",
            "(!has(self.spec.stragglers.rule) || (has(oldSelf.spec.stragglers.rule) && "
            "self.spec.stragglers.rule == oldSelf.spec.stragglers.rule))",
        )
    )
    without_values = re.sub(r" %s| \(%d\)|, but [^;]*", "", message).replace("%d", "more")
    observes = "!has(self.spec.stragglers.mode) || self.spec.stragglers.mode == 'Observe'"
    for exempt in ("has(self.status)", f"!has(self.status) || ({unchanged})"):
        yield {
            "rule": f"{observes} || {enough} || {exempt}",
            "message": f"this {without_values}",
            "messageExpression": f"'{message}'.format([{', '.join(arguments)}])",
            "fieldPath": ".spec.stragglers",
        }


def _is_default(path: str, field: Schema) -> str:
    """Return a CEL expression for whether a field has the value that the API server or the model fills in."""
    for rule in defaults.RULES:
        if rule.otherwise is not None and path == f"self.{rule.path}":
            return f"(!has({path}) || {path} == {json.dumps(rule.otherwise)})"
    if path == "self.training.evaluation.deadlineSeconds":
        return f"(!has({path}) || {path} == {features.STORED_EVALUATION_DEADLINE})"
    if "default" not in field:
        return f"!has({path})"
    if "properties" in field:
        return " && ".join(
            _is_default(f"{path}.{name}", inner) for name, inner in field["properties"].items()
        )
    if field["default"] == {}:  # a rule cannot read the keys of a free-form mapping, but it can count them
        return f"size(dyn({path})) == 0"
    return f"{path} == {json.dumps(field['default'])}"
