"""Client-side validation of pod and PVC templates: structure, unknown fields and likely mistakes."""

import difflib
import json
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from backupsync import reasons
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.reasons import Remark
from backupsync.spec import BackupSyncJob, JobSpec, Problem, suggestions
from backupsync.spec.pods import RoleSpec, gpus_in, list_at, value_at
from backupsync.spec.quantities import is_quantity

_TYPO_SIMILARITY: Final = 0.85
"""The `difflib` similarity from which an unknown name counts as a typo of a known field."""
_REJECTED_SIMILARITY: Final = 0.6
"""A field that the API server has rejected is certainly wrong, so a lower similarity is enough."""
_ROLES: Final[tuple[Role, ...]] = ("worker", "aggregator", "shard")
_MAPPINGS: Final = ("securityContext", "resources")
_LISTS: Final = ("env", "ports", "volumeMounts")
_USER_FIELDS: Final = ("runAsUser", "runAsGroup", "runAsNonRoot", "fsGroup", "supplementalGroups")
ADDED_ANNOTATION: Final = "backupsync.dev/added-container"
"""Marks a template to which `backupsync submit`, and not the user, has added the container `worker`."""
_TRAINING_NAMES: Final = ("pytorch", "trainer", "train", "training", "node", "master", "main")
"""Other operators' names for the training container, which here must be named after its role."""
TEMPLATE_REASONS: Final = (
    reasons.CONTAINER_MISNAMED,
    reasons.NO_CLUSTER_DNS,
    reasons.GPUS_IDLE,
    reasons.CAPABILITY_INEFFECTIVE,
)
_GPU_PREFIXES: Final = ("nvidia.com/gpu", "nvidia.com/mig-", "amd.com/gpu")
"""The prefixes of the Kubernetes resource names for whole GPUs and for slices of them."""
_LOCKING_CAPABILITIES: Final = ("IPC_LOCK", "CAP_IPC_LOCK", "ALL")


class UnknownField(NamedTuple):
    """A template field that is not in the Kubernetes schema."""

    path: str
    """The field's path, such as `spec.worker.template.spec.nodeSelecter`."""
    meant: str
    """The field that the user meant, if this is clearly a typo; otherwise empty."""

    def __str__(self) -> str:
        return f"{self.path}: unknown" + (f", did you mean `{self.meant}`?" if self.meant else "")


def unknown_fields(job: BackupSyncJob) -> Iterator[UnknownField]:
    """Yield the fields of the job's templates that are not in the bundled Kubernetes schema."""
    for role in _ROLES:
        yield from _unknown_in_template(f"spec.{role}.template", template_of(job, role), "PodSpec")
    claim = job.spec.checkpoint.volume_claim_template
    yield from _unknown_in_template("spec.checkpoint.volumeClaimTemplate", claim, "PersistentVolumeClaimSpec")


def _unknown_in_template(at: str, template: Mapping[str, Any] | None, kind: str) -> Iterator[UnknownField]:
    given = template or {}
    yield from unknown_fields_at(f"{at}.metadata", given.get("metadata"), "ObjectMeta")
    yield from unknown_fields_at(f"{at}.spec", given.get("spec"), kind)


def unknown_fields_at(at: str, given: Any, kind: str) -> Iterator[UnknownField]:
    """Yield the fields in `given`, at any depth, that the Kubernetes type `kind` does not have."""
    if isinstance(given, list):
        for index, item in enumerate(given):
            yield from unknown_fields_at(f"{at}[{index}]", item, kind)
    elif isinstance(given, Mapping) and kind:
        known_fields = fields_of(kind)
        for name, value in given.items():
            if name not in known_fields:
                yield UnknownField(f"{at}.{name}", suggest_field(str(name), known_fields))
            else:
                yield from unknown_fields_at(f"{at}.{name}", value, known_fields[name])


