"""Replaces a file so that a reader finds either its old or its new content, never a part."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO


@contextmanager
def replacing(path: Path, *, durable: bool = False, mode: int | None = None) -> Iterator[IO[bytes]]:
    """Yield a new file, which replaces `path` if the block succeeds. Raises OSError.

    A `durable` file survives a crash of the machine. Without a `mode`, the umask decides.
    """
    temporary = path.with_name(temporary_prefix(path.name) + os.urandom(4).hex())
    temporary.touch(0o666 if mode is None else mode, exist_ok=False)
    try:
        if mode is not None:
            temporary.chmod(mode)  # whatever the umask
        with temporary.open("r+b") as file:
            yield file
            if durable:
                file.flush()
                os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise
    if durable:
        sync_folder(path.parent)


def write_atomically(path: Path, data: bytes, *, durable: bool = False, mode: int | None = None) -> None:
    """Replace the content of `path`; see `replacing`."""
    with replacing(path, durable=durable, mode=mode) as file:
        file.write(data)


def temporary_prefix(name: str) -> str:
    """Return how the name of the file begins that will replace the file `name`."""
    return f".{name}-"


def sync_folder(folder: Path) -> None:
    """Make renames and creations in `folder` durable."""
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(handle)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # some network file systems cannot, and need not
            raise
    finally:
        os.close(handle)
