"""Shards on a cluster: pods, Services, Kueue pod set, status, metrics, and images that are too old."""

from dataclasses import replace

import pytest
from documents import Object, terminated
from kubernetes_fakes.pod_rendering import (
    container,
    context_of,
    environment,
    render,
    repelled_by,
    resource,
    without_launch,
)
from message_facts import mentions
from monitoring.operator_metrics import metric_sum
from msgspec import structs
from pydantic import ValidationError

from backupsync.planner.kube import names
from backupsync.planner.kube.template_validation import check_fields, template_warnings
from backupsync.planner.lifecycle.types.actions import Plan
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.planner.lifecycle.types.status import (
    AggregatorIntent,
    JobStatus,
    MemberIntent,
    RankHistory,
    ShardIntent,
)
from backupsync.protocol.control_api import AggregatorStatus, PartStatus, ShardStatus
from backupsync.protocol.launch_config import AggregatorLaunch, ShardLaunch, WorkerLaunch
from backupsync.runtime.exit_codes import ExitKind
from backupsync.spec import BackupSyncJob
from backupsync_operator.controller.aggregator_poller import relevant_fields
from backupsync_operator.controller.job_spec import InvalidSpec, job_of
from backupsync_operator.k8s import pod_observer
from backupsync_operator.k8s.kinds import Key
from backupsync_operator.kueue.workload import pod_sets
from backupsync_operator.render import Images, budgets, pod, services
from backupsync_operator.render.pod_defaults import PodDefaults
from backupsync_operator.render.scheduling import Placement
from backupsync_operator.render.shard_placement import follows_workers
from backupsync_operator.status.builder import StatusInputs, status_of
from backupsync_operator.telemetry.metrics import OperatorMetrics

SHARD, WORKER, AGGREGATOR = ReplicaId("shard", 1, 2), ReplicaId("worker", 0, 1), ReplicaId("aggregator", 0, 1)
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
ON_GPUS = {
    "nodeSelector": {"pool": "gpu"},
    "tolerations": [{"key": "team", "operator": "Exists"}],
    "priorityClassName": "training",
    "containers": [{"name": "worker", "resources": {"limits": {"cpu": "4", "nvidia.com/gpu": 1}}}],
}


def sharded(shards: int = 2, **pods: Object) -> Object:
    """The spec of a job with shards and these PodSpecs by role."""
    aggregation = resource()["spec"]["aggregation"] | {"shards": shards}
    return {"aggregation": aggregation} | {role: {"template": {"spec": pod}} for role, pod in pods.items()}


def test_a_shard_connects_to_the_port_that_the_aggregator_and_its_service_declare():
    spec = sharded(shard={"containers": [{"name": "shard", "resources": {"limits": {"cpu": "3"}}}]})
    shard, aggregator = render(SHARD, spec), render(AGGREGATOR, spec)
    assert shard["metadata"]["name"] == "digits-shard-1-2"
    assert names.replica_named("digits-shard-1-2") == names.replica_of(shard["metadata"]["labels"]) == SHARD
    assert container(shard, "shard")["command"][-1] == "backupsync_aggregator.shard"
    launch = environment(shard, ShardLaunch)
    assert (launch.index, launch.attempt, launch.threads, launch.listen) == (1, 2, 3, "tcp://*:5557")
    assert launch.endpoint == "tcp://digits-aggregator.lab.svc:5556"
    assert environment(aggregator, AggregatorLaunch).shard_endpoint == "tcp://*:5556"
    declared = [[port["port"] for port in one["spec"]["ports"]] for one in services(context_of(spec), 1)]
    assert declared == [[5555, 8080, 5556], [5557]]


def test_pods_get_the_number_of_shards_but_not_their_template():
    spec = sharded(shard={"nodeSelector": {"pool": "stable"}})
    for replica, kind in ((SHARD, ShardLaunch), (WORKER, WorkerLaunch), (AGGREGATOR, AggregatorLaunch)):
        manifest = environment(render(replica, spec), kind).manifest
        assert "shard" not in manifest["spec"]
        assert BackupSyncJob.model_validate(manifest).spec.aggregation.shards == 2


