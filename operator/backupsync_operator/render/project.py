"""Renders the volumes, init containers and pod through which BackupSync and the program reach a job."""

import json
from typing import Any, Final

from backupsync.planner.kube import names
from backupsync.planner.kube.security_context import pod_security
from backupsync.planner.kube.template_validation import container_of, pod_spec_of
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.spec.pods import value_at
from backupsync_operator.render.context import JobContext, main_container

Object = dict[str, Any]

_CONTAINER: Final = "backupsync-project"
_FILES = names.PROGRAM_VOLUME
_ARCHIVE = "backupsync-archive"
_ARCHIVE_MOUNT: Final = {"name": _ARCHIVE, "mountPath": names.ARCHIVE_DIRECTORY}
_CLAIM_SIZE: Final = "1Gi"
_UPLOAD_RESOURCES: Final = {"cpu": "500m", "memory": "256Mi"}
INSTALLER_CONTAINER: Final = "backupsync-installer"
_WHEELS: Final = "/opt/backupsync/installer"
"""Where the operator's image holds the wheels and `bootstrap.py`."""
_COPY: Final = "import shutil, sys; shutil.copytree(*sys.argv[1:], dirs_exist_ok=True)"
_RESOURCES: Final = ("cpu", "memory", "ephemeral-storage")
INSTALL_COMMAND: Final = ("python3", f"{names.INSTALLER_DIRECTORY}/bootstrap.py")


def runs_upload(context: JobContext) -> bool:
    """Whether the workers run files that `backupsync submit` uploaded, as an archive or a ConfigMap."""
    directory = container_of(context.job, "worker").get("workingDir") or names.PROGRAM_DIRECTORY
    if str(directory).rstrip("/") != names.PROGRAM_DIRECTORY:
        return False
    return context.job.spec.program.archive is not None or any(
        value_at(volume, "configMap", "name") == names.program_name(context.name)
        and value_at(volume, "configMap", "items")
        for volume in pod_spec_of(context.job, "worker").get("volumes") or ()
    )


def archive_file(context: JobContext) -> str | None:
    """Return the archive's path in the aggregator's pod; None if there is none, or it is in a ConfigMap."""
    archive = context.job.spec.program.archive
    if archive is None or archive.config_map:
        return None
    return f"{_archive_volume(context)}/.project/{archive.sha256}.tar.gz"


def _archive_volume(context: JobContext) -> str:
    """Return the archive's mount path: on the checkpoint PVC if any, as two PVCs might be in two zones."""
    return names.CHECKPOINT_DIRECTORY if context.aggregator_place.kind == "Claim" else names.ARCHIVE_DIRECTORY


def archive_claim(context: JobContext) -> Object | None:
    """Return a PVC for the archive, if that needs a volume and the aggregator has no checkpoint PVC."""
    if archive_file(context) is None or _archive_volume(context) != names.ARCHIVE_DIRECTORY:
        return None
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": _CLAIM_SIZE}}}
    if storage_class := value_at(context.job.spec.claim_template, "spec", "storageClassName"):
        spec["storageClassName"] = storage_class
    metadata = context.metadata(names.upload_name(context.name))
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}


def add_volumes(context: JobContext, role: Role, spec: Object, main: Object) -> None:
    """Add the volumes for the program's files to a pod's `spec`, and mount them in its `main` container."""
    archive = context.job.spec.program.archive
    config_map = context.job.spec.program.config_map
    volumes: list[Object]
    if role == "aggregator" and (claim := archive_claim(context)):
        volumes = [{"name": _ARCHIVE, "persistentVolumeClaim": {"claimName": claim["metadata"]["name"]}}]
        _add(spec, main, volumes, dict(_ARCHIVE_MOUNT))
    if not context.runs_program(role):
        return
    if archive is not None:
        volumes = [{"name": _FILES, "emptyDir": {}}]
        if archive.config_map:
            volumes.append({"name": _ARCHIVE, "configMap": {"name": archive.config_map}})
        # pip builds a local package in its own directory.
        read_only = not context.job.spec.program.requirements
        mount = {"name": _FILES, "mountPath": names.PROGRAM_DIRECTORY, "readOnly": read_only}
    elif config_map is not None:
        volumes = [{"name": _FILES, "configMap": {"name": config_map}}]
        mount = {"name": _FILES, "mountPath": names.PROGRAM_DIRECTORY, "readOnly": True}
    else:
        return
    _add(spec, main, volumes, mount)


def _add(spec: Object, main: Object, volumes: list[Object], mount: Object) -> None:
    spec["volumes"] = [*(spec.get("volumes") or ()), *volumes]
    mounts = main.get("volumeMounts") or ()
    if all(existing.get("mountPath") != mount["mountPath"] for existing in mounts):
        main["volumeMounts"] = [*mounts, mount]


