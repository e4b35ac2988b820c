"""How a worker's processes agree: each follower says a word through its pipe, and waits for the answer.

A collective of torch.distributed cannot be called off. So each comes right after a meeting, where a ticket
can still be given up by anyone, and where it is known who is waited for.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import Any, Final, Literal, NamedTuple, TypeVar

from backupsync.errors import ProgramError
from backupsync.exits import Exit
from backupsync.remarks.types import Notice
from backupsync.wire.messages import Abandoned, Assign, Exhausted, TensorEntry
from backupsync_worker.group.memory import GroupMemory
from backupsync_worker.seat import ProcessSeat
from backupsync_worker.tensors.compute import Abandon

T = TypeVar("T")
Point = Literal["reading", "idle", "attach", "micro-batch", "mini-batch", "roles", "sum", "buffers"]

_GRACE_SECONDS: Final = 5.0


@dataclass
class FollowerWord:
    """Where a follower stands, and what it would have told the aggregator since its last word."""

    point: Point = "idle"
    said: Any = None
    notices: list[tuple[str, str, str]] = field(default_factory=list)
    finish: str | None = None
    returned: Abandoned | Exhausted | None = None


class Published(NamedTuple):
    """Parameters lie in the group's memory."""

    entries: tuple[TensorEntry, ...] | None
    """Their layout; None where that, and the frozen ones, are as before."""


class NextTurn(NamedTuple):
    """What idle followers are told: a ticket, or how the worker ends."""

    what: Assign | Exit
    parameters: Published | None
    unapplied: tuple[int, ...] = ()


class WorkerGroup(ABC):
    """All processes of the worker, as one of them sees them."""

    def __init__(self, seat: ProcessSeat, memory: GroupMemory) -> None:
        self.seat, self.memory = seat, memory
        self.returned: Abandoned | Exhausted | None = None
        """How a follower has given back the ticket at hand; known to the leader alone."""

    @abstractmethod
    def meet(self, point: Point, said: T) -> list[T]:
        """Return what each process says at `point`, in their order. Raises Abandon where one has given up."""


class Leader(WorkerGroup):
    """The first process."""

    def __init__(self, seat: ProcessSeat, memory: GroupMemory, pipes: dict[int, Connection]) -> None:
        super().__init__(seat, memory)
        self._pipes = pipes
        self._unanswered: dict[int, FollowerWord] = {}
        self.awaited: int | None = None
        """The process that it waits for."""
        self.ended: Exit | None = None
        """How the others were told to end."""
        self.notice: Notice = lambda *_: None
        self.finish: Callable[[str], None] = lambda _: None
        self.reading: Callable[[], None] = lambda: None

    def meet(self, point: Point, said: T) -> list[T]:
        """Hear all, and tell all. Raises ProgramError where they do different things."""
        words = [self._hear(number) for number in self._pipes]
        for word in words:
            if word.point == "idle":
                self.returned = word.returned
                raise Abandon
            if word.point != point:
                raise unlike(self.seat, "make different numbers of passes", "give each the same data set")
        everything = [said, *(word.said for word in words)]
        for number in self._pipes:
            self._answer(number, everything)
        return everything

    def gather(self) -> None:
        """Call off what the others still compute, and wait until they are idle."""
        for number in self._pipes:
            while self._hear(number).point != "idle":
                self._answer(number, None)
        self.returned = None

    def order(self, turn: NextTurn) -> None:
        """Tell the others, which are gathered, what comes next."""
        if isinstance(turn.what, Exit):
            self.ended = turn.what
        for number in self._pipes:
            self._answer(number, turn)

    def _hear(self, number: int) -> FollowerWord:
        self.awaited = number
        while number not in self._unanswered:
            with cause_first():
                word: FollowerWord = self._pipes[number].recv()
            for notice in word.notices:
                self.notice(*notice)
            if word.finish is not None:
                self.finish(word.finish)
            if word.point == "reading":
                self.reading()
            else:
                self._unanswered[number] = word
        self.awaited = None
        return self._unanswered[number]

    def _answer(self, number: int, answer: object) -> None:
        del self._unanswered[number]
        with cause_first():
            self._pipes[number].send(answer)


class Follower(WorkerGroup):
    """Any other process."""

    def __init__(self, seat: ProcessSeat, memory: GroupMemory, pipe: Connection) -> None:
        super().__init__(seat, memory)
        self._pipe = pipe
        self.word = FollowerWord()
        """Its next one."""

    def meet(self, point: Point, said: T) -> list[T]:
        """Say it, and wait for the leader."""
        self.say(point, said)
        everything: list[T] | None = self._pipe.recv()
        if everything is None:
            raise Abandon
        return everything

    def idle(self) -> NextTurn:
        """Wait for what comes next, however long."""
        self.say("idle")
        turn: NextTurn = self._pipe.recv()
        return turn

    def say(self, point: Point, said: object = None) -> None:
        """Send the next word; all but "reading" are answered."""
        word, self.word = self.word, FollowerWord()
        word.point, word.said = point, said
        self._pipe.send(word)


def unlike(seat: ProcessSeat, fact: str, remedy: str) -> ProgramError:
    """Return the refusal of a program whose processes cannot be added up."""
    return ProgramError(
        f"spec.worker.processes = {seat.processes}: the processes of a worker {fact}; {remedy}, or set "
        "processes to 1"
    )


@contextmanager
def cause_first() -> Iterator[None]:
    """Hold back the error of a broken connection: the end of the process behind it says more."""
    try:
        yield
    except (EOFError, OSError, RuntimeError):
        time.sleep(_GRACE_SECONDS)
        raise
