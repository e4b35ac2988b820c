"""Stores the planner's state in `status.memory`, and reloads it, also after a restore from a backup.

Default values are omitted to keep large jobs small, and so are NaN and infinity, which JSON cannot represent.
"""

from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any, Final

import msgspec
from msgspec import NODEFAULT, Struct, structs

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.planner.kube.job_status import finite
from backupsync.planner.lifecycle import strip_metrics
from backupsync.planner.lifecycle.types.status import JobKey, JobStatus
from backupsync.planner.lifecycle.types.stored_status import flatten_aggregator, upgrade_status

_SAME_NODES: Final = "avoids_same_nodes"
"""Replaces a worker's list of nodes to avoid if it equals the previous worker's, as it mostly does."""


def dump_state(memory: JobStatus) -> dict[str, Any]:
    """Serialize `memory`, without the aggregator's per-worker counts and its log of refusals."""
    if memory.progress is not None:
        memory = structs.replace(memory, progress=strip_metrics(memory.progress))
    data = flatten_aggregator(finite(_plain(memory)))
    _omit_repeated_nodes(data.get("members", ()))
    return data


def load_state(stored: Mapping[str, Any] | None) -> JobStatus:
    """Deserialize `status.memory`, ignoring unknown fields. Raises msgspec.ValidationError."""
    if not stored:
        return JobStatus()
    if not isinstance(stored, Mapping):
        raise msgspec.ValidationError(f"expected an object, got {type(stored).__name__}")
    fields = upgrade_status(stored)
    if isinstance(members := fields.get("members"), list):
        fields["members"] = _with_repeated_nodes(members)
    return msgspec.convert(fields, type=JobStatus)


def _omit_repeated_nodes(members: Iterable[dict[str, Any]]) -> None:
    previous = None
    for member in members:
        nodes = member.get("avoid")
        if nodes and nodes == previous and not member.get("candidate"):
            del member["avoid"]
            member[_SAME_NODES] = True
        previous = nodes


def _with_repeated_nodes(members: list[Any]) -> list[Any]:
    restored = []
    previous = ()
    for member in members:
        if isinstance(member, Mapping):
            previous = previous if member.get(_SAME_NODES) else member.get("avoid", ())
        restored.append({**member, "avoid": previous} if isinstance(member, Mapping) else member)
    return restored


def _plain(value: Any) -> Any:
    if isinstance(value, Struct):
        defaults = _defaults(type(value))
        fields = zip(value.__struct_encode_fields__, structs.astuple(value), strict=True)
        return {name: _plain(item) for name, item in fields if name not in defaults or item != defaults[name]}
    if isinstance(value, tuple | list):
        return [_plain(item) for item in value]
    if isinstance(value, dict):
        return {key: _plain(item) for key, item in value.items()}
    return value


@cache
def _defaults(kind: type[Struct]) -> dict[str, Any]:
    defaults = {}
    for field in structs.fields(kind):
        if field.default is not NODEFAULT:
            defaults[field.encode_name] = field.default
        elif field.default_factory is not NODEFAULT:
            defaults[field.encode_name] = field.default_factory()
    return defaults


def earlier_uid(memory: JobStatus, uid: str) -> str:
    """Return the uid that this status was written for, if it was restored into another job; else empty."""
    stored_uid = memory.restored_as or (memory.progress.uid if memory.progress is not None else "")
    return "" if stored_uid == uid else stored_uid


def restored_state(memory: JobStatus, uid: str, origin: str, pods: Iterable[str]) -> JobStatus:
    """Return `memory` for a job that was restored from a backup, and whose pods are gone.

    The job keeps training under the uid `origin`, which names and signs its checkpoint directory. Pods,
    labels and the key use the new `uid`, so no old process can join. `pods` were created before the backup
    tool restored the status, and must not be mistaken for replicas of the restored job.
    """
    replicas = filter(None, map(names.replica_named, pods))
    taken = [replica.attempt for replica in replicas if replica.role == "aggregator"]
    epoch = max(memory.aggregator.attempt, *taken) + 1 if taken else memory.aggregator.attempt
    history = structs.replace(memory.aggregator.history, lost_since=None)
    finished = memory.phase in ("Succeeded", "Failed")
    scripts = memory.scripts
    if scripts is not None and scripts.failure is None:
        message = (
            "the job was restored from a backup that was made while the script was still running after its "
            "training loop"
        )
        scripts = structs.replace(scripts, failure=(reasons.SCRIPT_INTERRUPTED, message))
    return structs.replace(
        memory,
        scripts=scripts,
        origin=origin,
        restored_as=uid,
        key=JobKey(),
        phase="Pending" if memory.active else memory.phase,
        # The aggregator was seen and is now missing, so the planner replaces it if the checkpoints survived.
        aggregator=structs.replace(memory.aggregator, attempt=epoch, seen=True, history=history),
        members=(),
        shards=(),
        restarts=(),
        moves=(),
        relocation=None,
        group=structs.replace(memory.group, replacement=None, downtime=None),
        stragglers=structs.replace(memory.stragglers, under_way=None),
        time=memory.time.interrupted(),
        observed_at=None,
        pending_since=None,
        completion_time=memory.completion_time if finished else None,
    )
