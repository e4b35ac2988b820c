"""Events and snapshots of a local job, and the observer interface that displays them."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct

from backupsync import reasons
from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.runtime.bounded_reading import line_blocks
from backupsync.runtime.output_records import OutputRecord
from backupsync.spec import BackupSyncJob

_ENCODER = msgspec.json.Encoder()


class Event(Struct, frozen=True, kw_only=True):
    """An event of a local job, modelled on a Kubernetes Event."""

    at: float
    """The Unix time of the event."""
    kind: Literal["Normal", "Warning"] = "Normal"
    reason: reasons.Reason
    message: str
    detail: str = ""
    """Error output of a process, such as the user's traceback."""
    role: str = ""
    """The role of the process whose error output is in `detail`, such as "worker"; empty if there is none."""


_DECODER = msgspec.json.Decoder(Event)


def append_event(path: Path, event: Event) -> None:
    """Append a local job's event to the file at `path`, as one line of JSON."""
    with path.open("ab") as file:
        file.write(_ENCODER.encode(event) + b"\n")


def read_events(path: Path) -> Iterator[Event]:
    """Yield the complete events in a file, if it exists, oldest first. Raises BackupSyncError."""
    try:
        with path.open("rb") as file:
            for block in line_blocks(file, "delete the file"):
                yield from map(_DECODER.decode, block.split(b"\n")[:-1])
    except FileNotFoundError:
        return
    except OSError as error:
        raise BackupSyncError(f"{path}: cannot be read: {error.strerror}") from error


def event(
    kind: Literal["Normal", "Warning"], reason: reasons.Reason, message: str, detail: str = "", role: str = ""
) -> Event:
    """Create a local job's event with the current time."""
    return Event(at=time.time(), kind=kind, reason=reason, message=message, detail=detail, role=role)


class Snapshot(Struct, frozen=True, kw_only=True):
    """The state of a local job after one reconcile, as it is passed to the progress display."""

    job: BackupSyncJob
    status: JobStatus
    aggregator: AggregatorStatus | None
    """The aggregator's latest known status; None until it has reported one."""
    stopping: bool = False
    waiting_for: str = ""
    output: tuple[OutputRecord, ...] = ()
    """What the program has printed since the previous snapshot."""


class Observer:
    """Displays the progress of a run. This base class displays nothing."""

    def show(self, snapshot: Snapshot) -> None:
        """Show the job's latest state."""

    def show_event(self, event: Event) -> None:
        """Show an event."""

    def close(self) -> None:
        """End the display of the run's progress, and release the terminal."""
