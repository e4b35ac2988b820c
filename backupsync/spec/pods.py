"""The sections of the four roles: their pod templates, and the workers' processes and GPUs."""

from typing import Annotated, Any, Final, Literal

from pydantic import field_validator

from backupsync.spec.validation import SpecModel, number_or_auto

GPU_RESOURCES: Final = ("nvidia.com/gpu", "amd.com/gpu")
PROGRAM_DIRECTORY: Final = "/program"
"""The worker image's working directory, where the user's program is copied or mounted."""
PROGRAM_VOLUME: Final = "program"
"""The volume with the program's files, which a template's other containers can mount too."""
_MAX_PROCESSES: Final = 64
_NUMBER_OR_AUTO: Final = number_or_auto(_MAX_PROCESSES)


class RoleSpec(SpecModel):
    """The pod template of one role. BackupSync runs in the container named after the role."""

    template: dict[str, Any] | None = None
    """A PodTemplateSpec (metadata and spec), all of which is passed on to the pods."""

    @field_validator("template")
    @classmethod
    def _is_a_pod_template(cls, given: dict[str, Any] | None) -> dict[str, Any] | None:
        return check_template("pod", given)


class WorkerSpec(RoleSpec):
    """The workers' process count and pod template. BackupSync runs in the container named `worker`."""

    processes: Annotated[int | Literal["Auto"], _NUMBER_OR_AUTO] | None = None
    """Number of processes per worker, from 1 to 64. They share its mini-batch and use one GPU each. Auto
    starts one for each GPU that the template requests. Defaults to 1, whatever the number of GPUs."""
    install_backup_sync: bool | None = None
    """Installs BackupSync when a worker's pod starts, so that the template can name any image with Python
    3.11 to 3.15 and torch 2.6 or newer. An init container brings the packages, so no network is needed.
    program.requirements implies it."""

    @property
    def process_count(self) -> int:
        """The number of processes in each worker, with Auto resolved from its number of GPUs."""
        return resolve_process_count(self.processes, self.template)

    @field_validator("processes", mode="before")
    @classmethod
    def _number_or_auto(cls, given: Any) -> Any:
        if given in (None, "Auto") or (type(given) is int and 1 <= given <= _MAX_PROCESSES):
            return given
        raise ValueError(f"must be Auto, or a number from 1 to {_MAX_PROCESSES}")


def resolve_process_count(processes: int | Literal["Auto"] | None, template: dict[str, Any] | None) -> int:
    """Return a worker's processes. Auto means one for each GPU of the template, and at least one."""
    if processes == "Auto":
        return gpus_in(template) or 1
    return processes or 1


def gpus_in(template: dict[str, Any] | None) -> int:
    """Return the GPU limit of the `worker` container; 0 if it has none or the template is malformed."""
    container = _worker_container(template)
    limits = (str(value_at(container, "resources", "limits", name)) for name in GPU_RESOURCES)
    return sum(int(limit) for limit in limits if limit.isdecimal())


def program_mount_in(template: dict[str, Any] | None) -> str | None:
    """Return the path of a mount of the `worker` container at /program or below, if it has one."""
    mounts = list_at(_worker_container(template), "volumeMounts")
    paths = (str(value_at(mount, "mountPath")) for mount in mounts)
    return next(filter(_is_program_path, paths), None)


def has_program_volume(template: dict[str, Any] | None) -> bool:
    """Return whether a pod template has a volume named `program`, the name used for the user's code."""
    return any(value_at(volume, "name") == PROGRAM_VOLUME for volume in list_at(template, "spec", "volumes"))


def program_config_map_in(template: dict[str, Any] | None) -> str | None:
    """Return the name of the ConfigMap that the `worker` container mounts at /program or below, if any."""
    mounts = list_at(_worker_container(template), "volumeMounts")
    mounted = [value_at(mount, "name") for mount in mounts if _is_program_path(value_at(mount, "mountPath"))]
    volumes = (entry for entry in list_at(template, "spec", "volumes") if value_at(entry, "name") in mounted)
    return next(filter(None, (value_at(volume, "configMap", "name") for volume in volumes)), None)


def _is_program_path(path: object) -> bool:
    return f"{path}/".startswith(f"{PROGRAM_DIRECTORY}/")


def _worker_container(template: dict[str, Any] | None) -> Any:
    containers = list_at(template, "spec", "containers")
    return next((container for container in containers if value_at(container, "name") == "worker"), None)


def list_at(value: Any, *keys: str) -> list[Any]:
    """Return the list at a path of keys in nested mappings, or an empty one."""
    found = value_at(value, *keys)
    return found if isinstance(found, list) else []


def value_at(value: Any, *keys: str) -> Any:
    """Return the value at a path of keys in nested mappings, or None."""
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value


def check_template(kind: str, given: dict[str, Any] | None) -> dict[str, Any] | None:
    """Return a template, or raise ValueError unless it has only the mappings `metadata` and `spec`."""
    if stray := sorted(str(key) for key in (given or {}).keys() - {"metadata", "spec"}):
        raise ValueError(f"a {kind} template may only contain metadata and spec, not {', '.join(stray)}")
    for part, inside in (given or {}).items():
        if not isinstance(inside, dict):
            raise ValueError(f"{part} of a {kind} template must be a mapping")  # noqa: TRY004 -- pydantic's
    return given
