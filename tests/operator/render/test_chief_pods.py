"""The chief on a cluster: its template, volume and placement, and its part in queues, budgets and status."""

from dataclasses import replace

import pytest
from documents import Object, terminated
from kubernetes_fakes.pod_rendering import container, context_of, environment, render, resource
from message_facts import mentions
from msgspec import UNSET, structs

from backupsync.control_api import AggregatorStatus, ChiefStatus
from backupsync.kube import names
from backupsync.kube.template_validation import template_warnings
from backupsync.launch_config import AggregatorLaunch, ShardLaunch, WorkerLaunch
from backupsync.lifecycle.types import (
    AggregatorIntent,
    ChiefIntent,
    JobStatus,
    RankHistory,
    Relocation,
    Replica,
    ReplicaId,
)
from backupsync.runtime.exit_codes import ExitKind
from backupsync.spec import BackupSyncJob
from backupsync_operator.controller.aggregator_poller import relevant_fields
from backupsync_operator.controller.job_spec import InvalidSpec, job_of
from backupsync_operator.k8s import pod_observer
from backupsync_operator.kueue.workload import pod_sets
from backupsync_operator.render import Images, budgets, claim, pod
from backupsync_operator.status.builder import StatusInputs, status_of
from backupsync_operator.status.planner_state import restored_state

CHIEF, WORKER, AGGREGATOR = ReplicaId("chief", 0, 2), ReplicaId("worker", 0, 1), ReplicaId("aggregator", 0, 1)
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
ZONE = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": []}]}}
MEMORY = {"name": "MEMORY", "valueFrom": {"resourceFieldRef": {"containerName": "worker", "resource": "x"}}}
ON_GPUS = {
    "nodeSelector": {"pool": "gpu"},
    "affinity": {"nodeAffinity": ZONE, "podAntiAffinity": {PREFERRED: [{"weight": 1}]}},
    "topologySpreadConstraints": [{"maxSkew": 1}],
    "serviceAccountName": "trainer",
    "initContainers": [{"name": "fetch", "image": "fetch:1"}],
    "volumes": [{"name": "data", "nfs": {"server": "s", "path": "/"}}],
    "containers": [
        {
            "name": "worker",
            "image": "mine:1",
            "env": [{"name": "TOKEN", "value": "t"}, {"name": "LEVEL", "value": "low"}, MEMORY],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            "livenessProbe": {"httpGet": {"port": "metrics"}},
            "securityContext": {"runAsUser": 1000},
            "resources": {"limits": {"cpu": "16", "memory": "64Gi", "nvidia.com/gpu": 4}},
        },
        {"name": "proxy", "image": "proxy:1"},
    ],
}
TRAINING = AggregatorStatus(job="digits", uid="u-1", epoch=1, phase="Training", iteration=7)


def with_chief(mode: str | None = "ReadWriteOnce", **pods: Object) -> Object:
    """The spec of a job with a chief, a claim with this access mode, and these PodSpecs by role."""
    checkpoint = {"volumeClaimTemplate": {"spec": {"accessModes": [mode]}}} if mode else {}
    spec = {"program": {"script": "train.py", "chief": True}, "training": {}, "checkpoint": checkpoint}
    return spec | {role: {"template": {"spec": one}} for role, one in pods.items()}


def claims(made: Object) -> list[str]:
    volumes = made["spec"]["volumes"]
    return [one["persistentVolumeClaim"]["claimName"] for one in volumes if "persistentVolumeClaim" in one]


def preferred_neighbours(made: Object) -> list[str]:
    terms = made["spec"].get("affinity", {}).get("podAffinity", {}).get(PREFERRED, [])
    return [term["podAffinityTerm"]["labelSelector"]["matchLabels"][names.ROLE_LABEL] for term in terms]


def test_the_chief_runs_the_workers_entry_point_in_a_directory_on_the_claim():
    made = render(CHIEF, with_chief() | {"runPolicy": {"suspendGraceSeconds": 200}})
    assert names.replica_named(made["metadata"]["name"]) == names.replica_of(made["metadata"]["labels"])
    assert made["metadata"]["name"] == "digits-chief-2"
    assert (claims(made), made["spec"]["terminationGracePeriodSeconds"]) == (["digits-checkpoint"], 200)
    main, launch = container(made, "chief"), environment(made, WorkerLaunch)
    assert (main["image"], main["command"][-1], main["ports"]) == ("worker:frozen", "backupsync_worker", [])
    assert (launch.chief, launch.attempt, launch.resume, launch.metrics_port) == (True, 2, False, None)
    assert (launch.restart_in_place, launch.working_directory) == (
        "exit",
        f"{names.CHECKPOINT_DIRECTORY}/u-1",
    )
    assert BackupSyncJob.model_validate(launch.manifest).spec.has_chief
    again = pod(context_of(with_chief(), status=JobStatus(progress=TRAINING)), CHIEF)
    assert environment(again, WorkerLaunch).resume is True


