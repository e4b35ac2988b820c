"""The planner: pure logic for both backends that decides which replicas to start, stop and replace."""

from backupsync.lifecycle.job.suspension import allow_other_program, reopen
from backupsync.lifecycle.plan import is_idle, must_persist, plan, strip_metrics
from backupsync.lifecycle.roles.membership import with_candidate, with_restart

__all__ = [
    "allow_other_program",
    "is_idle",
    "must_persist",
    "plan",
    "reopen",
    "strip_metrics",
    "with_candidate",
    "with_restart",
]