def test_one_shard_gives_the_objects_of_a_job_without_the_field():
    spec = sharded(1, shard={"nodeSelector": {"pool": "stable"}})
    for replica in (WORKER, AGGREGATOR):
        assert without_launch(render(replica, spec)) == without_launch(render(replica))
    assert environment(render(AGGREGATOR, spec), AggregatorLaunch).shard_endpoint is None
    assert services(context_of(spec), 1) == services(context_of(), 1)
    assert [one["name"] for one in pod_sets(context_of(spec))] == ["aggregator", "worker"]


def test_a_running_job_keeps_its_shards_when_an_older_crd_drops_the_field():
    status = JobStatus(shards=(ShardIntent(index=0, attempt=1), ShardIntent(index=1, attempt=2)))
    assert pod(context_of(status=status), WORKER) == render(WORKER, sharded())


def test_a_shard_pulls_the_aggregators_image_and_gets_no_credentials_without_a_store():
    own = {"name": "aggregator", "image": "mine:2", "envFrom": [{"secretRef": {"name": "store"}}]}
    aggregator = {"containers": [own], "imagePullSecrets": [{"name": "pull"}], "serviceAccountName": "store"}
    context = replace(
        context_of(sharded(aggregator=aggregator)), images=Images(worker="w", aggregator="mine:2")
    )
    rendered = pod(context, SHARD)
    assert container(rendered, "shard")["image"] == "mine:2"
    assert rendered["spec"]["imagePullSecrets"] == [{"name": "pull"}]
    assert "serviceAccountName" not in rendered["spec"]
    assert "envFrom" not in container(rendered, "shard")


def test_with_a_store_a_shard_gets_the_aggregators_credentials_but_not_its_data_volumes():
    mounts = [{"name": name, "mountPath": f"/{name}"} for name in ("keys", "data")]
    variables = [{"name": "AWS_REGION", "value": "a"}, {"name": "AWS_PROFILE", "value": "a"}]
    own = {
        "name": "aggregator",
        "env": variables,
        "envFrom": [{"secretRef": {"name": "s"}}],
        "volumeMounts": mounts,
    }
    volumes = [{"name": "keys", "secret": {"secretName": "k"}}, {"name": "data", "persistentVolumeClaim": {}}]
    aggregator = {"containers": [own], "volumes": volumes, "serviceAccountName": "store"}
    shard = {"containers": [{"name": "shard", "env": [{"name": "AWS_PROFILE", "value": "own"}]}]}
    rendered = render(
        SHARD, sharded(aggregator=aggregator, shard=shard) | {"checkpoint": {"path": "s3://models/a"}}
    )
    assert environment(rendered, ShardLaunch).checkpoint_directory == "s3://models/a"
    main = container(rendered, "shard")
    assert (rendered["spec"]["serviceAccountName"], main["envFrom"]) == ("store", own["envFrom"])
    assert [v["value"] for v in main["env"] if v["name"].startswith("AWS_")] == ["a", "own"]
    for listed in (main["volumeMounts"], rendered["spec"]["volumes"]):
        assert {one["name"] for one in listed} & {"keys", "data"} == {"keys"}


@pytest.mark.parametrize("mode", ["ReadWriteMany", "ReadWriteOnce"])
def test_shards_mount_only_a_claim_that_several_nodes_can_write(mode: str):
    spec = sharded() | {"checkpoint": {"volumeClaimTemplate": {"spec": {"accessModes": [mode]}}}}
    rendered, shared = render(SHARD, spec), mode == "ReadWriteMany"
    directory = environment(render(AGGREGATOR, spec), AggregatorLaunch).checkpoint_directory
    assert environment(rendered, ShardLaunch).checkpoint_directory == (directory if shared else None)
    assert any("persistentVolumeClaim" in volume for volume in rendered["spec"]["volumes"]) == shared
    paths = [mount["mountPath"] for mount in container(rendered, "shard")["volumeMounts"]]
    assert (names.CHECKPOINT_DIRECTORY in paths) == shared


