"""The TCP connection over which worker 0 fetches the files of one other worker.

Both sides first prove that they hold the job's key. The other worker then sends its `Offer` as a line of
JSON. Worker 0 asks for each file that it lacks by its index, and finally confirms that all are on its volume.
"""

import hmac
import json
import logging
import secrets
import socket
from collections.abc import Iterator
from contextlib import suppress
from io import BufferedIOBase
from typing import Final

import msgspec
from msgspec import structs

from backupsync.protocol.wire.auth import derive_key
from backupsync.runtime.formatting import format_count
from backupsync.runtime.working_directory import collision_directory
from backupsync_worker.ddp.gathering.working_files import Entry, Offer, WorkingFiles

_CHUNK_BYTES: Final = 1 << 20
_NUMBER_BYTES: Final = 8
_PROOF_BYTES: Final = 32
_ALL_STORED: Final = -1
_LOGGED_NAMES: Final = 5

_log = logging.getLogger(__name__)


class Peer:
    """One end of the connection. Its methods raise OSError, or ValueError for data that is not as agreed."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._connection = connection
        self._input = connection.makefile("rb")

    def close(self) -> None:
        """Close the connection."""
        self._input.close()
        self._connection.close()

    def authenticate(self, key: bytes, worker: int) -> int:
        """Prove as `worker` that this side holds the job's `key`, and return the worker of the other side."""
        own_nonce = secrets.token_bytes(_PROOF_BYTES)
        self._send_number(worker)
        self._connection.sendall(own_nonce)
        other = self._read_number()
        other_nonce = self._read(_PROOF_BYTES)
        self._connection.sendall(_proof(key, worker, other, other_nonce))
        is_proven = hmac.compare_digest(self._read(_PROOF_BYTES), _proof(key, other, worker, own_nonce))
        if not is_proven or other == worker:
            raise ConnectionError("the other side does not hold the job's key")
        return other

    def serve(self, files: WorkingFiles, offer: Offer) -> None:
        """Send `offer` and the files that worker 0 asks for, and return once it has stored them all."""
        # Unlike msgspec, json can encode a file name that is not UTF-8.
        self._connection.sendall(json.dumps(msgspec.to_builtins(offer)).encode() + b"\n")
        while (index := self._read_number()) != _ALL_STORED:
            entry = offer.entries[index]
            with (files.root / entry.name).open("rb") as file:
                for chunk in _chunks(file, entry.size):
                    self._connection.sendall(chunk)

    def fetch(self, files: WorkingFiles, worker: int, silence_seconds: float) -> None:
        """Store the files of `worker`, which is the other side, unless it is silent for `silence_seconds`."""
        self._connection.settimeout(silence_seconds)
        line = self._input.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("the data has ended early")
        offer = msgspec.convert(json.loads(line), Offer)
        for entry in offer.entries:  # first, so that a failed copy leaves no mixture with an earlier run
            files.make_room(entry, entry.name)
        names: dict[str, str] = {}
        # Links come last, because the file to which one leads may get another name.
        for index, entry in sorted(enumerate(offer.entries), key=lambda item: bool(item[1].link_target)):
            target = names.get(entry.link_target, entry.link_target)
            names[entry.name] = self._fetch_entry(
                files, worker, index, structs.replace(entry, link_target=target)
            )
        files.sync(names.values())
        _log_names(worker, names)
        if offer.problems:
            raise ValueError(offer.problems[0])
        with suppress(OSError):  # the files are safe, even if that worker is gone
            self._send_number(_ALL_STORED)

    def _fetch_entry(self, files: WorkingFiles, worker: int, index: int, entry: Entry) -> str:
        name = files.choose_name(entry, worker)
        if files.has(entry, name):
            return name
        if entry.link_target:
            files.link(entry, name)
        else:
            self._send_number(index)
            files.store(entry, name, _chunks(self._input, entry.size))
        return name

    def _send_number(self, number: int) -> None:
        self._connection.sendall(number.to_bytes(_NUMBER_BYTES, signed=True))

    def _read_number(self) -> int:
        return int.from_bytes(self._read(_NUMBER_BYTES), signed=True)

    def _read(self, size: int) -> bytes:
        return b"".join(_chunks(self._input, size))


def _proof(key: bytes, prover: int, verifier: int, nonce: bytes) -> bytes:
    return derive_key(key, f"files/{prover}/{verifier}/{nonce.hex()}")


def _chunks(source: BufferedIOBase, size: int) -> Iterator[bytes]:
    while size > 0:
        chunk = source.read(min(size, _CHUNK_BYTES))
        if not chunk:
            raise ConnectionError("the data has ended early")
        size -= len(chunk)
        yield chunk


def _log_names(worker: int, names: dict[str, str]) -> None:
    _log.info("the volume has the %s of worker %d", format_count(len(names), "file"), worker)
    if renamed := [name for name, stored in names.items() if stored != name]:
        _log.warning(
            "other files already have the names of %s of worker %d, so these are in %s: %s",
            format_count(len(renamed), "file"),
            worker,
            collision_directory(worker),
            ", ".join(map(repr, renamed[:_LOGGED_NAMES])),
        )
