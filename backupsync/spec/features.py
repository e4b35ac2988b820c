"""The table of which features of a job combine.

It has three parts:

1. The features. Each is one field of the manifest, with the values that turn it on.
2. `RULES`, each of which says that a feature excludes others, or requires another.
3. The fields that a DDP job leaves to its script.

The manifest's models refuse what the table refuses. `charts/crd_rules.py` generates the CRD's rules from it,
`reference_pages/features.py` the manual's matrix, and `suggestions.py` asks it before a field is
recommended. Rules that calculate, such as that one number must divide another, are validators of the models
instead.
"""

import keyword
import re
from collections.abc import Callable, Mapping
from enum import Enum, auto
from functools import cache, partial
from typing import Any, Final, NamedTuple

from pydantic import BaseModel
from pydantic.alias_generators import to_snake

from backupsync.spec.storage import DEFAULT_EVERY_ITERATIONS
from backupsync.spec.validation import BrokenRules

Spec = BaseModel | Mapping[str, Any]
"""A job's `spec`, as a model or as the plain data of a manifest."""
Changes = Mapping[str, Any]
"""New values by their path below `spec`, such as `{"aggregation.shards": 4}`. None removes a field."""
_Reader = Callable[[str], Any]
"""Returns the value at a path below `spec`, or None if it is unset."""

PLACEHOLDER: Final = re.compile(r"\{([\w.]+)\}")
"""Matches `{aggregation.shards}` in a rule's message, which stands for the value of that field."""
_SECTIONS_WITH_RULES: Final = ("program", "aggregation", "aggregation.wire")
"""The sections whose models check their own rules. The model of `spec` checks all others."""


class On(Enum):
    """Which values of a manifest field turn its feature on. An unset field never does."""

    IF_SET = auto()
    IF_TRUE = auto()
    IF_ABOVE_ONE = auto()
    IF_EQUAL = auto()
    UNLESS_EQUAL = auto()


class Feature(NamedTuple):
    """An optional feature of a job, given by a manifest field and the values that turn it on."""

    path: str
    """The field's dotted path below `spec`."""
    on: On
    operand: Any = None
    """The value with which the manifest field is compared if `on` is IF_EQUAL or UNLESS_EQUAL."""

    def is_on(self, value: Any) -> bool:
        """Return whether this value of the field turns the feature on."""
        if value is None:
            return False
        match self.on:
            case On.IF_SET:
                return True
            case On.IF_TRUE:
                return bool(value)
            case On.IF_ABOVE_ONE:
                return isinstance(value, int) and value > 1  # not for Auto, which adapts to the job
            case On.IF_EQUAL:
                return bool(value == self.operand)
            case On.UNLESS_EQUAL:
                return bool(value != self.operand)


class Rule(NamedTuple):
    """A validation rule of the manifest: if `feature` is on, it excludes other features or requires one."""

    feature: Feature
    message: str
    """The error for a manifest that breaks the rule; see `PLACEHOLDER`."""
    excludes: tuple[Feature, ...] = ()
    requires: Feature | None = None
    message_without_values: str = ""
    """The CRD's variant. If empty, `message` without its final parenthesis is used."""
    blames: str = ""
    """The field that the API server names in the error; if empty, it names the whole section."""

    @property
    def paths(self) -> list[str]:
        """The paths below `spec` of the manifest fields that this validation rule reads."""
        others = self.excludes if self.requires is None else (self.requires,)
        return [feature.path for feature in (self.feature, *others)]

    @property
    def section(self) -> str:
        """The innermost of `_SECTIONS_WITH_RULES` that has all of the rule's fields; empty for `spec`."""
        containing = (
            section
            for section in _SECTIONS_WITH_RULES
            if all(path.startswith(f"{section}.") for path in self.paths)
        )
        return max(containing, key=len, default="")

    def is_broken(self, read: _Reader) -> bool:
        """Return whether a manifest breaks this rule. `read` returns the value of its field at a path."""
        if not self.feature.is_on(read(self.feature.path)):
            return False
        if self.requires is not None:
            return not self.requires.is_on(read(self.requires.path))
        return any(other.is_on(read(other.path)) for other in self.excludes)

    def error(self, read: _Reader) -> str:
        """Return the rule's error message with the field values filled in, which `read` returns by path."""

        def value_text(placeholder: re.Match[str]) -> str:
            value = read(placeholder[1])
            return f"{value:g}" if isinstance(value, float) else str(value)

        return PLACEHOLDER.sub(value_text, self.message)


