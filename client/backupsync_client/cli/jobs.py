"""What the commands need of the jobs in one place: `Jobs`. Local processes have theirs, a cluster its own."""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Literal, Protocol

from msgspec import Struct
from rich.console import RenderableType

from backupsync.errors import BackupSyncError
from backupsync.report.shown import Seen
from backupsync_client.cli.options import Output


class CommandResult(Struct, frozen=True, kw_only=True):
    """What a command has to say: for people, and for programs."""

    text: list[str] | RenderableType
    """Lines that stay as they are, or a picture that fits itself into the terminal."""
    data: Any
    """For `-o json`."""
    note: str = ""
    """For people who read `text`, beside it."""
    code: int = 0
    """With which the command exits."""


class LogChoice(Struct, frozen=True):
    """Whose logs the user asked for."""

    rank: int | None
    aggregator: bool
    everyone: bool
    attempt: int | None
    previous: bool
    follow: bool

    def check(self) -> None:
        """Raise BackupSyncError for options that exclude each other."""
        whose = {"--rank": self.rank is not None, "--aggregator": self.aggregator, "--all": self.everyone}
        which = {"--attempt": self.attempt is not None, "--previous": self.previous}
        for group in (whose, which, {"--previous": self.previous, "--follow": self.follow}):
            given = [option for option, said in group.items() if said]
            if len(given) > 1:
                raise BackupSyncError(f"logs: {' and '.join(given)} exclude each other; say one of them")

    @property
    def role(self) -> Literal["aggregator", "worker"] | None:
        """Whose, None for everyone's."""
        return None if self.everyone else ("worker" if self.rank is not None else "aggregator")


class Jobs(Protocol):
    """The jobs in one place. Every method raises BackupSyncError with the remedy where it cannot answer."""

    def list(self, *, all_namespaces: bool) -> CommandResult:
        """Those that are known there."""
        ...

    def status(self, job: str, *, follow: bool) -> CommandResult:
        """How a job stands; with `follow` once it has ended."""
        ...

    def events(self, job: str) -> CommandResult:
        """What happened to it, in order."""
        ...

    def explain(self, job: str) -> CommandResult:
        """Why it stands as it does."""
        ...

    def print_logs(self, job: str, choice: LogChoice, output: Output) -> None:
        """Print what its processes have written, maybe for as long as they write."""
        ...

    def metrics(self, job: str) -> CommandResult:
        """Where its metrics are served."""
        ...

    def seen(self, job: str) -> Seen:
        """What its trace so far shows of its machines and gradients."""
        ...

    def trace(self, job: str) -> AbstractContextManager[tuple[Path, bool]]:
        """Lend its trace so far as a file of this machine, and say whether more is to come."""
        ...

    def begins(self, job: str) -> bool:
        """Whether it has yet to train, and may still."""
        ...

    def get_model(
        self, job: str, out: Path, *, averaged: bool, best: bool, image: str | None
    ) -> Sequence[Path]:
        """Put its model into a directory, and return the files."""
        ...

    def scale(self, job: str, *, workers: int | None, backup_workers: int | None) -> CommandResult:
        """Change N, b or both."""
        ...

    def suspend(self, job: str, *, wanted: bool) -> CommandResult:
        """Bring it to rest, or let it go on."""
        ...

    def delete(self, job: str, *, checkpoints: bool, wait: bool, timeout: float | None) -> CommandResult:
        """Delete it, and with `checkpoints` what it has learnt."""
        ...


def reasons(job: str, lines: list[str]) -> CommandResult:
    """Answer why a job stands as it does."""
    return CommandResult(text=lines, data={"job": job, "reasons": lines})


def targets(found: list[dict[str, Any]]) -> CommandResult:
    """Answer where metrics are served: to programs as Prometheus' `file_sd` wants it."""
    text = []
    for target in found:
        labels = target["labels"]
        whose = f"{labels['role']} {labels.get('rank', '')}".rstrip()
        text.append(f"http://{target['targets'][0]}/metrics  {whose}")
    return CommandResult(text=text, data=found)


def deleted(job: str, stays: str) -> CommandResult:
    """Answer that a job is gone, and where its checkpoints are, if they stay."""
    kept = f"; its checkpoints stay in {stays}" if stays else ""
    return CommandResult(text=[f"job {job}: deleted{kept}"], data={"job": job, "deleted": True})
