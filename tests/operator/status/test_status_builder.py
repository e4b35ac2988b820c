"""The status of a custom resource: the serialized planner state and the user-facing fields."""

import json
import math
from typing import Any

import msgspec
import pytest
from documents import merged
from hypothesis import given, settings
from hypothesis import strategies as st
from kubernetes_fakes.pod_rendering import context_of
from msgspec import structs

from backupsync.analysis.waiting.totals import Finding, TimeBreakdown
from backupsync.planner.kube.job_status import time_of
from backupsync.planner.lifecycle import must_persist, plan, strip_metrics
from backupsync.planner.lifecycle.state.plan_builder import with_condition
from backupsync.planner.lifecycle.types.observed import Observed, Replica, ReplicaId
from backupsync.planner.lifecycle.types.quota_order import QuotaWait
from backupsync.planner.lifecycle.types.status import (
    AggregatorIntent,
    AggregatorMove,
    CrashNode,
    DefaultShards,
    Downtime,
    GroupCrash,
    JobCondition,
    JobStatus,
    MemberIntent,
    Migration,
    RankHistory,
    Relocation,
    Replacement,
    RestartIntent,
    ScriptWait,
    ShardIntent,
    SlowAggregatorState,
    StartTimer,
    VolumeHolder,
    WorkerGroup,
)
from backupsync.planner.lifecycle.types.time_account import TimeAccount
from backupsync.planner.stragglers.samples import Samples, WorkerSample
from backupsync.planner.stragglers.types import (
    BreakEvenHistory,
    FollowUp,
    NodeSuspicion,
    ProgressMark,
    RankRecord,
    RemediationRecord,
    RoomWait,
    StragglerHistory,
)
from backupsync.protocol.control_api import (
    AggregatorStatus,
    AggregatorTiming,
    Desired,
    DesiredMember,
    MemberStatus,
)
from backupsync.protocol.status_fields import Hang, Progress
from backupsync.reasons import Remark
from backupsync_operator.render import Images
from backupsync_operator.status.builder import (
    StatusInputs,
    decisions_of,
    memory_of,
    merge_patch,
    status_of,
)

NOW = 1_800_000_000.0
JOB = context_of().job
IMAGES = Images(worker="w", aggregator="a")


def view(
    replicas: tuple[Replica, ...] = (), explanation: tuple[str, ...] = (), ready: bool = True
) -> StatusInputs:
    return StatusInputs(JOB, 4, replicas, IMAGES, "0.1.0", explanation, ready)


def status(memory: JobStatus, **more: Any) -> dict[str, Any]:
    built = status_of(memory, view(**more), None, NOW)
    json.dumps(built, allow_nan=False)
    return built


COUNT = st.integers(0, 2**40)
TIME = st.floats(0, 4e9)
TEXT = st.text(max_size=12)
FLOAT = st.floats(allow_nan=False, allow_infinity=False)
MEMBERS = st.builds(
    MemberStatus,
    rank=COUNT,
    attempt=COUNT,
    start=COUNT,
    state=st.sampled_from(["Live", "Lost"]),
    phase=st.just(""),
)
ANSWERS = st.builds(
    AggregatorStatus,
    job=TEXT,
    uid=TEXT,
    epoch=COUNT,
    phase=st.sampled_from(["Joining", "Training", "Succeeded"]),
    applied=st.tuples(COUNT, COUNT),
    iteration=COUNT,
    rate=FLOAT,
    loss=st.none() | FLOAT,
    evaluation=st.dictionaries(TEXT, FLOAT, max_size=3),
    members=st.lists(MEMBERS, max_size=3).map(tuple),
)
DESIRED = st.builds(
    Desired,
    term=COUNT,
    generation=COUNT,
    members=st.lists(
        st.builds(DesiredMember, rank=COUNT, attempt=COUNT, candidate=st.booleans()), max_size=3
    ).map(tuple),
    workers=COUNT,
    backup_workers=COUNT,
    suspend=st.booleans(),
    restart=st.lists(st.tuples(COUNT, COUNT), max_size=2).map(tuple),
)


