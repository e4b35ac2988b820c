"""Accesses a job's checkpoint volume through a pod, and lists or removes the runs on it."""

import json
import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final

import msgspec

from backupsync.checkpoints.layout import ABANDONED, DOCUMENT, MODEL, PATTERN
from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import (
    CheckpointLocation,
    checkpoint_location,
    run_directory,
    run_uid,
)
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.planner.kube.names import CHECKPOINT_DIRECTORY, claim_name
from backupsync.planner.kube.security_context import container_security, pod_security, without_fs_group
from backupsync.planner.kube.template_validation import container_of, pod_spec_of, user_of
from backupsync.runtime.working_directory import OWN_DIRECTORY
from backupsync.spec import BackupSyncJob, stored_job
from backupsync.spec.retired import is_retired
from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import Connection, Object, with_retries
from backupsync_client.cluster.errors import ClusterError, Forbidden, Invalid, NotFound, TimedOut, Unreachable
from backupsync_client.cluster.pod_exec import Container
from backupsync_client.cluster.pods import is_running, list_pods
from backupsync_client.cluster.stored_run import recent_loss, stored_runs
from backupsync_client.cluster.types import Run, job_of
from backupsync_client.retired_jobs import RETIRED_ROLE, as_ddp_job

CONTAINER: Final = "reader"
_OPENSHIFT_UID_RANGE: Final = "openshift.io/sa.scc.uid-range"
_DEADLINE_SECONDS: Final = 3600
"""The reader pod's lifetime, so that it exits even if the client is killed before it can delete it."""
_COPIED_FIELDS: Final = (
    "nodeSelector",
    "tolerations",
    "imagePullSecrets",
    "runtimeClassName",
    "schedulerName",
)
"""The reader pod copies these from the writer, because they affect where the volume can be mounted."""
_READY_SECONDS: Final = 180.0
EMPTY_DIR_GONE: Final = (
    "its checkpoints were in an emptyDir that was deleted with the aggregator's pod, so the model is gone. "
    "Set spec.checkpoint.storage instead of that emptyDir to keep it"
)
_GONE_WITH_SCRIPT: Final = {
    "worker": "the script's files were in an emptyDir of a pod that is no longer running. Set "
    "spec.checkpoint.storage to keep them",
    "aggregator": "its aggregator is not running, and the trace was in that pod. This kind of job keeps "
    "its trace only if spec.checkpoint.volumeClaimTemplate has the access mode ReadWriteMany",
}
"""By role, what to say about a DDP job's files that were lost with a pod's emptyDir."""
FIND_RUNS: Final = f"""
import os
def find_runs(root):
    runs = {{}}
    for path, folders, _ in os.walk(root):
        if "claims" in folders or {OWN_DIRECTORY!r} in folders:
            runs[os.path.basename(path)] = path
            folders.clear()
    return runs
"""
"""Precedes the scripts that run in a pod. `find_runs` maps each run's UID to its directory."""
ALL: Final = "all"
"""The value of `checkpoints --remove` that selects every run but the current job's."""
# Runs in the pod: lists the runs, removes the named ones, and prints JSON. An unknown run or the current
# job's is rejected before anything is removed.
RUNS_SCRIPT: Final = (
    f"{FIND_RUNS}\nALL, MODEL, PATTERN, OWN = {ALL!r}, {MODEL!r}, {PATTERN!r}, {OWN_DIRECTORY!r}"
    f"\nABANDONED, DOCUMENT = {ABANDONED!r}, {DOCUMENT!r}"
    r"""
import json, re, shutil, sys
root, current, *remove = sys.argv[1:]
runs = find_runs(root)
if ALL in remove:
    remove = [uid for uid in runs if uid != current]
for uid in remove:
    if uid not in runs:
        sys.exit(f"{uid}: no run with this UID is on the volume")
    if uid == current:
        sys.exit(f"{uid}: belongs to the current job; delete the job first")
def size(path):
    total = 0
    for folder, _, files in os.walk(path):
        for name in files:
            try:
                total += os.lstat(os.path.join(folder, name)).st_size
            except FileNotFoundError:  # the aggregator removes old checkpoints meanwhile
                pass
    return total
def iteration(path):
    found = [re.fullmatch(PATTERN, name) for name in os.listdir(path)]
    keys = [(int(match[2]), int(match[1])) for match in found if match]
    return max(keys)[1] if keys else None
def losses(folder):
    try:
        with open(os.path.join(folder, DOCUMENT), "rb") as file:
            return json.load(file)["progress"]["account"]["recent"]
    except (OSError, ValueError, KeyError, TypeError):
        return {}
def checkpoints(path):
    found = []
    for name in os.listdir(path):
        abandoned = name.startswith(ABANDONED)
        match = re.fullmatch(PATTERN, name[len(ABANDONED):] if abandoned else name)
        if match:
            try:
                written = os.path.getmtime(os.path.join(path, name))
            except FileNotFoundError:
                continue
            entry = {"iteration": int(match[1]), "written": written, "abandoned": abandoned}
            entry["losses"] = losses(os.path.join(path, name))
            found.append(((int(match[2]), int(match[1]), name), entry))
    return [entry for _, entry in sorted(found)]
listing = [
    {
        "uid": uid,
        "iteration": iteration(path),
        "model": os.path.exists(os.path.join(path, MODEL)),
        "scriptFiles": os.path.isdir(os.path.join(path, OWN)),
        "size": size(path),
        "written": os.path.getmtime(path),
        "current": uid == current,
        "removed": uid in remove,
        "checkpoints": checkpoints(path),
    }
    for uid, path in sorted(runs.items(), key=lambda run: os.path.getmtime(run[1]))
]
for uid in remove:
    shutil.rmtree(runs[uid])
print(json.dumps(listing))
"""
)