# 1. The features

DDP: Final = Feature("program.ddp", On.IF_TRUE)
CONFIG_MAP: Final = Feature("program.configMap", On.IF_SET)
ARCHIVE: Final = Feature("program.archive", On.IF_SET)
RESUMES: Final = Feature("program.resumes", On.IF_TRUE)
SAVES_ON_SIGTERM: Final = Feature("program.savesOnSigterm", On.IF_TRUE)
SHUFFLES: Final = Feature("program.shuffles", On.IF_TRUE)

ASYNC: Final = Feature("aggregation.mode", On.IF_EQUAL, "Async")
SYNC_OR_ASYNC: Final = Feature("aggregation.mode", On.UNLESS_EQUAL, "BackupSync")
MAX_STALENESS: Final = Feature("aggregation.maxStaleness", On.IF_SET)
BACKUP_WORKERS: Final = Feature("aggregation.backupWorkers", On.UNLESS_EQUAL, 0)
CHOOSE: Final = Feature("aggregation.choose", On.UNLESS_EQUAL, "Never")
CHOOSE_ADAPT: Final = Feature("aggregation.choose", On.IF_EQUAL, "Adapt")
LOCAL_STEPS: Final = Feature("aggregation.localSteps", On.IF_ABOVE_ONE)
LOCAL_STATE: Final = Feature("aggregation.localState", On.IF_SET)
OUTER_OPTIMIZER: Final = Feature("aggregation.outerOptimizer", On.IF_SET)
SHARDS: Final = Feature("aggregation.shards", On.IF_ABOVE_ONE)
AUTO_SHARDS: Final = Feature("aggregation.shards", On.IF_EQUAL, "Auto")
SHARDS_OR_AUTO: Final = Feature("aggregation.shards", On.UNLESS_EQUAL, 1)
MIRRORS: Final = Feature("aggregation.mirrorShards", On.IF_TRUE)
ADAPTIVE_WAIT: Final = Feature("aggregation.adaptiveWait", On.IF_TRUE)
OVERLAP_FORWARD: Final = Feature("aggregation.overlapForward", On.IF_TRUE)
REDISTRIBUTE: Final = Feature("aggregation.belowQuorum.policy", On.IF_EQUAL, "Redistribute")
DISCARD: Final = Feature("aggregation.droppedBatches", On.IF_EQUAL, "Discard")
SKIP_POLICY: Final = Feature("aggregation.skipPolicy", On.IF_SET)
COMPRESSION: Final = Feature("aggregation.wire.compression", On.UNLESS_EQUAL, "None")
OTHER_DTYPE: Final = Feature("aggregation.wire.dtype", On.UNLESS_EQUAL, "float32")

MANIFEST_OPTIMIZER: Final = Feature("training.optimizer", On.IF_SET)
MIN_BATCH_SIZE: Final = Feature("training.minBatchSize", On.IF_SET)
GROUP_BY_LENGTH: Final = Feature("training.loader.groupByLength", On.IF_TRUE)
SCALING: Final = Feature("training.scaling", On.UNLESS_EQUAL, "None")
SEVERAL_PROCESSES: Final = Feature("worker.processes", On.UNLESS_EQUAL, 1)
HANG_TIMEOUT: Final = Feature("runPolicy.hangTimeoutSeconds", On.IF_SET)
STORAGE: Final = Feature("checkpoint.storage", On.IF_SET)
CLAIM_TEMPLATE: Final = Feature("checkpoint.volumeClaimTemplate", On.IF_SET)

WITHOUT_MEAN_GRADIENT: Final = (DDP, ASYNC, LOCAL_STEPS)
"""The features with which the aggregator does not step with each iteration's mean gradient."""