@pytest.mark.parametrize(("source", "directory"), [("nfs", "/out/run"), ("emptyDir", None), ("", None)])
def test_shards_write_to_a_volume_that_their_own_template_mounts(source: str, directory: str | None):
    def mounting(role: str, kind: str) -> Object:
        mounts = [{"name": "out", "mountPath": "/out"}]
        return {
            "containers": [{"name": role, "volumeMounts": mounts}],
            "volumes": [{"name": "out", kind: {}}],
        }

    spec = sharded(
        aggregator=mounting("aggregator", "nfs"), shard=mounting("shard", source) if source else {}
    )
    launch = environment(render(SHARD, spec | {"checkpoint": {"path": "/out/run"}}), ShardLaunch)
    assert launch.checkpoint_directory == directory


def test_a_shard_may_run_beside_workers_on_gpu_nodes_but_need_not():
    spec = render(SHARD, sharded(worker=ON_GPUS))["spec"]
    assert [toleration["key"] for toleration in spec["tolerations"]] == ["team", "nvidia.com/gpu"]
    assert spec["priorityClassName"] == "training"
    assert "nodeSelector" not in spec
    assert {key for kind in spec["affinity"].values() for key in kind} == {PREFERRED}
    (beside,), (apart,) = (spec["affinity"][kind][PREFERRED] for kind in ("podAffinity", "podAntiAffinity"))
    roles = [
        term["podAffinityTerm"]["labelSelector"]["matchLabels"][names.ROLE_LABEL] for term in (beside, apart)
    ]
    assert roles == ["worker", "shard"]
    assert beside["weight"] < apart["weight"]


def test_a_shard_does_not_avoid_the_pod_that_it_replaces():
    rendered = render(SHARD, sharded())
    (apart,) = rendered["spec"]["affinity"]["podAntiAffinity"][PREFERRED]
    (rule,) = apart["podAffinityTerm"]["labelSelector"]["matchExpressions"]
    assert (rule["key"], rule["operator"]) == (names.RANK_LABEL, "NotIn")
    assert rule["values"] == [rendered["metadata"]["labels"][names.RANK_LABEL]]


def test_a_shard_with_nodes_of_its_own_is_only_spread_and_keeps_the_tolerations():
    spec = render(SHARD, sharded(worker=ON_GPUS, shard={"nodeSelector": {"pool": "stable"}}))["spec"]
    assert list(spec["affinity"]) == ["podAntiAffinity"]
    assert [toleration["key"] for toleration in spec["tolerations"]] == ["team", "nvidia.com/gpu"]
    assert render(SHARD, sharded(worker=ON_GPUS, shard={"affinity": {}}))["spec"]["affinity"] == {}


@pytest.mark.parametrize(
    ("role", "template", "follows"),
    [
        ("worker", {"spec": ON_GPUS}, True),
        ("shard", {"spec": {"tolerations": []}}, True),
        ("shard", {"spec": {"affinity": {}}}, False),
        ("shard", {"spec": {"topologySpreadConstraints": []}}, False),
        ("worker", {"spec": {"schedulerName": "volcano"}}, False),
        ("worker", {"metadata": {"labels": {"scheduling.x-k8s.io/pod-group": "a"}}}, False),
        ("worker", {"metadata": {"annotations": {"yunikorn.apache.org/task-group-name": "a"}}}, False),
    ],
)
def test_shards_follow_workers_unless_a_template_or_a_gang_scheduler_places_them(role, template, follows):
    assert follows_workers(context_of(sharded() | {role: {"template": template}})) is follows


@pytest.mark.parametrize("pool", ["gpu", "cpu"])
def test_queued_shards_follow_workers_only_within_their_flavor(pool):
    placements = {
        "worker": Placement(node_selector={"pool": "gpu"}),
        "shard": Placement(node_selector={"pool": pool}),
    }
    assert follows_workers(replace(context_of(sharded()), placements=placements)) is (pool == "gpu")


@pytest.mark.parametrize("required", [False, True])
def test_a_target_is_never_required_by_name_and_does_not_change_the_workload(required):
    shard = ShardIntent(index=0, attempt=1, follows_workers=True, target="n11", requires_target=required)
    status = JobStatus(shards=(shard, ShardIntent(index=1, attempt=1)))
    context = context_of(sharded(worker=ON_GPUS), status=status)
    assert pod_sets(context) == pod_sets(context_of(sharded(worker=ON_GPUS)))
    pod_nodes = {ReplicaId("worker", rank, 1): f"n{rank}" for rank in range(12)}
    affinity = pod(replace(context, pod_nodes=pod_nodes), shard.id)["spec"]["affinity"]
    assert REQUIRED not in affinity["nodeAffinity"]
    terms = affinity["podAffinity"].get(REQUIRED, [])
    workers = [names.replica_of(term["labelSelector"]["matchLabels"]) for term in terms]
    assert workers == [ReplicaId("worker", 11, 1)] * required
    named = [term for term in affinity["nodeAffinity"][PREFERRED] if "matchFields" in term["preference"]]
    assert len(named) == (0 if required else 8)


