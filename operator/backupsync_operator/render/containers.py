"""Renders the main container of a pod, with its launch configuration and volumes."""

import math
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType, structs

from backupsync.checkpoints.layout import trace_file
from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import gathers_files, warm_start_of
from backupsync.planner.kube.security_context import container_security
from backupsync.planner.kube.template_validation import pod_spec_of
from backupsync.planner.lifecycle.roles.ddp.supervisors import with_supervision
from backupsync.planner.lifecycle.types.observed import ReplicaId, Role
from backupsync.protocol.control_api import Desired, DesiredMember, DesiredShard
from backupsync.protocol.launch_config import (
    HASH_SEED,
    HASH_SEED_VARIABLE,
    NODE_VARIABLE,
    STORAGE_VARIABLE,
    AggregatorLaunch,
    ShardLaunch,
    WorkerLaunch,
    to_environment,
)
from backupsync.runtime import clean_stop, termination_message
from backupsync.runtime.working_directory import OWN_DIRECTORY
from backupsync.spec.pods import GPU_RESOURCES, value_at
from backupsync.spec.quantities import parse_quantity
from backupsync.spec.resume import describe_source
from backupsync.spec.training import OptimizerSpec, steps_elementwise
from backupsync_operator.render import project
from backupsync_operator.render.context import JobContext, main_container, pod_grace_periods
from backupsync_operator.render.objects import ports_of, wire_port

_MODULES: Final = {
    "worker": "backupsync_worker",
    "aggregator": "backupsync_aggregator",
    "shard": "backupsync_aggregator.shard",
}
_GPU_SHARES: Final = ("nvidia.com/mig-", "nvidia.com/gpu.shared")
"""Prefixes of the resources for MIG instances and time-sliced GPUs."""
_SHM_PATH: Final = "/dev/shm"  # noqa: S108  a mount point
_NOT_FOR_PODS: Final[Mapping[str, Any]] = {
    "metadata": {"annotations"},
    "spec": {
        "worker": {"template"},
        "aggregator": True,
        "shard": True,
        "checkpoint": {"volume_claim_template"},
    },
}
_KEY = "backupsync-key"
_SCRATCH = "backupsync-scratch"
_TMP = "backupsync-tmp"
_WARM_START = "backupsync-earlier"
_SHM = "backupsync-shm"
_STARTUP_SECONDS: Final = 600
_INSTALLING_STARTUP_SECONDS: Final = 3600
"""How long an aggregator may take to start if it first installs requirements, which pip may have to build."""
_UNLIMITED_SHARD_THREADS = 4
"""The worker beside a shard is idle during an update, and the clouds' smallest GPU nodes have four CPUs."""


