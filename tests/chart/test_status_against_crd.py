"""What the operator writes into a status survives the API server: nothing pruned, nothing refused."""

import pytest
from gitops_page import argo_health, verdict
from msgspec import structs

from backupsync.analysis.best_and_mean_metrics import Best
from backupsync.analysis.gradient_noise import NoiseScale
from backupsync.analysis.untrained import Untrained
from backupsync.analysis.waiting.causes import CAUSES
from backupsync.analysis.waiting.totals import WaitingTotals
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.planner.lifecycle.types.status import (
    AggregatorIntent,
    JobCondition,
    JobStatus,
    MemberIntent,
    RankHistory,
    RuleChoice,
    ShardIntent,
)
from backupsync.planner.lifecycle.types.time_account import TimeAccount
from backupsync.planner.stragglers.types import BreakEvenHistory, StragglerHistory, WorkerHealth
from backupsync.protocol.control_api import (
    AggregatorStatus,
    LiveSettings,
    MemberStatus,
    PartStatus,
    ShardStatus,
)
from backupsync.protocol.status_fields import Hang
from backupsync.reasons import Remark
from backupsync.spec import StragglerRule, parse_manifest
from backupsync.trace import Delay
from backupsync_operator.render import Images
from backupsync_operator.status.builder import StatusInputs, status_of

from .schemas import defaulted, violations

NOW = 1_800_000_000.0
N = 3
JOB = parse_manifest(f"""
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata: {{name: digits, namespace: default}}
spec:
  program: {{script: train.py}}
  aggregation: {{workers: {N}, shards: 2}}
  training: {{iterations: 400, batchSize: 8, optimizer: {{lr: 1}}}}
""")


def largest_breakdown():
    """Every cause has more ranks than are named, on nodes with the longest names that Kubernetes allows."""
    delays = [
        Delay(cause=cause, seconds=1.0, rank=rank, node=f"{rank:x<253}", line="train.py, line 7")
        for number, cause in enumerate(CAUSES)
        for rank in range(100 * number, 100 * number + 40, 2)
    ]
    return WaitingTotals(seconds=200.0, delays={str(one.rank): one for one in delays}).breakdown()


MEMORY = JobStatus(
    phase="Running",
    conditions=tuple(
        JobCondition(type=kind, status="True", reason="Training", message="m", last_transition_time=NOW)
        for kind in (
            "Accepted", "Ready", "Suspended", "Succeeded", "Failed", "StragglersPresent", "MetricsAvailable"
        )
    ),
    members=tuple(MemberIntent(rank=rank, attempt=1) for rank in range(N)),
    ranks=tuple(RankHistory(rank=rank, attempts=1) for rank in range(N)),
    shards=(ShardIntent(index=0, attempt=1),),
    shard_histories=(RankHistory(rank=0, attempts=1),),
    aggregator=AggregatorIntent(attempt=1),
    time=TimeAccount(running_seconds=90.0, slow_worker_seconds=9.0, restart_seconds=30.0),
    straggler_rule=RuleChoice(rule=StragglerRule.BREAK_EVEN, reason="it is the default"),
    stragglers=StragglerHistory(break_even=BreakEvenHistory(price=40.0, missed_saving=75.0)),
    start_time=NOW,
    completion_time=NOW,
    progress=AggregatorStatus(
        job="digits", uid="u", epoch=1, phase="Training", iteration=7, iterations_total=400, rate=8.9,
        loss=0.5, noise_scale=NoiseScale(9.5, 2.0), eta_seconds=44.0, examples=168, required=N,
        evaluation={"accuracy": 0.9}, evaluation_iteration=5, metrics={"f1": 0.8}, data_epochs=4.5,
 gradient_norm=1.5,
        best=Best("accuracy", "Maximize", 0.9, 5), skipped_ratio=0.1, saved_seconds=12.0,
        untrained=Untrained(count=4, total=40),
        time_breakdown=largest_breakdown(), hang=Hang(ranks=(1,), workers=(1,), message="m", remedy="r"),
        catching_up="worker 1 is catching up with the stream: at mini-batch 5 of 90",
        standstill_note="no rank has moved",
        settings=LiveSettings(window_iterations=60, window_seconds=120.0, suspend_grace_seconds=60.0),
        shards=(ShardStatus(index=0, attempt=1, state="Live", step_seconds=0.1, delay_seconds=0.0),),
        parts=(PartStatus(index=0, primary=0, mirror=1),),
        members=tuple(
            MemberStatus(
                rank=rank, attempt=1, start=0, state="Live", phase="compute", device="cpu", skipped_ratio=0.1,
                batch_size=8,
            )
            for rank in range(N)
        ),
    ),
)  # fmt: skip
REPLICAS = tuple(
    Replica(id=id_, phase="Running", node="node1")
    for id_ in (
        ReplicaId("aggregator", 0, 1),
        ReplicaId("shard", 0, 1),
        *(ReplicaId("worker", rank, 1) for rank in range(N)),
    )
)


VERDICTS = tuple(
    WorkerHealth(
        rank=rank,
        attempt=1,
        state="Straggler",
        ratio=2.8,
        cause="compute",
        reason="slow",
        lost_seconds=130.0,
        decision="it is replaced after the current move",
    )
    for rank in range(N)
)


def written(memory, replicas=REPLICAS):
    images = Images(worker="w", aggregator="a", shard="s", installer="i")
    defaults = {"checkpoint.everySeconds": 300, "aggregation.shards": "Auto", "stragglers.mode": "Enforce"}
    remarks = (Remark("NotFinite", "one gradient in five was refused", "lower the learning rate"),)
    view = StatusInputs(JOB, 4, replicas, images, "0.1.0", ("why",), True, VERDICTS, remarks, defaults)
    return status_of(memory, view, None, NOW)


@pytest.mark.parametrize(
    "memory", [MEMORY, JobStatus(), structs.replace(MEMORY, phase="Succeeded")], ids=["full", "new", "ended"]
)
def test_a_status_fits_its_schema(schema, memory):
    assert list(violations(schema["properties"]["status"], written(memory))) == []


def test_the_schema_has_no_field_that_is_never_written(schema):
    """Except for the checkpoint field of a job without checkpoints."""
    shown, reported = written(MEMORY), schema["properties"]["status"]["properties"]
    assert reported.keys() - {"chief"} == shown.keys()  # only stored jobs have that field
    for group in ("workers", "aggregator", "progress", "images", "jobTime", "stragglerRule"):
        assert reported[group]["properties"].keys() - shown[group].keys() <= {"checkpointIteration"}
    for group in ("ranks", "shards"):
        assert reported[group]["items"]["properties"].keys() == shown[group][0].keys()


def test_a_job_that_no_operator_has_seen_is_not_ready(schema):
    """Without any status, rollout tools would consider it ready at once."""
    fresh = defaulted(schema, {"metadata": {"generation": 1}})
    assert (verdict(fresh), argo_health(fresh)) == ("InProgress", "Progressing")
    assert "no operator" in fresh["status"]["message"]