# 2. The rules. The errors of one section are reported in this order.

RULES: Final = (
    Rule(RESUMES, requires=DDP, message="resumes requires ddp: set ddp to true, or remove resumes"),
    Rule(
        SAVES_ON_SIGTERM,
        requires=RESUMES,
        message="savesOnSigterm requires ddp and resumes: set both to true, or remove savesOnSigterm",
    ),
    Rule(SHUFFLES, requires=DDP, message="shuffles requires ddp: set ddp to true, or remove shuffles"),
    Rule(
        CONFIG_MAP,
        excludes=(ARCHIVE,),
        message="configMap and archive both provide the code at /program: remove one of them (configMap is "
        "{program.configMap})",
    ),
    Rule(
        COMPRESSION,
        excludes=(OTHER_DTYPE,),
        message="compression {aggregation.wire.compression} requires dtype float32: set dtype to float32, or "
        "compression to None (dtype is {aggregation.wire.dtype})",
        message_without_values="compression requires dtype float32: set dtype to float32, or compression to "
        "None",
    ),
    Rule(
        SYNC_OR_ASYNC,
        excludes=(BACKUP_WORKERS,),
        message="mode {aggregation.mode} does not allow backup workers: set backupWorkers to 0 (it is "
        "{aggregation.backupWorkers}), or set mode to BackupSync",
        message_without_values="only mode BackupSync allows backup workers: set backupWorkers to 0, or set "
        "mode to BackupSync",
        blames=BACKUP_WORKERS.path,
    ),
    Rule(
        MAX_STALENESS,
        requires=ASYNC,
        message="maxStaleness can only be set in mode Async; mode {aggregation.mode} never applies a stale "
        "gradient",
        message_without_values="maxStaleness can only be set in mode Async; no other mode ever applies a "
        "stale gradient",
        blames=MAX_STALENESS.path,
    ),
    Rule(
        CHOOSE,
        excludes=(SYNC_OR_ASYNC,),
        message="`choose: {aggregation.choose}` needs backup workers, which mode {aggregation.mode} does not "
        "allow: set mode to BackupSync, or set `choose: Never`",
        message_without_values="the field `choose` needs backup workers: set mode to BackupSync, or set "
        "`choose: Never`",
        blames=CHOOSE.path,
    ),
    Rule(
        LOCAL_STEPS,
        excludes=(ASYNC,),
        message="localSteps cannot be used with mode Async: set mode to BackupSync or Sync (localSteps is "
        "{aggregation.localSteps})",
    ),
    Rule(
        MIRRORS,
        requires=SHARDS_OR_AUTO,
        message="mirrorShards needs at least 2 shards, but shards is 1: set shards to 2 or more, or remove "
        "mirrorShards",
    ),
    Rule(
        AUTO_SHARDS,
        excludes=(MIRRORS,),
        message="`shards: Auto` is short for a number of shards with `mirrorShards: true`: remove "
        "mirrorShards, or set shards to a number",
    ),
    Rule(
        SHARDS,
        excludes=(ASYNC,),
        message="shards cannot be used with mode Async: set mode to BackupSync or Sync, or remove shards (it "
        "is {aggregation.shards})",
    ),
    Rule(
        OUTER_OPTIMIZER,
        requires=LOCAL_STEPS,
        message="outerOptimizer requires local steps: set localSteps above 1, or remove outerOptimizer",
    ),
    Rule(
        LOCAL_STATE,
        requires=LOCAL_STEPS,
        message="localState requires local steps: set localSteps above 1, or remove localState (it is "
        "{aggregation.localState})",
    ),
    Rule(
        SKIP_POLICY,
        requires=DDP,
        message="aggregation.skipPolicy requires program.ddp, because only a DDP job skips backward passes: "
        "set program.ddp to true, or remove skipPolicy (it is {aggregation.skipPolicy})",
    ),
    Rule(
        HANG_TIMEOUT,
        requires=DDP,
        message="runPolicy.hangTimeoutSeconds requires program.ddp: in other jobs, set "
        "aggregation.wire.stallSeconds instead, and remove hangTimeoutSeconds (it is "
        "{runPolicy.hangTimeoutSeconds})",
    ),
    Rule(
        ADAPTIVE_WAIT,
        excludes=WITHOUT_MEAN_GRADIENT,
        message="aggregation.adaptiveWait cannot be true with program.ddp, mode Async or localSteps: "
        "remove adaptiveWait, or whichever of these the job sets",
    ),
    Rule(
        OVERLAP_FORWARD,
        excludes=WITHOUT_MEAN_GRADIENT,
        message="aggregation.overlapForward cannot be true with program.ddp, mode Async or localSteps: "
        "remove overlapForward, or whichever of these the job sets",
    ),
    Rule(
        REDISTRIBUTE,
        excludes=WITHOUT_MEAN_GRADIENT,
        message="aggregation.belowQuorum.policy cannot be Redistribute with program.ddp, mode Async or "
        "localSteps: remove belowQuorum.policy, or whichever of these the job sets",
    ),
    Rule(
        MIN_BATCH_SIZE,
        excludes=(ASYNC, LOCAL_STEPS),
        message="training.minBatchSize cannot be used with mode Async or localSteps: remove minBatchSize, or "
        "whichever of these the job sets",
    ),
    Rule(
        GROUP_BY_LENGTH,
        excludes=(DISCARD,),
        message="training.loader.groupByLength cannot be true with aggregation.droppedBatches: Discard, "
        "because the longest examples would never be trained on: remove droppedBatches",
    ),
    Rule(
        LOCAL_STEPS,
        excludes=(SCALING,),
        message="training.scaling cannot be used with localSteps, where each step uses one worker's "
        "mini-batch: set training.scaling to None (it is {training.scaling})",
    ),
    Rule(
        LOCAL_STEPS,
        requires=MANIFEST_OPTIMIZER,
        message="aggregation.localSteps cannot be used with a Program's own optimizer: set "
        "training.optimizer, or remove localSteps (it is {aggregation.localSteps})",
    ),
    Rule(
        STORAGE,
        excludes=(CLAIM_TEMPLATE,),
        message="checkpoint.storage is short for checkpoint.volumeClaimTemplate: remove one of them (storage "
        "is {checkpoint.storage})",
    ),
)


