"""Aggregator and workers on machines of `network`, each started as a pod would start it: by its launch."""

import secrets
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import msgspec
import network
from alternating import Command, Side, Start, endless, together, updates_of
from runs import environment

from backupsync.control import Desired, DesiredMember
from backupsync.launch import AggregatorLaunch, WorkerLaunch, to_environment
from backupsync.spec import BackupSyncJob

PORT: Final = 5555
KEY: Final = "key"
TRACE: Final = "trace.jsonl"


def job(
    name: str,
    program: dict[str, Any],
    aggregation: dict[str, Any],
    profile: dict[str, Any] | None = None,
    port: int = PORT,
    threads: int = 1,
) -> Start:
    """Worker RANK on machine RANK, and the aggregator on one more; they train until they are ended."""
    model = BackupSyncJob.model_validate(endless(program, aggregation))
    sizes = model.spec.aggregation
    common: dict[str, Any] = {
        "job": model.metadata.name,
        "uid": secrets.token_hex(8),
        "manifest": model.model_dump(mode="json", by_alias=True),
        "key_file": KEY,
        "endpoint": f"tcp://{network.address(sizes.total)}:{port}",
    }
    desired = Desired(
        term=0,
        generation=1,
        members=tuple(DesiredMember(rank, 1) for rank in range(sizes.total)),
        workers=sizes.workers,
        backup_workers=sizes.backup_workers,
    )
    workers = [WorkerLaunch(rank=rank, attempt=1, injection=profile, **common) for rank in range(sizes.total)]
    hub = AggregatorLaunch(
        epoch=1, desired=msgspec.to_builtins(desired), trace_file=TRACE, threads=threads, **common
    )
    processes = together(
        [_command(machine, launch) for machine, launch in enumerate((*workers, hub))],
        lambda directory: updates_of(name, directory / TRACE),
    )

    @contextmanager
    def start(directory: Path) -> Iterator[Side]:
        key = directory / KEY
        key.write_text(secrets.token_hex(32))
        key.chmod(0o600)
        with processes(directory) as side:
            yield side

    return start


def _command(machine: int, launch: WorkerLaunch | AggregatorLaunch) -> Command:
    role = "worker" if isinstance(launch, WorkerLaunch) else "aggregator"
    words = [sys.executable, "-m", f"backupsync_{role}"]
    return Command(network.on(machine, words), environment() | to_environment(launch))
