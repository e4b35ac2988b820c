"""Sends pickles between a worker and a loader process, with their large tensors and arrays in shared memory.

Each large buffer is an anonymous file, whose descriptor crosses the socket. It takes no room in /dev/shm, and
the kernel frees it with its last user, also after a SIGKILL. A received tensor holds no file descriptor.
"""

import io
import os
import pickle
import socket
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any, Final, NamedTuple, Self

import torch

from backupsync.protocol.wire.shared_memory import create_memory_file
from backupsync_worker.data.pickling import TensorPickler

SHARED_BYTES: Final = 256 << 10
"""The size from which a buffer is sent in shared memory. A smaller one is as fast to copy, and a program may
keep more small tensors, such as labels, than the 65,530 mappings that Linux allows a process."""


class Pickled(NamedTuple):
    """A pickle without its large buffers, and those buffers. It can be sent on without being loaded."""

    data: bytes
    buffers: list[pickle.PickleBuffer]

    @classmethod
    def of(cls, value: Any) -> Self:
        """Pickle `value`, without copying its large buffers. Raises whatever pickle raises."""
        buffers: list[pickle.PickleBuffer] = []

        def is_small(buffer: pickle.PickleBuffer) -> bool:
            if buffer.raw().nbytes < SHARED_BYTES:
                return True
            buffers.append(buffer)
            return False

        stream = io.BytesIO()
        TensorPickler(stream, protocol=5, buffer_callback=is_small).dump(value)
        return cls(stream.getvalue(), buffers)

    @property
    def size_bytes(self) -> int:
        """The size of the pickle and its buffers."""
        return len(self.data) + sum(buffer.raw().nbytes for buffer in self.buffers)

    def load(self) -> Any:
        """Return the value, whose tensors and arrays use the memory of `buffers`."""
        # If this object has itself been pickled, its buffers have become memoryviews.
        buffers = [pickle.PickleBuffer(buffer).raw() for buffer in self.buffers]
        return pickle.loads(self.data, buffers=buffers)  # noqa: S301 -- of our own parent or child


class Channel:
    """One end of a duplex pipe. Its methods raise EOFError or OSError if the other process has exited."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe
        self._socket = socket.socket(fileno=os.dup(pipe.fileno()))
        self._socket.setblocking(True)  # a program's `setdefaulttimeout` would make the pipe non-blocking too

    def send(self, message: Pickled) -> None:
        """Send a copy of `message`."""
        self._pipe.send(len(message.buffers))
        self._pipe.send_bytes(message.data)
        for buffer in message.buffers:
            if not self._send_shared(buffer.raw()):
                self._socket.sendall(b"\0")
                self._pipe.send_bytes(buffer.raw())

    def _send_shared(self, buffer: memoryview) -> bool:
        """Send one byte with the descriptor of a copy of `buffer`; return False if the system refuses."""
        with suppress(OSError), os.fdopen(create_memory_file("backupsync-batch"), "wb") as file:
            file.write(buffer)  # unlike a write to a mapping, it reports a lack of memory without a SIGBUS
            file.flush()
            socket.send_fds(self._socket, [b"\0"], [file.fileno()])
            return True
        return False

    def receive(self) -> Pickled:
        """Wait for the next message."""
        count = self._pipe.recv()
        data = self._pipe.recv_bytes()
        return Pickled(data, [self._receive_buffer() for _ in range(count)])

    def _receive_buffer(self) -> pickle.PickleBuffer:
        _, descriptors, flags, _ = socket.recv_fds(self._socket, 1, 1)
        if flags & socket.MSG_CTRUNC:
            raise OSError("the process has too many open files to receive shared memory")
        if not descriptors:
            return pickle.PickleBuffer(bytearray(self._pipe.recv_bytes()))
        (descriptor,) = descriptors
        try:
            # Unlike Python's `mmap`, torch keeps no descriptor open.
            memory: Any = torch.from_file(
                f"/proc/self/fd/{descriptor}",
                shared=True,
                size=os.fstat(descriptor).st_size,
                dtype=torch.uint8,
                device="cpu",
            ).numpy()
        except RuntimeError as error:
            raise OSError(f"shared memory cannot be mapped: {error}") from error
        finally:
            os.close(descriptor)
        return pickle.PickleBuffer(memory)

    def close(self) -> None:
        """Close this end, which frees the messages that it has not received."""
        self._socket.close()
        self._pipe.close()
