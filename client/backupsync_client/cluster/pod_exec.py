"""Runs a command in a container and streams its output, like `kubectl exec`."""

import io
import json
import ssl
from typing import Any, Final, NamedTuple, cast

from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import Connection
from backupsync_client.cluster.errors import ClusterError, unreachable

_STDIN: Final = 0
_STDOUT: Final = 1
_STDERR: Final = 2
_ERROR: Final = 3
"""The channel of the exit status. In v4.channel.k8s.io, the first byte of each frame is its channel."""


class Container(NamedTuple):
    """A running container in the namespace of `connection`."""

    connection: Connection
    pod: str
    name: str

    def output_of(self, command: list[str]) -> bytes:
        """Run a command to its end, and return its stdout. Raises ClusterError if it fails."""
        with CommandOutput(self, command) as output:
            stdout = output.read()
            output.finish()
        return stdout or b""


class CommandOutput(io.RawIOBase):
    """The stdout of a command in a container, as a file. `finish` checks the exit status."""

    def __init__(self, container: Container, command: list[str], *, stdin: bool = False) -> None:
        connection = container.connection
        query = [("container", container.name), ("stdout", "true"), ("stderr", "true")]
        if stdin:
            query.append(("stdin", "true"))
        query += [("command", part) for part in command]
        path = paths.core(connection.namespace, "pods", container.pod, "exec")
        self._what = f"pod {container.pod}"
        self._host = connection.host
        self._socket = connection.websocket(path, self._what, query=query)
        self._ready = b""
        self._stderr = b""
        self._status: dict[str, Any] | None = None
        self._open = True

    def readable(self) -> bool:
        """Return True."""
        return True

    def readinto(self, buffer: Any) -> int:
        """Read the available output into `buffer`. Returns 0 at the end."""
        while not self._ready and self._open:
            self._receive()
        taken = self._ready[: len(buffer)]
        buffer[: len(taken)] = taken
        self._ready = self._ready[len(taken) :]
        return len(taken)

    def send(self, data: bytes) -> None:
        """Write to the command's stdin, which the exec protocol cannot close. Raises ClusterError."""
        from websocket import WebSocketException  # noqa: PLC0415

        try:
            self._socket.send_binary(bytes([_STDIN]) + data)
        except (WebSocketException, OSError) as error:
            self.finish()  # the command's own error says more
            raise unreachable(self._host, error) from error

    def finish(self) -> None:
        """Read to the end. If the command failed, raise ClusterError with the last line of stderr."""
        while self._open:
            self._ready = b""
            self._receive()
        if self._status is not None and self._status.get("status") == "Success":
            return
        stderr = self._stderr.decode("utf-8", "replace").strip()
        reason = str((self._status or {}).get("message") or "the connection was lost")
        raise ClusterError(f"{self._what}: {stderr.splitlines()[-1] if stderr else reason}")

    def close(self) -> None:
        """Close the connection, which ends the command."""
        self._open = False
        if hasattr(self, "_socket"):  # the finalizer also closes an object that could not connect
            self._socket.close()
            self._socket.shutdown()  # `close` leaves the socket open once the server has ended the connection
        super().close()

    def _receive(self) -> None:
        from websocket import ABNF, WebSocketException  # noqa: PLC0415

        try:
            code, frame = self._socket.recv_data_frame(True)
        except (WebSocketException, OSError, ssl.SSLError) as error:
            self._open = False
            if self._status is None:
                raise unreachable(self._host, error) from error
            return
        if code == ABNF.OPCODE_CLOSE:
            self._open = False
        elif code in (ABNF.OPCODE_BINARY, ABNF.OPCODE_TEXT) and frame.data:
            self._dispatch(frame.data[0], bytes(frame.data[1:]))

    def _dispatch(self, channel: int, data: bytes) -> None:
        if channel == _STDOUT:
            self._ready += data
        elif channel == _STDERR:
            self._stderr = (self._stderr + data)[-65536:]
        elif channel == _ERROR:
            self._status = cast("dict[str, Any]", json.loads(data))