def test_the_chief_of_a_resumed_job_must_resume_under_the_earlier_jobs_uid():
    spec = with_chief("ReadWriteMany")
    spec["checkpoint"]["resumeFrom"] = "first"
    chief = environment(render(CHIEF, spec), WorkerLaunch)
    directory = f"{names.CHECKPOINT_DIRECTORY}/first"
    assert (chief.resume, chief.uid, chief.working_directory) == (True, "first", directory)
    aggregator = environment(render(AGGREGATOR, spec), AggregatorLaunch)
    assert (aggregator.resumed_by, aggregator.checkpoint_directory) == ("u-1", f"{directory}/.backupsync")


def test_only_the_workers_of_a_chief_get_a_working_directory():
    assert (
        environment(render(WORKER, with_chief()), WorkerLaunch).working_directory == names.WORKING_DIRECTORY
    )
    without = environment(render(WORKER, {"program": {"script": "a.py", "chief": False}}), WorkerLaunch)
    assert without.working_directory is UNSET
    assert "chief" not in without.manifest["spec"]["program"], "an older image would reject it"


def test_the_chief_inherits_what_the_script_needs_and_one_process_of_the_resources():
    spec = with_chief(worker=ON_GPUS)
    spec["worker"]["processes"] = "Auto"
    made = render(CHIEF, spec)
    main, given = container(made, "chief"), made["spec"]
    assert [one["name"] for one in (*given["initContainers"], *given["containers"])] == [
        "fetch",
        "chief",
        "proxy",
    ]
    assert (main["image"], given["serviceAccountName"]) == ("mine:1", "trainer")
    assert {"name": "data", "mountPath": "/data"} in main["volumeMounts"]
    assert main["env"][-1]["valueFrom"]["resourceFieldRef"]["containerName"] == "chief"
    assert main["resources"] == {
        "limits": {"cpu": "4000m", "memory": "64Gi", "nvidia.com/gpu": 1},
        "requests": {"memory": "16384Mi"},
    }
    assert environment(made, WorkerLaunch).threads == 4
    assert (given["nodeSelector"], given["affinity"]["nodeAffinity"]) == ({"pool": "gpu"}, ZONE)
    assert not {"podAntiAffinity", "topologySpreadConstraints", "livenessProbe"} & {
        *given["affinity"],
        *given,
        *main,
    }
    assert container(render(WORKER, spec), "worker")["env"][-1] == MEMORY


def test_the_chiefs_own_template_is_merged_over_the_workers():
    own = {
        "name": "chief",
        "env": [{"name": "LEVEL", "value": "high"}],
        "resources": {"requests": {"memory": "128Gi"}, "limits": {"nvidia.com/gpu": 0}},
    }
    spec = with_chief(worker=ON_GPUS, chief={"nodeSelector": {}, "initContainers": [], "containers": [own]})
    made = render(CHIEF, spec)
    main = container(made, "chief")
    variables = {one["name"]: one.get("value") for one in main["env"]}
    assert (variables["TOKEN"], variables["LEVEL"], main["image"]) == ("t", "high", "mine:1")
    assert main["resources"] == {
        "requests": {"memory": "128Gi"},
        "limits": {"cpu": "16", "nvidia.com/gpu": 0},
    }
    assert not made["spec"]["nodeSelector"]
    assert not made["spec"]["initContainers"]
    assert preferred_neighbours(made) == []


def test_a_misnamed_container_is_reported_only_in_the_template_that_has_it():
    assert not list(template_warnings(job_of(resource(with_chief(worker=ON_GPUS)))))
    (warning,) = template_warnings(job_of(resource(with_chief(chief={"containers": [{"name": "worker"}]}))))
    assert mentions(warning.message, "spec.chief.template", "`worker`", "sidecar")


def test_the_aggregator_and_the_chief_prefer_each_other_without_requiring_it():
    spec = with_chief(worker=ON_GPUS)
    aggregator = render(AGGREGATOR, spec)
    assert (preferred_neighbours(aggregator), preferred_neighbours(render(CHIEF, spec))) == (
        ["chief"],
        ["aggregator"],
    )
    assert {key for kind in aggregator["spec"]["affinity"].values() for key in kind} == {PREFERRED}
    assert [one["key"] for one in aggregator["spec"]["tolerations"]] == ["nvidia.com/gpu"]
    assert "affinity" not in render(AGGREGATOR)["spec"]


def test_the_aggregator_shares_only_a_claim_that_every_node_can_mount():
    alone = render(AGGREGATOR, with_chief(worker=ON_GPUS))
    launch = environment(alone, AggregatorLaunch)
    assert (claims(alone), launch.checkpoint_directory, launch.desired["chief"]) == ([], None, 1)
    assert launch.trace_file.startswith(names.SCRATCH_DIRECTORY)

    spec = with_chief("ReadWriteMany", worker=ON_GPUS) | {"aggregation": {"workers": 2, "shards": 2}}
    shared, shard = render(AGGREGATOR, spec), render(ReplicaId("shard", 0, 1), spec)
    trace = environment(shared, AggregatorLaunch).trace_file
    assert trace.startswith(f"{names.CHECKPOINT_DIRECTORY}/u-1/.backupsync/")
    assert (claims(shared), shared["spec"]["securityContext"]["runAsUser"]) == (["digits-checkpoint"], 1000)
    assert (claims(shard), environment(shard, ShardLaunch).checkpoint_directory) == ([], None)


