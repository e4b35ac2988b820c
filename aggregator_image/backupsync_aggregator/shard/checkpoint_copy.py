"""Answers the aggregator's questions about the copy of a part from which it writes a checkpoint."""

from collections.abc import Callable

from msgspec import structs

from backupsync.checkpoints.background_write import BackgroundWrite
from backupsync.errors import BackupSyncError
from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.frames import Buffer
from backupsync_aggregator.checkpoints.serialization import copy_tensors
from backupsync_aggregator.checkpoints.tensor_files import bytes_of
from backupsync_aggregator.shard.state import ShardState


class CopyServer:
    """Serves a shard's copy until `cancel`. The event loop calls it, and never waits for the storage."""

    def __init__(self, state: ShardState, reply: Callable[[shard.Reply, Buffer | None], None]) -> None:
        self._tensors = copy_tensors(state.tensors())
        self._listing = state.list_state(snapshots=False)
        self._writer = state.writer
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
                self._reply(structs.replace(self._listing, request=number), None)
            case shard.Read(key=key, offset=offset, size=size):
                self._reply(shard.Reply(number), bytes_of(self._tensors[key])[offset : offset + size])
            case shard.Save():
                self._write = self._writer.start(question.file, self._tensors)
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
