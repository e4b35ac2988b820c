"""Answers the aggregator's questions about the copy of a part from which it writes a checkpoint."""

from collections.abc import Callable

from backupsync.checkpoints.background_write import BackgroundWrite
from backupsync.errors import BackupSyncError
from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.frames import Buffer
from backupsync_aggregator.shard.state import CopiedState


class CopyServer:
    """Serves a shard's copy until `cancel`. The event loop calls it, and never waits for the storage."""

    def __init__(self, copied: CopiedState, reply: Callable[[shard.Reply, Buffer | None], None]) -> None:
        self._copied = copied
        self._reply = reply
        self._write: BackgroundWrite[str] | None = None
        self._write_request = 0

    @property
    def is_writing(self) -> bool:
        """Whether the shard is writing its checkpoint file, and has yet to report the result."""
        return self._write is not None

    def answer(self, number: int, question: shard.CopyQuestion) -> None:
        """Answer request `number`. A save only starts a write, and `advance` replies when that has ended."""
        match question:
            case shard.ListState():
                tensors, scalars, groups = self._copied.list_state()
                self._reply(shard.Reply(number, tensors=tensors, scalars=scalars, groups=groups), None)
            case shard.Read():
                self._reply(shard.Reply(number), self._copied.read(question))
            case shard.Save():
                self._write = self._copied.save(question)
                self._write_request = number

    def advance(self) -> None:
        """Send the aggregator the result of this shard's checkpoint write, if that has now ended."""
        if self._write is None or not self._write.has_ended:
            return
        try:
            reply = shard.Reply(self._write_request, digest=self._write.result())
        except BackupSyncError as error:
            reply = shard.Reply(self._write_request, error=str(error)[:4096])
        self._write = None
        self._reply(reply, None)

    def cancel(self) -> None:
        """Cancel the write of the shard's checkpoint file; the copied state is freed once it has stopped."""
        if self._write is not None:
            self._write.cancel()
