"""The Prometheus metrics of the operator and of each job."""

import collections
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

from backupsync import reasons
from backupsync.analysis.waiting.time_shares import PARTS
from backupsync.planner.kube.job_status import job_time, live_shards
from backupsync.planner.lifecycle.state.descriptions import applied_rule, straggler_ranks
from backupsync.planner.lifecycle.types.actions import Plan
from backupsync.planner.lifecycle.types.observed import Observed, Role
from backupsync.planner.lifecycle.types.status import JobCondition, JobStatus
from backupsync.planner.stragglers.remediation_history import remaining_budget
from backupsync.spec import BackupSyncJob
from backupsync_operator.k8s.kinds import Key

STATUSES: Final = ("True", "False", "Unknown")
WaitsFor = Literal["room", "other"]
Activity = Literal["training", "slow_workers", "restarts"]
_Series = tuple[str, tuple[str, ...], float]
_NO_CAPACITY: Final = (reasons.UNSCHEDULABLE, reasons.SCHEDULING_GATED)
"""A pod that is pending for these reasons, or that a quota has rejected, counts as waiting for room."""
_JOB: Final = ("namespace", "job_name")
_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 0.75, 1.0, 1.5, 2.5, 5.0, 10.0)
"""In seconds. They are dense around one second, which a reconcile should not exceed."""


@dataclass
class JobValues:
    """The series of one job, each as its metric's name, its additional labels and its value."""

    conditions: tuple[JobCondition, ...] = ()
    planned: tuple[_Series, ...] = (("job_stragglers", (), 0), ("straggler_budget_remaining", (), 0))
    times: tuple[_Series, ...] = ()
    counts: collections.Counter[tuple[str, tuple[str, ...]]] = field(default_factory=collections.Counter)


class JobMetrics(Collector):
    """Collects the metrics of existing jobs, so that a job's series disappear with it."""

    def __init__(self) -> None:
        self._jobs: dict[Key, JobValues] = {}

    def planned(
        self, key: Key, uid: str, job: BackupSyncJob, plan: Plan, now: float, observed: Observed | None = None
    ) -> None:
        """Update a job's metrics after a reconcile."""
        values = self._jobs.setdefault(key, JobValues())
        observed = observed or Observed()
        values.conditions = plan.status.conditions
        values.planned = (
            *_job_series(uid, job, plan.status, observed),
            *_straggler_series(job, plan, observed, now),
        )
        self.progressed(key, plan.status, now)
        if (assessment := plan.assessment) is None:
            return
        if (remedy := assessment.remedy) is not None and not remedy.dry:
            causes = {verdict.rank: verdict.cause for verdict in assessment.verdicts}
            values.counts["remediations", (remedy.kind, causes.get(remedy.rank) or "unknown")] += 1
        if assessment.fresh:
            values.counts.update(
                ("remediations_suppressed", (v.guard,)) for v in assessment.verdicts if v.guard
            )

    def progressed(self, key: Key, memory: JobStatus, now: float) -> None:
        """Update where a job's time has gone, also between reconciles, which may be minutes apart."""
        if key in self._jobs:
            self._jobs[key].times = tuple(_time_series(memory, now))

    def refused(self, key: Key, reason: reasons.Reason) -> None:
        """Export the condition Accepted=False for a job that cannot run, and keep its other metrics."""
        values = self._jobs.setdefault(key, JobValues())
        others = (condition for condition in values.conditions if condition.type != "Accepted")
        values.conditions = (*others, JobCondition(type="Accepted", status="False", reason=reason))

    def failed(self, key: Key, reason: str) -> None:
        """Count a job's Prometheus query that gave no usable samples."""
        if key in self._jobs:
            self._jobs[key].counts["metrics_query_errors", (reason,)] += 1

    def forget(self, key: Key) -> None:
        """Remove the series of a deleted job."""
        self._jobs.pop(key, None)

    def describe(self) -> Iterable[Metric]:
        """Return all metric families without samples."""
        return self._families()

    def collect(self) -> Iterable[Metric]:
        """Return all metric families with the samples of the current jobs."""
        families = self._families()
        by_name = {family.name.removeprefix("backupsync_"): family for family in families}
        for key, values in sorted(self._jobs.items()):
            for name, labels, value in _series(values):
                by_name[name].add_metric([*key, *labels], value)
        return families

    @staticmethod
    def _families() -> list[GaugeMetricFamily | CounterMetricFamily]:
        def gauge(name: str, text: str, *labels: str) -> GaugeMetricFamily:
            return GaugeMetricFamily(f"backupsync_{name}", text, labels=[*_JOB, *labels])

        def counter(name: str, text: str, *labels: str) -> CounterMetricFamily:
            return CounterMetricFamily(f"backupsync_{name}", text, labels=[*_JOB, *labels])

        return [
            gauge(
                "job_info", "Always 1; the labels describe the job's configuration.",
                "uid", "mode", "workers", "backup_workers", "straggler_mode",
            ),
            gauge(
                "job_condition",
                "Status of each job condition: 1 for the status that the condition has now, otherwise 0.",
                "type", "status",
            ),
            gauge(
                "job_pending_pods",
                "Number of pods that have not started, by what they wait for: `room` means free capacity "
                "in a node, queue or quota, and `other` means anything else.",
                "role", "waits_for",
            ),
            gauge("job_completion_timestamp_seconds", "Unix time at which the job ended."),
            gauge(
                "job_shards",
                "Number of the job's parameter server shards, by state: desired, live, slow, or moving to "
                "a replacement.",
                "state",
            ),
            gauge(
                "job_time_seconds",
                "The job's time since it began to train, by activity: `training`, waiting for "
                "`slow_workers`, or `restarts`. Suspensions and queues are left out.",
                "activity",
            ),
            gauge(
                "job_time_ratio",
                "The fractions of that time as `backupsync status` shows them, which add up to 1: "
                f"{', '.join(f'`{part}`' for part in PARTS)}.",
                "part",
            ),
            gauge(
                "job_hidden_seconds",
                "Capacity that slow workers have lost behind a backup worker, a skipped pass or a smaller "
                "batch, in seconds of the whole job.",
            ),
            gauge("job_stragglers", "Number of workers that are persistently slow."),
            gauge(
                "straggler_info", "Always 1; one series for each worker that is persistently slow.",
                "rank", "rank_node", "cause",
            ),
            gauge(
                "straggler_price_seconds",
                "Under the rule BreakEven, the time that the job's next replacement is taken to cost.",
            ),
            gauge(
                "straggler_missed_saving_seconds",
                "Under the rule BreakEven in the modes Observe and DryRun, the time that Enforce would have "
                "saved so far.",
            ),
            gauge("straggler_score", "A worker's median time per mini-batch relative to its peers.", "rank"),
            gauge(
                "straggler_budget_remaining",
                "Number of straggler restarts and replacements that the job's budget still allows.",
            ),
            counter(
                "remediations",
                "Number of times that a slow worker was restarted or replaced.",
                "action", "reason",
            ),
            counter(
                "remediations_suppressed",
                "Number of straggler checks in which a safety limit prevented a slow worker's restart or "
                "replacement.",
                "guard",
            ),
            counter("metrics_query_errors", "Prometheus queries that returned no samples.", "reason"),
        ]  # fmt: skip


