"""Renders a job's Kubernetes objects as plain dicts, preserving every field of the user's templates."""

from backupsync_operator.render.context import Images, JobContext
from backupsync_operator.render.objects import budgets, claim, network_policy, secret, service, services
from backupsync_operator.render.pods import pod

__all__ = [
    "Images",
    "JobContext",
    "budgets",
    "claim",
    "network_policy",
    "pod",
    "secret",
    "service",
    "services",
]