@pytest.mark.parametrize(
    ("mirrors", "workers_block", "blocks"), [(False, False, True), (True, False, False), (True, True, True)]
)
def test_a_mirrored_shard_blocks_autoscalers_only_if_the_workers_do(mirrors, workers_block, blocks):
    blocking = {
        "cluster-autoscaler.kubernetes.io/safe-to-evict": "false",
        "karpenter.sh/do-not-disrupt": "true",
    }
    spec = sharded()
    spec["aggregation"]["mirrorShards"] = mirrors
    defaults = {
        "shard": PodDefaults(annotations=blocking | {"team": "a"}),
        "worker": PodDefaults(annotations=blocking if workers_block else {}),
    }
    annotations = pod(replace(context_of(spec), defaults=defaults), SHARD)["metadata"]["annotations"]
    assert annotations == {"team": "a"} | (blocking if blocks else {})


def test_a_moving_shard_must_leave_its_node_and_keeps_its_preferences():
    intent = ShardIntent(index=1, attempt=2, candidate=True, leaves="n1", avoid=("n2",))
    status = JobStatus(shards=(ShardIntent(index=0, attempt=1), intent))
    predecessor = ReplicaId("shard", 1, 1)
    pod_nodes = {ReplicaId("shard", 0, 1): "n1", predecessor: "n1"}
    affinity = pod(replace(context_of(sharded(), status=status), pod_nodes=pod_nodes), SHARD)["spec"][
        "affinity"
    ]
    assert repelled_by(affinity) == {predecessor}
    assert REQUIRED not in affinity["nodeAffinity"]
    (wish,) = affinity["nodeAffinity"][PREFERRED]
    assert wish["preference"]["matchFields"][0]["values"] == ["n2"]
    assert "podAffinity" in affinity


def test_a_shard_does_not_draw_a_worker_back_to_the_node_that_it_avoids():
    worker = MemberIntent(rank=0, attempt=2, avoid=("n1",))
    context = context_of(sharded(), status=JobStatus(members=(worker,)))
    context = replace(context, pod_nodes={ReplicaId("shard", 0, 1): "n2", SHARD: "n1"})
    (attraction,) = pod(context, SHARD)["spec"]["affinity"]["podAffinity"][PREFERRED]
    (repulsion,) = pod(context, worker.id)["spec"]["affinity"]["podAntiAffinity"][PREFERRED]
    assert repulsion["weight"] == attraction["weight"]
    assert repelled_by({"podAntiAffinity": {REQUIRED: [repulsion["podAffinityTerm"]]}}) == {SHARD}


def test_mistakes_in_a_sharded_job_are_named():
    job = job_of(
        resource(sharded(shard={"nodeSelecter": {}, "containers": [{"name": "main", "image": "x"}]}))
    )
    assert [typo.field for typo in check_fields(job)[0]] == ["spec.shard.template.spec.nodeSelecter"]
    assert [warning.reason for warning in template_warnings(job)] == ["ContainerMisnamed"]
    with pytest.raises(InvalidSpec, match=r"spec\.shard\.template\.spec\.containers: must be a list"):
        job_of(resource(sharded(shard={"containers": "shard"})))
    with pytest.raises(InvalidSpec, match=r"port = 5556.*shards"):
        job_of(resource({"aggregation": {"workers": 1, "shards": 2, "wire": {"port": 5556}}}))


def test_kueue_reserves_quota_for_the_shards():
    sets = pod_sets(context_of(sharded(worker=ON_GPUS)))
    assert [(one["name"], one["count"]) for one in sets] == [("aggregator", 1), ("worker", 3), ("shard", 2)]
    assert sets[2]["template"]["spec"]["tolerations"], "Kueue matches them against a flavor's taints"