def some(kind: Any, **fields: Any) -> Any:
    """Return a strategy for `kind` that draws every field not given from its type."""
    drawn = {}
    for field in structs.fields(kind):
        drawn[field.name] = fields[field.name] if field.name in fields else st.from_type(field.type)
    return st.builds(kind, **drawn)


def times_of(kind: Any) -> dict[str, Any]:
    """Times for every field of `kind` that holds one."""
    return {
        field.name: st.none() | TIME if field.default is None else TIME
        for field in structs.fields(kind)
        if field.name.endswith(("_time", "_at", "_since", "_seconds"))
    }


def is_finite(value: Any) -> bool:
    """A float that is drawn from its type may be infinite or NaN, which no clock or measurement gives."""
    if isinstance(value, msgspec.Struct):
        return is_finite(structs.astuple(value))
    if isinstance(value, tuple | list):
        return all(map(is_finite, value))
    return not isinstance(value, float) or math.isfinite(value)


def in_order(conditions: list[JobCondition]) -> tuple[JobCondition, ...]:
    """Keep one condition of each type, in the planner's order."""
    built: tuple[JobCondition, ...] = ()
    for condition in conditions:
        built = with_condition(built, condition, condition.last_transition_time)
    return built


STEPS = some(RemediationRecord, at=TIME, progressed_after=TIME)
MARKS = st.none() | some(ProgressMark, at=TIME, examples=TIME)
FOLLOW_UPS = some(FollowUp, at=TIME, slowdown=TIME, examples_per_second=TIME, arrived=MARKS, warm=MARKS)
HISTORIES = some(
    StragglerHistory,
    ranks=st.lists(some(RankRecord, peers=TIME), max_size=3).map(tuple),
    steps=st.lists(STEPS, max_size=2).map(tuple),
    under_way=st.none() | STEPS,
    nodes=st.lists(some(NodeSuspicion, weight=TIME, at=TIME, slowdown=TIME), max_size=2).map(tuple),
    baseline=TIME,
    break_even=some(
        BreakEvenHistory,
        price=TIME,
        failures=st.lists(TIME, max_size=2).map(tuple),
        follow_ups=st.lists(FOLLOW_UPS, max_size=2).map(tuple),
        slow_since=MARKS,
        missed_saving=TIME,
        room_wait=some(RoomWait, **times_of(RoomWait)),
    ),
)
CONDITIONS = st.lists(some(JobCondition, last_transition_time=TIME), max_size=3, unique_by=lambda c: c.type)
TIMINGS = some(AggregatorTiming, **times_of(AggregatorTiming))
NEW_POD = MemberIntent(rank=1, attempt=3, candidate=True, supervised=True)
MEMORIES = some(
    JobStatus,
    stragglers=HISTORIES,
    start_timer=some(StartTimer, seconds=TIME, since=st.none() | TIME, **times_of(StartTimer)),
    time=some(TimeAccount, since=TIME, rate=TIME, **times_of(TimeAccount)),
    conditions=CONDITIONS.map(in_order),
    members=st.lists(some(MemberIntent, **times_of(MemberIntent)), max_size=3).map(tuple),
    ranks=st.lists(some(RankHistory, **times_of(RankHistory)), max_size=3).map(tuple),
    shards=st.lists(some(ShardIntent, **times_of(ShardIntent)), max_size=2).map(tuple),
    shard_histories=st.lists(some(RankHistory, **times_of(RankHistory)), max_size=2).map(tuple),
    slow_shard_moves=st.lists(st.tuples(COUNT, TIME), max_size=2).map(tuple),
    slow_aggregator=some(
        SlowAggregatorState,
        reported=st.none() | TIMINGS,
        move=st.none() | some(AggregatorMove, timing=TIMINGS),
        moved_at=st.lists(TIME, max_size=2).map(tuple),
    ),
    restarts=st.lists(some(RestartIntent), max_size=2).map(tuple),
    moves=st.lists(some(Migration, at=TIME, **times_of(Migration)), max_size=2).map(tuple),
    relocation=st.none() | some(Relocation, since=TIME),
    crash_nodes=st.lists(some(CrashNode, at=TIME, **times_of(CrashNode)), max_size=2).map(tuple),
    volume_holder=st.none() | some(VolumeHolder, since=TIME),
    quota_wait=st.none() | some(QuotaWait, since=TIME, **times_of(QuotaWait)),
    scripts=st.none() | some(ScriptWait, since=TIME, **times_of(ScriptWait)),
    aggregator=some(AggregatorIntent, history=st.builds(RankHistory, rank=st.just(0), retry_at=TIME)),
    group=some(
        WorkerGroup,
        replacement=st.none() | some(Replacement, since=TIME, pods=st.just((NEW_POD,))),
        downtime=st.none() | some(Downtime, since=TIME),
        refund_from=st.none() | TIME,
        **times_of(WorkerGroup),
    ),
    desired=st.none() | DESIRED,
    progress=st.none() | ANSWERS,
    pending_told=st.lists(TEXT, max_size=2).map(tuple),
    default_shards=some(DefaultShards, **times_of(DefaultShards)),
    **times_of(JobStatus),
).filter(is_finite)