def suggest_field(name: str, known_fields: Mapping[str, str]) -> str:
    """Return the known field of which `name` is a typo; empty if it could be a field of a newer Kubernetes.

    New fields often extend an existing name (`hostname`, `hostnameOverride`) and rarely shorten one.
    """
    by_lower_case = {field.lower(): field for field in known_fields}
    normalized = name.lower().replace("_", "").replace("-", "")
    for field in sorted(by_lower_case, key=len):
        # Different case, swapped letters, or a prefix that covers most of the name.
        if sorted(normalized) == sorted(field) or (
            field.startswith(normalized) and 2 * len(normalized) > len(field)
        ):
            return by_lower_case[field]
    near = difflib.get_close_matches(normalized, by_lower_case, n=1, cutoff=_TYPO_SIMILARITY)
    return by_lower_case[near[0]] if near and not normalized.startswith(near[0]) else ""


def suggest_field_at(path: list[str], kind: str) -> str:
    """Return the known field that is most like one that the API server has rejected; empty if none is."""
    *parents, name = path
    for parent in parents:
        kind = fields_of(kind).get(parent, "")
    known_fields = fields_of(kind)
    near = difflib.get_close_matches(name, known_fields, n=1, cutoff=_REJECTED_SIMILARITY)
    return suggest_field(name, known_fields) or (near[0] if near else "")


def fields_of(kind: str) -> Mapping[str, str]:
    """Return the fields of a Kubernetes type with their types, from the generated `fields.json`."""
    return _table().get(kind, {})


@cache
def _table() -> dict[str, dict[str, str]]:
    text = Path(__file__).with_name("fields.json").read_text(encoding="utf-8")
    fields_by_kind: dict[str, dict[str, str]] = json.loads(text)
    return fields_by_kind


def check_fields(job: BackupSyncJob) -> tuple[list[Problem], list[str]]:
    """Check the job's pod and PVC templates against the Kubernetes schema, and return (errors, warnings)."""
    unknown = list(unknown_fields(job))
    errors = [
        Problem(field.path, "", f"Kubernetes has no such field: did you mean `{field.meant}`?")
        for field in unknown
        if field.meant
    ]
    return errors, [_unknown_field_warning(field) for field in unknown if not field.meant]


def _invalid_quantities(at: str, given: Any) -> Iterator[Problem]:
    if isinstance(given, list):
        for index, item in enumerate(given):
            yield from _invalid_quantities(f"{at}[{index}]", item)
    if not isinstance(given, Mapping):
        return
    for name, value in given.items():
        if not at.endswith((".resources.requests", ".resources.limits")):
            yield from _invalid_quantities(f"{at}.{name}", value)
        elif value is not None and not is_quantity(value):
            yield Problem(f"{at}.{name}", repr(value), "must be a quantity, such as 2, 500m or 10Gi")


def _unknown_field_warning(field: UnknownField) -> str:
    return (
        f"{field.path}: this version of BackupSync does not know this Kubernetes field; the cluster will "
        "reject the job unless it supports the field"
    )


def gpu_warnings(job: BackupSyncJob) -> Iterator[str]:
    """Yield a warning if a worker has fewer GPUs than processes, or several GPUs and no `processes` set."""
    worker = job.spec.worker
    gpus = gpus_in(worker.template)
    if worker.processes is None and gpus > 1:
        yield (
            f"spec.worker.processes: is not set, so each worker uses only one of its {gpus} GPUs; "
            f"{suggestions.idle_gpus_remedy(job.spec)}"
        )
    elif 0 < gpus < worker.process_count and job.spec.training.device != "cpu":
        yield (
            f"spec.worker.processes = {worker.processes}: each process needs its own GPU, but the template "
            f"requests {gpus}; set it to Auto, or request more GPUs"
        )


