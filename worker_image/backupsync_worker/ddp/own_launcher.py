"""DDP mode under the user's own launcher: rank 0 starts the aggregator, and tells the others where it is."""

import atexit
import multiprocessing.util
import os
import secrets
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from backupsync.ddp import standalone
from backupsync.errors import BackupSyncError
from backupsync_worker.ddp.connection import Credentials, say
from backupsync_worker.ddp.start import Rank

_BROADCAST_BYTES: Final = 512


def enable(backups: int, processes: int | None, port: int, trace: str | os.PathLike[str] | None) -> None:
    """See `backupsync.ddp.enable`."""
    if Rank.enabled:
        return
    for name, value, least in (
        ("backup_workers", backups, 0),
        ("processes_per_worker", 1 if processes is None else processes, 1),
        ("port", port, 0),
    ):
        if type(value) is not int or not least <= value <= 65535:
            raise BackupSyncError(f"{name} = {value!r}: must be a whole number from {least} to 65535")
    if "TORCHELASTIC_RUN_ID" in os.environ:  # elsewhere, WORLD_SIZE may count nodes
        _processes_per_worker(int(os.environ["WORLD_SIZE"]), backups, processes)
    rank = _OwnRank(backups, processes, port, None if trace is None else str(Path(trace).absolute()))
    atexit.register(rank.close)


def _processes_per_worker(world: int, backups: int, given: int | None) -> int:
    """Raises BackupSyncError if the options do not fit the world size."""
    local = int(os.environ.get("LOCAL_WORLD_SIZE", world))
    even = local * int(os.environ.get("GROUP_WORLD_SIZE", "1")) == world
    processes = given or (local if even and local < world else 1)
    if world % processes:
        raise BackupSyncError(f"processes_per_worker = {processes}: must divide the world size, {world}")
    if world > 1 and backups >= world // processes:
        raise BackupSyncError(
            f"backup_workers = {backups}: must be less than the number of workers, "
            f"{world // processes}; lower it, or start more ranks"
        )
    return processes


class _OwnRank:
    def __init__(self, backups: int, processes: int | None, port: int, trace: str | None) -> None:
        self._backups, self._processes, self._port, self._trace = backups, processes, port, trace
        self._rank = Rank(on_all_reduce=self._connect)
        self._aggregator: subprocess.Popen[bytes] | None = None
        self._started = False
        self._pid: int | None = os.getpid()

    def _connect(self, ddp: Any) -> None:
        """Send the address and a new key through the process group, as anybody can read torch's store."""
        if self._started:
            return
        import torch  # noqa: PLC0415 -- the script imports it first

        self._pid = os.getpid()
        multiprocessing.util.Finalize(None, self.close, exitpriority=0)  # its forked children skip atexit
        self._started, rank, world = True, torch.distributed.get_rank(), torch.distributed.get_world_size()
        processes = _processes_per_worker(world, self._backups, self._processes)
        text = self._start_aggregator(world, processes) if rank == 0 else ""
        shared = torch.tensor(
            list(text.encode().ljust(_BROADCAST_BYTES)), dtype=torch.uint8, device=ddp.device
        )
        torch.distributed.broadcast(shared, 0, group=ddp.process_group)
        if words := bytes(shared.tolist()).decode().split():
            self._rank.connection.open(Credentials(words[0], standalone.JOB, bytes.fromhex(words[1]), rank))

    def _start_aggregator(self, world: int, processes: int) -> str:
        """Return its endpoint and key, or "" if it did not start. A thread would compete for the GIL."""
        host = os.environ.get("MASTER_ADDR") or socket.getfqdn()
        local = os.environ.get("LOCAL_WORLD_SIZE") == str(world) or host in ("localhost", "127.0.0.1", "::1")
        key, workers = secrets.token_bytes(32), world // processes
        listen = f"tcp://{'127.0.0.1' if local else '*'}:{self._port}"
        backups = min(self._backups, workers - 1)
        settings = standalone.Settings(listen, key, workers, backups, processes, self._trace)
        command = [sys.executable, "-P", "-m", standalone.__name__]
        try:
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)  # noqa: S603
            assert process.stdin is not None and process.stdout is not None
            self._aggregator = process
            with process.stdin, process.stdout:
                process.stdin.write(msgspec.json.encode(settings) + b"\n")
                port = int(process.stdout.readline())
        except (OSError, ValueError):
            say("the aggregator did not start, so the script trains as plain DDP")
            return ""
        return f"tcp://{'127.0.0.1' if local else host}:{port} {key.hex()}"

    def close(self) -> None:
        """Disconnect, and let the aggregator print its summary."""
        if self._pid != os.getpid():
            return
        self._pid = None
        self._rank.close(finished=not hasattr(sys, "last_value"))
        if self._aggregator is not None:
            self._aggregator.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._aggregator.wait(2 * standalone.LAST_REPORTS_SECONDS)