@settings(max_examples=60, deadline=None)
@given(memory=MEMORIES)
def test_the_memory_round_trips(memory: JobStatus) -> None:
    kept = json.loads(json.dumps(status_of(memory, view(), None, NOW), allow_nan=False))
    assert memory_of(kept) == memory


@settings(max_examples=25, deadline=None)
@given(memory=MEMORIES)
def test_whole_seconds_may_come_back_as_integers(memory: JobStatus) -> None:
    text = json.dumps(status_of(memory, view(), None, NOW)["memory"])
    as_go_writes_it = json.loads(
        text, parse_float=lambda s: int(float(s)) if float(s).is_integer() else float(s)
    )
    assert memory_of({"memory": as_go_writes_it}) == memory


def test_a_missing_memory_is_empty():
    assert memory_of(None) == memory_of({}) == memory_of({"memory": None}) == JobStatus()


def test_a_memory_from_before_straggler_detection_is_readable():
    kept = status(JobStatus(phase="Running", members=(MemberIntent(rank=0, attempt=3),)))["memory"]
    assert "stragglers" not in kept, "defaults are omitted"
    assert memory_of({"memory": kept}).stragglers == StragglerHistory()
    assert memory_of({"memory": kept}).members[0].avoid == ()


def test_fields_of_a_later_operator_are_ignored():
    memory = JobStatus(
        desired=Desired(term=1, generation=2, members=(DesiredMember(0, 1),), workers=1, backup_workers=0)
    )
    kept = status(memory)["memory"]
    kept["tomorrow"] = kept["desired"]["tomorrow"] = kept["desired"]["members"][0]["tomorrow"] = {"x": 1}
    assert memory_of({"memory": kept}) == memory


@pytest.mark.parametrize(
    "kept",
    [
        {"phase": "Nonsense"},
        {"members": 3},
        {"desired": {"term": "x"}},
        {"desired": {"members": 5}},
        {"desired": {"members": ["worker-0"]}},
        "Running",
        7,
        [["phase", "Running"]],
    ],
)
def test_a_malformed_memory_is_rejected(kept):
    with pytest.raises(msgspec.ValidationError):
        memory_of({"memory": kept})


def test_non_finite_numbers_are_omitted():
    answer = AggregatorStatus(
        job="d",
        uid="u",
        epoch=1,
        phase="Training",
        loss=math.nan,
        rate=math.inf,
        evaluation={"a": math.nan, "b": 1.0},
    )
    built = status(JobStatus(progress=answer))
    assert "loss" not in built["progress"]
    assert "rate" not in built["progress"]
    assert built["progress"]["evaluation"] == {"b": 1.0}
    assert memory_of(built).progress == structs.replace(answer, loss=None, rate=0.0, evaluation={"b": 1.0})


