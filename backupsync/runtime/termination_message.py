"""Writes and parses a container's termination message (`terminationMessagePath`).

The kubelet keeps the first 4096 bytes at most, and all containers of a pod share 12 KiB equally. A failing
process writes the end of its traceback, cut to fit a pod with six containers. The aggregator of a finished
job writes its final status as one line of JSON, least important fields last, so that an operator that was
down at that moment still learns the result.
"""

import json
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import structs

from backupsync.protocol.control_api import AggregatorStatus

VARIABLE: Final = "BACKUPSYNC_TERMINATION_LOG"
DEFAULT_PATH: Final = "/dev/termination-log"
MAX_BYTES: Final = 4096
GUARANTEED_BYTES: Final = 12 * 1024 // 6
"""What the kubelet is sure to keep in a pod with up to six containers, which share 12 KiB."""
STOPPED_WITH_OTHERS: Final = "stopped because another worker was told to stop"
"""The message of a DDP worker that exits with RESTART because another one got SIGTERM."""
SAVE_FAILED: Final = "the script may not have saved"
"""Part of the message of a DDP worker whose script failed while it was being stopped."""
LOST_PEER: Final = "lost its connection to another rank"
"""Ends that message if the script failed only because it lost its connection to another rank."""
PROGRAM_EXITED: Final = "the program exited with"
"""Starts the message if the program chose its exit code, which is then no signal even above 128."""
OUT_OF_MEMORY: Final = "out of memory"
"""Part of the message of a process that exits with 137 because an allocation failed."""
_OPTIONAL_FIELDS: Final[dict[str, Any]] = {
    "after_loop": None,
    "remarks": (),
    "evaluation": {},
    "evaluation_problem": "",
    "metrics": {},
    "time_breakdown": None,
    "hang": None,
    "standstill": None,
    "timing": None,
    "memory_needs": None,
}
"""The empty values of the final status's fields that may be dropped, the most important first."""
_CUT: Final = "...\n"
_AT_TIME: Final = "at Unix time"
_RANK_FAILURE: Final = re.compile(rf"rank (\d+) (.+) \({_AT_TIME} (\d+\.\d+)\)(?:\n|$)")
_PEER_GONE: Final = re.compile(
    r"(gloo|DistNetworkError|DistStoreError).*(by peer|Broken pipe|Connection refused|[Ff]ailed to recv)"
    r"|ncclRemoteError|remote process exited"
)
_TIMED_OUT: Final = re.compile(
    r"Timed out waiting \d+ms for (send|recv) operation|Application timeout caused pair closure"
    r"|Watchdog caught collective operation timeout|failed to pass monitoredBarrier"
)


class RankFailure(NamedTuple):
    """The first failure among the processes of a worker in a DDP job."""

    rank: int  # the process's RANK
    time: float  # Unix time
    cause: str
    """Words that follow "rank 3", such as "exited with code 2"."""
    traceback: str = ""

    @property
    def lost_a_peer(self) -> bool:
        """Whether the rank failed only because another rank had closed its connections."""
        return _PEER_GONE.search(self.traceback) is not None

    @property
    def timed_out(self) -> bool:
        """Whether the rank failed only because it had waited for another rank until its group's timeout."""
        return _TIMED_OUT.search(self.traceback) is not None

    @property
    def aborted_outside_python(self) -> bool:
        """Whether a thread without Python frames aborted the rank, as NCCL's watchdog does on a timeout."""
        return "SIGABRT" in self.cause and 'File "' not in self.traceback

    def order(self) -> tuple[int, float]:
        """Return a sort key that puts a root cause before the timeouts and lost connections it caused.

        The time alone would not do: clocks differ, and the peers of a killed process notice it first.
        """
        if self.timed_out:
            return 1, self.time
        if self.lost_a_peer:
            return 2, self.time
        return 0, self.time

    def describe(self) -> str:
        """Return the text that users see for a DDP rank's failure: the rank, the cause and the traceback."""
        return f"rank {self.rank} {self.cause}\n{self.traceback}".strip()