def reader_pod(
    job: Object,
    place: CheckpointLocation,
    name: str,
    image: str,
    *,
    writable: bool = False,
    openshift: bool = False,
) -> Object:
    """Return a pod that mounts the checkpoints of `job` and sleeps. Its `image` must have python3."""
    meta = job["metadata"]
    template, user = _writer(job, place)
    spec: Object = {key: template[key] for key in _COPIED_FIELDS if key in template}
    security = (template.get("securityContext") or {}) | user
    volume, mount = _volume(job, place)
    if claim := volume.get("persistentVolumeClaim"):  # the kubelet applies no fsGroup to a read-only claim
        volume = volume | {"persistentVolumeClaim": claim | {"readOnly": not writable}}
    mount = mount | {"readOnly": not writable}
    pod_context = pod_security(security, openshift=openshift)
    may_change_user_files = place.kind != "Claim" and (writable or not claim)
    if may_change_user_files and not openshift and "fsGroup" not in security:
        pod_context = without_fs_group(pod_context)
    spec |= {
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "activeDeadlineSeconds": _DEADLINE_SECONDS,
        "terminationGracePeriodSeconds": 0,
        "securityContext": pod_context,
        "containers": [_container(image, mount, container_security({}, security, openshift=openshift))],
        "volumes": [volume],
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "namespace": meta["namespace"],
            "labels": {
                "app.kubernetes.io/name": "backupsync",
                "app.kubernetes.io/component": "get-model",
                names.MANAGED_BY_LABEL: "backupsync-cli",
            },
            **owned_by(job),
        },
        "spec": spec,
    }


def parse_job(job: Object) -> BackupSyncJob:
    """Parse a stored job. One of a retired kind becomes the DDP job with its files in the same place."""
    given = job["metadata"]
    meta = {key: given[key] for key in ("name", "namespace", "annotations") if given.get(key)}
    document = {"apiVersion": job["apiVersion"], "kind": job["kind"], "metadata": meta, "spec": job["spec"]}
    parsed = stored_job(document | {"status": job.get("status")})
    return as_ddp_job(parsed, job) if is_retired(job) else parsed


def submitted_job(job: Object) -> BackupSyncJob:
    """Parse a job that is about to be created, with the defaults that it is expected to get."""
    return expected_job(parse_job(job | {"status": None}))


def _container(image: str, mount: Object, security: Object) -> Object:
    return {
        "name": CONTAINER,
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["python3", "-c", f"import time; time.sleep({_DEADLINE_SECONDS})"],
        "volumeMounts": [mount],
        "resources": {
            "requests": {"cpu": "10m", "memory": "64Mi"},
            "limits": {"cpu": "1", "memory": "512Mi"},
        },
        "securityContext": security,
    }