def big(workers: int) -> dict[str, Any]:
    aggregation = {"workers": workers, "backupWorkers": 0}
    job = context_of({"aggregation": aggregation, "stragglers": {"rule": "Threshold"}}).job
    first = plan(job, Observed(uses_pods=True, durable=True), JobStatus(), NOW)
    members = tuple(
        MemberStatus(
            rank=r,
            attempt=1,
            start=0,
            state="Live",
            phase="compute",
            accepted=10**6,
            commits=10**6,
            busy_p50_seconds=0.123456,
        )
        for r in range(workers)
    )
    ids = (ReplicaId("aggregator", 0, 1), *(ReplicaId("worker", r, 1) for r in range(workers)))
    replicas = tuple(Replica(id=i, phase="Running", node=f"node-{i.rank:03}.cluster.local") for i in ids)
    answer = AggregatorStatus(
        job="digits", uid="u", epoch=1, phase="Training", iteration=5, members=members, required=workers
    )
    status = first.status
    for window in range(1, 6):
        observed = Observed(
            uses_pods=True,
            durable=True,
            replicas=replicas,
            aggregator=answer,
            samples=slow_window(window, workers),
        )
        planned = plan(job, observed, status, NOW + 60 * window)
        status = planned.status
    assert planned.assessment is not None
    states = {verdict.state for verdict in planned.assessment.verdicts}
    assert states == ({"Healthy", "Slow"} if workers >= 5 else {"Uncertain"})
    whole = StatusInputs(
        job, 1, replicas, IMAGES, "0.1.0", planned.explanation, True, planned.assessment.verdicts
    )
    return status_of(status, whole, None, NOW)


def slow_window(window: int, workers: int) -> Samples:
    """Return a window in which every fifth worker is slow, which makes the status large."""
    found = tuple(
        WorkerSample(
            rank=r,
            attempt=1,
            window_id=window,
            samples=15,
            busy_p50=0.123456 if r % 5 else 0.765432,
            late_ratio=0.1 if r % 5 else 0.95,
        )
        for r in range(workers)
    )
    return Samples(at=NOW + 60 * window, window_id=window, window_iterations=60, epoch=1, workers=found)


@pytest.mark.parametrize(("workers", "memory", "whole"), [(200, 55_000, 120_000), (1000, 270_000, 600_000)])
def test_a_job_of_many_workers_fits_into_its_object(workers, memory, whole):
    """etcd accepts 1.5 MiB per object and the API server 3 MiB per request; stay far below both."""
    built = big(workers)
    assert len(json.dumps(built["memory"])) < memory
    assert len(json.dumps(built)) < whole


def test_the_nodes_that_all_new_workers_avoid_are_stored_once():
    nodes = tuple(f"ip-10-0-{index}-123.eu-central-1.compute.internal" for index in range(16))
    members = [MemberIntent(rank=rank, attempt=2, avoid=nodes) for rank in range(1000)]
    members[500] = MemberIntent(rank=500, attempt=2)
    memory = JobStatus(members=tuple(members))
    built = status(memory)
    assert (json.dumps(built).count(nodes[0]), memory_of(built)) == (2, memory)


def test_a_crash_of_several_workers_is_stored_without_a_null():
    memory = JobStatus(group=WorkerGroup(crashes=(GroupCrash(iterations=0, rank=None),)))
    built = status(memory)
    assert (built["memory"]["group"], memory_of(built)) == ({"crashes": [{"iterations": 0}]}, memory)


def test_times_are_rfc_3339_and_the_generation_is_reported():
    memory = JobStatus(
        start_time=NOW,
        conditions=(
            JobCondition(type="Ready", status="True", reason="Training", last_transition_time=NOW + 0.9),
        ),
    )
    built = status(memory)
    assert built["observedGeneration"] == 4
    assert built["startTime"] == "2027-01-15T08:00:00Z" == time_of(NOW)
    assert "completionTime" not in built
    condition = built["conditions"][0]
    assert condition["lastTransitionTime"] == "2027-01-15T08:00:00Z"
    assert condition["observedGeneration"] == 4


