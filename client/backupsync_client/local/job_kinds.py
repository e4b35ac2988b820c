"""How the client treats each kind of job: with the manifest's optimizer, or in DDP mode."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from backupsync.errors import BackupSyncError
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.runtime.formatting import format_count
from backupsync.spec import BackupSyncJob, JobSpec
from backupsync.spec.ddp import FIXED_SIZE
from backupsync_client.local.sockets import reserved_free_port

if TYPE_CHECKING:  # importing the planner would slow down the fork that validates a job
    from backupsync.planner.lifecycle.types import JobStatus, ReplicaId
    from backupsync_client.local.launch_config import LaunchBuilder
    from backupsync_client.local.processes import ProcessConfig

    _WorkerLauncher = Callable[[BackupSyncJob, ReplicaId, int, JobStatus], ProcessConfig]

_FIRST_ON_NODE: Final = re.compile(
    r"""^[^#\n]*local_rank(["'](, *["']?-?\d["']?)?[\])]+)? *([=!<]= *["']?0|(not )?in *[\[({] *(-1|0)\b)""",
    re.IGNORECASE | re.MULTILINE,
)
"""Matches a line of code that compares the local rank with 0, such as `if local_rank == 0:`."""


class JobKind:
    """What a local run does for a job with a parameter server. A subclass covers DDP jobs."""

    before_first_step = ""
    """What the progress line shows before the first step; if empty, iteration 0."""
    logs_hint = ""
    """A hint below the path of the logs, with {job} and {place}, the options that find the job."""

    def __init__(self, spec: JobSpec) -> None:
        self.spec = spec
        self.mode: str = spec.aggregation.mode
        self.can_resume = True

    def training_summary(self) -> str:
        """Say what the job trains, for `backupsync validate`."""
        training = self.spec.training
        ends = {"iteration": training.iterations, "example": training.examples, "epoch": training.epochs}
        end = next(format_count(value, unit) for unit, value in ends.items() if value is not None)
        return f"batch size {training.batch_size}, {end}"

    def script_warning(self, _directory: Path, /) -> str:
        """Return a warning about running the script in this directory locally, or an empty string."""
        return ""

    def check_scaling(self, after: JobSpec) -> None:
        """Raise BackupSyncError if the running job cannot change to the numbers of workers in `after`."""

    def reason_to_discard(self, _status: JobStatus, /) -> str:
        """Return why the previous run may be overwritten without `--replace`, as "has failed"; or ""."""
        return ""

    @contextmanager
    def worker_launcher(self, launches: LaunchBuilder) -> Iterator[_WorkerLauncher]:
        """Yield the builder of the workers' configurations, and meanwhile reserve what they share."""
        yield lambda job, replica, starts, _: launches.worker(job, replica, starts)

    def phase(self, aggregator: AggregatorStatus) -> str:
        """Return the phase to display for a running job."""
        return aggregator.phase


class _DdpJob(JobKind):
    before_first_step = "waiting for the script's first training step"
    logs_hint = "for the output of all ranks: backupsync logs {job} {place} --all"

    def __init__(self, spec: JobSpec) -> None:
        super().__init__(spec)
        self.mode = "DDP"
        self.can_resume = bool(spec.program.resumes)

    def training_summary(self) -> str:
        return f"{self.spec.program.target} in DDP mode"

    def script_warning(self, directory: Path) -> str:
        """Warn if the script tests for local rank 0, of which several would share this machine's disk."""
        program = self.spec.program
        total = self.spec.aggregation.total
        name = program.script or f"{str(program.module).replace('.', '/')}.py"
        try:
            source = (directory / name).read_text(encoding="utf-8", errors="replace")
        except OSError:  # an installed module
            return ""
        match = _FIRST_ON_NODE.search(source)
        if total == 1 or match is None:
            return ""
        line = source.count("\n", 0, match.end()) + 1
        return (
            f"warning: {name}, line {line}: each of the {total} workers is a node with its own local rank 0, "
            "but they share this machine's disk. If that code writes files, test RANK instead, or pass "
            "--standalone to run the script as one node"
        )

    def check_scaling(self, after: JobSpec) -> None:
        total = after.aggregation.total
        size = self.spec.aggregation.total
        if total != size:
            how = "suspend or stop the job first" if self.can_resume else "stop the job and start over"
            raise BackupSyncError(
                f"spec.aggregation: workers + backupWorkers = {total}: {FIXED_SIZE}; keep the sum at {size}, "
                f"or {how}"
            )

    def reason_to_discard(self, status: JobStatus) -> str:
        # The state directory holds only logs and a trace, so no model is lost.
        if status.phase in ("Succeeded", "Failed"):
            return f"has {status.phase.lower()}"
        return "" if status.begun else "did not train"

    @contextmanager
    def worker_launcher(self, launches: LaunchBuilder) -> Iterator[_WorkerLauncher]:
        with reserved_free_port() as rendezvous_port:
            yield partial(launches.ddp_worker, port=rendezvous_port)

    def phase(self, aggregator: AggregatorStatus) -> str:
        scripts_ended = {member.state for member in aggregator.members} == {"Fenced"}
        return "Finishing" if aggregator.phase == "Training" and scripts_ended else aggregator.phase


def kind_of(spec: JobSpec) -> JobKind:
    """Return the object that handles what differs between kinds of local job, such as how workers start."""
    return _DdpJob(spec) if spec.is_ddp else JobKind(spec)
