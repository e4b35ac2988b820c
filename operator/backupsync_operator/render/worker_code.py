"""What the aggregator and the shards take from the workers' template to import a program's optimizer.

They get only what finds or installs the code. The workers' other variables might change the credentials with
which checkpoints are written, and their other volumes might keep a pod from being scheduled.
"""

import copy
import re
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath
from typing import Any, Final

from backupsync.planner.kube import names
from backupsync.planner.kube.template_validation import container_of, pod_spec_of
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.spec.pods import value_at
from backupsync_operator.render.context import JobContext
from backupsync_operator.render.project import resources_without_devices

Object = dict[str, Any]

_IMPORT_VARIABLES: Final = re.compile(r"PYTHON\w+|PATH|LD_LIBRARY_PATH")
_INSTALL_VARIABLES: Final = re.compile(r"(PIP|GIT|SSL_CERT)_\w+|REQUESTS_CA_BUNDLE|NETRC|(?i:\w+_proxy)")
_REFERENCE: Final = re.compile(r"\$[({](\w+)[)}]")
"""A reference to a variable, as the kubelet or pip expands it."""
_ABSOLUTE_PATH: Final = re.compile(r"(?:^|file://|[\s:=])(/[^/\s:][^\s:\[]*)")
_PIP_CONFIGURATION: Final = "/etc/pip.conf"
_NO_GPU: Final = {"name": "NVIDIA_VISIBLE_DEVICES", "value": "void"}
"""CUDA images set it to `all`, which shows the node's GPUs even to a container that requests none."""
_MAX_NAME_LENGTH: Final = 63


def inherit(context: JobContext, role: Role, spec: Object, container: Object) -> None:
    """Give a pod `spec` and its main `container` the workers' image and code. Their own settings win."""
    worker = copy.deepcopy(dict(container_of(context.job, "worker")))
    requirements = context.job.spec.program.requirements or []
    if not container.get("image"):
        _inherit_image(context, role, worker, spec, container)
    if worker.get("workingDir"):
        container.setdefault("workingDir", worker["workingDir"])

    variables = _code_variables(worker.get("env") or [], requirements)
    own = container.get("env") or []
    taken = [variable.get("name") for variable in own]
    container["env"] = [
        *(added for added in (_NO_GPU.copy(), *variables) if added["name"] not in taken),
        *own,
    ]
    if requirements and worker.get("envFrom"):  # it may have the index's address or password
        container["envFrom"] = [*worker["envFrom"], *(container.get("envFrom") or ())]

    _inherit_volumes(context, _code_mounts(worker, variables, requirements), spec, container)


def _inherit_image(context: JobContext, role: Role, worker: Object, spec: Object, container: Object) -> None:
    for field in ("image", "imagePullPolicy"):
        if worker.get(field):
            container[field] = container.get(field) or worker[field]
    own = list(spec.get("imagePullSecrets") or context.defaults[role].image_pull_secrets)
    of_workers = pod_spec_of(context.job, "worker").get("imagePullSecrets")
    offered = of_workers or context.defaults["worker"].image_pull_secrets
    if added := [secret for secret in offered if secret not in own]:
        spec["imagePullSecrets"] = copy.deepcopy([*own, *added])


def _code_variables(variables: list[Object], requirements: list[str]) -> list[Object]:
    referenced = set(_REFERENCE.findall(" ".join(requirements)))
    patterns = (_IMPORT_VARIABLES, _INSTALL_VARIABLES) if requirements else (_IMPORT_VARIABLES,)
    while True:
        chosen = [
            variable
            for variable in variables
            if variable.get("name") in referenced
            or any(pattern.fullmatch(str(variable.get("name"))) for pattern in patterns)
        ]
        further = set(_REFERENCE.findall(" ".join(_values(chosen))))
        if further <= referenced:
            return chosen
        referenced |= further


def _values(variables: Iterable[Object]) -> list[str]:
    return [str(variable.get("value") or "") for variable in variables]


def _code_mounts(worker: Object, variables: list[Object], requirements: list[str]) -> list[Object]:
    """Return the mounts above or below the program's directory or a path in the other arguments."""
    texts = [names.PROGRAM_DIRECTORY, str(worker.get("workingDir") or ""), *_values(variables)]
    if requirements:
        texts += [_PIP_CONFIGURATION, *requirements]
    places = [PurePosixPath(path) for path in _ABSOLUTE_PATH.findall(" ".join(texts))]

    def holds_code(mount: Object) -> bool:
        path = _path(mount)
        return any(path.is_relative_to(place) or place.is_relative_to(path) for place in places)

    return [mount for mount in worker.get("volumeMounts") or () if holds_code(mount)]


def _path(mount: Object) -> PurePosixPath:
    return PurePosixPath(str(mount.get("mountPath")))


def _inherit_volumes(context: JobContext, mounts: list[Object], spec: Object, container: Object) -> None:
    """Add the workers' `mounts` with their volumes, and the init containers that fill those, as from Git."""
    workers_pod = copy.deepcopy(dict(pod_spec_of(context.job, "worker")))
    volumes = {volume.get("name"): volume for volume in workers_pod.get("volumes") or ()}
    own = container.get("volumeMounts") or []
    added = [mount for mount in mounts if _path(mount) not in map(_path, own)]
    container["volumeMounts"] = [*own, *(_mounted(mount, volumes, spec) for mount in added)]

    empty = {mount.get("name") for mount in added if _starts_empty(volumes.get(mount.get("name"), {}))}
    own_init = spec.get("initContainers") or []
    taken = [other.get("name") for other in own_init]
    fillers = [
        init
        for init in workers_pod.get("initContainers") or ()
        if init.get("name") not in taken
        and any(mount.get("name") in empty for mount in init.get("volumeMounts") or ())
    ]
    for init in fillers:
        init["volumeMounts"] = [_mounted(mount, volumes, spec) for mount in init["volumeMounts"]]
        init["resources"] = resources_without_devices(init)
    if fillers:
        spec["initContainers"] = [*fillers, *own_init]


def _mounted(mount: Object, volumes: Mapping[Any, Object], spec: Object) -> Object:
    volume = volumes.get(mount.get("name"))
    if volume is None:  # the operator adds it to both pods
        return mount
    name = f"worker-{volume.get('name')}"[:_MAX_NAME_LENGTH].rstrip("-")
    present = spec.get("volumes") or []
    claim = _claim_of(volume)
    # A PVC that the pod already has is reused, because a pod that lists one twice may never start.
    same = [other for other in present if other.get("name") == name or (claim and _claim_of(other) == claim)]
    if same:
        name = same[0].get("name")
    else:
        spec["volumes"] = [*present, volume | {"name": name}]
    return mount | {"name": name} | ({} if _starts_empty(volume) else {"readOnly": True})


def _claim_of(volume: Object) -> Any:
    return value_at(volume, "persistentVolumeClaim", "claimName")


def _starts_empty(volume: Object) -> bool:
    return "emptyDir" in volume or "ephemeral" in volume
