"""Renders a job's Kubernetes objects as plain dicts, preserving every field of the user's templates."""

from backupsync_operator.render.context import Images, JobContext
from backupsync_operator.render.network_policies import network_policy
from backupsync_operator.render.objects import budgets, claim, secret, service, services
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
