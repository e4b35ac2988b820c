"""The type of a reason, and the groups in which reasons are declared: one per section of the reference."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, NewType

Reason = NewType("Reason", str)
"""The reason of a condition, an event or a warning: one CamelCase word. Use the declared constants, and call
`Reason(text)` only for a word that another process or Kubernetes has reported."""
NONE: Final = Reason("")
"""The empty reason, for when there is nothing to report."""


class Entry(NamedTuple):
    """The documentation of one reason of a condition, an event or a warning: its meaning and remedy."""

    reason: Reason
    meaning: str
    remedy: str


@dataclass
class Group:
    """The reasons of one condition, or of one kind of event or warning."""

    title: str
    introduction: str = ""
    entries: list[Entry] = field(default_factory=list)
    shared: list[Reason] = field(default_factory=list)
    """The reasons that can also occur here, but are declared in another group."""

    def declare(self, name: str, meaning: str, *, remedy: str = "", also: Sequence["Group"] = ()) -> Reason:
        """Declare a reason with its documentation. `also` lists further groups in which it can occur."""
        reason = Reason(name)
        self.entries.append(Entry(reason, meaning, remedy))
        for group in also:
            group.shared.append(reason)
        return reason


ACCEPTED: Final = Group(
    "Condition Accepted",
    "`True` means that the manifest is valid and this operator runs the job. While it is `False`, no pod is "
    "created, and the operator usually checks the job again only after the next edit.",
)
READY: Final = Group(
    "Condition Ready",
    "`True` means that enough workers are live to run iterations, or that the job has succeeded. `False` in "
    "a running job is not necessarily an error: training waits, or continues with the workers it has. While "
    "[a pod cannot start](#pods-that-do-not-start), the condition has that pod's reason. On a cluster, a "
    "suspended job does not have this condition.",
)
SUSPENDED: Final = Group("Condition Suspended")
SUCCEEDED: Final = Group("Condition Succeeded", "When a job succeeds, the reason is also an event.")
FAILED: Final = Group(
    "Condition Failed",
    "When a job fails, the reason is also an event. A failed job is not retried. Its latest checkpoint "
    "remains if it is on durable storage, and pods that have exited are kept for their logs "
    "(`cleanPodPolicy`).",
)
CRASH_LOOPING: Final = Group(
    "Condition CrashLooping",
    "This condition becomes `True` at the second crash that counts against `backoffLimit`, or the second "
    "failed start of a rank, however many workers are live. Unlike `Ready`, it does not change with "
    "each attempt, so an alert is based on it. On a cluster, the backoff between attempts is 0, 10, 20, 40 "
    "seconds and so on, up to five minutes.",
)
WELL_SPLIT: Final = Group(
    "Condition WellSplit",
    "Only jobs with [`aggregation.choose`](../advanced/choose-n-and-b.md#let-the-job-choose) have this "
    "condition, once their first window has ended.",
)
SLOW_AGGREGATOR: Final = Group(
    "Condition SlowAggregator",
    "A job on a cluster has this condition once its [aggregator has been "
    "slow](failures.md#a-slow-aggregator). Backup workers cannot compensate for that. Each "
    "reason is also an event.",
)
SLOW_SHARDS: Final = Group(
    "Condition SlowShards",
    "Only jobs that are running [shards](../advanced/shards.md) have this condition. Backup "
    "workers cannot compensate for a slow shard.",
)
SHARDS_REDUNDANT: Final = Group(
    "Condition ShardsRedundant",
    "`True` means that training would continue if a shard's machine were lost. "
    "A job has this condition while it trains with `aggregation.mirrorShards`. Part I of the model belongs "
    "to shard I; `status.shards` shows which shards serve and mirror it now.",
)
KEY_MISMATCH: Final = Group(
    "Condition KeyMismatch",
    "A job has this condition only while its pods hold another key than the operator derives for it, "
    "usually because [the operator's key was lost](../advanced/security-model.md#a-lost-key). Each reason is "
    "also an event.",
)
STRAGGLERS_PRESENT: Final = Group(
    "Condition StragglersPresent",
    "`True` means that a worker has been slow for at least a minute, or under the rule Threshold for several "
    "consecutive windows. Training continues, and with "
    "backup workers it may not even slow down. `status.ranks` and `backupsync explain NAME` show which "
    "worker it is, how slow and for how long, and which remediation is applied or why none is.",
)
METRICS_AVAILABLE: Final = Group(
    "Condition MetricsAvailable",
    "`True` means that the job's metrics can be read, and are up to date. While it is `Unknown`, "
    "stragglers are neither detected nor remediated. Training itself needs no metrics.",
)
PODS: Final = Group(
    "Pods that do not start",
    "A pending worker never stops a job that has N others. While training is blocked, "
    "`pendingDeadlineSeconds` (an hour by default) counts down, `Ready` has one of these reasons, and one "
    "event reports it. To correct a template, run `backupsync suspend NAME`, `kubectl apply` and "
    "`backupsync resume NAME`.\n\n"
    "The reasons of the scheduler, the kubelet and the API server are passed on, also those that are not "
    "listed here. The kubelet reports volumes and image pulls only in a pod's events. The operator reads "
    "them once a pod has been starting for ten seconds, so it needs permission to list `events`.",
)
EVENTS: Final = Group(
    "Events",
    "List a job's events with `backupsync events NAME` or `kubectl events --for bsj/NAME`. Each transition "
    "creates one event, and repeats increase its count. The end of a job, problems in its manifest and pods "
    "that do not start are reported with the reasons above.",
)
STRAGGLER_EVENTS: Final = Group("Events about stragglers")
LOCAL_EVENTS: Final = Group("Events of local runs")
TRAINING_WARNINGS: Final = Group(
    "Warnings about training",
    "Training can succeed and still not do what you expect. Each warning is an event when it first occurs. "
    "`backupsync status` and `explain` show it with current values. The message of `Succeeded`, the summary "
    "and `remarks` in the report show it with final values.",
)
PROGRAM_WARNINGS: Final = Group(
    "Warnings about the program",
    "These warnings concern your code, and are reported like the [warnings about training]"
    "(#warnings-about-training).",
)
AGGREGATOR_STATES: Final = Group(
    "Transient states of the aggregator",
    "These states do not appear in a condition. `backupsync explain NAME --local` and the aggregator's "
    "`/status` show them.",
)

ALL: Final = tuple(value for value in globals().values() if isinstance(value, Group))
"""All groups of reasons, in the order of their sections in docs/reference/reasons.md."""
