"""The CLI's Kubernetes backend."""

import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import msgspec
import typer
from msgspec import structs
from rich.console import Group, RenderableType
from rich.text import Text

from backupsync.report.advisor_inputs import TraceStats, read_trace_stats
from backupsync.spec.ddp import why_not_suspended
from backupsync.spec.store_urls import is_store_url
from backupsync.trace import read_trace
from backupsync_client.cli.backend import (
    CommandResult,
    DeleteOptions,
    LogOptions,
    ModelOptions,
    delete_result,
    describe_suspension,
)
from backupsync_client.cli.cluster_status import JOB_ENDED, event_line, follow_job, render_job, render_jobs
from backupsync_client.cli.options import Output, backend_option
from backupsync_client.cli.output import print_message, print_warning
from backupsync_client.cluster import Client, ClusterError, Job, LogLine, NotFound
from backupsync_client.cluster.download import better_model_note

_COLOURS: Final = ("cyan", "magenta", "blue", "yellow", "green", "red")


class ClusterBackend(NamedTuple):
    """Runs the CLI's commands on the Kubernetes cluster that the kubeconfig options select."""

    cluster: Annotated[
        bool,
        backend_option("--cluster", help="Look for jobs on the cluster of the current kubeconfig context."),
    ] = False
    context: Annotated[
        str | None,
        backend_option("--context", metavar="CONTEXT", help="Name of the kubeconfig context to use."),
    ] = None
    kubeconfig: Annotated[
        str | None,
        backend_option(
            metavar="FILE",
            help="Path to the kubeconfig file. (default: $KUBECONFIG, then ~/.kube/config, then the pod's "
            "service account)",
        ),
    ] = None
    namespace: Annotated[
        str | None,
        backend_option(
            "--namespace",
            "-n",
            metavar="NAMESPACE",
            help="Kubernetes namespace to use. (default: the context's namespace)",
        ),
    ] = None
    as_user: Annotated[
        str | None, backend_option("--as", metavar="USER", help="User or service account to impersonate.")
    ] = None
    as_group: Annotated[
        list[str] | None, backend_option(metavar="GROUP", help="Group to impersonate; can be repeated.")
    ] = None
    as_uid: Annotated[str | None, backend_option(metavar="UID", help="UID to impersonate.")] = None

    def client(self, *, announce: bool = False) -> Client:
        """Create a client. A command that changes something must `announce` its context and namespace."""
        client = Client(
            context=self.context,
            kubeconfig=self.kubeconfig,
            namespace=self.namespace,
            as_user=self.as_user,
            as_groups=self.as_group or (),
            as_uid=self.as_uid,
        )
        if announce:
            print_message(f"using context {client.context}, namespace {client.namespace}")
        return client

    @property
    def arguments(self) -> Sequence[str]:
        """The user's options that select the cluster, such as `--context`, each followed by its value."""
        pairs = [("--context", self.context), ("--kubeconfig", self.kubeconfig), ("-n", self.namespace)]
        pairs += [("--as", self.as_user), ("--as-uid", self.as_uid)]
        pairs += [("--as-group", group) for group in self.as_group or ()]
        return [word for option, value in pairs if value is not None for word in (option, value)]

    @property
    def flags(self) -> str:
        """The command-line options that select this cluster, for the commands that messages suggest."""
        join = subprocess.list2cmdline if sys.platform == "win32" else shlex.join
        return join(self.arguments) or "--cluster"

    def list_jobs(self, *, all_namespaces: bool) -> CommandResult:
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
        return CommandResult(text=Group(*parts), data=current, exit_code=JOB_ENDED if failed else 0)

    def events(self, job: str) -> CommandResult:
        """List the Kubernetes events of a job, its pods and its PersistentVolumeClaim."""
        with self.client() as client:
            events = client.events(job)
        return CommandResult(text=[event_line(event) for event in events], data=events)

    def explain(self, job: str) -> Sequence[str]:
        """Return lines that explain a job's state, from its conditions, pods, events and the operator."""
        with self.client() as client:
            return client.explain(job)

    def describe(self, job: str, *, everything: bool) -> Sequence[str]:
        """Return the lines that `backupsync explain` prints about a job."""
        with self.client() as client:
            return client.describe(job, everything=everything, flags=self.flags)

    def print_logs(self, job: str, choice: LogOptions, output: Output) -> None:
        """Print the logs of the job's pods that `choice` selects, as text or JSON according to `output`."""
        with self.client() as client:
            lines = client.logs(
                job,
                rank=choice.rank_or_shard,
                role=choice.role,
                attempt=choice.attempt,
                previous=choice.previous,
                follow=choice.follow,
            )
            for line in lines:
                if output is Output.JSON:
                    typer.echo(msgspec.json.encode(line).decode())
                else:
                    typer.echo(_text_of(job, line, names_pod=choice.everyone))

    def metrics_targets(self, job: str) -> list[dict[str, Any]]:
        """List the /metrics endpoints of the running pods."""
        with self.client() as client:
            endpoints = client.endpoints(job)
        if not endpoints:
            raise ClusterError(f"job {job}: has no running pods, so no metrics are served")
        return [{"targets": [f"{pod.address}:{pod.port}"], "labels": pod.labels} for pod in endpoints]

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

    def get_model(self, job: str, out: Path, choice: ModelOptions) -> Sequence[Path]:
        """Download a job's model to the directory `out`, and return the files."""
        with self.client() as client:
            files = client.get_model(job, out, **choice._asdict(), warn=print_warning)
            if choice.iteration is not None:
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
        return structs.replace(_changed(changed, message), exit_code=1 if wanted and refusal else 0)

    def delete(self, job: str, choice: DeleteOptions) -> CommandResult:
        """Delete the job, and return a result that says where any checkpoints remain."""
        with self.client(announce=True) as client:
            path = ""
            with suppress(NotFound):  # only its volume may remain
                path = client.get(job).checkpoint_path
            claim = client.delete(job, **choice._asdict())
        if is_store_url(path):
            remedy = "; delete them with the store's tools" if choice.checkpoints else ""
            return delete_result(job, path + remedy)
        return delete_result(job, f"PersistentVolumeClaim {claim}" if claim else "")


def _changed(job: Job, change: str) -> CommandResult:
    if job.finished:
        change = (
            f"has already ended ({job.state}), so the change has no effect; `backupsync submit --resume` "
            "continues it from its latest checkpoint"
        )
    return CommandResult(text=[f"job {job.name}: {change}"], data=job)


def _text_of(job: str, line: LogLine, *, names_pod: bool) -> str:
    text = f"[init container {line.init_container}] {line.text}" if line.init_container else line.text
    if not names_pod:
        return text
    source = line.pod.removeprefix(f"{job}-")
    colour = _COLOURS[line.rank % len(_COLOURS)] if line.role in ("worker", "shard") else "white"
    return typer.style(f"{source:<14} | ", fg=colour) + text
