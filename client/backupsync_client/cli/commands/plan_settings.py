"""Turns the recommendations of `backupsync plan` into the `--set` options that apply all of them."""

import math
import re
import shlex
from typing import Final

from backupsync.analysis.backup_advisor import Split
from backupsync.spec import BackupSyncJob, JobSpec, Mode, Scaling, TrainingSpec, suggestions
from backupsync.spec.stragglers import StragglerMode
from backupsync.spec.worker_minimum import minimum_workers
from backupsync_client.cli.commands.plan_advice import Plan

_NAME_STEM_LENGTH: Final = 40
"""The characters of a job's name that a suggested name keeps, so that a suffix such as `-h8` fits."""
_ADAM_FIRST_BETA: Final = 0.9
_ADAM_SECOND_BETA: Final = 0.999
"""torch's default for Adam's beta2, which is assumed if the manifest sets no `betas`."""
_LOCAL_STEPS_FIRST_BETA: Final = 0.5
"""The beta1 for Adam with local steps (see docs/advanced/slow-networks.md)."""
_LOWEST_DECAY: Final = 0.01
"""More local steps raise `emaDecay` to a high power, but the manifest requires it to stay above 0."""
_HIGHEST_DECAY: Final = 0.99999999
"""It is still below 1 when printed with eight digits."""


def set_options(plan: Plan) -> str:
    """Return the `--set` options that apply all advice, and a `--name` if the local steps change."""
    advice = plan.advice
    spec = plan.spec
    best = plan.recommended
    current = plan.current
    fields = _instead_of_auto_shards(plan) if plan.gets_auto_shards else _shard_fields(plan.shards, spec)
    if plan.adds_adaptive_wait:
        fields["aggregation.adaptiveWait"] = True
    if advice.compression is not None:
        fields["aggregation.wire.compression"] = advice.compression
    if advice.balancing is not None and plan.prefers_balancing:
        fields |= suggestions.balancing(spec, advice.balancing.min_batch_size, best.backup_workers)
    steps = plan.steps
    if steps == spec.aggregation.steps:
        if best is not current:
            fields |= _sizes(best, spec) | _rate(best, spec)
        return _settings(plan.run.job, fields)
    if advice.machines != len(plan.run.stats.times):  # S and H were chosen for this number of workers
        fields |= _sizes(best, spec)
    stem = re.sub(r"-h\d+$", "", plan.run.job.metadata.name)[:_NAME_STEM_LENGTH]
    settings = _settings(plan.run.job, fields | _with_steps(steps, spec))
    return f"{settings} --name {stem}-h{steps}" if settings else ""


def _shard_fields(shards: int, spec: JobSpec) -> dict[str, object]:
    """Return the fields to change for this number of shards. The value None removes a field."""
    fields: dict[str, object] = {}
    if shards != (spec.aggregation.shard_replicas or 1):
        fields["aggregation.shards"] = shards
    if shards == 1 and spec.aggregation.mirror_shards:
        fields["aggregation.mirrorShards"] = None
    if shards > 1 and not spec.aggregation.mirror_shards and suggestions.needs_mirrors(spec):
        fields["aggregation.mirrorShards"] = True
    return fields


def _instead_of_auto_shards(plan: Plan) -> dict[str, object]:
    if plan.advice.sharding is None and not plan.drops_shards:
        return {}
    if plan.keeps_auto_shards:
        return {}
    spec = plan.spec
    shards = plan.shards
    fields = _shard_fields(shards, spec) | {"aggregation.shards": shards}
    if shards > 1 and spec.has_mirrors:  # the operator has added them, so the manifest lacks the field
        fields["aggregation.mirrorShards"] = True
    return fields