def environment(
    context: JobContext, replica: ReplicaId, threads: dict[str, int], resources: Mapping[str, Any]
) -> list[dict[str, Any]]:
    """Return the variables of a replica's main container; `threads` has each role's intra-op threads."""
    if replica.role == "worker":
        launch = _worker(context, replica, threads["worker"])
        launched = to_environment(structs.replace(launch, gpus=gpus_of(resources) or UNSET))
    elif replica.role == "shard":
        launched = to_environment(_shard(context, replica, threads["shard"], resources))
    else:
        launched = to_environment(_aggregator(context, replica, threads))
    if context.runs_program(replica.role):
        launched |= {HASH_SEED_VARIABLE: HASH_SEED} | project.installer_variables(context)
    variables: list[dict[str, Any]] = [
        {"name": NODE_VARIABLE, "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
    ]
    traces_are_ephemeral = context.aggregator_place.traces == names.SCRATCH_DIRECTORY
    if replica.role == "aggregator" and traces_are_ephemeral:
        limit = {"resource": "limits.ephemeral-storage"}  # without a limit, this is the node's capacity
        variables.append({"name": STORAGE_VARIABLE, "valueFrom": {"resourceFieldRef": limit}})
    # The kubelet expands $(NAME) and unescapes $$, so every dollar sign is doubled.
    variables += [{"name": name, "value": value.replace("$", "$$")} for name, value in launched.items()]
    return variables


def threads_of(container: Mapping[str, Any]) -> int:
    """Return the intra-op threads for a container: its CPU limit or else request, rounded up; at least 1."""
    resources = container.get("resources") or {}
    for kind in ("limits", "requests"):
        cpu = (resources.get(kind) or {}).get("cpu")
        if cpu is not None:
            return max(1, math.ceil(parse_quantity(cpu)))
    return 1


def shard_threads(optimizer: OptimizerSpec | None, resources: Mapping[str, Any]) -> int:
    """Return the number of optimizer threads for a shard with these container resources."""
    # With any other optimizer, each thread would need more memory.
    if optimizer is not None and steps_elementwise(optimizer):
        return _elementwise_threads(resources)
    return threads_of({"resources": resources})


def _elementwise_threads(resources: Mapping[str, Any]) -> int:
    threads = threads_of({"resources": resources})
    has_limit = "cpu" in (resources.get("limits") or {})
    return threads if has_limit else max(threads, _UNLIMITED_SHARD_THREADS)


def gpus_of(resources: Mapping[str, Any]) -> int:
    """Return the number of GPUs in a container's resources. A share of a GPU counts as one."""
    limits = resources.get("limits") or {}
    whole = sum(int(parse_quantity(limits.get(name) or 0)) for name in GPU_RESOURCES)
    if whole:
        return whole
    has_share = any(name.startswith(_GPU_SHARES) and parse_quantity(limits[name] or 0) for name in limits)
    return 1 if has_share else 0


def _aggregator_endpoint(context: JobContext, port: int) -> str:
    return f"tcp://{names.service_name(context.name)}.{context.namespace}.svc:{port}"


def _shard(
    context: JobContext, replica: ReplicaId, threads: int, resources: Mapping[str, Any]
) -> ShardLaunch:
    return ShardLaunch(
        **_common(context),
        **_optimizer_directories(context),
        endpoint=_aggregator_endpoint(context, names.SHARD_CONTROL_PORT),
        index=replica.rank,
        attempt=replica.attempt,
        checkpoint_directory=context.place.directory if context.writes_checkpoints("shard") else None,
        listen=f"tcp://*:{names.SHARD_WIRE_PORT}",
        threads=threads,
        elementwise_threads=_elementwise_threads(resources) if context.runs_program("shard") else UNSET,
    )


def _worker(context: JobContext, replica: ReplicaId, threads: int) -> WorkerLaunch:
    launch = WorkerLaunch(
        **_common(context),
        endpoint=_aggregator_endpoint(context, wire_port(context)),
        rank=replica.rank,
        attempt=replica.attempt,
        restart_in_place="exec",
        scratch_directory=names.SCRATCH_DIRECTORY,
        metrics_port=names.METRICS_PORT,
        threads=threads,
    )
    if project.runs_upload(context):
        launch = structs.replace(launch, upload=context.uid, working_directory=names.WORKING_DIRECTORY)
    return _for_ddp(context, launch) if context.job.spec.is_ddp else launch


def _for_ddp(context: JobContext, launch: WorkerLaunch) -> WorkerLaunch:
    directory = context.place.directory
    if context.job.spec.checkpoint.resume_from:
        launch = structs.replace(launch, resume=True)
    launch = structs.replace(
        launch,
        rendezvous=names.rendezvous(context.namespace, context.name, launch.attempt),
        rendezvous_host=names.rendezvous_host(context.namespace, context.name),
        working_directory=directory,
        gathers_files=gathers_files(context.job) or UNSET,
    )
    # This is the job's own uid, even if it resumes another.
    copies = f"{directory}/{OWN_DIRECTORY}/program/{context.uid}"
    return with_supervision(launch, context.job.spec, context.status, copies)


def _aggregator(context: JobContext, replica: ReplicaId, threads: dict[str, int]) -> AggregatorLaunch:
    place = context.aggregator_place
    # One file per epoch, because a partitioned predecessor may still write to its own.
    trace = f"{place.traces}/{trace_file(replica.attempt)}"
    takes_over = context.job.spec.checkpoint.resume_from == context.run_uid
    return AggregatorLaunch(
        **_common(context),
        **_optimizer_directories(context),
        endpoint=f"tcp://*:{wire_port(context)}",
        epoch=replica.attempt,
        desired=msgspec.to_builtins(context.status.desired or _first_desired(context)),
        begun=context.status.begun,
        resumes=context.status.resumes or UNSET,
        checkpoint_directory=place.directory if context.writes_checkpoints("aggregator") else None,
        storage_field=_storage_field(context),
        grace_periods=pod_grace_periods(context),
        http_host="*",
        http_port=names.HTTP_PORT,
        trace_file=trace,
        trace_limit=context.job.spec.trace.limit_bytes,
        worker_threads=threads["worker"],
        threads=threads["aggregator"],
        shard_endpoint=f"tcp://*:{names.SHARD_CONTROL_PORT}" if context.shards else None,
        project_archive=project.archive_file(context) or UNSET,
        resumed_by=context.uid if takes_over else UNSET,
        checkpoint_from=describe_source(context.job.spec) or UNSET,
    )


def _optimizer_directories(context: JobContext) -> dict[str, Any]:
    if not context.job.spec.has_program_optimizer:
        return {}
    copy = names.WORKING_DIRECTORY if project.runs_upload(context) else UNSET
    return {"program_directory": ".", "working_directory": copy}


def _storage_field(context: JobContext) -> str | UnsetType:
    """Return the setting to raise if the volume is too small; UNSET if the operator does not provide it."""
    kind = context.aggregator_place.kind
    if kind == "Claim" and context.job.spec.checkpoint.storage is None:
        claim = names.claim_name(context.name)  # the template of an existing job cannot be edited
        return f"the storage request of PVC {claim}, or of a new job's spec.checkpoint.volumeClaimTemplate,"
    return "spec.checkpoint.storage" if kind in ("Claim", "Scratch") else UNSET


def _common(context: JobContext) -> dict[str, Any]:
    return {
        "job": context.name,
        "uid": context.run_uid,
        "manifest": _manifest(context),
        "key_file": f"{names.KEY_DIRECTORY}/key",
        "log_format": context.log_format,
    }


def _manifest(context: JobContext) -> dict[str, Any]:
    """Return the fields that the user set or the job resolved, without templates and annotations."""
    job = context.job
    # An image refuses a field that it does not know, so a job must not get one merely from a newer operator.
    manifest = job.model_dump(mode="json", by_alias=True, exclude_unset=True, exclude=_NOT_FOR_PODS)
    spec = manifest["spec"]
    if job.spec.worker.processes is not None:  # Auto depends on the template
        spec["worker"]["processes"] = job.spec.worker.process_count
    if context.shards:
        spec["aggregation"]["shards"] = context.shards
    if (source := warm_start_of(job)) is not None:
        given = spec["checkpoint"]["from"]
        choice = {name: given[name] for name in ("iteration", "continue") if name in given}
        spec["checkpoint"]["from"] = {"path": source.directory, **choice}
    return manifest


def _first_desired(context: JobContext) -> Desired:
    aggregation = context.job.spec.aggregation
    return Desired(
        term=0,
        generation=0,
        members=tuple(DesiredMember(rank, 1) for rank in range(aggregation.total)),
        workers=aggregation.workers,
        backup_workers=aggregation.backup_workers,
        shards=tuple(DesiredShard(index, 1) for index in range(context.shards)),
    )


OUR_VOLUMES = (_KEY, _SCRATCH, _TMP, names.CHECKPOINT_VOLUME, _WARM_START, _SHM)


def complete_container(
    context: JobContext,
    role: Role,
    container: dict[str, Any],
    pod_spec: dict[str, Any],
    variables: list[dict[str, Any]],
) -> dict[str, Any]:
    """Return a pod's main container: the user's `container`, with what BackupSync needs added."""
    image = context.images.worker if role == "worker" else context.images.aggregator
    result: dict[str, Any] = {
        "command": _command(context, role),
        "terminationMessagePolicy": "FallbackToLogsOnError",
        **container,
    }
    is_entry_point = role == "worker" or (role == "aggregator" and not context.runs_program(role))
    if "args" in container and "command" not in container and is_entry_point:
        del result["command"]  # the arguments are for the image's own entry point
    if not container.get("image"):
        result["image"] = image
        result.setdefault("imagePullPolicy", context.pull_policy)
    for key in ("restartPolicy", "restartPolicyRules"):
        result.pop(key, None)
    if path := container.get("terminationMessagePath"):
        variables = [*variables, {"name": termination_message.VARIABLE, "value": path}]
    # A DDP worker's exit decides whether the job has succeeded. A stopped one exits with 0, and tells of the
    # stop only in its termination message, which a sandboxed runtime may not pass on.
    if role == "worker" and context.job.spec.is_ddp and not pod_spec.get("runtimeClassName"):
        variables = [*variables, {"name": clean_stop.VARIABLE, "value": "1"}]
    result["env"] = _merged_environment(variables, container.get("env") or ())
    result["ports"] = _ports(context, role, container.get("ports") or [])
    result["volumeMounts"] = _mounts(context, role, container.get("volumeMounts") or [])
    if role == "worker" and not _has_shared_memory(result["volumeMounts"], pod_spec):
        result["volumeMounts"].append({"name": _SHM, "mountPath": _SHM_PATH})
    result["securityContext"] = _security(context, container.get("securityContext") or {}, pod_spec)
    paths = (f"{_path(mount)}/" for mount in container.get("volumeMounts") or ())
    if context.runs_program(role) and any(path.startswith(f"{names.PROGRAM_DIRECTORY}/") for path in paths):
        result.setdefault("workingDir", names.PROGRAM_DIRECTORY)
    if role == "aggregator":  # it detects a frozen worker or shard by their heartbeats
        for name, probe in _probes(context).items():
            result.setdefault(name, probe)
    return result


def _command(context: JobContext, role: Role) -> list[str]:
    if context.runs_program(role) and context.job.spec.installs_packages:
        return [*project.INSTALL_COMMAND]
    # -P keeps a user's file such as `statistics.py` from shadowing a standard module.
    return ["python3", "-P", "-m", _MODULES[role]]


def _merged_environment(ours: list[dict[str, Any]], given: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the operator's variables and then the template's, which win unless they are BACKUPSYNC_*."""
    kept = [variable for variable in given if not str(variable.get("name")).startswith("BACKUPSYNC_")]
    overridden = {variable.get("name") for variable in kept}
    added = [variable for variable in ours if variable["name"] not in overridden]
    return [*added, *kept]


def share_memory(main: dict[str, Any], pod_spec: dict[str, Any]) -> None:
    """Mount the larger /dev/shm of `main` in the other containers too, as they share the default one."""
    mount = {"name": _SHM, "mountPath": _SHM_PATH}
    if mount not in main["volumeMounts"]:
        return
    for container in (*pod_spec["containers"], *(pod_spec.get("initContainers") or ())):
        mounts = container.get("volumeMounts") or []
        if not _has_shared_memory(mounts, pod_spec):
            container["volumeMounts"] = [*mounts, dict(mount)]


def init_containers(context: JobContext, role: Role, pod_spec: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the init containers that copy BackupSync or the project. The main container must be complete."""
    if not context.runs_program(role) or not context.job.spec.needs_init_container:
        return []
    main = main_container(pod_spec, role)
    user = {key: value for key, value in main["securityContext"].items() if key.startswith("runAs")}
    installing = project.installer_container(context, main, _security(context, user, pod_spec))
    unpacking = project.init_containers(context, role, main, installing)
    return [installing, *unpacking] if context.job.spec.installs_packages else unpacking


def volumes(context: JobContext, role: Role, pod_spec: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the template's volumes and the operator's, which replace any of the same name."""
    kept = [v for v in pod_spec.get("volumes") or () if v.get("name") not in OUR_VOLUMES]
    secret = {"secretName": context.secret_name, "defaultMode": _key_mode(context, pod_spec)}
    result: list[dict[str, Any]] = [{"name": _KEY, "secret": secret}, {"name": _SCRATCH, "emptyDir": {}}]
    mounted = main_container(pod_spec, role)["volumeMounts"]
    if any(m.get("name") == _TMP for m in mounted):
        result.append({"name": _TMP, "emptyDir": {}})
    if any(m.get("name") == _SHM for m in mounted):
        result.append({"name": _SHM, "emptyDir": {"medium": "Memory"}})
    if context.writes_checkpoints(role) and context.place.kind == "Claim":
        claim = {"claimName": names.claim_name(context.name)}
        result.append({"name": names.CHECKPOINT_VOLUME, "persistentVolumeClaim": claim})
    elif role == context.place.role and context.place.kind == "Scratch":
        result.append({"name": names.CHECKPOINT_VOLUME, "emptyDir": {}})
    warm_start_claim = _warm_start_claim(context) if role == "aggregator" else None
    if warm_start_claim and _warm_start_volume(context) == _WARM_START:
        result.append({"name": _WARM_START, "persistentVolumeClaim": {"claimName": warm_start_claim}})
    return [*kept, *result]


def _key_mode(context: JobContext, pod_spec: dict[str, Any]) -> int:
    """Return the key file's mode. Without an `fsGroup` it belongs to root, so it must be world-readable."""
    has_fs_group = context.openshift or pod_spec["securityContext"].get("fsGroup") is not None
    return 0o440 if has_fs_group else 0o444


def _warm_start_claim(context: JobContext) -> str | None:
    warm_start = context.warm_start
    return None if warm_start is None or warm_start.mounted else warm_start.claim


def _warm_start_volume(context: JobContext) -> str:
    """Return the name of the aggregator's volume with the checkpoint that `checkpoint.from` names."""
    # The template's volume is reused, because a pod that lists a PVC twice may never start.
    for volume in pod_spec_of(context.job, "aggregator").get("volumes") or ():
        is_same_claim = value_at(volume, "persistentVolumeClaim", "claimName") == _warm_start_claim(context)
        if is_same_claim and volume.get("name") not in OUR_VOLUMES:
            return str(volume.get("name"))
    return _WARM_START


def _mounts(context: JobContext, role: Role, given: list[dict[str, Any]]) -> list[dict[str, Any]]:
    ours: list[dict[str, Any]] = [
        {"name": _KEY, "mountPath": names.KEY_DIRECTORY, "readOnly": True},
        {"name": _SCRATCH, "mountPath": names.SCRATCH_DIRECTORY},
    ]
    if context.writes_checkpoints(role) and context.place.kind in ("Claim", "Scratch"):
        ours.append({"name": names.CHECKPOINT_VOLUME, "mountPath": names.CHECKPOINT_DIRECTORY})
    if role == "aggregator" and _warm_start_claim(context):
        volume = _warm_start_volume(context)
        ours.append({"name": volume, "mountPath": names.WARM_START_DIRECTORY, "readOnly": True})
    our_paths = {m["mountPath"] for m in ours}
    kept = [m for m in given if _path(m) not in our_paths and m.get("name") not in OUR_VOLUMES]
    if not any(_path(m) == "/tmp" for m in kept):  # noqa: S108  a mount point
        ours.append({"name": _TMP, "mountPath": "/tmp"})  # noqa: S108
    return [*kept, *ours]


def _has_shared_memory(mounts: list[dict[str, Any]], pod_spec: dict[str, Any]) -> bool:
    """Whether the default /dev/shm, whose 64 MiB suit neither DataLoaders nor NCCL, is already replaced."""
    return bool(pod_spec.get("hostIPC")) or any(_path(mount) in (_SHM_PATH, "/dev") for mount in mounts)


def _path(mount: dict[str, Any]) -> str:
    return str(mount.get("mountPath")).rstrip("/")


def _ports(context: JobContext, role: Role, given: list[dict[str, Any]]) -> list[dict[str, Any]]:
    wanted = ports_of(context, role)
    kept = [p for p in given if p.get("name") not in wanted]
    result = [{"name": name, "containerPort": port, "protocol": "TCP"} for name, port in wanted.items()]
    return [*kept, *result]


def _security(context: JobContext, given: dict[str, Any], pod_spec: dict[str, Any]) -> dict[str, Any]:
    return container_security(given, pod_spec.get("securityContext") or {}, openshift=context.openshift)


def _probes(context: JobContext) -> dict[str, dict[str, Any]]:
    installs = context.runs_program("aggregator") and context.job.spec.program.requirements
    startup_seconds = _INSTALLING_STARTUP_SECONDS if installs else _STARTUP_SECONDS
    request: dict[str, Any] = {"httpGet": {"path": "/healthz", "port": "http"}, "timeoutSeconds": 5}
    return {
        "startupProbe": {**request, "periodSeconds": 2, "failureThreshold": startup_seconds // 2},
        "readinessProbe": {**request, "periodSeconds": 5, "failureThreshold": 2},
        "livenessProbe": {**request, "periodSeconds": 10, "failureThreshold": 6},
    }
