"""Builds what every aggregator takes from its launch configuration: trace, windows, server, desired state."""

from pathlib import Path

import msgspec

from backupsync.analysis.metrics.window_builder import WindowBuilder
from backupsync.errors import BackupSyncError
from backupsync.protocol.control_api import Desired
from backupsync.protocol.launch_config import AggregatorLaunch, control_token, pod_storage
from backupsync.runtime.library_versions import versions
from backupsync.spec import JobSpec, Mode
from backupsync.trace import Header
from backupsync.upload import archive
from backupsync_aggregator.control_server import ControlServer, Mailbox, ServedProject
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.trace_file import TraceFile


def header_of(launch: AggregatorLaunch, started: float) -> Header:
    """Return the trace's header, without the fields that depend on the model and the data."""
    return Header(
        job=launch.job,
        uid=launch.uid,
        manifest=launch.parsed_job.model_dump(mode="json", by_alias=True),
        started=started,
        initial_digest="",
        versions=versions(),
        threads=launch.worker_threads,
        aggregator_threads=launch.threads,
        injection=launch.injection,
        virtual=launch.virtual or msgspec.UNSET,
    )


def trace_of(launch: AggregatorLaunch) -> TraceFile | None:
    """Return the writer of the job's trace file, or None if tracing is off."""
    if launch.trace_file is None or not launch.trace_limit:
        return None
    return TraceFile(Path(launch.trace_file), launch.trace_limit, pod_storage())


def windows_of(spec: JobSpec) -> WindowBuilder:
    """Return the object that groups the job's iterations into periods for comparing step times."""
    window = spec.stragglers.window
    return WindowBuilder(window.iterations, window.seconds, is_async=spec.aggregation.mode is Mode.ASYNC)


def control_server_of(
    launch: AggregatorLaunch, key: bytes, mailbox: Mailbox, metrics: Metrics
) -> ControlServer:
    """Start the HTTP server, which also serves any uploaded project to the job's pods. Raises CannotBind."""
    project = None
    if launch.project_archive:
        project = ServedProject(Path(launch.project_archive), archive.project_token(key))
    return ControlServer(
        launch.http_host, launch.http_port, control_token(key), mailbox, metrics.render, project
    )


def desired_of(launch: AggregatorLaunch) -> Desired:
    """Return the desired state at the launch. Raises BackupSyncError if it is invalid."""
    try:
        return msgspec.convert(launch.desired, Desired)
    except msgspec.ValidationError as error:
        raise BackupSyncError(
            f"the aggregator received an invalid list of desired workers and settings: {error}"
        ) from error
