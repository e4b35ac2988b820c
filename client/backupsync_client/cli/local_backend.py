"""The CLI's local backend, for jobs that `backupsync run` started on this machine."""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import typer
from msgspec import Struct, structs, to_builtins
from pydantic import ValidationError
from rich.table import Table

from backupsync.errors import BackupSyncError
from backupsync.planner.kube import names
from backupsync.planner.kube.job_status import job_time, remaining_seconds
from backupsync.planner.lifecycle.state.descriptions import applied_rule
from backupsync.planner.lifecycle.types.observed import ReplicaId, Role
from backupsync.report.advisor_inputs import TraceStats, read_trace_stats
from backupsync.runtime.file_status import exists, names_in
from backupsync.runtime.formatting import format_short_duration
from backupsync.spec import BackupSyncJob
from backupsync.spec.ddp import why_not_suspended
from backupsync.spec.defaults import defaults_of
from backupsync.spec.store_urls import is_store_url
from backupsync.spec.validation import remedy_of
from backupsync.trace import read_trace
from backupsync_client.cli.backend import (
    CommandResult,
    DeleteOptions,
    LogOptions,
    ModelOptions,
    delete_result,
    describe_suspension,
)
from backupsync_client.cli.options import Output
from backupsync_client.cli.output import print_message, print_warning
from backupsync_client.cluster.download import (
    ModelRequest,
    better_model_note,
    fetch_stored,
    outdated_model_warning,
)
from backupsync_client.explain import detail_lines, explain
from backupsync_client.job_details import JobDetails
from backupsync_client.local import checkpoint_ownership
from backupsync_client.local.aggregator_client import read_port
from backupsync_client.local.events import Event, read_events
from backupsync_client.local.progress.details import read_details
from backupsync_client.local.progress.reporters import event_line
from backupsync_client.local.progress.status import render_status
from backupsync_client.local.state_directory import (
    FINISHED,
    JobDirectory,
    RunSettings,
    local_options,
    status_document,
)
from backupsync_client.local.validation import can_resume, validate_update
from backupsync_client.retired_jobs import RETIRED_ROLE

_LOG_PIECE_BYTES: Final = 1 << 20
"""How much of a log is read at a time, since a program can print more than fits in memory."""


def _log_file(
    directory: JobDirectory, role: Role, index: int | None, attempt: int | None = None, previous: bool = False
) -> Path:
    """Return a process's latest log, or the `previous`, or that of `attempt`. Raises BackupSyncError."""
    stem = f"{role}-" if index is None else f"{role}-{index}-"
    pattern = f"{stem}*.log" if attempt is None else f"{stem}{attempt}[-.]*"
    logs = sorted(directory.logs.glob(pattern), key=lambda path: path.stat().st_mtime_ns)
    if role == "worker" and index is not None and attempt is None:
        logs = _without_replacements(directory, index, logs)
    if len(logs) < (2 if previous else 1):
        source = f"the {role}" if index is None else f"{role} {index}"
        if attempt is not None:
            source += f" (attempt {attempt})"
        elif previous:
            source += " (previous attempt)"
        hint = f"ranks with a log: {_indexes_with_logs(directory, 'worker')}"
        if role == "worker" and index in _indexes_with_logs(directory, role):
            attempts = set(map(_attempt_of, directory.logs.glob(f"{stem}*.log")))
            hint = f"its attempts with a log: {sorted(attempts)}"
        elif role == "aggregator":
            hint = f"for a worker's output, pass --rank; {hint}"
        elif role == "shard":
            shards = _indexes_with_logs(directory, role)
            hint = f"shards with a log: {shards}" if shards else "the job has run no shards"
        raise BackupSyncError(f"job {directory.name}: {source} has no log; {hint}")
    return logs[-2] if previous else logs[-1]


