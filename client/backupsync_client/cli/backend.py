"""The interface between the commands and a backend (local processes or Kubernetes)."""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Protocol

from msgspec import Struct
from rich.console import RenderableType

from backupsync import reasons
from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types import Role
from backupsync.report.advisor_inputs import TraceStats
from backupsync_client.cli.options import Output


class CommandResult(Struct, frozen=True, kw_only=True):
    """A command's result, as text and as data."""

    text: list[str] | RenderableType
    """Lines to print verbatim, or a renderable that adapts to the terminal."""
    data: Any
    """What `-o json` prints."""
    note: str = ""
    """A message that is printed to stderr along with the text output, such as "no jobs". Empty for none."""
    code: int = 0
    """The exit code."""


class LogOptions(Struct, frozen=True):
    """The options of `backupsync logs`."""

    rank: int | None
    aggregator: bool
    everyone: bool
    attempt: int | None
    previous: bool
    follow: bool
    shard: int | None = None

    def check(self) -> None:
        """Raise BackupSyncError if mutually exclusive options are set."""
        sources = {"--rank": self.rank is not None, "--shard": self.shard is not None}
        sources |= {"--aggregator": self.aggregator, "--all": self.everyone}
        attempts = {"--attempt": self.attempt is not None, "--previous": self.previous}
        for group in (sources, attempts, {"--previous": self.previous, "--follow": self.follow}):
            given = [option for option, is_set in group.items() if is_set]
            if len(given) > 1:
                raise BackupSyncError(f"logs: {' and '.join(given)} are mutually exclusive; pass only one")

    @property
    def role(self) -> Role | None:
        """The kind of process whose log is wanted, such as "worker", or None for all processes (`--all`)."""
        if self.shard is not None:
            return "shard"
        if self.everyone:
            return None
        return "aggregator" if self.rank is None else "worker"

    @property
    def index(self) -> int | None:
        """The rank given with `--rank`, or the index given with `--shard`; None if neither was given."""
        return self.rank if self.shard is None else self.shard


class Backend(Protocol):
    """What the commands can do with jobs, locally or on a cluster. Failures raise BackupSyncError."""

    def list(self, *, all_namespaces: bool) -> CommandResult:
        """List the jobs."""

    def status(self, job: str, *, follow: bool) -> CommandResult:
        """Show a job's status. With `follow`, wait until it has ended."""

    def events(self, job: str) -> CommandResult:
        """List a job's events in order."""

    def explain(self, job: str) -> CommandResult:
        """Return all details of a job's state, as the result of `backupsync explain -o json`."""

    def describe(self, job: str, *, everything: bool) -> Sequence[str]:
        """Return the lines that `backupsync explain` prints about a job."""

    def print_logs(self, job: str, choice: LogOptions, output: Output) -> None:
        """Print or stream a job's logs."""

    def metrics(self, job: str) -> CommandResult:
        """List a job's /metrics endpoints."""

    def trace_stats(self, job: str) -> TraceStats:
        """Measure step times and gradient noise from the job's trace (its log of gradients and updates)."""

    def trace(self, job: str) -> AbstractContextManager[tuple[Path, bool]]:
        """Provide the job's trace as a local file, and whether the job is still running."""

    def is_starting(self, job: str) -> bool:
        """Whether the job is still waiting to start training."""

    def get_model(
        self,
        job: str,
        out: Path,
        *,
        averaged: bool,
        best: bool,
        iteration: int | None,
        overwrite: bool,
        image: str | None,
    ) -> Sequence[Path]:
        """Write a job's model to the directory `out` as `get-model` does, and return the files."""

    def scale(self, job: str, *, workers: int | None, backup_workers: int | None) -> CommandResult:
        """Change a job's number of workers, of backup workers, or both. None leaves a number as it is."""

    def suspend(self, job: str, *, wanted: bool) -> CommandResult:
        """Suspend a job if `wanted` is true, or resume it if it is false."""

    def delete(
        self, job: str, *, checkpoints: bool, all_runs: bool, wait: bool, timeout: float | None
    ) -> CommandResult:
        """Delete a job as `backupsync delete` does."""


def explain_result(job: str, lines: list[str]) -> CommandResult:
    """Wrap the lines that explain a job's state as the text and JSON result of `backupsync explain`."""
    return CommandResult(text=lines, data={"job": job, "reasons": lines})


def metrics_result(targets: list[dict[str, Any]]) -> CommandResult:
    """Build the result of `metrics`: URLs as text, Prometheus `file_sd` targets as JSON."""
    text = []
    for target in targets:
        labels = target["labels"]
        source = f"{labels['role']} {labels.get('rank', '')}".rstrip()
        text.append(f"http://{target['targets'][0]}/metrics  {source}")
    return CommandResult(text=text, data=targets)


def describe_suspension(job: str, flags: str, *, before: bool, wanted: bool, refusal: str) -> str:
    """Return the message for a change of `suspend`; `refusal` is why the job will train on, if it will."""
    if wanted and refusal:
        return f"refuses to be suspended once it has trained ({reasons.SUSPEND_REFUSED}): {refusal}"
    if wanted:
        return f"is being suspended; resume it with `backupsync resume {job} {flags}`"
    return "resuming" if before else "is not suspended, so there is nothing to resume"


def delete_result(job: str, checkpoint_location: str) -> CommandResult:
    """Build the result of `delete`. `checkpoint_location` is empty if no checkpoints are kept."""
    kept = f"; its checkpoints are kept in {checkpoint_location}" if checkpoint_location else ""
    return CommandResult(text=[f"job {job}: deleted{kept}"], data={"job": job, "deleted": True})
