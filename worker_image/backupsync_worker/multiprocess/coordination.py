"""Coordinates a worker's leader and follower processes through pipes and shared memory.

A torch.distributed collective cannot be cancelled. Each one therefore directly follows a synchronization over
the pipes, where any process can still abandon the ticket and the leader knows which process it waits for.
"""

import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from mmap import mmap
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, TypeVar

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import (
    Abandoned,
    Assign,
    DataFingerprint,
    Exhausted,
    OwnBatches,
    OwnExamples,
    TensorEntry,
)
from backupsync.protocol.wire.shared_memory import create_memory_file
from backupsync.reasons import Notice
from backupsync.runtime.exit_codes import Exit
from backupsync_worker.runtime.local_rank import LocalRank
from backupsync_worker.tensors.accumulation import Abandon

T = TypeVar("T")
SyncPoint = Literal["reading", "idle", "attach", "micro-batch", "mini-batch", "roles", "sum", "buffers"]
_GRACE_SECONDS: Final = 5.0
"""The delay of an error in the connection to another process, so that its own failure is reported first."""


class MemoryFile:
    """An anonymous in-memory file, created before the fork and freed when the last process exits."""

    def __init__(self) -> None:
        self.descriptor = create_memory_file("backupsync-group")
        self.path = f"/proc/self/fd/{self.descriptor}"
        self._mapped = memoryview(bytearray())

    def put(self, chunks: Sequence[Buffer]) -> None:
        """Write `chunks` consecutively from the start of this in-memory file, which grows if necessary."""
        size = sum(map(len, chunks))
        if size > len(self._mapped):
            os.ftruncate(self.descriptor, size)
        memory = self.view(size)
        offset = 0
        for chunk in chunks:
            memory[offset : offset + len(chunk)] = memoryview(chunk).cast("B")
            offset += len(chunk)

    def view(self, size: int) -> memoryview:
        """Return the first `size` bytes without copying."""
        if size > len(self._mapped):
            self._mapped = memoryview(mmap(self.descriptor, size))
        return self._mapped[:size]

    def text(self) -> str:
        """Return the contents as text."""
        return Path(self.path).read_text(encoding="utf-8", errors="replace")


class GroupMemory:
    """The shared memory for the leader's parameters, and the torch.distributed rendezvous store."""

    def __init__(self) -> None:
        self.moving = MemoryFile()
        self.frozen = MemoryFile()
        self.store = MemoryFile()


@dataclass
class FollowerMessage:
    """What a follower sends at a point: a value to gather, and anything queued for the aggregator."""

    point: SyncPoint = "idle"
    value: Any = None
    notices: list[tuple[reasons.Reason, str, str]] = field(default_factory=list)
    fingerprints: list[DataFingerprint] = field(default_factory=list)
    own_data: list[OwnBatches | OwnExamples] = field(default_factory=list)
    finish: str | None = None
    returned: Abandoned | Exhausted | None = None


class PublishedParameters(NamedTuple):
    """Tells a worker's follower processes that the leader has put new parameters into shared memory."""

    entries: tuple[TensorEntry, ...] | None
    """The layout of the shared parameters; None if it and the frozen parameters are unchanged."""


class Instruction(NamedTuple):
    """What a worker's process 0 tells its idle other processes to do: compute a mini-batch, or exit."""

    what: Assign | Exit
    parameters: PublishedParameters | None
    unapplied: tuple[int, ...] = ()


class WorkerGroup(ABC):
    """The interface through which a process of a multi-process worker synchronizes with the others."""

    def __init__(self, local_rank: LocalRank, memory: GroupMemory) -> None:
        self.local_rank = local_rank
        self.memory = memory
        self.returned: Abandoned | Exhausted | None = None
        """In the leader, a follower's report that the mini-batch is unreadable or past the data's end."""

    @abstractmethod
    def all_gather(self, point: SyncPoint, value: T) -> list[T]:
        """Return every process's `value` in order, or raise Abandon if one has given up the gradient."""

    def mismatch(self, fact: str, remedy: str) -> ProgramError:
        """Build the error for processes that differ. `fact` completes "the processes of a worker ..."."""
        setting = f"spec.worker.processes = {self.local_rank.processes}"
        return ProgramError(f"{setting}: the processes of a worker {fact}; {remedy}, or set processes to 1")