def init_containers(context: JobContext, role: Role, main: Object, installer: Object) -> list[Object]:
    """Return the init container that unpacks the archive, if there is one. It is based on `installer`."""
    archive = context.job.spec.program.archive
    if archive is None:
        return []
    if archive.config_map:
        source = ["unpack", f"{names.ARCHIVE_DIRECTORY}/{names.ARCHIVE_KEY}"]
        mount = dict(_ARCHIVE_MOUNT)
    elif role == "aggregator":
        source = ["unpack", str(archive_file(context))]
        mount = _mount(main, _archive_volume(context))
    else:
        address = f"{names.service_name(context.name)}.{context.namespace}.svc:{names.HTTP_PORT}"
        source = ["fetch", address, f"{names.KEY_DIRECTORY}/key"]
        mount = _mount(main, names.KEY_DIRECTORY)
    own = {
        "name": _CONTAINER,
        "command": [*names.UPLOAD_COMMAND, *source, archive.sha256, names.PROGRAM_DIRECTORY],
        "volumeMounts": [mount, {"name": _FILES, "mountPath": names.PROGRAM_DIRECTORY}],
    }
    return [installer | own]


def upload_pod(context: JobContext, aggregator: Object) -> Object:
    """Return the pod that receives the archive.

    It has the `aggregator` pod's user, placement and claims, so its volume is bound where the aggregator can
    use it. It also has that pod's annotations, which keep autoscalers from evicting it.
    """
    main = main_container(aggregator["spec"], "aggregator")
    container = {
        "name": names.UPLOAD_CONTAINER,
        "image": context.images.installer,
        "imagePullPolicy": context.pull_policy,
        "command": [*names.UPLOAD_COMMAND, "wait", archive_file(context)],
        "resources": {"requests": _UPLOAD_RESOURCES | {"cpu": "10m"}, "limits": _UPLOAD_RESOURCES},
        "securityContext": main["securityContext"],
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": [_mount(main, _archive_volume(context))],
    }
    spec = {k: v for k, v in aggregator["spec"].items() if k not in ("initContainers", "resources")}
    spec["containers"] = [container]
    # It mounts only the job's own claim, which needs the default fsGroup even if the aggregator omits that.
    spec["securityContext"] = pod_security(spec["securityContext"], openshift=context.openshift)
    spec["volumes"] = [volume for volume in spec["volumes"] if "persistentVolumeClaim" in volume]
    replica_labels = (names.ROLE_LABEL, names.RANK_LABEL, names.ATTEMPT_LABEL)
    labels = {k: v for k, v in aggregator["metadata"]["labels"].items() if k not in replica_labels}
    labels[names.COMPONENT_LABEL] = "upload"
    metadata = context.metadata(names.upload_name(context.name), labels, blocks_deletion=True)
    # The API server rejects an AppArmor annotation for a container that the pod does not have.
    given = aggregator["metadata"].get("annotations", {})
    metadata["annotations"] = {k: v for k, v in given.items() if not k.startswith("container.apparmor.")}
    return aggregator | {"metadata": metadata, "spec": spec}


def _mount(container: Object, path: str) -> Object:
    mounts: list[Object] = container["volumeMounts"]
    return next(mount for mount in mounts if mount.get("mountPath") == path)


def installer_variables(context: JobContext) -> dict[str, str]:
    """Return the environment variables that tell a pod's installer which requirements to install."""
    requirements = context.job.spec.program.requirements
    return {"BACKUPSYNC_REQUIREMENTS": json.dumps(requirements)} if requirements else {}


def resources_without_devices(container: dict[str, Any]) -> dict[str, Any]:
    """Return a container's requests and limits of CPU, memory and ephemeral storage."""
    given = container.get("resources") or {}
    return {
        kind: {name: amount for name, amount in given[kind].items() if name in _RESOURCES}
        for kind in ("requests", "limits")
        if given.get(kind)
    }


def installer_container(
    context: JobContext, main: dict[str, Any], security: dict[str, Any]
) -> dict[str, Any]:
    """Return the init container that copies BackupSync's wheels and installer script into a pod."""
    return {
        "name": INSTALLER_CONTAINER,
        "image": context.images.installer,
        "imagePullPolicy": context.pull_policy,
        "command": ["python3", "-c", _COPY, _WHEELS, names.INSTALLER_DIRECTORY],
        # With these, a ResourceQuota accepts it, and neither the pod's requests nor its QoS class change.
        "resources": resources_without_devices(main),
        "securityContext": security,
        "volumeMounts": [m for m in main["volumeMounts"] if m["mountPath"] == names.SCRATCH_DIRECTORY],
    }
