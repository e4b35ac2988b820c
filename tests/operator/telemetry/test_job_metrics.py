"""Per-job metrics exist while the job does, and count each occurrence once."""

from typing import Any, get_args

import pytest
from kubernetes_fakes.pod_rendering import resource
from monitoring.operator_metrics import metric_sum
from msgspec import structs

from backupsync import reasons
from backupsync.planner.lifecycle.types.actions import Plan
from backupsync.planner.lifecycle.types.observed import Observed, Rejection, Replica, ReplicaId
from backupsync.planner.lifecycle.types.status import JobCondition, JobStatus, MemberIntent, RuleChoice
from backupsync.planner.lifecycle.types.time_account import TimeAccount
from backupsync.planner.stragglers.types import (
    Assessment,
    BreakEvenHistory,
    RankRecord,
    Remediation,
    RemediationRecord,
    StragglerHistory,
    WorkerHealth,
)
from backupsync.spec import StragglerRule
from backupsync_operator.controller.job_spec import job_of
from backupsync_operator.k8s.kinds import Key
from backupsync_operator.telemetry.metrics import Activity, OperatorMetrics

KEY, NOW = Key("lab", "digits"), 1_800_000_000.0
RULE = {"mode": "Enforce", "minimumPeers": 2, "budget": {"perRank": 2, "perJob": 5}}
JOB = job_of(resource({"stragglers": RULE}))
SLOW = WorkerHealth(
    rank=2, attempt=1, state="Straggler", ratio=3.5, cause="compute", reason="slow", guard="Cooldown"
)
HEALTHY = WorkerHealth(rank=0, attempt=1, state="Healthy", ratio=1.0, reason="as fast as its peers")
NEW = WorkerHealth(rank=1, attempt=2, state="WarmingUp", reason="began anew", guard="WarmUp")
FOUND = Assessment(verdicts=(HEALTHY, NEW, SLOW), history=StragglerHistory(), fresh=True)
STATUS = JobStatus(
    conditions=(JobCondition(type="MetricsAvailable", status="Unknown", reason="MetricsStale"),),
    members=tuple(MemberIntent(rank=rank, attempt=1) for rank in range(3)),
    stragglers=StragglerHistory(
        ranks=(RankRecord(rank=2, attempt=1, straggler=True),),
        steps=tuple(
            RemediationRecord(kind="Restart", rank=2, attempt=1, at=NOW - age) for age in (60.0, 90_000.0)
        ),
    ),
)


@pytest.fixture
def metrics() -> OperatorMetrics:
    return OperatorMetrics()


def planned(metrics: OperatorMetrics, assessment: Assessment | None = FOUND, key: Key = KEY) -> None:
    new_plan = Plan(actions=(), status=STATUS, assessment=assessment)
    metrics.each_job.planned(key, "u-1", JOB, new_plan, NOW)


def read(metrics: OperatorMetrics, name: str, **labels: str) -> float:
    return metric_sum(metrics, name, {"namespace": "lab", "job_name": "digits", **labels})


def names(metrics: OperatorMetrics) -> set[str]:
    return {line.split("{")[0] for line in metrics.exposition().decode().splitlines() if "digits" in line}


def test_metrics_show_the_configuration_and_conditions_of_a_job(metrics: OperatorMetrics) -> None:
    planned(metrics)
    asked = {"uid": "u-1", "mode": "BackupSync", "workers": "2", "backup_workers": "1"}
    assert read(metrics, "backupsync_job_info", **asked, straggler_mode="Enforce") == 1
    reported = {
        s: read(metrics, "backupsync_job_condition", type="MetricsAvailable", status=s)
        for s in ("True", "Unknown")
    }
    assert reported == {"True": 0, "Unknown": 1}
    assert read(metrics, "backupsync_job_stragglers") == 1
    assert read(metrics, "backupsync_straggler_score", rank="2") == 3.5
    assert read(metrics, "backupsync_straggler_budget_remaining") == 4, "one step is older than the period"
    assert (
        'backupsync_straggler_score{job_name="digits",namespace="lab",rank="1"}'
        not in metrics.exposition().decode()
    )


def test_a_straggler_is_named_with_its_node_and_cause(metrics: OperatorMetrics) -> None:
    seen = Observed(replicas=(Replica(id=ReplicaId("worker", 2, 1), phase="Running", node="node-b"),))
    metrics.each_job.planned(KEY, "u-1", JOB, Plan(actions=(), status=STATUS, assessment=FOUND), NOW, seen)
    assert read(metrics, "backupsync_straggler_info") == 1
    assert read(metrics, "backupsync_straggler_info", rank="2", rank_node="node-b", cause="compute") == 1


@pytest.mark.parametrize(
    ("rule", "mode", "price", "saving"),
    [("BreakEven", "Observe", 40, 75), ("BreakEven", "Enforce", 40, 0), ("Threshold", "Observe", 0, 0)],
)
def test_only_break_even_has_a_price_and_enforce_misses_no_saving(
    metrics: OperatorMetrics, rule: str, mode: str, price: float, saving: float
) -> None:
    status = JobStatus(
        straggler_rule=RuleChoice(rule=StragglerRule(rule), reason="the test selects it"),
        stragglers=StragglerHistory(break_even=BreakEvenHistory(price=40.0, missed_saving=75.0)),
    )
    job = job_of(resource({"stragglers": {"mode": mode}}))
    metrics.each_job.planned(KEY, "u-1", job, Plan(actions=(), status=status), NOW)
    assert read(metrics, "backupsync_straggler_price_seconds") == price
    assert read(metrics, "backupsync_straggler_missed_saving_seconds") == saving


