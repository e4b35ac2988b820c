"""The pods of a DDP job: rendezvous, working directory, shared memory and disruption budget."""

from dataclasses import replace

import pytest
from documents import Object
from kubernetes_fakes.pod_rendering import container, context_of, environment, render, repelled_by, resource

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus, MemberIntent, Replacement, WorkerGroup
from backupsync.protocol.launch_config import AggregatorLaunch, WorkerLaunch
from backupsync.spec import BackupSyncJob
from backupsync_operator.controller.job_spec import InvalidSpec, job_of
from backupsync_operator.render import budgets, pod, services

FIRST, SECOND, AGGREGATOR = (
    ReplicaId("worker", 0, 3),
    ReplicaId("worker", 1, 3),
    ReplicaId("aggregator", 0, 1),
)


def with_ddp(mode: str | None = None, **program: object) -> Object:
    checkpoint = {"volumeClaimTemplate": {"spec": {"accessModes": [mode]}}} if mode else {}
    return {"program": {"module": "a.b", "ddp": True, **program}, "training": {}, "checkpoint": checkpoint}


def on_volume(**source: Object) -> Object:
    worker = {"name": "worker", "volumeMounts": [{"name": "runs", "mountPath": "/runs"}]}
    template = {"spec": {"containers": [worker], "volumes": [{"name": "runs", **source}]}}
    return with_ddp(resumes=True) | {"checkpoint": {"path": "/runs/a"}, "worker": {"template": template}}


def test_workers_meet_at_the_dns_name_of_worker_0_of_their_attempt():
    first, launch = render(FIRST, with_ddp()), environment(render(SECOND, with_ddp()), WorkerLaunch)
    service = services(context_of(with_ddp()), 1)[-1]
    host = (first["spec"]["hostname"], first["spec"]["subdomain"], first["metadata"]["namespace"])
    assert launch.rendezvous == f"{'.'.join(host)}.svc:29500"
    assert host[:2] == ("digits-worker-0-3", service["metadata"]["name"])
    assert service["spec"]["selector"].items() <= first["metadata"]["labels"].items()
    assert BackupSyncJob.model_validate(launch.manifest).spec.is_ddp


@pytest.mark.parametrize(
    ("replica", "pod_spec", "exits_zero"),
    [(FIRST, {}, True), (FIRST, {"runtimeClassName": "kata"}, False), (AGGREGATOR, {}, False)],
)
def test_a_stopped_worker_exits_with_0_under_the_default_runtime(replica, pod_spec, exits_zero):
    made = render(replica, with_ddp() | {"worker": {"template": {"spec": pod_spec}}})
    variables = [variable["name"] for variable in container(made, replica.role)["env"]]
    assert ("BACKUPSYNC_EXIT_ZERO_ON_STOP" in variables) == exits_zero


def test_a_worker_has_shared_memory_and_time_to_save():
    made = render(SECOND, with_ddp() | {"runPolicy": {"suspendGraceSeconds": 200}})
    assert "/dev/shm" in [mount["mountPath"] for mount in container(made, "worker")["volumeMounts"]]
    assert made["spec"]["terminationGracePeriodSeconds"] == 200


@pytest.mark.parametrize(
    ("mode", "mounted"),
    [(None, []), ("ReadWriteOnce", [FIRST]), ("ReadWriteMany", [FIRST, SECOND, AGGREGATOR])],
)
def test_the_access_mode_decides_who_mounts_the_claim(mode, mounted):
    pods = {replica: render(replica, with_ddp(mode)) for replica in (FIRST, SECOND, AGGREGATOR)}
    assert [
        r for r in pods if any("persistentVolumeClaim" in v for v in pods[r]["spec"]["volumes"])
    ] == mounted
    (directory,) = {environment(pods[r], WorkerLaunch).working_directory for r in (FIRST, SECOND)}
    assert directory.startswith(names.CHECKPOINT_DIRECTORY)


@pytest.mark.parametrize(
    ("spec", "gathers"),
    [
        (with_ddp("ReadWriteOnce"), True),
        (with_ddp("ReadWriteOncePod"), True),
        (with_ddp("ReadWriteOnce") | {"aggregation": {"workers": 1, "backupWorkers": 0}}, False),
        (with_ddp("ReadWriteMany"), False),
        (with_ddp(), False),
        (on_volume(nfs={"server": "files", "path": "/"}), False),
        (on_volume(emptyDir={}) | {"program": with_ddp()["program"]}, False),
    ],
)
def test_files_are_copied_only_to_a_volume_that_the_other_workers_do_not_mount(spec, gathers):
    launches = [environment(render(replica, spec), WorkerLaunch) for replica in (FIRST, SECOND)]
    assert [bool(launch.gathers_files) for launch in launches] == [gathers] * 2


@pytest.mark.parametrize(
    "spec", [with_ddp(resumes=True), with_ddp("ReadWriteOnce", resumes=True), on_volume(emptyDir={})]
)
def test_resuming_needs_a_shared_volume(spec):
    with pytest.raises(InvalidSpec, match=r"spec\.program\.resumes = true.*ReadWriteMany"):
        job_of(resource(spec))