def test_an_absolute_path_on_a_volume_of_the_workers_is_the_working_directory():
    context = context_of(with_chief(worker=ON_GPUS) | {"checkpoint": {"path": "/data/runs/a"}})
    assert (context.place.durable, claim(context)) == (True, None)
    assert environment(pod(context, CHIEF), WorkerLaunch).working_directory == "/data/runs/a"


@pytest.mark.parametrize(
    ("path", "message"),
    [("/elsewhere", "container `chief` in spec.chief.template"), ("s3://a/b", "must be on a volume")],
)
def test_a_working_directory_that_is_on_no_volume_is_refused(path, message):
    with pytest.raises(InvalidSpec, match=message):
        job_of(resource(with_chief() | {"checkpoint": {"path": path}}))


@pytest.mark.parametrize(("mode", "protected"), [(None, ["digits-chief"]), ("ReadWriteOnce", [])])
def test_a_chief_without_a_claim_blocks_drains_and_is_reported(mode, protected):
    spec = with_chief(mode) | {"aggregation": {"workers": 2}}
    context = context_of(spec, status=JobStatus(phase="Running"))
    assert [budget["metadata"]["name"] for budget in budgets(context)] == protected
    assert ("checkpoints and results are lost" in context.place.message) == (mode is None)
    mounted = container(pod(context, CHIEF), "chief")["volumeMounts"]
    assert {one["name"] for one in mounted} == {one["name"] for one in pod(context, CHIEF)["spec"]["volumes"]}


def test_the_chief_has_its_own_pod_set():
    *_, last = pod_sets(context_of(with_chief(worker=ON_GPUS)))
    assert (last["name"], last["count"]) == ("chief", 1)
    assert last["template"]["spec"]["containers"][0]["resources"]["limits"]["nvidia.com/gpu"] == 4
    assert "chief" not in [one["name"] for one in pod_sets(context_of())]


def test_the_status_shows_only_what_the_aggregator_reports_about_the_current_chief():
    def shown(attempt: int) -> Object:
        reported = ChiefStatus(attempt=attempt, state="Live", step_seconds=0.5, busy_seconds=9.0)
        memory = JobStatus(
            phase="Running",
            aggregator=AggregatorIntent(attempt=1),
            chief=ChiefIntent(attempt=2, workers=2, history=RankHistory(rank=0, evictions=1)),
            progress=structs.replace(TRAINING, chief=reported),
        )
        pods = (Replica(id=CHIEF, phase="Running", node="n1"),)
        view = StatusInputs(job_of(resource(with_chief())), 1, pods, Images(worker="w", aggregator="a"), "0")
        return status_of(memory, view, None, 0.0)["chief"]

    wanted = {"pod": "digits-chief-2", "node": "n1", "state": "Live", "busySeconds": 9.0, "evictions": 1}
    assert wanted.items() <= shown(2).items()
    assert (shown(1).get("state"), shown(1)["busySeconds"]) == (None, 0.0)


def test_a_lost_chief_wakes_the_operator_but_a_busy_one_does_not():
    def fields(state, busy):
        return relevant_fields(
            structs.replace(TRAINING, chief=ChiefStatus(attempt=1, state=state, busy_seconds=busy))
        )

    assert fields("Live", 0.0) == fields("Live", 5.0) != fields("Lost", 5.0)


def test_a_restored_job_does_not_adopt_a_chief_that_started_from_the_beginning():
    memory = JobStatus(phase="Running", chief=ChiefIntent(attempt=1, workers=2), progress=TRAINING)
    chief = restored_state(memory, "u-2", "u-1", ["digits-chief-1"]).chief
    assert (chief.attempt, chief.seen) == (2, True)


def test_an_image_that_knows_no_chief_is_named():
    error = "3 validation errors for BackupSyncJob\nspec.program.chief\n  Extra inputs are not permitted"
    made = render(CHIEF, with_chief()) | {"status": terminated("chief", 1, "Error", error)}
    (replica,) = pod_observer.replicas([made], None, None, 0.0, 30.0)
    assert replica.exit is ExitKind.PERMANENT
    assert mentions(replica.message, "spec.program.chief", "spec.chief.template", "spec.worker.template")


@pytest.mark.parametrize(("chiefs_node", "cancelled"), [("slow", 2), ("other", 0)])
def test_the_chief_does_not_draw_a_moving_aggregator_back_to_its_node(chiefs_node, cancelled):
    move = Relocation(role="aggregator", attempt=1, stage="Starting", since=0.0, nodes=("slow",))
    context = context_of(with_chief("ReadWriteMany"), status=JobStatus(relocations=(move,)))
    affinity = pod(replace(context, pod_nodes={CHIEF: chiefs_node}), AGGREGATOR)["spec"]["affinity"]
    assert (
        affinity.get("podAntiAffinity", {}).get(PREFERRED, [])
        == cancelled * affinity["podAffinity"][PREFERRED]
    )
