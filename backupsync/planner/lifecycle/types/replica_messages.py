"""Classifies the message of a pod or a process, so that the planner decides by facts and never by text.

A message may end with whatever the user's program has printed. The planner may quote it, but
`tests/layout/test_planner_messages.py` forbids it to search one.
"""

import re
from enum import Enum, auto
from functools import lru_cache
from hashlib import sha256
from typing import Final, NamedTuple

from backupsync.errors import SAME_VERSION
from backupsync.runtime import exit_codes
from backupsync.runtime.termination_message import LOST_PEER, SAVE_FAILED, STOPPED_WITH_OTHERS

_CACHED_MESSAGES: Final = 1024
"""Every reconcile sees a message again, and the replicas of a job mostly have the same one."""


class Fact(Enum):
    """A known situation that the termination message or pending message of a pod or process reports."""

    NODES_FULL = auto()
    """The scheduler has found a node on which the pod would fit if another pod left."""
    PORTS_TAKEN = auto()
    """The scheduler has ruled out a node because the pod's host ports are in use."""
    CLAIM_UNBOUND = auto()
    """The pod cannot be scheduled, because a PVC with the binding mode Immediate is not bound yet."""
    USUAL_AT_START = auto()
    """The pod is pending as in many healthy starts, for an unbound PVC or the kubelet's caches."""

    MEMORY_PRESSURE = auto()
    """The kubelet has evicted the pod to free memory on its node."""
    OVER_REQUEST = auto()
    """The kubelet has evicted the pod under node pressure, and the pod had used more than it requested."""

    ALLOCATION_FAILED = auto()
    """Python or torch has raised an out-of-memory error, for which a DDP worker has no exit code."""
    GPU_UNUSABLE = auto()
    GPU_ACCESS_DENIED = auto()
    BREAKPOINT = auto()
    """The program has reached a breakpoint, and has no terminal for the debugger."""
    OTHER_VERSION = auto()
    """The image has a version of BackupSync that does not fit the job."""
    OTHER_PROGRAM = auto()
    """A worker was refused, because its files or frozen parameters differ from the job's."""
    OTHER_MODEL = auto()
    """The aggregator has refused a worker whose model has other tensors than the job's."""
    RESOURCE_UNAVAILABLE = auto()
    """The error points to an outage of a file system or a server, rather than to an edit of the program."""
    NO_CHECKPOINT = auto()
    """A restarted aggregator has found no checkpoint to resume from."""
    COUPLES_TENSORS = auto()
    """The aggregator has refused the job's shards, because the optimizer needs a single process."""
    STOPPED_WITH_OTHERS = auto()
    """A DDP worker has exited only because another worker was told to stop."""


_PATTERNS: Final = {
    Fact.NODES_FULL: r"Insufficient |Too many pods",
    Fact.PORTS_TAKEN: r"free ports",
    Fact.CLAIM_UNBOUND: r"unbound immediate",
    Fact.USUAL_AT_START: (
        r'unbound immediate PersistentVolumeClaims|persistentvolumeclaim ".*" not found|VolumeBinding'
        r'|failed to sync \w+ cache|object ".*" not registered'
    ),
    Fact.MEMORY_PRESSURE: r"low on resource: memory",
    Fact.OVER_REQUEST: r"has larger consumption of|exceeds its request",  # it varies with the kubelet
    Fact.ALLOCATION_FAILED: r"MemoryError|out of memory|can't allocate memory",
    Fact.GPU_UNUSABLE: re.escape(exit_codes.UNUSABLE_GPU),
    Fact.GPU_ACCESS_DENIED: re.escape(exit_codes.GPU_ACCESS_DENIED),
    Fact.BREAKPOINT: re.escape(exit_codes.NO_DEBUGGER),
    Fact.OTHER_VERSION: re.escape(SAME_VERSION),
    Fact.OTHER_PROGRAM: re.escape(exit_codes.OTHER_PROGRAM),
    Fact.OTHER_MODEL: re.escape(exit_codes.OTHER_MODEL),
    Fact.RESOURCE_UNAVAILABLE: r"\b(OS|IO|URL|\w*(Connection|HTTP|Timeout)\w*)Error\b",
    Fact.NO_CHECKPOINT: re.escape(exit_codes.NO_CHECKPOINT),
    Fact.COUPLES_TENSORS: re.escape(exit_codes.COUPLES_TENSORS),
    Fact.STOPPED_WITH_OTHERS: re.escape(STOPPED_WITH_OTHERS),
}
_CONTAINER_OVER_REQUEST: Final = re.compile(r"Container (\S+) was using")
_PREEMPTION: Final = re.compile(r"\.? (no new claims to deallocate, )?preemption: .*")
_NUMBERS: Final = re.compile(r"0x[0-9a-f]+|\d+")


class SaveFailure(NamedTuple):
    """Why a script that was being stopped may not have saved its checkpoint."""

    cause: str
    lost_a_peer: bool
    """Whether the script's save failed only because another rank had closed its connections."""


@lru_cache(_CACHED_MESSAGES)
def facts_in(message: str) -> frozenset[Fact]:
    """Return the known situations, such as full nodes, that a pod's or process's message reports."""
    return frozenset(fact for fact, pattern in _PATTERNS.items() if re.search(pattern, message))


def containers_over_request(message: str) -> list[str]:
    """Return the containers that had used more than they requested, according to an eviction's message."""
    return _CONTAINER_OVER_REQUEST.findall(message)


def parse_save_failure(message: str) -> SaveFailure | None:
    """Return the failed save that a termination message reports, or None."""
    _, has_failed, error = message.partition(f"{SAVE_FAILED}: ")
    if not has_failed:
        return None
    cause, _, _ = error.partition("\n")
    return SaveFailure(cause, lost_a_peer=cause.endswith(LOST_PEER))


def error_digest(message: str) -> str:
    """Return a digest that is equal for two tracebacks of one error, whatever their ranks and addresses."""
    without_numbers = _NUMBERS.sub("0", message.strip())
    return sha256(without_numbers.encode(errors="replace")).hexdigest()[:16]


def without_preemption(message: str) -> str:
    """Remove the end of the scheduler's message, which only repeats that no node has room."""
    return _PREEMPTION.sub("", message)