def test_a_window_counts_once_however_often_it_is_reconciled(metrics: OperatorMetrics) -> None:
    planned(metrics)
    for _ in range(3):
        planned(metrics, structs.replace(FOUND, fresh=False))
    assert read(metrics, "backupsync_remediations_suppressed_total", guard="Cooldown") == 1
    assert read(metrics, "backupsync_remediations_suppressed_total", guard="WarmUp") == 1
    planned(metrics)
    assert read(metrics, "backupsync_remediations_suppressed_total", guard="Cooldown") == 2


@pytest.mark.parametrize(("dry", "count"), [(False, 1), (True, 0)])
def test_a_remediation_counts_by_action_and_cause_unless_it_is_a_dry_run(
    metrics: OperatorMetrics, dry: bool, count: int
) -> None:
    remediation = Remediation(
        kind="Surge", rank=2, attempt=1, reason="a long story, not for a label", dry=dry
    )
    planned(metrics, structs.replace(FOUND, remedy=remediation))
    assert read(metrics, "backupsync_remediations_total", action="Surge", reason="compute") == count


def test_a_job_without_straggler_detection_has_no_stragglers_and_no_scores(metrics: OperatorMetrics) -> None:
    planned(metrics)
    suspended = structs.replace(STATUS, phase="Suspended", members=())
    metrics.each_job.planned(KEY, "u-1", JOB, Plan(actions=(), status=suspended), NOW)
    assert read(metrics, "backupsync_job_stragglers") == 0
    assert "backupsync_straggler_score" not in names(metrics)
    assert read(metrics, "backupsync_remediations_suppressed_total", guard="Cooldown") == 1, "counters stay"


def test_all_series_of_a_job_are_removed_with_it(metrics: OperatorMetrics) -> None:
    planned(metrics)
    planned(metrics, key=Key("lab", "other"))
    metrics.each_job.failed(KEY, "PrometheusTimeout")
    assert read(metrics, "backupsync_metrics_query_errors_total", reason="PrometheusTimeout") == 1
    assert len(names(metrics)) == 8
    metrics.each_job.forget(KEY)
    metrics.each_job.failed(KEY, "PrometheusTimeout")
    assert names(metrics) == set()
    assert 'job_name="other"' in metrics.exposition().decode()


def test_pending_pods_are_labelled_by_what_they_wait_for(metrics: OperatorMetrics) -> None:
    def pending(rank: int, reason: str) -> Replica:
        return Replica(id=ReplicaId("worker", rank, 1), phase="Pending", reason=reason)

    quota = 'pods "digits-aggregator-1" is forbidden: exceeded quota: small'
    seen = Observed(
        replicas=(
            pending(0, "Unschedulable"),
            pending(1, "SchedulingGated"),
            pending(2, "ImagePullBackOff"),
            structs.replace(pending(3, ""), phase="Running"),
        ),
        rejections=(Rejection(replica=ReplicaId("aggregator", 0, 1), reason="Forbidden", message=quota),),
    )
    metrics.each_job.planned(KEY, "u-1", JOB, Plan(actions=(), status=STATUS), NOW, seen)
    reported = {
        (role, what): read(metrics, "backupsync_job_pending_pods", role=role, waits_for=what)
        for role in ("aggregator", "worker")
        for what in ("room", "other")
    }
    assert reported == {
        ("aggregator", "room"): 1,
        ("aggregator", "other"): 0,
        ("worker", "room"): 2,
        ("worker", "other"): 1,
    }
    planned(metrics)
    assert "backupsync_job_pending_pods" not in names(metrics), "they have started"


def test_a_finished_job_exports_its_completion_time(metrics: OperatorMetrics) -> None:
    planned(metrics)
    assert "backupsync_job_completion_timestamp_seconds" not in names(metrics)
    ended = structs.replace(STATUS, phase="Failed", completion_time=NOW)
    metrics.each_job.planned(KEY, "u-1", JOB, Plan(actions=(), status=ended), NOW + 60)
    assert read(metrics, "backupsync_job_completion_timestamp_seconds") == NOW


def test_the_time_of_a_job_grows_between_its_plans(metrics: OperatorMetrics) -> None:
    account = TimeAccount(activity="Restarting", since=NOW, running_seconds=90.0, slow_worker_seconds=20.0)
    status = structs.replace(STATUS, time=account)
    metrics.each_job.planned(KEY, "u-1", JOB, Plan(actions=(), status=status), NOW)
    metrics.each_job.progressed(KEY, status, NOW + 30)
    times = [read(metrics, "backupsync_job_time_seconds", activity=name) for name in get_args(Activity)]
    assert times == [70, 20, 30]
    parts = ("computing", "slow_workers", "restarts")
    assert [120 * read(metrics, "backupsync_job_time_ratio", part=part) for part in parts] == pytest.approx(
        times
    )


def test_a_rejected_job_has_metrics_too(metrics: OperatorMetrics) -> None:
    metrics.each_job.refused(KEY, reasons.INVALID_SPEC)
    assert read(metrics, "backupsync_job_condition", type="Accepted", status="False") == 1
    planned(metrics)
    metrics.each_job.refused(KEY, reasons.INVALID_SPEC)
    assert read(metrics, "backupsync_job_condition", type="Accepted", status="False") == 1
    assert read(metrics, "backupsync_job_condition", type="MetricsAvailable", status="Unknown") == 1


def test_metric_families_exist_before_any_job_does(metrics: OperatorMetrics) -> None:
    reported: list[Any] = list(metrics.each_job.describe())
    assert all(family.name.startswith("backupsync_") and family.documentation for family in reported)
    assert {family.name for family in reported} == {family.name for family in metrics.each_job.collect()}