class Leader(WorkerGroup):
    """Process 0 of a multi-process worker, which talks to the aggregator and coordinates the others."""

    def __init__(self, local_rank: LocalRank, memory: GroupMemory, pipes: dict[int, Connection]) -> None:
        super().__init__(local_rank, memory)
        self._pipes = pipes
        self._unanswered: dict[int, FollowerMessage] = {}
        self.awaited: int | None = None
        self.ended: Exit | None = None  # the code with which the followers were told to exit
        self.notice: Notice = lambda *_: None
        self.finish: Callable[[str], None] = lambda _: None
        self.reading: Callable[[], None] = lambda: None
        self.compare_data: Callable[[int, DataFingerprint], None] = lambda *_: None
        self.forward: Callable[[OwnBatches | OwnExamples], None] = lambda _: None

    def all_gather(self, point: SyncPoint, value: T) -> list[T]:
        """Gather and distribute the values. Raises ProgramError if a process is at another `point`."""
        messages = [self._receive(number) for number in self._pipes]
        for message in messages:
            if message.point == "idle":
                self.returned = message.returned
                raise Abandon
            if message.point != point:
                fact = "run their training loops for different numbers of steps"
                raise self.mismatch(fact, "give each process the same dataset")
        values = [value, *(message.value for message in messages)]
        for number in self._pipes:
            self._reply(number, values)
        return values

    def wait_until_idle(self) -> None:
        """Cancel the current work of the worker's other processes, and wait until they are idle."""
        for number in self._pipes:
            while self._receive(number).point != "idle":
                self._reply(number, None)
        self.returned = None

    def broadcast(self, instruction: Instruction) -> None:
        """Tell the worker's other processes, which are idle, to compute a mini-batch or to exit."""
        if isinstance(instruction.what, Exit):
            self.ended = instruction.what
        for number in self._pipes:
            self._reply(number, instruction)

    def _receive(self, number: int) -> FollowerMessage:
        self.awaited = number
        while number not in self._unanswered:
            with delay_connection_errors():
                message: FollowerMessage = self._pipes[number].recv()
            for notice in message.notices:
                self.notice(*notice)
            for fingerprint in message.fingerprints:
                self.compare_data(number, fingerprint)
            for report in message.own_data:
                self.forward(report)
            if message.finish is not None:
                self.finish(message.finish)
            if message.point == "reading":
                self.reading()
            else:
                self._unanswered[number] = message
        self.awaited = None
        return self._unanswered[number]

    def _reply(self, number: int, answer: object) -> None:
        del self._unanswered[number]
        with delay_connection_errors():
            self._pipes[number].send(answer)


class Follower(WorkerGroup):
    """Any process of a multi-process worker other than process 0, which coordinates them."""

    def __init__(self, local_rank: LocalRank, memory: GroupMemory, pipe: Connection) -> None:
        super().__init__(local_rank, memory)
        self._pipe = pipe
        self.message = FollowerMessage()
        """The next message to the leader, which collects warnings and reports until it is sent."""

    def all_gather(self, point: SyncPoint, value: T) -> list[T]:
        """Send `value` to the leader, and return all values, or raise Abandon."""
        self.send(point, value)
        values: list[T] | None = self._pipe.recv()
        if values is None:
            raise Abandon
        return values

    def idle(self) -> Instruction:
        """Tell the worker's process 0 that this process is idle, and wait for its next instruction."""
        self.send("idle")
        instruction: Instruction = self._pipe.recv()
        return instruction

    def send(self, point: SyncPoint, value: object = None) -> None:
        """Send `value` and any queued warnings. The leader replies at every point except "reading"."""
        message = self.message
        self.message = FollowerMessage()
        message.point = point
        message.value = value
        self._pipe.send(message)


@contextmanager
def delay_connection_errors() -> Iterator[None]:
    """Delay a connection error in the block by a few seconds, so that the peer's own failure comes first."""
    try:
        yield
    except (EOFError, OSError, RuntimeError):
        time.sleep(_GRACE_SECONDS)
        raise
