"""The CLI's Kubernetes backend."""

import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import typer
from msgspec import Struct, structs
from msgspec.structs import asdict
from rich.console import Group, RenderableType
from rich.text import Text

from backupsync.report.advisor_inputs import TraceStats, read_trace_stats
from backupsync.spec.ddp import why_not_suspended
from backupsync.spec.store_urls import is_store_url
from backupsync.trace import read_trace
from backupsync_client.cli.backend import (
    CommandResult,
    LogOptions,
    delete_result,
    describe_suspension,
    explain_result,
    metrics_result,
)
from backupsync_client.cli.cluster_status import ENDED, event_line, follow_job, render_job, render_jobs
from backupsync_client.cli.options import Output
from backupsync_client.cli.output import print_json_line, print_message, print_warning
from backupsync_client.cluster import ClusterError, Job, LogLine, NotFound
from backupsync_client.cluster.outdated_model import better_model_note

if TYPE_CHECKING:
    from backupsync_client.cluster import Client

_COLOURS: Final = ("cyan", "magenta", "blue", "yellow", "green", "red")


class ClusterBackend(Struct, frozen=True):
    """Runs the CLI's commands on the Kubernetes cluster that the kubeconfig options select."""

    context: str | None = None
    kubeconfig: str | None = None
    namespace: str | None = None
    as_user: str | None = None
    as_groups: Sequence[str] = ()
    as_uid: str | None = None

    def client(self, *, announce: bool = False) -> "Client":
        """Create a client. A command that changes something must `announce` its context and namespace."""
        from backupsync_client.cluster import Client  # noqa: PLC0415

        client = Client(**asdict(self))
        if announce:
            print_message(f"using context {client.context}, namespace {client.namespace}")
        return client

    @property
    def arguments(self) -> Sequence[str]:
        """The user's options that select the cluster, such as `--context`, each followed by its value."""
        pairs = [("--context", self.context), ("--kubeconfig", self.kubeconfig), ("-n", self.namespace)]
        pairs += [("--as", self.as_user), ("--as-uid", self.as_uid)]
        pairs += [("--as-group", group) for group in self.as_groups]
        return [word for option, value in pairs if value is not None for word in (option, value)]

    @property
    def flags(self) -> str:
        """The command-line options that select this cluster, for the commands that messages suggest."""
        join = subprocess.list2cmdline if sys.platform == "win32" else shlex.join
        return join(self.arguments) or "--cluster"

    def list(self, *, all_namespaces: bool) -> CommandResult:
        """List the jobs of one namespace, or of all."""
        with self.client() as client:
            jobs = client.list(all_namespaces=all_namespaces)
        if not jobs:
            where = "any namespace" if all_namespaces else f"namespace {client.namespace}"
            return CommandResult(text=[], data=jobs, note=f"no jobs in {where}")
        return CommandResult(text=render_jobs(list(jobs), namespaces=all_namespaces), data=jobs)

    def status(self, job: str, *, follow: bool) -> CommandResult:
        """Show a job's status. With `follow`, watch it to its end and exit with 1 unless it succeeds."""
        with self.client() as client:
            current = follow_job(client, job) if follow else client.get(job)
            unattended_warning = client.unattended(current)
        parts: list[RenderableType] = [render_job(current)]
        if unattended_warning:
            parts.append(Text(unattended_warning, style="yellow"))
        failed = follow and current.state != "Succeeded"
        return CommandResult(text=Group(*parts), data=current, code=ENDED if failed else 0)

    def events(self, job: str) -> CommandResult:
        """List the Kubernetes events of a job, its pods and its PersistentVolumeClaim."""
        with self.client() as client:
            events = client.events(job)
        return CommandResult(text=[event_line(event) for event in events], data=events)

    def explain(self, job: str) -> CommandResult:
        """Return lines that explain a job's state, from its conditions, pods, events and the operator."""
        with self.client() as client:
            return explain_result(job, [*client.explain(job)])

    def describe(self, job: str, *, everything: bool) -> Sequence[str]:
        """Return the lines that `backupsync explain` prints about a job."""
        with self.client() as client:
            return client.describe(job, everything=everything, flags=self.flags)

    def print_logs(self, job: str, choice: LogOptions, output: Output) -> None:
        """Print the logs of the job's pods that `choice` selects, as text or JSON according to `output`."""
        with self.client() as client:
            _print_logs(client, job, choice, output)

    def metrics(self, job: str) -> CommandResult:
        """List the /metrics endpoints of the running pods."""
        with self.client() as client:
            return metrics_result(metrics_targets(client, job))

    def trace_stats(self, job: str) -> TraceStats:
        """Measure step times and the gradient noise scale from the job's trace, to advise on its size."""
        with self.trace(job) as (path, _):
            return read_trace_stats(read_trace(path), job)

    @contextmanager
    def trace(self, job: str) -> Iterator[tuple[Path, bool]]:
        """Download the job's trace to a temporary file, and yield it and whether the job is unfinished."""
        with self.client() as client, tempfile.TemporaryDirectory(prefix="backupsync-") as folder:
            is_running = not client.get(job).finished
            file = Path(folder, "trace")
            client.get_trace(job, file)
            yield file, is_running

    def is_starting(self, job: str) -> bool:
        """Whether the job is pending or queued."""
        with self.client() as client:
            return client.get(job).state in ("Pending", "Queued")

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
        """Download a job's model to the directory `out`, and return the files."""
        with self.client() as client:
            files = client.get_model(
                job,
                out,
                averaged=averaged,
                best=best,
                iteration=iteration,
                overwrite=overwrite,
                image=image,
                warn=print_warning,
            )
            if iteration is not None:
                return files
            with suppress(ClusterError):  # only its volume may remain
                progress = client.get(job).progress
                if note := better_model_note(files[0], progress.best if progress else None):
                    print_message(note)
            return files

    def scale(self, job: str, *, workers: int | None, backup_workers: int | None) -> CommandResult:
        """Change a job's number of workers or backup workers, by patching `spec.aggregation`."""
        with self.client(announce=True) as client:
            changed = client.scale(job, workers=workers, backup_workers=backup_workers)
        size = changed.aggregation
        return _changed(changed, f"N = {size.workers}, b = {size.backup_workers}")

    def suspend(self, job: str, *, wanted: bool) -> CommandResult:
        """Suspend a job, or resume it if `wanted` is false, by patching `spec.runPolicy.suspend`."""
        with self.client(announce=True) as client:
            before = client.get(job).suspend
            changed = client.suspend(job) if wanted else client.resume(job)
        loses_work = changed.ddp and not changed.resumes and changed.state == "Running"
        refusal = why_not_suspended(on_cluster=True) if loses_work else ""
        message = describe_suspension(job, self.flags, before=before, wanted=wanted, refusal=refusal)
        return structs.replace(_changed(changed, message), code=1 if wanted and refusal else 0)

    def delete(
        self, job: str, *, checkpoints: bool, all_runs: bool, wait: bool, timeout: float | None
    ) -> CommandResult:
        """Delete the job, and return a result that says where any checkpoints remain."""
        with self.client(announce=True) as client:
            path = ""
            with suppress(NotFound):  # only its volume may remain
                path = client.get(job).checkpoint_path
            claim = client.delete(job, checkpoints=checkpoints, all_runs=all_runs, wait=wait, timeout=timeout)
        if is_store_url(path):
            return delete_result(job, f"{path}; delete them with the store's tools" if checkpoints else path)
        return delete_result(job, f"PersistentVolumeClaim {claim}" if claim else "")


