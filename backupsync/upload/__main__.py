"""`python -m backupsync.upload COMMAND`, which the upload pod and the init containers run."""

import os
import signal
import sys
from pathlib import Path

from backupsync.errors import BackupSyncError
from backupsync.upload import archive


def main(arguments: list[str]) -> None:
    """Run a subcommand for a project's archive. Raises BackupSyncError or OSError."""
    match arguments:
        case ["wait", file]:
            archive.wait_for(Path(file))
        case ["receive", file, sha256, size]:
            archive.receive(sys.stdin.buffer, Path(file), sha256, int(size))
        case ["unpack", file, sha256, directory]:
            with Path(file).open("rb") as opened:
                archive.unpack(opened, sha256, Path(directory))
        case ["fetch", address, key_file, sha256, directory]:
            key = bytes.fromhex(Path(key_file).read_text(encoding="ascii"))
            archive.fetch(address, key, sha256, Path(directory))
        case _:
            raise BackupSyncError(f"unknown command {arguments}; use a client of the operator's version")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))  # PID 1 would ignore it
    try:
        main(sys.argv[1:])
    except BackupSyncError as error:
        sys.exit(str(error))
    except OSError as error:
        sys.exit(f"cannot store the project: {error}")