# 3. The fields that a DDP job leaves to its script. They must keep their defaults.

DDP_TRAINING_FIELDS: Final = ("threads",)
"""The fields of `training` that a DDP job may set. Its script decides all others."""
UNUSED_WITH_DDP: Final[Mapping[str, tuple[str, ...]]] = {
    "the script reads only its command line, which is program.argv": ("program.args",),
    "there is no parameter server to shard": ("aggregation.shards", "aggregation.mirrorShards", "shard"),
    "every update is synchronous": ("aggregation.mode",),
    "a worker skips a backward pass only if it is late, so there is no split to choose": (
        "aggregation.choose",
    ),
    "the script decides when gradients are averaged": ("aggregation.localSteps",),
    "training needs all workers": ("aggregation.belowQuorum",),
    "the script's own sampler assigns the mini-batches": (
        "aggregation.droppedBatches",
        "aggregation.maxRequeues",
    ),
    "a backward pass that has started always finishes": ("aggregation.abandonLate",),
    "gradients go through the script's process group, not through BackupSync": (
        "aggregation.nonFiniteLimit",
        "aggregation.wire.dtype",
        "aggregation.wire.compression",
        "aggregation.wire.chunkBytes",
        "security.encryption",
    ),
    "runPolicy.hangTimeoutSeconds limits how long a rank may be stuck": ("aggregation.wire.stallSeconds",),
    "the script loads and saves its own checkpoints": (
        "checkpoint.from",
        "checkpoint.best",
        "checkpoint.everyIterations",
        "checkpoint.everySeconds",
        "checkpoint.keep",
        "checkpoint.keepEverySeconds",
        "checkpoint.resumeIteration",
        "checkpoint.changedData",
    ),
    "the job runs until the script exits or runPolicy.activeDeadlineSeconds has passed": (
        "runPolicy.afterLoopSeconds",
    ),
}
"""The fields outside `training` that have no meaning in a DDP job, by the explanation in their error."""
STORED_EVALUATION_DEADLINE: Final = 300.0
"""The `training.evaluation.deadlineSeconds` that an earlier CRD has written into its jobs, DDP jobs too."""
_ALLOWED_WITH_DDP: Final[Mapping[str, Any]] = {
    "aggregation.mode": "Sync",
    "aggregation.shards": 1,
    "aggregation.mirrorShards": False,
    "aggregation.choose": "Never",
    "aggregation.localSteps": 1,
    "aggregation.droppedBatches": "Discard",
    "aggregation.wire.compression": "None",
    "checkpoint.everyIterations": DEFAULT_EVERY_ITERATIONS,
}