def reported(*shards: ShardStatus) -> AggregatorStatus:
    return AggregatorStatus(job="digits", uid="u-1", epoch=1, phase="Training", shards=shards)


def test_status_and_metrics_show_the_current_attempt_during_a_move():
    job = job_of(resource(sharded()))
    slow = ShardStatus(index=1, attempt=2, state="Live", slow=True, delay_seconds=0.25)
    memory = JobStatus(
        phase="Running",
        aggregator=AggregatorIntent(attempt=1),
        shards=tuple(ShardIntent(index=i, attempt=a, candidate=a == 3) for i, a in ((0, 1), (1, 2), (1, 3))),
        shard_histories=(RankHistory(rank=0, attempts=1), RankHistory(rank=1, attempts=3, evictions=1)),
        progress=reported(slow, ShardStatus(index=1, attempt=3, state="Waiting")),
    )
    pods = (Replica(id=SHARD, phase="Running", node="n1"),)
    absent, moving = status_of(memory, StatusInputs(job, 1, pods, context_of().images, "1"), None, 0.0)[
        "shards"
    ]
    assert (absent["phase"], absent.get("state")) == ("Absent", None)
    wanted = {"pod": "digits-shard-1-2", "node": "n1", "state": "Live", "delaySeconds": 0.25, "evictions": 1}
    assert wanted.items() <= moving.items()
    metrics = OperatorMetrics()
    metrics.each_job.planned(Key("lab", "digits"), "u-1", job, Plan(actions=(), status=memory), 0.0)
    states = ("desired", "live", "slow", "moving")
    assert [metric_sum(metrics, "backupsync_job_shards", {"state": state}) for state in states] == [
        2,
        1,
        1,
        1,
    ]


def test_a_shards_state_wakes_the_reconciler_and_its_timing_does_not():
    live = relevant_fields(reported(ShardStatus(index=0, attempt=1, state="Live")))
    assert live == relevant_fields(reported(ShardStatus(index=0, attempt=1, state="Live", step_seconds=1.0)))
    assert live != relevant_fields(reported(ShardStatus(index=0, attempt=1, state="Leaving")))


@pytest.mark.parametrize(
    ("mirrors", "state", "mirror", "kept"),
    [(True, "Live", 0, 1), (True, "Live", None, 2), (True, "Leaving", 0, 2), (False, "Live", None, None)],
)
def test_a_drain_evicts_a_mirrored_shard_only_while_every_part_has_two_copies(mirrors, state, mirror, kept):
    spec = sharded()
    spec["aggregation"]["mirrorShards"] = mirrors
    shards = reported(*(ShardStatus(index=i, attempt=1, state=s) for i, s in enumerate((state, "Live"))))
    parts = (PartStatus(index=0, primary=0, mirror=1), PartStatus(index=1, primary=1, mirror=mirror))
    memory = JobStatus(
        aggregator=AggregatorIntent(attempt=1),
        shards=tuple(ShardIntent(index=index, attempt=1) for index in range(2)),
        progress=structs.replace(shards, parts=parts),
    )
    found = {
        b["metadata"]["name"]: b["spec"]["minAvailable"] for b in budgets(context_of(spec, status=memory))
    }
    assert found.get("digits-shard") == kept
    assert relevant_fields(memory.progress) != relevant_fields(shards), "the operator must wake up"


def exited(replica: ReplicaId, message: str) -> Replica:
    held = {"metadata": {"name": names.pod_name("digits", replica)}}
    status = terminated(replica.role, 1, "Error", message)
    return pod_observer.replicas([held | {"status": status}], None, None, 0.0, 30.0)[0]


def test_an_image_that_rejects_a_field_fails_the_job_with_the_remedy():
    manifest = environment(render(WORKER), WorkerLaunch).manifest
    manifest["spec"]["aggregation"]["later"] = 2
    with pytest.raises(ValidationError) as caught:
        BackupSyncJob.model_validate(manifest)
    worker = exited(WORKER, f"the program raised ValidationError\nValidationError: {caught.value}")
    assert worker.exit is ExitKind.PERMANENT
    assert mentions(worker.message, "spec.aggregation.later", "installBackupSync", "image")
    assert exited(WORKER, str(caught.value).replace("BackupSyncJob", "Config")).exit is ExitKind.RETRYABLE