def _without_replacements(directory: JobDirectory, rank: int, logs: list[Path]) -> list[Path]:
    """Remove from a DDP worker's `logs` those of replacements that are waiting or were cancelled."""
    current = [member.attempt for member in directory.read_status().members if member.rank == rank]
    if not current or not directory.read_job().spec.is_ddp:
        return logs
    latest_by_attempt = {_attempt_of(path): path for path in logs}
    return [latest_by_attempt[attempt] for attempt in sorted(latest_by_attempt) if attempt <= current[0]]


def _attempt_of(worker_log: Path) -> int:
    return int(worker_log.name.split("-")[2])


def _indexes_with_logs(directory: JobDirectory, role: Role) -> list[int]:
    return sorted({int(path.name.split("-")[1]) for path in directory.logs.glob(f"{role}-*.log")})


def _latest_logs(directory: JobDirectory) -> list[Path]:
    single_roles: tuple[Role, ...] = ("aggregator", RETIRED_ROLE)
    indexed_roles: tuple[Role, ...] = ("shard", "worker")
    logs = [
        _log_file(directory, role, None) for role in single_roles if any(directory.logs.glob(f"{role}-*.log"))
    ]
    for role in indexed_roles:
        logs += [_log_file(directory, role, index) for index in _indexes_with_logs(directory, role)]
    return logs


def _print_one(directory: JobDirectory, path: Path, follow: bool) -> None:
    with path.open("r", encoding="utf-8", errors="replace") as file:
        while True:
            text = file.read(_LOG_PIECE_BYTES)
            if text:
                typer.echo(text, nl=False)
            elif not follow or directory.lock.holder() is None:
                return
            else:
                time.sleep(0.2)


def _print_all(directory: JobDirectory, follow: bool) -> None:
    offsets: dict[Path, int] = {}
    while True:
        is_running = directory.lock.holder() is not None
        printed_nothing = True
        for path in _latest_logs(directory):
            for data in _log_lines(path, offsets.get(path, 0), is_running=is_running):
                offsets[path] = offsets.get(path, 0) + len(data)
                printed_nothing = False
                for line in data.decode("utf-8", "replace").splitlines():
                    typer.echo(f"{path.stem} | {line}")
        if printed_nothing and (not follow or not is_running):
            return
        if printed_nothing:
            time.sleep(0.2)


def _log_lines(path: Path, offset: int, *, is_running: bool) -> Iterator[bytes]:
    """Yield a log's lines from `offset` on, very long ones in pieces, without one that is being written."""
    with path.open("rb") as file:
        file.seek(offset)
        while line := file.readline(_LOG_PIECE_BYTES):
            if is_running and not line.endswith(b"\n") and len(line) < _LOG_PIECE_BYTES:
                return
            yield line