def test_the_shared_volume_may_come_from_the_template():
    spec = on_volume(nfs={"server": "s", "path": "/"})
    job_of(resource(spec))
    assert environment(render(SECOND, spec), WorkerLaunch).working_directory == "/runs/a"


def test_the_aggregator_writes_to_a_shared_claim_as_the_workers_user():
    worker = {"template": {"spec": {"securityContext": {"runAsUser": 1000}}}}
    shared = render(AGGREGATOR, with_ddp("ReadWriteMany") | {"worker": worker})
    trace = environment(shared, AggregatorLaunch).trace_file
    assert trace.startswith(f"{names.CHECKPOINT_DIRECTORY}/u-1/.backupsync/")
    assert shared["spec"]["securityContext"]["runAsUser"] == 1000
    alone = render(AGGREGATOR, with_ddp("ReadWriteOnce") | {"worker": worker})
    assert environment(alone, AggregatorLaunch).trace_file.startswith(names.SCRATCH_DIRECTORY)
    assert "runAsUser" not in alone["spec"]["securityContext"]


@pytest.mark.parametrize(
    ("path", "message"),
    [("/elsewhere", "container `worker` in spec.worker.template"), ("s3://a/b", "must be on a volume")],
)
def test_a_working_directory_that_is_on_no_volume_is_refused(path, message):
    with pytest.raises(InvalidSpec, match=message):
        job_of(resource(with_ddp() | {"checkpoint": {"path": path}}))


def test_only_a_job_that_cannot_resume_blocks_a_drain():
    assert [budget["spec"]["minAvailable"] for budget in budgets(context_of(with_ddp()))] == [3]
    assert budgets(context_of(with_ddp("ReadWriteMany", resumes=True))) == []


def test_karpenter_leaves_the_workers_alone_unless_the_job_allows_it():
    key, spec = "karpenter.sh/do-not-disrupt", with_ddp("ReadWriteMany", resumes=True)
    assert render(SECOND, spec)["metadata"]["annotations"] == {key: "true"}
    assert render(SECOND, spec, {"annotations": {key: "false"}})["metadata"]["annotations"] == {key: "false"}
    assert "annotations" not in render(SECOND)["metadata"]


def test_karpenter_may_evict_a_script_that_saves_unless_it_lacks_a_handler():
    spec = with_ddp("ReadWriteMany", resumes=True, savesOnSigterm=True)
    assert "annotations" not in render(SECOND, spec)["metadata"]
    warned = context_of(spec, status=JobStatus(remarked=(reasons.NO_SIGTERM_HANDLER,)))
    assert pod(warned, SECOND)["metadata"]["annotations"] == {"karpenter.sh/do-not-disrupt": "true"}


def with_workers(*members, replacement=None):
    return JobStatus(members=members, group=WorkerGroup(replacement=replacement))


def test_workers_that_can_restart_share_their_version_of_the_program_until_the_job_is_resumed():
    def copies(worker, resumes):
        context = context_of(with_ddp("ReadWriteMany", resumes=True), status=JobStatus(resumes=resumes))
        launch = environment(pod(context, worker), WorkerLaunch)
        return launch.program_copies.removeprefix(launch.working_directory)

    assert copies(FIRST, 0) == copies(SECOND, 0) == "/.backupsync/program/u-1/0"
    assert copies(FIRST, 1) == "/.backupsync/program/u-1/1"
    assert not environment(render(SECOND, with_ddp()), WorkerLaunch).program_copies


def test_only_a_pod_that_joins_older_ones_waits_for_its_start():
    spec = with_ddp("ReadWriteMany", resumes=True)
    for supervised in (False, True):
        status = with_workers(MemberIntent(rank=1, attempt=3, supervised=supervised))
        launch = environment(pod(context_of(spec, status=status), SECOND), WorkerLaunch)
        assert (launch.supervised, launch.standby) == (True, supervised)
    assert not environment(render(SECOND, with_ddp()), WorkerLaunch).supervised


def test_a_pod_can_name_worker_0_of_a_later_attempt():
    launch = environment(render(SECOND, with_ddp()), WorkerLaunch)
    assert f"{launch.rendezvous_host.format(attempt=3)}:29500" == launch.rendezvous


@pytest.mark.parametrize("is_tainted", [False, True])
def test_a_replacement_avoids_all_pods_that_leave_unless_their_node_is_tainted(is_tainted):
    new = MemberIntent(rank=1, attempt=3, candidate=True, supervised=True, avoid=("n1", "n2"))
    replacement = Replacement(
        purpose="Straggler", cause="", ranks=(1, 2), nodes=("n1", "n3"), pods=(new,), since=0
    )
    context = context_of(
        with_ddp("ReadWriteMany", resumes=True), status=with_workers(replacement=replacement)
    )
    own = ReplicaId("worker", 1, 1)
    other = ReplicaId("worker", 2, 2)
    context = replace(
        context,
        leaving={"n1": ({"key": "spot", "effect": "NoSchedule"},)} if is_tainted else {},
        pod_nodes={ReplicaId("worker", 0, 1): "n1", own: "n1", other: "n3"},
    )
    affinity = pod(context, SECOND)["spec"]["affinity"]
    assert repelled_by(affinity) == ({other} if is_tainted else {own, other})
    assert [node for node in ("n1", "n2", "n3") if node in str(affinity)] == ["n2"]
