"""The interface between the commands and a backend (local processes or Kubernetes)."""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Annotated, Any, NamedTuple, Protocol

import typer
from msgspec import Struct
from rich.console import RenderableType

from backupsync import reasons
from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.report.advisor_inputs import TraceStats
from backupsync_client.cli.options import Output, Overwrite, ReaderImage


class CommandResult(Struct, frozen=True, kw_only=True):
    """A command's result, as text and as data."""

    text: list[str] | RenderableType
    """Lines to print verbatim, or a renderable that adapts to the terminal."""
    data: Any
    """What `-o json` prints."""
    note: str = ""
    """A message that is printed to stderr along with the text output, such as "no jobs". Empty for none."""
    exit_code: int = 0


class LogOptions(NamedTuple):
    """The options of `backupsync logs`."""

    rank: Annotated[
        int | None, typer.Option(metavar="RANK", help="Print the log of the worker with this rank.")
    ] = None
    shard: Annotated[
        int | None,
        typer.Option(metavar="INDEX", help="Print the log of the parameter server shard with this index."),
    ] = None
    aggregator: Annotated[
        bool,
        typer.Option(
            "--aggregator",
            help="Print the log of the aggregator (the job's parameter server). This is the default.",
        ),
    ] = False
    everyone: Annotated[
        bool,
        typer.Option(
            "--all", help="Print the logs of all of the job's processes, prefixing each line with its source."
        ),
    ] = False
    attempt: Annotated[
        int | None,
        typer.Option(
            metavar="NUMBER",
            help="Print the log of this attempt. A process starts as attempt 1, and each restart adds 1. "
            "(default: the latest)",
        ),
    ] = None
    previous: Annotated[
        bool,
        typer.Option("--previous", "-p", help="Print the log from before the process was last restarted."),
    ] = False
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Stream the log, and wait for pods that start later.")
    ] = False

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
    def rank_or_shard(self) -> int | None:
        """The rank given with `--rank`, or the index given with `--shard`; None if neither was given."""
        return self.rank if self.shard is None else self.shard


class ModelOptions(NamedTuple):
    """The options of `backupsync get-model` that are arguments of `Client.get_model`."""

    averaged: Annotated[
        bool,
        typer.Option(
            "--ema",
            help="Also download the exponential moving average (EMA) of the weights, as "
            "model-ema.safetensors.",
        ),
    ] = False
    best: Annotated[
        bool,
        typer.Option(
            "--best", help="Download the model with the best evaluation result, as model-best.safetensors."
        ),
    ] = False
    iteration: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=0,
            help="Download the model in the checkpoint of this iteration; see `backupsync checkpoints`.",
        ),
    ] = None
    overwrite: Overwrite = False
    image: ReaderImage = None


class DeleteOptions(NamedTuple):
    """The options of `backupsync delete`."""

    checkpoints: Annotated[
        bool, typer.Option("--checkpoints", help="Also delete the job's checkpoints and models.")
    ] = False
    all_runs: Annotated[
        bool,
        typer.Option(
            "--all-runs",
            help="With --checkpoints, also delete the models of earlier jobs with this name, which share the "
            "volume (cluster only).",
        ),
    ] = False
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait until the job and its pods are gone (cluster only).")
    ] = False
    timeout: Annotated[
        float | None,
        typer.Option(
            metavar="SECONDS", help="Maximum time to wait for the deletion with --wait. (default: no limit)"
        ),
    ] = None


class Backend(Protocol):
    """What the commands can do with jobs, locally or on a cluster. Failures raise BackupSyncError."""

    def list_jobs(self, *, all_namespaces: bool) -> CommandResult:
        """List the jobs."""

    def status(self, job: str, *, follow: bool) -> CommandResult:
        """Show a job's status. With `follow`, wait until it has ended."""

    def events(self, job: str) -> CommandResult:
        """List a job's events in order."""

    def explain(self, job: str) -> Sequence[str]:
        """Return all details of a job's state, as the result of `backupsync explain -o json`."""

    def describe(self, job: str, *, everything: bool) -> Sequence[str]:
        """Return the lines that `backupsync explain` prints about a job."""

    def print_logs(self, job: str, choice: LogOptions, output: Output) -> None:
        """Print or stream a job's logs."""

    def metrics_targets(self, job: str) -> list[dict[str, Any]]:
        """Return the /metrics endpoints of a job's processes as Prometheus file_sd targets."""

    def trace_stats(self, job: str) -> TraceStats:
        """Measure step times and gradient noise from the job's trace (its log of gradients and updates)."""

    def trace(self, job: str) -> AbstractContextManager[tuple[Path, bool]]:
        """Provide the job's trace as a local file, and whether the job is still running."""

    def is_starting(self, job: str) -> bool:
        """Whether the job is still waiting to start training."""

    def get_model(self, job: str, out: Path, choice: ModelOptions) -> Sequence[Path]:
        """Write a job's model to the directory `out` as `get-model` does, and return the files."""

    def scale(self, job: str, *, workers: int | None, backup_workers: int | None) -> CommandResult:
        """Change a job's number of workers, of backup workers, or both. None leaves a number as it is."""

    def suspend(self, job: str, *, wanted: bool) -> CommandResult:
        """Suspend a job if `wanted` is true, or resume it if it is false."""

    def delete(self, job: str, choice: DeleteOptions) -> CommandResult:
        """Delete a job as `backupsync delete` does."""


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
