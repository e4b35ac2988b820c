"""What a run holds on this machine while it lasts: a directory for its sockets, and its port."""

import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from backupsync_client.local.beginnings import directory_for_sockets


def remove_after_us(path: Path | str) -> int:
    """Have a directory removed once the returned descriptor is closed: be it by a `kill -9`."""
    reader, writer = os.pipe()
    with suppress(OSError):  # no shell: the next run of the job tidies up
        subprocess.run(  # noqa: S603 -- the path is an argument, not part of the script
            ["/bin/sh", "-c", 'exec 3<&0; (read _ <&3; rm -rf -- "$0") &', path],
            stdin=reader,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            start_new_session=True,
            check=False,
        )
    os.close(reader)
    return writer


@contextmanager
def runtime_directory(note: Path) -> Iterator[Path]:
    """Make the place of the run's sockets; remove one that an earlier engine left, as noted down."""
    if note.exists():
        shutil.rmtree(note.read_text(encoding="utf-8"), ignore_errors=True)
    path = Path(tempfile.mkdtemp(prefix="backupsync-", dir=directory_for_sockets()))  # this user's alone
    guard = remove_after_us(path)
    try:
        note.write_text(str(path), encoding="utf-8")
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)
        os.close(guard)
        note.unlink(missing_ok=True)


@contextmanager
def reserved_port(port: int, *, any_other: bool) -> Iterator[int]:
    """Keep the kernel from giving `port` away while no aggregator listens there; 0 stands for none.

    With `any_other`, one that was taken since it was chosen gives way to a free one.
    """
    with socket.socket() as holder:
        holder.setsockopt(
            socket.SOL_SOCKET, socket.SO_REUSEADDR, 1
        )  # it never listens, so the aggregator may
        for wanted in ((port, 0) if any_other else (port,)) if port else ():
            with suppress(OSError):
                holder.bind(("127.0.0.1", wanted))
                port = holder.getsockname()[1]
                break
        yield port