def _volume(job: Object, place: CheckpointLocation) -> tuple[Object, Object]:
    """Return the reader pod's volume and mount, at the same path as in the pod that writes there."""
    if place.kind == "Claim":
        claim = {"claimName": names.claim_name(job["metadata"]["name"])}
        volume = {"name": "checkpoint", "persistentVolumeClaim": claim}
        return volume, {"name": "checkpoint", "mountPath": names.CHECKPOINT_DIRECTORY}
    parsed = parse_job(job)
    template = pod_spec_of(parsed, place.role)
    container = container_of(parsed, place.role)
    mounts = [m for m in container.get("volumeMounts") or [] if _contains(m, place.directory)]
    mount = max(mounts, key=lambda m: len(m["mountPath"]), default=None)
    volumes = [v for v in template.get("volumes") or [] if mount and v.get("name") == mount["name"]]
    if mount is None or not volumes:
        raise ClusterError(
            f"cannot read the checkpoints: their directory, {place.directory}, is not on any volume mounted "
            f"in spec.{place.role}.template"
        )
    return volumes[0], mount


def _contains(mount: Object, directory: str) -> bool:
    mount_path = str(mount.get("mountPath", "")).rstrip("/")
    return directory == mount_path or directory.startswith(f"{mount_path}/")


def owned_by(job: Object) -> dict[str, Any]:
    """Return the `ownerReferences` metadata for an object of `job`; empty for a deleted job."""
    meta = job["metadata"]
    if not meta.get("uid"):
        return {}
    owner = {
        "apiVersion": job["apiVersion"],
        "kind": job["kind"],
        "name": meta["name"],
        "uid": meta["uid"],
        "blockOwnerDeletion": False,
    }
    return {"ownerReferences": [owner]}


def _writer(job: Object, place: CheckpointLocation) -> tuple[Mapping[str, Any], Object]:
    """Return the PodSpec and the `runAs*` fields of the checkpoints' writer; empty for a deleted job."""
    if is_deleted(job):
        return {}, {}
    parsed = parse_job(job)
    return pod_spec_of(parsed, place.role), user_of(parsed, place.role)


def place_of(job: Object) -> CheckpointLocation:
    """Return where a stored job, or the result of `deleted_job`, keeps its files."""
    if is_deleted(job):
        return CheckpointLocation("Claim", CHECKPOINT_DIRECTORY, True, "")
    return checkpoint_location(parse_job(job), run_uid(job))


def is_deleted(job: Object) -> bool:
    """Whether `job` is the result of `deleted_job`."""
    return not job["spec"]


def deleted_job(connection: Connection, name: str, image: str | None) -> Object:
    """Return a minimal object for a job of which only the claim is left.

    Raises NotFound without that claim, or without an `image` that can read it.
    """
    namespace = connection.namespace
    claim = claim_name(name)
    path = paths.core(namespace, "persistentvolumeclaims", claim)
    if connection.find(path, f"claim {claim}") is None:
        raise NotFound(
            f"job {name} in namespace {namespace}: not found, and neither is its PersistentVolumeClaim "
            f"{claim}"
        )
    if image is None:
        raise NotFound(
            f"job {name} in namespace {namespace} was deleted, but its checkpoints are on "
            f"PersistentVolumeClaim {claim}; to read them, pass --image IMAGE with any image that has "
            "python3, such as the job's own or python:3-slim"
        )
    return {"metadata": {"name": name, "namespace": namespace}, "spec": {}}


@contextmanager
def pod_with_checkpoints(
    connection: Connection,
    job: Object,
    place: CheckpointLocation,
    image: str | None,
    *,
    writable: bool = False,
) -> Iterator[Container]:
    """Yield a container that has the job's checkpoints. Raises NotFound.

    That is their writer while it runs, and otherwise a temporary pod with `image` or the aggregator's.
    """
    if is_deleted(job):
        assert image is not None
        with temporary_reader(connection, job, place, image, writable=writable) as reader:
            yield reader
        return
    info = job_of(job)
    writer = RETIRED_ROLE if info.retired and place.role == "worker" else place.role
    running = []
    for replica, pod in list_pods(connection, info.namespace, info.name):
        is_writer = replica.role == writer and replica.rank == 0
        if is_writer and is_running(replica, pod) and not pod["metadata"].get("deletionTimestamp"):
            running.append(pod["metadata"]["name"])
    ended = info.state in ("Succeeded", "Failed")  # the pod may end while it is read
    if running and not (ended and place.durable):
        yield Container(connection, running[-1], writer)
        return
    if place.kind == "Store":
        raise NotFound(
            f"job {info.name}: cannot read its files, because its aggregator is not running at the moment; "
            "try again"
        )
    if not place.durable:
        explanation = _GONE_WITH_SCRIPT[place.role] if parse_job(job).spec.is_ddp else EMPTY_DIR_GONE
        raise NotFound(f"job {info.name}: {explanation}")
    image = image or info.images.get("aggregator")
    if not image:
        raise NotFound(f"job {info.name}: it has not started yet, so it has no checkpoint or files")
    with temporary_reader(connection, job, place, image, writable=writable) as reader:
        yield reader


