"""The planner: pure logic for both backends that decides which replicas to start, stop and replace.

A replica is one process or pod: the aggregator, a shard or a worker. A rank's successive replicas are its
attempts, counted from 1, and the aggregator's attempt is also called its epoch. A candidate is a replacement
that runs beside its predecessor until it takes over. A placeholder is a pod that holds room for a move.

In a DDP job, each restart of the ranks is a new attempt, and a pod can outlast several. The supervisor is the
process that restarts the ranks inside such a pod.

Every step of a plan reads and writes a `PlanBuilder`, called `draft`. Times are Unix seconds. A function that
returns a reason or a description returns an empty string if there is none.
"""

from backupsync.planner.lifecycle.job.suspension import allow_other_program, reopen
from backupsync.planner.lifecycle.plan import is_idle, must_persist, plan, strip_metrics
from backupsync.planner.lifecycle.roles.membership import with_candidate, with_restart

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