def _with_steps(steps: int, spec: JobSpec) -> dict[str, object]:
    """Return the fields to change for `steps` local steps, with the same total number of steps."""
    training = spec.training
    current_steps = spec.aggregation.steps
    counts = {
        "training.iterations": training.iterations,
        "training.evaluation.everyIterations": training.evaluation.every_iterations,
        "checkpoint.everyIterations": spec.checkpoint.every_iterations,
    }
    fields: dict[str, object] = {"aggregation.localSteps": steps}
    fields |= {name: math.ceil(count * current_steps / steps) for name, count in counts.items() if count}
    if spec.aggregation.adaptive_wait:
        fields["aggregation.adaptiveWait"] = None
    if spec.aggregation.overlap_forward:
        fields["aggregation.overlapForward"] = None
    if spec.aggregation.redistributes:
        fields["aggregation.belowQuorum.policy"] = None
    if training.min_batch_size:
        fields["training.minBatchSize"] = None
    if training.ema_decay:
        decay = max(_LOWEST_DECAY, training.ema_decay ** (steps / current_steps))
        fields["training.emaDecay"] = f"{min(decay, _HIGHEST_DECAY):.8g}"
    if steps == 1 and spec.aggregation.outer_optimizer is not None:
        fields["aggregation.outerOptimizer"] = None
    if steps == 1 and spec.aggregation.local_state is not None:
        fields["aggregation.localState"] = None
    if training.scaling is not Scaling.NONE:
        fields["training.scaling"] = "None"
    optimizer = training.optimizer
    if 1 in (steps, current_steps) and optimizer is not None and optimizer.name in ("Adam", "AdamW"):
        second_beta = optimizer.keywords.get("betas", [_ADAM_SECOND_BETA])[-1]
        first_beta = _ADAM_FIRST_BETA if steps == 1 else _LOCAL_STEPS_FIRST_BETA
        fields["training.optimizer.betas"] = f"[{first_beta},{second_beta}]"
        if steps > 1 and training.schedule is not None and "max_lr" in training.schedule.keywords:
            fields["training.schedule.cycle_momentum"] = False  # it would overwrite the first beta
    return fields


def _settings(job: BackupSyncJob, fields: dict[str, object]) -> str:
    """Return the options for `fields`, except to turn off a default, which yields to them by itself."""
    changes = {
        path: value
        for path, value in suggestions.if_accepted(job.spec, fields).items()
        if not (job.is_default(path) and value in (None, StragglerMode.OBSERVE))
    }
    assignments = (f"{path}={suggestions.as_yaml(value)}" for path, value in changes.items())
    return " ".join(f"--set {shlex.quote(assignment)}" for assignment in assignments)


def _sizes(best: Split, spec: JobSpec) -> dict[str, object]:
    fields: dict[str, object] = {
        "aggregation.workers": best.workers,
        "aggregation.backupWorkers": best.backup_workers,
    }
    if best.backup_workers and spec.aggregation.mode is Mode.SYNC:
        fields["aggregation.mode"] = Mode.BACKUP_SYNC.value
    if best.workers < spec.aggregation.below_quorum.minimum:
        fields["aggregation.belowQuorum.minimum"] = best.workers
    needed = minimum_workers(spec.stragglers, spec.program, spec.aggregation)
    has_peers = best.workers + best.backup_workers >= needed
    if not has_peers and spec.stragglers.mode is not StragglerMode.OBSERVE:
        fields["stragglers.mode"] = StragglerMode.OBSERVE.value
    if (
        _needs_adaptive_scaling(spec.training) or spec.training.schedule is not None
    ):  # keeps the examples per schedule step
        fields["training.referenceWorkers"] = spec.reference_workers
    return fields


def _rate(best: Split, spec: JobSpec) -> dict[str, object]:
    if spec.aggregation.steps > 1:
        return {}  # the rate does not depend on N
    if _needs_adaptive_scaling(spec.training):
        return {"training.scaling": Scaling.ADAPTIVE.value}
    fields: dict[str, object] = {"training.optimizer.lr": f"{best.learning_rate:.3g}"}
    if spec.training.scaling is not Scaling.NONE:
        fields["training.scaling"] = "None"
    return fields


def _needs_adaptive_scaling(training: TrainingSpec) -> bool:
    return training.scaling is Scaling.ADAPTIVE or _has_further_rates(training)


def _has_further_rates(training: TrainingSpec) -> bool:
    """Whether the program, a parameter group or the schedule sets a rate that `optimizer.lr` does not."""
    if training.optimizer is None:
        return True
    cycles = training.schedule is not None and "max_lr" in training.schedule.model_dump_json()
    return cycles or any("lr" in group.overrides for group in training.optimizer.groups)
