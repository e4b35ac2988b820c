"""Calls `backupsync plan`, changes the traces that it reads, and applies the options that it prints."""

import json
import shlex

from msgspec import structs
from sample_runs.trace_lines import header
from typer.testing import CliRunner

from backupsync.analysis.metrics.window_builder import WindowBuilder
from backupsync.analysis.waiting.parameter_server import GradientWaits
from backupsync.spec.overrides import Overrides
from backupsync.trace import Gradient, Iteration, TraceWriter, Traffic
from backupsync_aggregator.telemetry.recorder import Recorder
from backupsync_client.cli.app import app
from backupsync_client.cli.validation import read_job
from tests.backupsync.analysis.waiting.test_parameter_server import Job

MANIFEST = {
    "apiVersion": "backupsync.dev/v1alpha1",
    "kind": "BackupSyncJob",
    "metadata": {"name": "digits"},
    "spec": {
        "program": {"entrypoint": "a:B"},
        "aggregation": {"workers": 2, "backupWorkers": 1},
        "training": {"iterations": 200, "batchSize": 8, "optimizer": {"lr": 0.1}, "scaling": "Linear"},
    },
}


def call(*arguments):
    return CliRunner().invoke(app, ["plan", *map(str, arguments)])


def exchanges_of(seconds):
    def timed(line):
        if isinstance(line, Gradient):
            return structs.replace(line, compute_seconds=0.1, data_seconds=0.0)
        return structs.replace(line, seconds=0.1 + seconds) if isinstance(line, Iteration) else line

    return timed


def pasted(result, manifest):
    [line] = [line for line in result.stdout.splitlines() if "--set" in line]
    arguments = shlex.split(line)
    name = arguments.pop() if arguments[-2] == "--name" else None
    return read_job(manifest, Overrides.parse(arguments[1::2], name))


def traffic_of(megabytes, **more):
    size = int(megabytes * 1e6)
    return Traffic(at=0.0, iteration=0, gradient_bytes=size, parameter_bytes=size, **more)


def advice_of(*arguments):
    return json.loads(call(*arguments, "-o", "json").stdout)


def run_with_slowdowns(directory, slowdowns, backups=0, batches_per_epoch=100, **training):
    """Write a manifest, and the trace that an aggregator records if its workers have these step times."""
    workers = len(slowdowns) - backups
    spec = MANIFEST["spec"] | {
        "aggregation": {"workers": workers, "backupWorkers": backups},
        "training": MANIFEST["spec"]["training"] | {"batchSize": 32} | training,
    }
    (directory / "job.yaml").write_text(json.dumps(MANIFEST | {"spec": spec}))
    first = structs.replace(
        header("BackupSync"), manifest=MANIFEST | {"spec": spec}, batches_per_epoch=batches_per_epoch
    )
    with TraceWriter(directory / "trace.jsonl") as writer:
        writer.write(first)
        job = Job(len(slowdowns), backups)
        windows = WindowBuilder(50, 0, is_async=False)
        job.recorder = Recorder(
            None, job.metrics, windows, reader=lambda line, _: writer.write(line), waits=GradientWaits()
        )
        gradient = job.gradient
        job.gradient = lambda rank: gradient(rank, job.step * (slowdowns[rank] - 1), to_the_end=True)
        job.run(61).end()
    return directory / "trace.jsonl"