def test_worker_counts_are_current():
    memory = JobStatus(
        phase="Running",
        aggregator=AggregatorIntent(attempt=1),
        members=(
            MemberIntent(rank=0, attempt=2), MemberIntent(rank=1, attempt=1),
            MemberIntent(rank=1, attempt=2, candidate=True),
        ),
        ranks=(
            RankHistory(
                rank=0, attempts=2, crashes=1, crashes_total=5, losses_total=2, evictions=3, restarts_total=1,
            ),
        ),
        progress=AggregatorStatus(
            job="d", uid="u", epoch=1, phase="Training", required=2,
            members=(MemberStatus(rank=0, attempt=2, start=0, state="Live", phase=""),),
        ),
    )  # fmt: skip
    replicas = (
        Replica(id=ReplicaId("aggregator", 0, 1), phase="Running", node="n0"),
        Replica(id=ReplicaId("worker", 0, 1), phase="Exited", exit_code=1),
        Replica(id=ReplicaId("worker", 0, 2), phase="Running", node="n1"),
        Replica(id=ReplicaId("worker", 1, 1), phase="Pending"),
    )
    built = status(memory, replicas=replicas)
    assert built["workers"] == {
        "desired": 2, "live": 1, "ready": "1/2", "running": 1, "pending": 1, "failed": 1, "succeeded": 0,
    }  # fmt: skip
    assert built["aggregator"] == {
        "epoch": 1, "pod": "digits-aggregator-1", "node": "n0", "ready": True, "crashes": 0, "losses": 0,
    }  # fmt: skip
    assert built["ranks"][0] == {
        "rank": 0, "attempt": 2, "pod": "digits-worker-0-2", "node": "n1", "phase": "Running",
        "crashes": 1, "crashesTotal": 5, "losses": 2, "evictions": 3, "restarts": 1,
    }  # fmt: skip
    assert built["replicas"] == 2
    assert built["selector"] == "backupsync.dev/job=digits,backupsync.dev/role=worker"


def test_an_asynchronous_job_has_as_many_replicas_as_workers():
    answer = AggregatorStatus(job="d", uid="u", epoch=1, phase="Training", required=1)
    members = tuple(DesiredMember(rank, 1) for rank in range(6))
    desired = Desired(term=1, generation=1, members=members, workers=6, backup_workers=0)
    memory = JobStatus(phase="Running", progress=answer, desired=desired)
    job = context_of({"aggregation": {"mode": "Async", "workers": 6}}).job
    assert status_of(memory, view()._replace(job=job), None, NOW)["replicas"] == 6


@pytest.mark.parametrize(
    ("phase", "slow_ranks", "ending"),
    [
        ("Running", (), ""),
        ("Running", (2,), "; worker 2 is slow"),
        ("Running", (0, 2), "; workers 0, 2 are slow"),
        ("Succeeded", (2,), ""),
    ],
)
def test_the_message_of_a_running_job_names_its_slow_workers(phase, slow_ranks, ending):
    records = tuple(RankRecord(rank=rank, attempt=1, straggler=True) for rank in slow_ranks)
    memory = JobStatus(
        phase=phase,
        members=tuple(MemberIntent(rank=rank, attempt=1) for rank in range(3)),
        stragglers=StragglerHistory(ranks=records),
        conditions=(JobCondition(type="Ready", status="True", reason="R", message="about Ready"),),
    )
    assert status(memory)["message"] == f"about Ready{ending}"


def test_live_workers_of_an_earlier_epoch_are_not_live():
    member = MemberStatus(rank=0, attempt=1, start=0, state="Live", phase="")
    answer = AggregatorStatus(job="d", uid="u", epoch=1, phase="Training", members=(member,))
    memory = JobStatus(
        phase="Running",
        aggregator=AggregatorIntent(attempt=2),
        progress=answer,
        members=(MemberIntent(rank=0, attempt=1),),
    )
    assert status(memory)["workers"]["ready"] == "0/1"


