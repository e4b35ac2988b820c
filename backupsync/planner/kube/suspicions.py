"""The format in which an operator remembers suspected nodes: two annotations of its leader election Lease.

Only the operator writes the suspicions, and only clients write the cleared nodes, so neither can undo a
change of the other.
"""

from collections.abc import Iterable, Mapping
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from backupsync.errors import BackupSyncError
from backupsync.planner.kube import names

SUSPICIONS_ANNOTATION: Final = f"{names.GROUP}/suspected-nodes"
"""On the operator's Lease, a JSON list of `StoredSuspicion`."""
CLEARED_ANNOTATION: Final = f"{names.GROUP}/cleared-nodes"
"""On that Lease, a JSON object with the time of the latest dismissed evidence for each cleared node."""
MAX_SUSPICIONS: Final = 64
"""This keeps the annotation at about 20 kB. Every renewal of the Lease writes it again."""
MAX_CLEARED_NODES: Final = 2 * MAX_SUSPICIONS
"""Enough to clear all stored nodes, and then as many again that jobs report in their place."""
MAX_EVIDENCE_CHARACTERS: Final = 300
"""Enough for a sentence with a long node name."""

_LABEL: Final = r"[a-z0-9]([-a-z0-9]*[a-z0-9])?"
_NodeName = Annotated[str, Meta(pattern=rf"\A{_LABEL}(\.{_LABEL})*\Z", max_length=253)]
"""It is validated because the API server would reject a pod whose affinity has an invalid name."""
_UnixTime = Annotated[float, Meta(ge=0, le=1e11)]
"""A Unix time in seconds, limited to a range that can be printed as a date."""


class StoredSuspicion(Struct, frozen=True, kw_only=True, omit_defaults=True, rename="camel"):
    """The record that one job suspects one node of being slow or faulty, as kept in the operator's Lease."""

    node: _NodeName
    job: str
    """The job that suspects the node, as NAMESPACE/NAME."""
    uid: str
    """The job's Kubernetes UID or, if the job was restored from a backup, that of the original job."""
    found_at: _UnixTime
    expires_at: _UnixTime
    evidence: str = ""
    annotates_node: bool = False


class MalformedAnnotation(BackupSyncError):  # noqa: N818 -- a state
    """An annotation about suspected nodes on the operator's Lease was edited, and cannot be parsed."""


def read_suspicions(annotations: Mapping[str, str]) -> tuple[StoredSuspicion, ...]:
    """Return a Lease's suspicions, including expired and cleared ones. Raises MalformedAnnotation."""
    text = annotations.get(SUSPICIONS_ANNOTATION) or "[]"
    try:
        return msgspec.json.decode(text, type=tuple[StoredSuspicion, ...])
    except msgspec.DecodeError as error:
        raise MalformedAnnotation(f"the annotation {SUSPICIONS_ANNOTATION} is malformed: {error}") from error


def read_cleared(annotations: Mapping[str, str]) -> dict[str, float]:
    """Return a Lease's cleared nodes; see `CLEARED_ANNOTATION`. Raises MalformedAnnotation."""
    text = annotations.get(CLEARED_ANNOTATION) or "{}"
    try:
        return msgspec.json.decode(text, type=dict[str, float])
    except msgspec.DecodeError as error:
        raise MalformedAnnotation(f"the annotation {CLEARED_ANNOTATION} is malformed: {error}") from error


def is_readable(suspicion: StoredSuspicion) -> bool:
    """Whether a record could be read back from the Lease. Its constructor validates nothing."""
    try:
        msgspec.json.decode(msgspec.json.encode(suspicion), type=StoredSuspicion)
    except msgspec.DecodeError:
        return False
    return True


def is_in_force(suspicion: StoredSuspicion, cleared: Mapping[str, float], now: float) -> bool:
    """Whether a suspicion has neither expired nor been cleared by a user."""
    dismissed = suspicion.node in cleared and suspicion.found_at <= cleared[suspicion.node]
    return now < suspicion.expires_at and not dismissed


def with_cleared(cleared: Mapping[str, float], suspicions: Iterable[StoredSuspicion]) -> dict[str, float]:
    """Dismiss `suspicions` and all earlier evidence against their nodes. Only the last ones are kept."""
    result = dict(cleared)
    for suspicion in suspicions:
        earlier = result.pop(suspicion.node, 0.0)
        # With the time of the evidence, and not the present, the client's clock does not matter.
        result[suspicion.node] = max(earlier, suspicion.found_at)
    return dict(list(result.items())[-MAX_CLEARED_NODES:])


def encode(value: tuple[StoredSuspicion, ...] | Mapping[str, float]) -> str:
    """Encode the suspected or the cleared nodes as JSON, for an annotation of the operator's Lease."""
    return msgspec.json.encode(value).decode()