def _job_series(uid: str, job: BackupSyncJob, memory: JobStatus, observed: Observed) -> Iterator[_Series]:
    aggregation = job.spec.aggregation
    counts = (str(aggregation.workers), str(aggregation.backup_workers))
    yield "job_info", (uid, str(aggregation.mode), *counts, str(job.spec.stragglers.mode)), 1.0
    pending = collections.Counter(_pending(observed))
    if memory.quota_wait is not None:  # also between its tries, when nothing is being rejected
        pending["worker", "room"] = len(memory.members)
    for labels, count in sorted(pending.items()):
        yield "job_pending_pods", labels, count
    if memory.completion_time is not None:
        yield "job_completion_timestamp_seconds", (), memory.completion_time
    if aggregation.shard_replicas:
        live = live_shards(memory)
        yield "job_shards", ("desired",), aggregation.shard_replicas if memory.active else 0
        yield "job_shards", ("live",), len(live)
        yield "job_shards", ("slow",), sum(shard.slow for shard in live)
        yield "job_shards", ("moving",), sum(shard.candidate for shard in memory.shards)


def _straggler_series(job: BackupSyncJob, plan: Plan, observed: Observed, now: float) -> Iterator[_Series]:
    verdicts = plan.assessment.verdicts if plan.assessment is not None else ()
    causes = {verdict.rank: verdict.cause for verdict in verdicts}
    nodes = {replica.id: replica.node for replica in observed.replicas}
    rank_nodes = {m.rank: nodes.get(m.id, "") for m in plan.status.members if not m.candidate}
    ranks = straggler_ranks(plan.status)
    yield "job_stragglers", (), len(ranks)
    for rank in ranks:
        yield "straggler_info", (str(rank), rank_nodes.get(rank, ""), causes.get(rank, "")), 1.0
    rule = applied_rule(plan.status, job.spec.stragglers.mode)
    if rule is not None and rule.price_seconds is not None:
        yield "straggler_price_seconds", (), rule.price_seconds
    if rule is not None and rule.missed_saving_seconds is not None:
        yield "straggler_missed_saving_seconds", (), rule.missed_saving_seconds
    yield "straggler_budget_remaining", (), remaining_budget(job.spec.stragglers, plan.status.stragglers, now)
    for verdict in verdicts:
        if verdict.ratio is not None:
            yield "straggler_score", (str(verdict.rank),), verdict.ratio