class LocalBackend(Struct, frozen=True):
    """Runs commands against the jobs in a local state directory."""

    root: Path

    @property
    def flags(self) -> str:
        """The command-line options that select this state directory, for commands that messages suggest."""
        return local_options(self.root)

    def job(self, name: str) -> JobDirectory:
        """Return a job's directory. Raises BackupSyncError if the job does not exist."""
        directory = JobDirectory(self.root, name)
        directory.require()
        return directory

    def list_jobs(self, *, all_namespaces: bool) -> CommandResult:
        """List the jobs in the local state directory."""
        if all_namespaces:
            raise BackupSyncError(
                "--all-namespaces and --local are mutually exclusive: local jobs have no namespace"
            )
        headings = ("JOB", "PHASE", "ITERATION", "REMAINING", "RUNNING")
        table = Table(*headings, box=None, padding=(0, 2), header_style="dim")
        rows = []
        for directory in job_directories(self.root):
            status = directory.read_status()
            pid = directory.lock.holder()
            iteration = status.progress.iteration if status.progress else None
            rows.append({"name": directory.name, "state": status.phase, "iteration": iteration, "pid": pid})
            shown = "-" if iteration is None else str(iteration)
            seconds = remaining_seconds(status) if pid else None
            remaining = "-" if seconds is None else format_short_duration(seconds)
            table.add_row(directory.name, status.phase, shown, remaining, f"pid {pid}" if pid else "no")
        return CommandResult(text=table, data=rows)

    def status(self, job: str, *, follow: bool) -> CommandResult:
        """Show the status that `backupsync run` last saved for a job. Raises BackupSyncError for `follow`."""
        if follow:
            raise BackupSyncError(
                "status: --follow works only on a cluster; `backupsync run` already shows a local job's "
                "progress"
            )
        directory = self.job(job)
        manifest = directory.read_job()
        current = directory.read_status()
        pid = directory.lock.holder()
        facts = directory.read_settings()
        head = {"job": job, "uid": facts.uid, "pid": pid, "state": current.phase}
        rule = applied_rule(current, manifest.spec.stragglers.mode)
        derived = to_builtins(
            {"job_time": job_time(current), "applied_rule": rule, "defaults": defaults_of(manifest)}
        )
        return CommandResult(
            text=render_status(manifest, current, pid, facts.manifest_source),
            data=head | status_document(current) | derived,
        )

    def events(self, job: str) -> CommandResult:
        """List the job's events."""
        events = [*read_events(self.job(job).events_file)]
        return CommandResult(
            text=[event_line(event) for event in events], data=[*map(_event_as_json, events)]
        )

    def explain(self, job: str) -> Sequence[str]:
        """Explain the job's state."""
        return detail_lines(self._details(job))

    def describe(self, job: str, *, everything: bool) -> Sequence[str]:
        """Return the lines that `backupsync explain` prints about a job."""
        return explain(self._details(job), everything=everything)

    def _details(self, job: str) -> JobDetails:
        directory = self.job(job)
        return read_details(directory, read_events(directory.events_file), self.flags)

    def print_logs(self, job: str, choice: LogOptions, output: Output) -> None:
        """Print the log files of a local job's processes that `choice` selects."""
        directory = self.job(job)
        if output is Output.JSON:
            raise BackupSyncError(
                "logs: -o json works only for jobs on a cluster; for local JSON logs, use `backupsync run "
                "--log-format json`"
            )
        if choice.role is not None:
            path = _log_file(directory, choice.role, choice.rank_or_shard, choice.attempt, choice.previous)
            _print_one(directory, path, choice.follow)
            return
        if choice.attempt is not None or choice.previous:
            raise BackupSyncError(
                "logs: --all prints only the latest logs; to read a log from before a restart, pass --rank, "
                "--shard or --aggregator"
            )
        _print_all(directory, choice.follow)

    def metrics_targets(self, job: str) -> list[dict[str, Any]]:
        """List the Prometheus /metrics endpoints of a running job's aggregator and workers."""
        directory = self.job(job)
        if directory.lock.holder() is None:
            raise BackupSyncError(f"job {job}: is not running, so no metrics are served")
        current = directory.read_status()
        targets: list[dict[str, Any]] = []
        epoch = current.aggregator.attempt
        if (port := read_port(directory.http_file(epoch), epoch)) is not None:
            targets.append(_target(job, port, ReplicaId("aggregator", 0, epoch)))
        for member in current.members:
            if (port := read_port(directory.metrics_file(member.rank, member.id.attempt))) is not None:
                replica = ReplicaId("worker", member.rank, member.attempt)
                targets.append(_target(job, port, replica))
        return targets

    def trace_stats(self, job: str) -> TraceStats:
        """Measure step times and gradient noise from the trace, with the job's current manifest."""
        with self.trace(job) as (path, _):
            return read_trace_stats(read_trace(path), job, self.job(job).read_job())

    @contextmanager
    def trace(self, job: str) -> Iterator[tuple[Path, bool]]:
        """Provide the path of the job's trace, and whether the job is running."""
        directory = self.job(job)
        is_running = directory.lock.holder() is not None
        if not exists(directory.trace_file):
            raise BackupSyncError(
                f"job {job}: has no trace (the record of its iterations); either it has not started, or "
                "spec.trace.limitMebibytes is 0"
            )
        yield directory.trace_file, is_running

    def is_starting(self, job: str) -> bool:
        """Whether `backupsync run` is running the job, but training has not started."""
        directory = self.job(job)
        return directory.lock.holder() is not None and not directory.read_status().begun

    def settings_for_checkpoints(self, job: str, image: str | None, what: str) -> RunSettings:
        """Return the settings of a job whose checkpoints can be read; `what` a DDP script saves instead."""
        if image is not None:
            raise BackupSyncError(f"--image {image}: applies only to a cluster; omit it with --local")
        directory = self.job(job)
        settings = directory.read_settings()
        if directory.read_job().spec.is_ddp or directory.is_retired:
            raise BackupSyncError(
                f"job {job}: its script saves {what}, and ran in {settings.working_directory}"
            )
        checkpoint_ownership.check_not_taken_over(settings.checkpoint_directory, settings.uid, f"job {job}")
        return settings

    def get_model(self, job: str, out: Path, choice: ModelOptions) -> Sequence[Path]:
        """Copy the job's model from its checkpoint directory or object store to `out`; return the files."""
        settings = self.settings_for_checkpoints(job, choice.image, "the model itself")
        directory = self.job(job)
        status = directory.read_status()
        if choice.best:
            kind = "best"
        elif status.trained:
            kind = "finished"
        else:
            kind = "newest"

        def warn(text: str) -> None:
            print_warning(f"job {job}: {text}")

        request = ModelRequest(out, choice.averaged, settings.uid, choice.overwrite, warn, choice.iteration)
        files = fetch_stored(settings.checkpoint_directory, kind, request)
        if choice.iteration is not None:
            return files
        reached = status.progress.iteration if status.progress else 0
        is_running = status.active and directory.lock.holder() is not None
        if warning := outdated_model_warning(files[0], reached, is_running=is_running):
            warn(warning)
        if note := better_model_note(files[0], status.progress.best if status.progress else None):
            print_message(note)
        return files

    def scale(self, job: str, *, workers: int | None, backup_workers: int | None) -> CommandResult:
        """Change a running job's number of workers or backup workers, by editing its stored manifest."""
        if self.job(job).read_settings().virtual_processes:
            raise BackupSyncError(
                f"job {job}: cannot be scaled while it runs in virtual time (--virtual); stop it, then "
                "resume it with --set aggregation.workers=N"
            )
        wanted = {"workers": workers, "backupWorkers": backup_workers}
        values = {key: value for key, value in wanted.items() if value is not None}
        changed = edit_spec(self.job(job), "aggregation", values)
        size = changed.spec.aggregation
        return _changed(changed, f"N = {size.workers}, b = {size.backup_workers}")

    def suspend(self, job: str, *, wanted: bool) -> CommandResult:
        """Suspend a running job, or resume it if `wanted` is false, by editing its stored manifest."""
        directory = self.job(job)
        before = directory.read_job().spec.run_policy.suspend
        changed = edit_spec(directory, "runPolicy", {"suspend": wanted})
        loses_work = not can_resume(changed.spec) and directory.read_status().phase == "Running"
        refusal = why_not_suspended(on_cluster=False) if loses_work else ""
        message = describe_suspension(job, self.flags, before=before, wanted=wanted, refusal=refusal)
        return structs.replace(_changed(changed, message), exit_code=1 if wanted and refusal else 0)

    def delete(self, job: str, choice: DeleteOptions) -> CommandResult:
        """Delete a stopped job. That is immediate, and a local checkpoint directory holds only one run."""
        return delete_result(job, str(_delete(self.job(job), choice.checkpoints) or ""))


