"""The termination grace periods of a job's pods."""

import math

from backupsync.planner.kube.template_validation import pod_spec_of
from backupsync.planner.lifecycle.types import Role
from backupsync.protocol.launch_config import PodGracePeriods
from backupsync_operator.render.context import JobContext

_GRACE_SECONDS = {"worker": 30, "aggregator": 60, "shard": 60}
"""In this time an aggregator saves a checkpoint, and a shard hands over its part."""
_FIELD = "terminationGracePeriodSeconds"
_KUBERNETES_GRACE_SECONDS = 30
"""What a pod gets if its template sets the field to null."""


def default_grace_seconds(context: JobContext, role: Role) -> int:
    """Return the default `terminationGracePeriodSeconds` for a role's pods."""
    needed = math.ceil(context.job.spec.run_policy.suspend_grace_seconds)
    saves = role == "shard" or (role == "worker" and context.job.spec.is_ddp)
    return max(_GRACE_SECONDS[role], needed if saves else 0)


def pod_grace_periods(context: JobContext) -> PodGracePeriods:
    """Return the grace periods that the aggregator compares with the time that a checkpoint takes."""
    return PodGracePeriods(
        aggregator=_grace_seconds(context, "aggregator"),
        shard=_grace_seconds(context, "shard") if context.shards else None,
        shard_from_template=_FIELD in pod_spec_of(context.job, "shard"),
    )


def _grace_seconds(context: JobContext, role: Role) -> float:
    seconds = pod_spec_of(context.job, role).get(_FIELD, default_grace_seconds(context, role))
    return seconds if isinstance(seconds, int | float) else _KUBERNETES_GRACE_SECONDS