def _time_series(memory: JobStatus, now: float) -> Iterator[_Series]:
    if (time := job_time(memory, now)) is None:
        return
    yield "job_time_seconds", ("training",), time.training_seconds
    yield "job_time_seconds", ("slow_workers",), time.slow_worker_seconds
    yield "job_time_seconds", ("restarts",), time.restart_seconds
    yield "job_hidden_seconds", (), time.hidden_seconds
    for part, share in time.shares(memory.progress.time_breakdown if memory.progress else None).items():
        yield "job_time_ratio", (part,), share


def _pending(observed: Observed) -> Iterator[tuple[Role, WaitsFor]]:
    for replica in observed.replicas:
        if replica.phase == "Pending" and not replica.stopping:
            yield replica.id.role, "room" if replica.reason in _NO_CAPACITY else "other"
    for refusal in observed.rejections:
        if refusal.replica is not None:
            yield refusal.replica.role, "room" if refusal.quota is not None else "other"


def _series(values: JobValues) -> Iterator[_Series]:
    for condition in values.conditions:
        for status in STATUSES:
            yield "job_condition", (condition.type, status), float(condition.status == status)
    yield from values.planned
    yield from values.times
    for (name, labels), count in sorted(values.counts.items()):
        yield name, labels, count


class OperatorMetrics:
    """The metrics of one operator, in their own registry so that one process can run several operators."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        ours: dict[str, Any] = {"registry": self.registry, "namespace": "backupsync_operator"}
        text = "Duration of a reconcile, by outcome (ok, error, bug)."
        self.reconciles = Histogram("reconcile_seconds", text, ["outcome"], buckets=_BUCKETS, **ours)
        text = "Reconciles that started while another one of the same job was running; should always be 0."
        self.overlaps = Counter("overlapping_reconciles", text, **ours)
        text = "Requests to the API server, by verb, resource and HTTP status code (none: no response)."
        self.requests = Counter("api_requests", text, ["verb", "resource", "code"], **ours)
        text = "Number of Kubernetes objects that the operator's watches have received."
        self.events = Counter("watch_events", text, ["resource"], **ours)
        text = "Unix time at which the operator's watches last received an object, by resource."
        self.last_event = Gauge("watch_last_event_timestamp_seconds", text, ["resource"], **ours)
        text = "Duration of a Prometheus query, including failed queries."
        name = "backupsync_metrics_query_duration_seconds"
        self.query_seconds = Histogram(name, text, buckets=_BUCKETS, registry=self.registry)
        self.each_job = JobMetrics()
        self.registry.register(self.each_job)
        self.jobs = Gauge("jobs", "Number of jobs by state.", ["state"], **ours)
        self._depth = Gauge("queue_depth", "Number of jobs waiting in the workqueue.", **ours)
        text = "Time that the oldest job has spent waiting in the workqueue or being reconciled."
        self._oldest = Gauge("queue_oldest_seconds", text, **ours)
        self._active = Gauge("active", "1 while this operator is the leader (holds the Lease).", **ours)
        self._term = Gauge(
            "term",
            "Leader election term of this operator, which grows with each new leader; 0 while it is not "
            "the leader.",
            **ours,
        )
        self._states: dict[Key, str] = {}
        for outcome in ("ok", "error", "bug"):
            self.reconciles.labels(outcome)

    def watch(
        self, *, depth: Callable[[], float], oldest: Callable[[], float], term: Callable[[], float]
    ) -> None:
        """Set the callbacks for the workqueue's depth, its oldest item's age in seconds, and the term."""
        self._depth.set_function(depth)
        self._oldest.set_function(oldest)
        self._term.set_function(term)
        self._active.set_function(lambda: float(term() > 0))

    def count_request(self, verb: str, resource: str, code: str) -> None:
        """Count a request to the API server; `code` is its HTTP status, or `none` without a response."""
        self.requests.labels(verb, resource, code).inc()

    def count_event(self, resource: str) -> None:
        """Count a Kubernetes object that an informer has listed or seen change, and record the time."""
        self.events.labels(resource).inc()
        self.last_event.labels(resource).set_to_current_time()

    def state(self, key: Key, state: str | None) -> None:
        """Record a job's phase in the gauge of jobs by state; None means that the job was deleted."""
        before = self._states.pop(key, None)
        if before is not None:
            self.jobs.labels(before).dec()
        if state is not None:
            self._states[key] = state
            self.jobs.labels(state).inc()

    def exposition(self) -> bytes:
        """Return all metrics in the Prometheus text format."""
        return generate_latest(self.registry)