def job_directories(root: Path) -> Iterator[JobDirectory]:
    """Yield the job directories, sorted by name."""
    for path in sorted(root.glob("jobs/*/run.json")):
        yield JobDirectory(root, path.parent.name)


def _changed(job: BackupSyncJob, change: str) -> CommandResult:
    data = job.model_dump(mode="json", by_alias=True)
    return CommandResult(text=[f"job {job.metadata.name}: {change}"], data=data)


def edit_spec(directory: JobDirectory, section: str, values: dict[str, Any]) -> BackupSyncJob:
    """Change fields in one section of a running job's spec. Raises BackupSyncError if that is invalid."""
    directory.require_supported()
    name = directory.name
    if directory.lock.holder() is None:
        finished = directory.read_status().phase in FINISHED
        ended = "it has ended; to train it further, use `backupsync run --resume`"
        remedy = ended if finished else "edit its manifest and resume it with `backupsync run`"
        raise BackupSyncError(f"job {name}: is not running; {remedy}")
    with directory.editing():
        before = directory.read_job()
        document = before.model_dump(mode="json", by_alias=True, exclude_unset=True)
        document["spec"].setdefault(section, {}).update(values)
        try:
            job = BackupSyncJob.model_validate(document)
        except ValidationError as error:
            problems = "; ".join(remedy_of(detail["msg"]) for detail in error.errors())
            given = ", ".join(f"{field} = {value}" for field, value in values.items())
            raise BackupSyncError(f"job {name}: spec.{section}: {given}: {problems}") from error
        is_suspended = directory.read_status().phase == "Suspended"
        directory.write_job(validate_update(before, job, is_suspended=is_suspended), exclude_unset=True)
    return job