@contextmanager
def temporary_reader(
    connection: Connection, job: Object, place: CheckpointLocation, image: str, *, writable: bool = False
) -> Iterator[Container]:
    """Start a `reader_pod`, yield its container, and delete it afterwards."""
    meta = job["metadata"]
    namespace = meta["namespace"]
    name = f"{meta['name']}-get-model-{secrets.token_hex(3)}"
    what = f"pod {name} (which reads the checkpoint volume)"
    try:
        build = partial(reader_pod, job, place, name, image, writable=writable)
        create = partial(connection.request, "POST", paths.core(namespace, "pods"), what)
        try:
            create(body=build(openshift=_is_openshift(connection, namespace)))
        except (Forbidden, Invalid) as error:
            if "runAsUser" not in str(error) and "fsGroup" not in str(error):
                raise
            create(body=build(openshift=True))  # the namespace was unreadable, or another policy assigns IDs
        _await_running(connection, namespace, name, what)
        yield Container(connection, name, CONTAINER)
    finally:
        body = {"gracePeriodSeconds": 0, "propagationPolicy": "Background"}
        path = paths.core(namespace, "pods", name)
        with suppress(NotFound, Unreachable):  # it also exits by itself
            with_retries(lambda: connection.request("DELETE", path, what, body=body))


def _is_openshift(connection: Connection, namespace: str) -> bool:
    """Whether OpenShift assigns the IDs here. It would admit an administrator's pod with wrong ones."""
    try:
        document = connection.request("GET", f"/api/v1/namespaces/{namespace}", f"namespace {namespace}")
    except ClusterError:
        return False
    return _OPENSHIFT_UID_RANGE in (document["metadata"].get("annotations") or {})


def _await_running(connection: Connection, namespace: str, name: str, what: str) -> None:
    deadline = time.monotonic() + _READY_SECONDS
    while True:
        pod = with_retries(lambda: connection.request("GET", paths.core(namespace, "pods", name), what))
        status = pod.get("status") or {}
        container: dict[str, Any] = next(iter(status.get("containerStatuses") or []), {})
        state = container.get("state") or {}
        if "running" in state:
            return
        waiting = state.get("waiting") or state.get("terminated") or {}
        conditions = status.get("conditions") or []
        problems = [
            f"{c.get('reason')}: {c.get('message')}"
            for c in conditions
            if c.get("status") == "False" and c.get("message")
        ]
        reason = f"{waiting.get('reason', '')} {waiting.get('message', '')}".strip()
        if not reason and problems:
            reason = problems[0]
        if status.get("phase") in ("Failed", "Succeeded"):
            raise ClusterError(
                f"{what}: terminated before the volume was read: {reason or status.get('reason')}"
            )
        if time.monotonic() > deadline:
            raise TimedOut(
                f"{what}: still not running after {_READY_SECONDS:.0f} s: {reason or status.get('phase')}"
            )
        time.sleep(0.5)


def list_runs(connection: Connection, job: Object, remove: Sequence[str], image: str | None) -> list[Run]:
    """List the runs of `job` and of earlier jobs with its name. See `Client.checkpoints`."""
    place = place_of(job)
    if place.kind == "Store" and not remove:
        return stored_runs(place.directory, run_uid(job))
    if place.kind != "Claim":
        raise Invalid(
            f"job {job['metadata']['name']}: has no checkpoint PersistentVolumeClaim, so there are no "
            f"earlier runs to list; {place.message}"
        )
    current = "" if is_deleted(job) else run_directory(parse_job(job), run_uid(job))
    command = ["python3", "-c", RUNS_SCRIPT, CHECKPOINT_DIRECTORY, current, *remove]
    with pod_with_checkpoints(connection, job, place, image, writable=bool(remove)) as container:
        return read_runs(container.output_of(command))


def read_runs(stdout: bytes) -> list[Run]:
    """Parse the JSON that `RUNS_SCRIPT` prints in a pod: one `Run` per job on a checkpoint volume."""
    runs = json.loads(stdout)
    for run in runs:
        for checkpoint in run["checkpoints"]:
            checkpoint["loss"] = recent_loss(checkpoint.pop("losses"), checkpoint["iteration"])
    return msgspec.convert(runs, list[Run], strict=False)