def template_warnings(job: BackupSyncJob) -> Iterator[Remark]:
    """Yield warnings about template settings that are valid but probably unintended."""
    if any(template_problems(job)):
        return
    yield from claimed_gpu_warnings(job.spec, container_of(job, "worker"))
    for role in _ROLES:
        yield from _capability_warnings(role, container_of(job, role), user_of(job, role).get("runAsUser"))
        if suspects := _misnamed(job, role):
            yield Remark(
                reasons.CONTAINER_MISNAMED,
                f"spec.{role}.template: {', '.join(f'container `{name}`' for name in suspects)} will run as "
                f"a sidecar, because the {role} always runs in a container named `{role}`, which does not "
                "get the sidecar's image, environment, resources and mounts",
                f"rename it to `{role}`; if it really is a sidecar, add a container `{role}` with its own "
                "resources",
            )
        if role != "aggregator" and pod_spec_of(job, role).get("dnsPolicy") == "Default":
            yield Remark(
                reasons.NO_CLUSTER_DNS,
                f"spec.{role}.template.spec.dnsPolicy = 'Default': {role}s use their node's DNS resolver, "
                "which usually cannot resolve the aggregator's Service",
                "remove the field",
            )


def _misnamed(job: BackupSyncJob, role: Role) -> list[str]:
    """Return the names of the containers in a role's template that may be its misnamed main container."""
    template = template_of(job, role)
    main_container = container_of(job, role)
    others = [c["name"] for c in pod_spec_of(job, role).get("containers") or () if c["name"] != role]
    if main_container.keys() - {"name", "volumeMounts"}:
        return []
    if with_training_names := [name for name in others if name in _TRAINING_NAMES]:
        return with_training_names
    annotations = (template.get("metadata") or {}).get("annotations") or {}
    user_wrote_main_container = bool(main_container) and ADDED_ANNOTATION not in annotations
    return [] if user_wrote_main_container else others


def template_problems(job: BackupSyncJob) -> Iterator[Problem]:
    """Yield the errors in those parts of the templates that the operator reads or modifies."""
    for role in _ROLES:
        yield from _check_pod_template(f"spec.{role}.template", template_of(job, role))
        yield from _invalid_quantities(f"spec.{role}.template", template_of(job, role))
    claim = job.spec.checkpoint.volume_claim_template or {}
    yield from _invalid_quantities("spec.checkpoint.volumeClaimTemplate", claim)
    yield from _check_metadata("spec.checkpoint.volumeClaimTemplate.metadata", claim.get("metadata"))
    yield from _check_mapping("spec.checkpoint.volumeClaimTemplate.spec", claim.get("spec"))


def template_of(job: BackupSyncJob, role: Role) -> Mapping[str, Any]:
    """Return a role's pod template; empty if the manifest has none."""
    section: RoleSpec | None = getattr(job.spec, role)
    return {} if section is None else section.template or {}


def pod_spec_of(job: BackupSyncJob, role: Role) -> Mapping[str, Any]:
    """Return the PodSpec of a role's pod template; empty if there is none."""
    return template_of(job, role).get("spec") or {}


def container_of(job: BackupSyncJob, role: Role) -> Mapping[str, Any]:
    """Return the main container of a role's pod template, which is named after the role; empty if none."""
    containers: list[Mapping[str, Any]] = pod_spec_of(job, role).get("containers") or []
    return next((container for container in containers if container.get("name") == role), {})


def user_of(job: BackupSyncJob, role: Role) -> dict[str, Any]:
    """Return the user and group settings, such as `runAsUser` and `fsGroup`, in a role's pod template."""
    user: dict[str, Any] = {}
    for section in (pod_spec_of(job, role), container_of(job, role)):  # the container's fields win
        context = section.get("securityContext") or {}
        user |= {key: value for key, value in context.items() if key in _USER_FIELDS}
    return user


def _check_pod_template(at: str, template: Mapping[str, Any]) -> Iterator[Problem]:
    yield from _check_metadata(f"{at}.metadata", template.get("metadata"))
    spec = template.get("spec")
    yield from _check_mapping(f"{at}.spec", spec)
    if not isinstance(spec, Mapping):
        return
    yield from _check_mapping(f"{at}.spec.securityContext", spec.get("securityContext"))
    yield from _check_list(f"{at}.spec.volumes", spec.get("volumes"))
    for field in ("containers", "initContainers"):
        containers = spec.get(field)
        yield from _check_list(f"{at}.spec.{field}", containers)
        if not isinstance(containers, list):
            continue
        for index, container in enumerate(containers):
            if isinstance(container, Mapping):
                yield from _check_container(f"{at}.spec.{field}[{index}]", container)