def _delete(directory: JobDirectory, checkpoints: bool) -> Path | str | None:
    """Delete a stopped job's state, and return the location of its checkpoints if they are kept."""
    name = directory.name
    pid = directory.lock.holder()
    if pid is not None:
        raise BackupSyncError(f"job {name}: is running (pid {pid}); stop it first: kill -TERM {pid}")
    with directory.lock.held(name):
        facts = directory.read_settings()
        path = Path(facts.checkpoint_directory)
        spec = directory.read_job().spec
        script_saves = spec.is_ddp or directory.is_retired
        is_unused = script_saves and path == directory.checkpoints  # it holds no checkpoint
        remove = checkpoints or spec.checkpoint.retention == "Delete" or is_unused
        if directory.original() is not None and path != directory.checkpoints:
            remove = False  # this state is a copy, and the checkpoints belong to the original
        address = facts.checkpoint_directory
        if is_store_url(address):
            is_deleted = remove and checkpoint_ownership.delete_from_store(address, name, facts.uid)
            directory.remove()
            return None if is_deleted else address
        # Resolve both paths, which may contain symlinks or `..`.
        is_inside_state = path.resolve().is_relative_to(directory.path.resolve())
        # Inside the job's own state, another UID is that of a `--replace` that was killed as it began.
        uid = None if is_inside_state else facts.uid
        is_deleted = remove and checkpoint_ownership.delete(path, name, uid)
        if is_inside_state and names_in(path):
            what = "files that the job did not write" if remove else "its checkpoints"
            remedy = "" if remove else ", or pass --checkpoints to delete them too"
            raise BackupSyncError(
                f"job {name}: cannot be deleted, because {what} are inside its state directory ({path}); "
                f"move them elsewhere{remedy}"
            )
        directory.remove()
    if is_deleted or checkpoint_ownership.taken_over_by(address, facts.uid):
        return None
    return path if exists(path) else None


def _target(job: str, port: int, replica: ReplicaId) -> dict[str, Any]:
    labels = names.target_labels("local", job, replica)
    return {"targets": [f"127.0.0.1:{port}"], "labels": labels}


def _event_as_json(event: Event) -> dict[str, Any]:
    """Return an event with keys like those of a cluster's."""
    timestamp = datetime.fromtimestamp(event.at, UTC).isoformat().replace("+00:00", "Z")
    fields = {name: getattr(event, name) for name in ("kind", "reason", "message", "detail")}
    return {"time": timestamp, **fields}
