"""The Prometheus metrics of the operator and of each job."""

import collections
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

from backupsync import reasons
from backupsync.analysis.waiting.time_shares import PARTS
from backupsync.analysis.waiting.totals import TimeBreakdown
from backupsync.planner.kube.job_status import job_time, live_shards
from backupsync.planner.lifecycle.state.descriptions import applied_rule, straggler_ranks
from backupsync.planner.lifecycle.types.actions import Plan
from backupsync.planner.lifecycle.types.observed import Observed, Role
from backupsync.planner.lifecycle.types.status import JobCondition, JobStatus
from backupsync.planner.stragglers.remediation_history import remaining_budget
from backupsync.protocol.status_fields import AppliedRule, JobTime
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
    """The metric values of one job."""

    info: tuple[str, ...] = ()
    conditions: tuple[JobCondition, ...] = ()
    pending: collections.Counter[tuple[Role, WaitsFor]] = field(default_factory=collections.Counter)
    ended: float | None = None
    """The Unix time at which the job ended; None until then."""
    shards: dict[str, int] = field(default_factory=dict)
    """The number of shards that are `desired`, `live`, `slow` or `moving`; empty without shards."""
    time: JobTime | None = None
    breakdown: TimeBreakdown | None = None
    rule: AppliedRule | None = None
    stragglers: tuple[tuple[str, str, str], ...] = ()
    """The rank, node and cause of each straggler."""
    scores: dict[int, float] = field(default_factory=dict)
    budget: int = 0
    remediations: collections.Counter[tuple[str, str]] = field(default_factory=collections.Counter)
    """How often slow workers were restarted or replaced, or that was cancelled, by action and cause."""
    suppressed: collections.Counter[str] = field(default_factory=collections.Counter)
    """How often a remedy was blocked, by the name of the check, such as `Cooldown`."""
    errors: collections.Counter[str] = field(default_factory=collections.Counter)
    """The number of Prometheus queries for the job that gave no usable samples, by reason."""


class JobMetrics(Collector):
    """Collects the metrics of existing jobs, so that a job's series disappear with it."""

    def __init__(self) -> None:
        self._jobs: dict[Key, JobValues] = {}

    def planned(
        self, key: Key, uid: str, job: BackupSyncJob, plan: Plan, now: float, observed: Observed | None = None
    ) -> None:
        """Update a job's metrics after a reconcile."""
        values = self._jobs.setdefault(key, JobValues())
        aggregation = job.spec.aggregation
        stragglers = job.spec.stragglers
        counts = (str(aggregation.workers), str(aggregation.backup_workers))
        values.info = (uid, str(aggregation.mode), *counts, str(stragglers.mode))
        values.conditions = plan.status.conditions
        values.budget = remaining_budget(stragglers, plan.status.stragglers, now)
        values.ended = plan.status.completion_time
        values.pending = (
            collections.Counter(_pending(observed)) if observed is not None else collections.Counter()
        )
        if plan.status.quota_wait is not None:  # also between its tries, when nothing is being rejected
            values.pending["worker", "room"] = len(plan.status.members)
        values.shards = _shard_counts(aggregation.shard_replicas, plan.status)
        self.progressed(key, plan.status, now)
        values.rule = applied_rule(plan.status, stragglers.mode)
        values.stragglers = tuple(_stragglers(plan, observed))
        self._record_assessment(values, plan)

    def progressed(self, key: Key, memory: JobStatus, now: float) -> None:
        """Update where a job's time has gone, also between reconciles, which may be minutes apart."""
        if key in self._jobs:
            self._jobs[key].time = job_time(memory, now)
            self._jobs[key].breakdown = memory.progress.time_breakdown if memory.progress else None

    def refused(self, key: Key, reason: reasons.Reason) -> None:
        """Export the condition Accepted=False for a job that cannot run, and keep its other metrics."""
        values = self._jobs.setdefault(key, JobValues())
        others = (condition for condition in values.conditions if condition.type != "Accepted")
        values.conditions = (*others, JobCondition(type="Accepted", status="False", reason=reason))

    def failed(self, key: Key, reason: str) -> None:
        """Count a job's Prometheus query that gave no usable samples."""
        if key in self._jobs:
            self._jobs[key].errors[reason] += 1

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
    def _record_assessment(values: JobValues, plan: Plan) -> None:
        assessment = plan.assessment
        verdicts = assessment.verdicts if assessment is not None else ()
        values.scores = {v.rank: v.ratio for v in verdicts if v.ratio is not None}
        if assessment is None:
            return
        if assessment.remedy is not None and not assessment.remedy.dry:
            slow = next((v for v in verdicts if v.rank == assessment.remedy.rank), None)
            cause = slow.cause if slow is not None and slow.cause else "unknown"
            values.remediations[assessment.remedy.kind, cause] += 1
        if assessment.fresh:
            values.suppressed.update(verdict.guard for verdict in verdicts if verdict.guard)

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