@pytest.mark.parametrize(
    ("kinds", "phase", "message"),
    [
        (("Ready",), "Running", "about Ready"),
        (("Ready", "Failed"), "Failed", "about Failed"),
        (("Ready", "Succeeded"), "Succeeded", "about Succeeded"),
        (("Ready", "Suspended"), "Suspended", "about Suspended"),
    ],
)
def test_the_message_explains_the_state_in_one_line(kinds, phase, message):
    conditions = tuple(JobCondition(type=k, status="True", reason="R", message=f"about\n{k}") for k in kinds)
    assert status(JobStatus(phase=phase, conditions=conditions))["message"] == message


def test_warnings_come_from_the_last_response():
    remark = Remark("GradientsRefused", "9 of 40 gradients were not finite", "lower the learning rate")
    output = status_of(JobStatus(), view()._replace(remarks=(remark,)), None, NOW)
    assert output["remarks"] == [{"reason": "GradientsRefused", "message": remark.message}]
    assert status_of(JobStatus(), view(), output, NOW)["remarks"] == output["remarks"], (
        "the aggregator is not responding now"
    )
    assert "remarks" not in status_of(JobStatus(), view()._replace(remarks=()), output, NOW)


def test_decisions_are_kept_in_order_once_each_and_bounded():
    old = None
    for number in range(30):
        built = decisions_of(old, (f"decision {number}", "the same as ever"), NOW + number)
        old = {"decisions": built}
    texts = [d["text"] for d in built]
    assert len(texts) == 20
    assert texts[-1] == "decision 29"
    assert texts.count("the same as ever") <= 1
    assert len(decisions_of(None, ("x" * 9000,), NOW)[0]["text"]) <= 4096


JSONS = st.recursive(
    st.booleans() | st.integers(-9, 9) | st.text("ab", max_size=2),
    lambda inner: (
        st.lists(inner, max_size=2) | st.dictionaries(st.text("abc", max_size=1), inner, max_size=3)
    ),
    max_leaves=12,
)
OBJECTS = st.dictionaries(st.text("abc", max_size=1), JSONS, max_size=4)


@settings(max_examples=200, deadline=None)
@given(old=OBJECTS, new=OBJECTS)
def test_the_merge_patch_turns_the_old_status_into_the_new(old: dict[str, Any], new: dict[str, Any]) -> None:
    patch = merge_patch(old, new)
    assert (merged(old, patch) if patch is not None else old) == new
    assert (patch is None) == (json.dumps(old, sort_keys=True) == json.dumps(new, sort_keys=True))


def test_equal_statuses_need_no_patch():
    built = big(3)
    assert merge_patch(built, json.loads(json.dumps(built))) is None
    assert merge_patch(None, {}) is None


def test_bare_keeps_only_the_identity_and_state_of_workers():
    member = MemberStatus(
        rank=1, attempt=2, start=3, state="Live", phase="push", commits=4, last_outcome="accepted"
    )
    answer = AggregatorStatus(job="d", uid="u", epoch=1, phase="Training", members=(member,))
    assert strip_metrics(answer).members == (
        MemberStatus(rank=1, attempt=2, start=3, state="Live", phase=""),
    )


@pytest.mark.parametrize(("attempt", "who"), [(1, "worker 1 on node a"), (2, "worker 1")])
def test_the_time_breakdown_and_a_hang_are_written_with_the_progress(attempt, who):
    finding = Finding(ranks=(1,), message="waiting for worker 1: slow machine")
    time, hang = TimeBreakdown(waiting_ratio=0.3, findings=(finding,)), Hang(seconds=70, ranks=(1,))
    memory = JobStatus(
        progress=AggregatorStatus(job="a", uid="u", epoch=1, phase="Training", time_breakdown=time, hang=hang)
    )
    stored = status(
        memory, replicas=(Replica(id=ReplicaId("worker", 1, attempt), phase="Running", node="a"),)
    )
    shown = msgspec.convert(stored["progress"], Progress)
    assert (shown.hang, shown.time_breakdown.findings[0].message) == (
        hang,
        f"waiting for {who}: slow machine",
    )
    assert memory_of(stored) == memory
    assert merge_patch(msgspec.json.decode(msgspec.json.encode(stored)), stored) is None
    assert not must_persist(JobStatus(), memory)
