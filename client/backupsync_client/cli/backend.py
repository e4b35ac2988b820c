"""What the local and the Kubernetes backend receive from the commands, and what they return."""

from typing import Annotated, Any, NamedTuple

import typer
from msgspec import Struct
from rich.console import RenderableType

from backupsync import reasons
from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types.observed import Role
from backupsync_client.cli.options import Overwrite, ReaderImage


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
