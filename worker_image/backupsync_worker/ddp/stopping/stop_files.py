"""The files through which a DDP worker's agent and its ranks agree on the step after which they stop.

1. The agent writes a request, with the signal that the script will get.
2. Each rank proposes the next iteration that it can stop after, and does not go past it without an answer.
3. The agent writes the highest proposal of the job, which `stop_agreement` gets from the other agents.
4. Each rank signals itself after that iteration. If it takes too long, the agent signals it instead.

The stop for a straggler's replacement is optional. Its request is confirmed only when all ranks have
completed the agreed iteration, and is withdrawn if that takes too long. The next request has a new number.
"""

from pathlib import Path
from signal import Signals
from typing import TypeVar

import msgspec

from backupsync.protocol.wire.ddp_messages import StopAfterStep
from backupsync.runtime.atomic_files import write_atomically
from backupsync.runtime.file_status import exists

T = TypeVar("T")


class Request(msgspec.Struct, frozen=True):
    """An agent's request to its ranks to stop after a common step."""

    signal: Signals
    number: int = 0  # how many were withdrawn before it
    is_confirmed: bool = True


class Proposal(msgspec.Struct, frozen=True):
    """A rank's answer to a request to stop: the earliest iteration after which it can do so."""

    iteration: int = 0
    """The iterations that the rank will have completed at the end of its next step."""
    should_wait: bool = False
    """Whether the signal should await a step's end: the script trains or handles it, or it is optional."""
    trains: bool = True
    """Whether the process has loaded data or trained, which it has not if it only starts other processes."""


class StopFiles:
    """The files of a stop. `number` is always the sequence number of a request. Writing raises OSError."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def request(self, request: Request | None) -> None:
        """Write the request, or withdraw it with None. An optional one is written again once confirmed."""
        self._write("stop-request", request)

    def current_request(self) -> Request | None:
        """Return the torchrun agent's request to stop the ranks, unless it is absent or withdrawn."""
        return self._read("stop-request", Request)

    def requested_signal(self) -> Signals | None:
        """Return the signal of a stop that can no longer be withdrawn."""
        request = self.current_request()
        return request.signal if request is not None and request.is_confirmed else None

    def propose(self, rank: int, proposal: Proposal, number: int = 0) -> None:
        """Write a rank's answer to stop request `number`: the earliest iteration after which it can stop."""
        self._write(f"stop-{number}-proposal-{rank}", proposal)

    def proposal(self, rank: int, number: int = 0) -> Proposal | None:
        """Return a rank's answer to stop request `number`; None until it has given one."""
        return self._read(f"stop-{number}-proposal-{rank}", Proposal)

    def decide(self, iteration: int, number: int = 0) -> None:
        """Tell this worker's ranks to stop once they have completed `iteration` iterations in total."""
        self._write(f"stop-{number}-decision", iteration)

    def decision(self, number: int = 0) -> int | None:
        """Return after how many iterations in total the ranks stop; None until that is agreed."""
        return self._read(f"stop-{number}-decision", int)

    def mark_reached(self, rank: int, number: int) -> None:
        """Tell the agent that a rank has completed the agreed iteration."""
        (self._directory / f"stop-{number}-reached-{rank}").touch()

    def has_reached(self, rank: int, number: int) -> bool:
        """Whether a rank has completed the iteration after which all ranks have agreed to stop."""
        return exists(self._directory / f"stop-{number}-reached-{rank}")

    def claim_signal(self, rank: int) -> bool:
        """Return True only once per rank, since both the rank and its agent may try to signal the script."""
        try:
            (self._directory / f"signalled-{rank}").touch(exist_ok=False)
        except OSError as error:
            return not isinstance(error, FileExistsError)
        return True

    def is_signalled(self, rank: int) -> bool:
        """Whether the rank's stop signal has been sent, or is about to be, by it or by its torchrun agent."""
        return exists(self._directory / f"signalled-{rank}")

    def set_optional_stop(self, command: StopAfterStep | None) -> None:
        """Pass the aggregator's command to stop after a step on to the torchrun agent; None withdraws it."""
        self._write("optional-stop", command)

    def optional_stop(self) -> StopAfterStep | None:
        """Return the aggregator's command to stop after a step, unless it was withdrawn or has timed out."""
        command = self._read("optional-stop", StopAfterStep)
        return command if command is not None and command.request > self.called_off() else None

    def call_off(self, command: StopAfterStep) -> None:
        """Cancel the command, as when no step has ended in time. The supervisor tells the aggregator."""
        self._write("called-off", command.request)

    def called_off(self) -> int:
        """Return the sequence number of the aggregator's latest cancelled stop command, or 0."""
        return self._read("called-off", int) or 0

    def _write(self, name: str, value: object) -> None:
        if value is None:
            (self._directory / name).unlink(missing_ok=True)
        else:
            write_atomically(self._directory / name, msgspec.json.encode(value))

    def _read(self, name: str, kind: type[T]) -> T | None:
        try:
            return msgspec.json.decode((self._directory / name).read_bytes(), type=kind)
        except OSError:
            return None