def format_rank_failure(failure: RankFailure) -> str:
    """Format the failure of a DDP rank as its worker's termination message."""
    first = f"rank {failure.rank} {failure.cause} ({_AT_TIME} {failure.time:.6f})"
    first = first.encode(errors="replace").decode()
    return f"{first}\n{tail(failure.traceback, GUARANTEED_BYTES - len(first.encode()) - 1)}".strip()


def parse_rank_failure(text: str) -> RankFailure | None:
    """Find and parse a message from `format_rank_failure` in `text`; return None if there is none."""
    match = _RANK_FAILURE.search(text)
    if match is None:
        return None
    return RankFailure(int(match[1]), float(match[3]), match[2], text[match.end() :].strip())


def message_path(environment: Mapping[str, str]) -> Path:
    """Return the file from which the kubelet reads the termination message."""
    return Path(environment.get(VARIABLE) or DEFAULT_PATH)


def write_termination_message(
    text: str, environment: Mapping[str, str] = os.environ, *, limit: int = GUARANTEED_BYTES
) -> bool:
    """Write the last `limit` bytes of `text` as the termination message, and return whether that worked.

    The file is never created: if it is missing, the process is not in a container.
    """
    try:
        with os.fdopen(os.open(message_path(environment), os.O_WRONLY | os.O_TRUNC), "wb") as file:
            file.write(tail(text, limit).encode())
    except OSError:
        return False
    return True


def out_of_memory_line(text: str) -> str:
    """Return the line in which a process says that an allocation has failed, or an empty string."""
    return next((line for line in reversed(text.splitlines()) if line.startswith(OUT_OF_MEMORY)), "")


def tail(text: str, limit: int = GUARANTEED_BYTES) -> str:
    """Return the last lines of `text` that fit into `limit` bytes of UTF-8."""
    data = text.strip().encode(errors="replace")
    if len(data) <= limit:
        return data.decode()
    kept = data[-(limit - len(_CUT)) :].decode(errors="ignore")
    _, newline, rest = kept.partition("\n")
    return _CUT + (rest if newline and rest else kept)


def encode_final_status(status: AggregatorStatus) -> str:
    """Encode the aggregator's final status as one line of JSON that fits into a termination message."""
    status = structs.replace(status, members=(), supervisors=(), parts=(), shard_silence=None, refusals=())
    status = _shorten_message(structs.replace(status, version_conflict=""))
    for name in reversed(_OPTIONAL_FIELDS):
        if len(_line(status)) <= MAX_BYTES:
            break
        status = structs.replace(status, **{name: _OPTIONAL_FIELDS[name]})
    return _line(status).decode()


def decode_final_status(text: str) -> AggregatorStatus | None:
    """Decode a status from `encode_final_status`, even if truncated; return None for any other text."""
    try:
        return msgspec.convert(_parse_partial_json(text), AggregatorStatus)
    except (msgspec.ValidationError, RecursionError):
        return None


def _line(status: AggregatorStatus) -> bytes:
    names = ("job", "uid", "epoch", "phase", "reason", "message", *status.__struct_fields__)  # outcome first
    fields = {name: getattr(status, name) for name in names if name not in _OPTIONAL_FIELDS}
    return msgspec.json.encode(fields | {name: getattr(status, name) for name in _OPTIONAL_FIELDS})


def _shorten_message(status: AggregatorStatus) -> AggregatorStatus:
    """Cut the start of `message` until the status without its optional fields is sure to fit."""
    while status.message:
        excess_bytes = len(_line(structs.replace(status, **_OPTIONAL_FIELDS))) - GUARANTEED_BYTES
        if excess_bytes <= 0:
            break
        characters = -(-excess_bytes // 6)  # JSON may need six bytes for a character
        status = structs.replace(status, message=status.message[characters:])
    return status


def _parse_partial_json(text: str) -> dict[str, Any]:
    """Parse a JSON object, or the complete members of a truncated one."""
    members: dict[str, Any] = {}
    decoder = json.JSONDecoder()
    position = 1
    try:
        while text[0] == "{" and text[position - 1] != "}":
            name, position = decoder.raw_decode(text, position)
            value, position = decoder.raw_decode(text, position + 1)
            if text[position] in ",}":  # otherwise a number may be truncated
                members[name] = value
            position += 1
    except (ValueError, IndexError, TypeError):
        pass
    return members