def _shard_counts(desired: int, memory: JobStatus) -> dict[str, int]:
    if not desired:
        return {}
    live = live_shards(memory)
    return {
        "desired": desired if memory.active else 0,
        "live": len(live),
        "slow": sum(shard.slow for shard in live),
        "moving": sum(shard.candidate for shard in memory.shards),
    }


def _stragglers(plan: Plan, observed: Observed | None) -> Iterator[tuple[str, str, str]]:
    """Yield the rank, node and cause of each worker that is persistently slow."""
    verdicts = plan.assessment.verdicts if plan.assessment is not None else ()
    causes = {verdict.rank: verdict.cause for verdict in verdicts}
    replicas = observed.replicas if observed is not None else ()
    nodes = {replica.id: replica.node for replica in replicas}
    current = {member.rank: member.id for member in plan.status.members if not member.candidate}
    for rank in straggler_ranks(plan.status):
        node = nodes.get(current[rank], "") if rank in current else ""
        yield str(rank), node, causes.get(rank, "")


def _pending(observed: Observed) -> Iterator[tuple[Role, WaitsFor]]:
    for replica in observed.replicas:
        if replica.phase == "Pending" and not replica.stopping:
            yield replica.id.role, "room" if replica.reason in _NO_CAPACITY else "other"
    for refusal in observed.rejections:
        if refusal.replica is not None:
            yield refusal.replica.role, "room" if refusal.quota is not None else "other"


def _series(values: JobValues) -> Iterator[_Series]:
    """Yield the metric name, additional labels and value of each series of a job."""
    if values.info:
        yield "job_info", values.info, 1.0
    for condition in values.conditions:
        for status in STATUSES:
            yield "job_condition", (condition.type, status), float(condition.status == status)
    for (role, waits_for), count in sorted(values.pending.items()):
        yield "job_pending_pods", (role, waits_for), count
    if values.ended is not None:
        yield "job_completion_timestamp_seconds", (), values.ended
    for state, count in values.shards.items():
        yield "job_shards", (state,), count
    if values.time is not None:
        yield "job_time_seconds", ("training",), values.time.training_seconds
        yield "job_time_seconds", ("slow_workers",), values.time.slow_worker_seconds
        yield "job_time_seconds", ("restarts",), values.time.restart_seconds
        yield "job_hidden_seconds", (), values.time.hidden_seconds
        for part, share in values.time.shares(values.breakdown).items():
            yield "job_time_ratio", (part,), share
    yield from _straggler_series(values)


def _straggler_series(values: JobValues) -> Iterator[_Series]:
    yield "job_stragglers", (), len(values.stragglers)
    for labels in values.stragglers:
        yield "straggler_info", labels, 1.0
    if values.rule is not None and values.rule.price_seconds is not None:
        yield "straggler_price_seconds", (), values.rule.price_seconds
    if values.rule is not None and values.rule.missed_saving_seconds is not None:
        yield "straggler_missed_saving_seconds", (), values.rule.missed_saving_seconds
    yield "straggler_budget_remaining", (), values.budget
    for rank, score in sorted(values.scores.items()):
        yield "straggler_score", (str(rank),), score
    for (action, cause), count in sorted(values.remediations.items()):
        yield "remediations", (action, cause), count
    for guard, count in sorted(values.suppressed.items()):
        yield "remediations_suppressed", (guard,), count
    for reason, count in sorted(values.errors.items()):
        yield "metrics_query_errors", (reason,), count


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
        self.events = Counter(
            "watch_events",
            "Number of Kubernetes objects that the operator's watches have received.",
            ["resource"],
            **ours,
        )
        text = "Unix time at which the operator's watches last received an object, by resource."
        self.last_event = Gauge("watch_last_event_timestamp_seconds", text, ["resource"], **ours)
        self.query_seconds = Histogram(
            "backupsync_metrics_query_duration_seconds",
            "Duration of a Prometheus query, including failed queries.",
            buckets=_BUCKETS,
            registry=self.registry,
        )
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

    def read(self, name: str, labels: Mapping[str, str] | None = None) -> float:
        """Sum of the samples of `name` that carry `labels`."""
        wanted = (labels or {}).items()
        samples = (sample for family in self.registry.collect() for sample in family.samples)
        return float(sum(s.value for s in samples if s.name == name and wanted <= s.labels.items()))