def error_with_ddp(path: str) -> str | None:
    """Return the error for setting the manifest field `path` in a DDP job; None if it may be set."""
    section, _, inside = path.partition(".")
    if path == MIN_BATCH_SIZE.path:
        return (
            "with program.ddp, the script's loader makes the batches: remove the field, and call "
            "backupsync.ddp.balance(loader, max_batch_size=...) in the script"
        )
    if section == "training" and inside.partition(".")[0] not in DDP_TRAINING_FIELDS:
        return "with program.ddp, the script decides this: remove the field, and set it in the script"
    for cause, unused_paths in UNUSED_WITH_DDP.items():
        if any(path == unused or path.startswith(f"{unused}.") for unused in unused_paths):
            return f"with program.ddp, {cause}: remove the field"
    return None


def allowed_with_ddp(path: str) -> tuple[Any, ...]:
    """Return the values that an unused field may still have, as they describe what a DDP job does anyway."""
    values = (_ALLOWED_WITH_DDP[path],) if path in _ALLOWED_WITH_DDP else ()
    return (*values, AUTO_SHARDS.operand) if path == AUTO_SHARDS.path else values


# Questions to the table


def accepts(spec: Spec, changes: Changes) -> bool:
    """Whether the valid job `spec` still has only compatible features after all `changes` are applied."""

    def read(path: str) -> Any:
        return changes[path] if path in changes else value_of(spec, path)

    if DDP.is_on(read(DDP.path)) and _sets_field_unused_with_ddp(changes):
        return False
    return not any(rule.is_broken(read) for path in changes for rule in _rules_that_read(path))


def is_on(spec: Spec, feature: Feature) -> bool:
    """Return whether a job uses a feature."""
    return feature.is_on(value_of(spec, feature.path))


def check_section(section: str, model: BaseModel) -> None:
    """Raise BrokenRules with every rule that the manifest's `section` breaks."""
    read = partial(_value_in_section, section, model)
    errors = []
    for rule in _rules_of(section):
        try:
            if rule.is_broken(read):
                errors.append(rule.error(read))
        except AttributeError:
            continue  # the field is invalid itself, so `validation.broken_rules` has left it out
    if errors:
        raise BrokenRules(errors)


def value_of(spec: Spec, path: str) -> Any:
    """Return the value of the manifest field at a dotted `path` below `spec`, or None if it is unset."""
    value: Any = spec
    for name in path.split("."):
        if value is None:
            return None
        value = getattr(value, _attribute_name(name)) if isinstance(value, BaseModel) else value.get(name)
    return value


def _sets_field_unused_with_ddp(changes: Changes) -> bool:
    return any(
        error_with_ddp(path) and value not in (None, *allowed_with_ddp(path))
        for path, value in changes.items()
    )


def _value_in_section(section: str, model: BaseModel, path: str) -> Any:
    return value_of(model, path.removeprefix(f"{section}."))


@cache
def _attribute_name(name: str) -> str:
    return f"{name}_" if keyword.iskeyword(name) else to_snake(name)


@cache
def _rules_of(section: str) -> list[Rule]:
    return [rule for rule in RULES if rule.section == section]


@cache
def _rules_that_read(path: str) -> list[Rule]:
    return [rule for rule in RULES if path in rule.paths]