def _check_container(at: str, container: Mapping[str, Any]) -> Iterator[Problem]:
    if not isinstance(container.get("name"), str):
        yield Problem(f"{at}.name", "", "is required, and must be a string")
    if not isinstance(container.get("image", ""), str | None):
        yield Problem(f"{at}.image", repr(container["image"]), "must be a string")
    for key in _LISTS:
        yield from _check_list(f"{at}.{key}", container.get(key))
    for key in _MAPPINGS:
        yield from _check_mapping(f"{at}.{key}", container.get(key))
    resources = container.get("resources")
    if isinstance(resources, Mapping):
        for key in ("limits", "requests"):
            yield from _check_mapping(f"{at}.resources.{key}", resources.get(key))


def _check_metadata(at: str, metadata: Any) -> Iterator[Problem]:
    yield from _check_mapping(at, metadata)
    if not isinstance(metadata, Mapping):
        return
    for key in ("labels", "annotations"):
        entries = metadata.get(key)
        yield from _check_mapping(f"{at}.{key}", entries)
        if not isinstance(entries, Mapping):
            continue
        for name, value in entries.items():
            if not isinstance(value, str):
                yield Problem(f"{at}.{key}.{name}", repr(value), "must be a string; put it in quotes")


def _check_mapping(at: str, value: Any) -> Iterator[Problem]:
    if value is not None and not isinstance(value, Mapping):
        yield Problem(at, "", "must be a mapping")


def _check_list(at: str, value: Any) -> Iterator[Problem]:
    if isinstance(value, list):
        wrong = (index for index, item in enumerate(value) if not isinstance(item, Mapping))
        yield from (Problem(f"{at}[{index}]", "", "must be a mapping") for index in wrong)
    elif value is not None:
        yield Problem(at, "", "must be a list")


def claimed_gpu_warnings(spec: JobSpec, container: Mapping[str, Any]) -> Iterator[Remark]:
    """Warn if the workers' `container` may get GPUs from a ResourceClaim that it would not all use.

    The number of ranks is fixed before a claim is allocated, so `processes: Auto` cannot count its GPUs.
    """
    resources = container.get("resources") or {}
    claims = ", ".join(f"`{value_at(claim, 'name')}`" for claim in list_at(resources, "claims"))
    has_gpu_limit = any(str(name).startswith(_GPU_PREFIXES) for name in resources.get("limits") or ())
    if not claims or has_gpu_limit or isinstance(spec.worker.processes, int) or spec.training.device == "cpu":
        return
    setting = " = 'Auto': counts only GPU limits" if spec.worker.processes else ": is not set"
    yield Remark(
        reasons.GPUS_IDLE,
        f"spec.worker.processes{setting}, so each worker has one process, however many GPUs it gets from "
        f"resources.claims ({claims})",
        "set it to the number of GPUs of a worker, or to 1 if one process is intended",
    )


def _capability_warnings(role: str, container: Mapping[str, Any], user: object) -> Iterator[Remark]:
    security = container.get("securityContext")
    added = (str(name).upper() for name in list_at(security, "capabilities", "add"))
    if any(name in _LOCKING_CAPABILITIES for name in added):
        request = "adds the capability IPC_LOCK"
    elif value_at(security, "privileged"):
        request = "is privileged"
    else:
        return
    if user != 0:
        yield Remark(
            reasons.CAPABILITY_INEFFECTIVE,
            f"spec.{role}.template: container `{role}` {request}, but Kubernetes gives capabilities only to "
            "root, so the node's limit on locked memory still applies, which is usually too low for RDMA",
            "set runAsUser: 0 in the container's securityContext, or remove the setting if the job does not "
            "need it",
        )