def _changed(job: Job, change: str) -> CommandResult:
    if job.finished:
        change = (
            f"has already ended ({job.state}), so the change has no effect; `backupsync submit --resume` "
            "continues it from its latest checkpoint"
        )
    return CommandResult(text=[f"job {job.name}: {change}"], data=job)


def metrics_targets(client: "Client", name: str) -> list[dict[str, Any]]:
    """Return the /metrics endpoints of the running pods as Prometheus file_sd targets."""
    targets = [
        {"targets": [f"{endpoint.address}:{endpoint.port}"], "labels": endpoint.labels}
        for endpoint in client.endpoints(name)
    ]
    if not targets:
        raise ClusterError(f"job {name}: has no running pods, so no metrics are served")
    return targets


def _print_logs(client: "Client", job: str, choice: LogOptions, output: Output) -> None:
    lines = client.logs(
        job,
        rank=choice.index,
        role=choice.role,
        attempt=choice.attempt,
        previous=choice.previous,
        follow=choice.follow,
    )
    for line in lines:
        if output is Output.JSON:
            print_json_line(line)
        elif choice.everyone:
            _print_prefixed(job, line)
        else:
            typer.echo(_text_of(line))


def _print_prefixed(job: str, line: LogLine) -> None:
    """Print a line prefixed with its pod's name, coloured by rank on a terminal."""
    source = line.pod.removeprefix(f"{job}-")
    colour = _COLOURS[line.rank % len(_COLOURS)] if line.role in ("worker", "shard") else "white"
    typer.echo(typer.style(f"{source:<14} | ", fg=colour) + _text_of(line))


def _text_of(line: LogLine) -> str:
    return f"[init container {line.init_container}] {line.text}" if line.init_container else line.text
