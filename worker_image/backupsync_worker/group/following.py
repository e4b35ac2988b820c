"""A process beside the first: it runs the same program, and has the leader in place of an aggregator."""

from typing import Any

from backupsync.exits import Exit
from backupsync.remarks.types import Notice
from backupsync.wire.frames import Buffer
from backupsync.wire.messages import Abandoned, Exhausted, FromWorker
from backupsync.wire.schema import Schema
from backupsync_worker.connection.membership import LastingMembership, Model
from backupsync_worker.group.meeting import Follower, Published
from backupsync_worker.group.pooling import Pooling
from backupsync_worker.group.work import shared_work
from backupsync_worker.leaving import LeftEarly
from backupsync_worker.turns import Turns
from backupsync_worker.work import Work


class RelayedMembership(LastingMembership):
    """Never connects: what the job must know goes with the next word to the leader."""

    def __init__(self, group: Follower, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._group = group

    def join(self, model: Model) -> None:
        """Leave it to the leader to find out whether this process hangs, from now on."""
        model.frozen = b""
        self._model = model

    def notice(self, reason: str, fact: str, remedy: str) -> None:
        """Have the leader tell it."""
        self._group.word.notices.append((reason, fact, remedy))

    def send(self, message: FromWorker, payload: Buffer | None = None) -> None:  # noqa: ARG002
        """Pass on why a ticket is given back; of all else the leader learns at meetings."""
        if isinstance(message, Abandoned | Exhausted):
            self._group.word.returned = message

    def check_stop(self) -> None:
        """The leader says when the worker leaves."""

    def pump(self) -> None:
        """Nothing comes unasked."""


class FollowingTurns(Turns):
    """Computes its part of the leader's tickets."""

    def __init__(self, group: Follower, notice: Notice, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._group, self._seat = group, group.seat
        pooling = Pooling(group, self._flat, notice, lambda: self.batches_per_epoch)
        self._new_work = shared_work(pooling, self._steps, self._kept)
        self._schema = self._flat.schema
        """Layout of the group's memory."""

    def finish(self, why: str) -> None:
        """Have the leader end the job."""
        if not self.finishing:
            self._group.word.finish = why
        super().finish(why)

    def next(self) -> Work | None:
        """Wait for the leader's next ticket; None when the worker is done. Raises as `Turns.next`."""
        while self.exit_code is None:
            turn = self._group.idle()
            if turn.parameters is not None:
                self._take(turn.parameters)
            if isinstance(turn.what, Exit):
                self.exit_code = turn.what
                break
            if self._left:
                raise LeftEarly
            self._member.unapplied.clear()
            self._member.unapplied.extend(turn.unapplied)
            if (work := self._begin(turn.what)) is not None:
                return work
        return None

    def _reading(self) -> None:
        self._group.say("reading")

    def _take(self, published: Published) -> None:
        if published.entries is not None:
            self._schema = Schema(published.entries)
        flat, schema, memory = self._flat, self._schema, self._group.memory
        if other := schema.hash != flat.schema.hash:
            flat.adopt(schema)
        if (other or published.entries is not None) and schema.frozen:
            flat.load("frozen", memory.frozen.view(schema.section_bytes(schema.frozen)))
        flat.load("moving", memory.moving.view(schema.section_bytes(schema.moving)))
