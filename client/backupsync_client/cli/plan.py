"""`backupsync plan`: how to divide machines into N and b, from what a run has shown."""

import math
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from backupsync.errors import BackupSyncError
from backupsync.noise import NoiseScale
from backupsync.report import from_trace
from backupsync.spec import AggregationSpec, BackupSyncJob, Mode, load_manifest
from backupsync.trace import Header, read_trace
from backupsync_client.cli.answers import print_structures
from backupsync_client.cli.boundary import say
from backupsync_client.cli.options import Output, OutputOption, StateDir
from backupsync_client.figures import number, seconds
from backupsync_client.local.home import JobDirectory, state_root

if TYPE_CHECKING:
    from backupsync_client.simulate.dividing import Advice, Shown

WORTH: Final = 1.05
"""Gain from which another division is worth a change."""


def plan(
    job: Annotated[
        str | None,
        typer.Argument(metavar="[JOB]", help="A job that has run here, or still does: its name or manifest."),
    ] = None,
    trace: Annotated[
        Path | None, typer.Option(metavar="JSONL", help="The trace of a run, in place of a job.")
    ] = None,
    machines: Annotated[
        int | None,
        typer.Option(min=2, max=10_000, help="N + b. (default: as many as have run)", show_default=False),
    ] = None,
    noise_scale: Annotated[
        float | None,
        typer.Option(min=0, help="Of gradients, in mini-batches. (default: as measured)", show_default=False),
    ] = None,
    plot: Annotated[
        Path | None, typer.Option(metavar="PICTURE", help="Where a picture is drawn: png, svg or pdf.")
    ] = None,
    output: OutputOption = Output.TEXT,
    state_dir: StateDir = None,
) -> None:
    """Say how many workers to wait for, how many to spare, and which learning rate goes with it.

    Waiting for one more gradient makes an iteration longer and its update better: step times and the noise of
    gradients, as a run has shown them, say what pays.
    """
    if (job is None) == (trace is None):
        raise BackupSyncError("name a job that has run here, or a trace with --trace")
    if noise_scale is not None and not math.isfinite(noise_scale):
        raise BackupSyncError(f"--noise-scale {noise_scale}: must be a finite number")
    path, ran = _of_trace(trace) if trace is not None else _of_job(str(job), state_dir)
    aggregation = ran.spec.aggregation
    if aggregation.mode is Mode.ASYNC:
        raise BackupSyncError(f"{path}: spec.aggregation.mode Async waits for nobody: run it with another")
    many = machines or aggregation.total
    if many < 2:
        raise BackupSyncError("a single worker cannot be divided: say --machines, for how many you ask")
    # It needs numpy, which is no part of what every command needs.
    from backupsync_client.simulate.dividing import advise  # noqa: PLC0415

    shown, measured = _look_at(path, aggregation)
    noise = noise_scale if noise_scale is not None else measured.value if measured else float(many)
    advice = advise(shown, many, noise, ran.spec.training, ran.spec.reference_workers)
    if plot is not None:
        from backupsync_client.plotting.dividing import plot as draw  # noqa: PLC0415

        draw(advice, plot)
    if output is Output.JSON:
        print_structures(advice)
    else:
        typer.echo("\n".join(_lines(advice, ran, None if noise_scale is not None else measured)))
    if noise_scale is None and measured is None:
        say(
            f"the noise scale of gradients is not known, and {many} assumed: measuring takes some hundred "
            "updates of at least two gradients; --noise-scale says it"
        )


def _look_at(trace: Path, aggregation: AggregationSpec) -> "tuple[Shown, NoiseScale | None]":
    """Return what a traced run of these sizes has shown."""
    from backupsync_client.simulate.dividing import Shown  # noqa: PLC0415
    from backupsync_client.simulate.sources import recorded_times  # noqa: PLC0415

    _, _, times = recorded_times(trace, aggregation.total)
    report = from_trace(read_trace(trace))
    arrivals = [arrival.mean for arrival in report.arrivals[: aggregation.workers]]
    assert report.iteration_seconds is not None
    shown = Shown(times=times, iteration_seconds=report.iteration_seconds.mean, arrivals=arrivals)
    return shown, report.noise_scale


def _lines(advice: "Advice", ran: BackupSyncJob, measured: NoiseScale | None) -> list[str]:
    best, all_of_them, now = advice.best, advice.divisions[0], advice.of(ran.spec.aggregation.workers)
    made = [f"{advice.machines} machines, noise scale {measured or number(advice.noise_scale)}", ""]
    made.append(f"{'N':>5} {'b':>5} {'iteration':>10} {'speed':>7}  learning rate")
    made += [
        f"{each.workers:>5} {each.backup_workers:>5} {seconds(each.iteration_seconds):>10} "
        f"{each.speed:>7.2f}  {each.learning_rate:.3g}"
        for each in sorted(advice.divisions, key=lambda division: (division is not best, -division.workers))
    ]
    made.append("")
    if best is all_of_them:
        made.append("Wait for all: what a backup worker would save costs more in gradients.")
    else:
        more = (1 + advice.noise_scale / best.workers) / (1 + advice.noise_scale / all_of_them.workers)
        made.append(
            f"Wait for {best.workers} of {advice.machines}: an iteration takes "
            f"{seconds(best.iteration_seconds)} in place of {seconds(all_of_them.iteration_seconds)}, and "
            f"{more:.2f} times as many are needed."
        )
    if now is not None and best.speed < WORTH * now.speed:
        made.append("The job as it runs is within 5 % of that: leave it.")
    else:
        made.append(f"  {_changes(best.workers, best.backup_workers, best.learning_rate, ran)}")
    return made


def _changes(workers: int, backups: int, rate: float, ran: BackupSyncJob) -> str:
    fields = {
        "aggregation.workers": workers,
        "aggregation.backupWorkers": backups,
        "training.optimizer.lr": f"{rate:.3g}",
    }
    if backups and ran.spec.aggregation.mode is Mode.SYNC:
        fields["aggregation.mode"] = Mode.BACKUP_SYNC.value
    if ran.spec.training.scaling.value != "None":
        fields["training.scaling"] = "None"
    return " ".join(f"--set {name}={value}" for name, value in fields.items())


def _of_job(job: str, state_dir: Path | None) -> tuple[Path, BackupSyncJob]:
    """Return the trace of a local job, and its manifest as it runs now."""
    name = load_manifest(Path(job)).metadata.name if Path(job).is_file() else job
    directory = JobDirectory(state_root(state_dir), name)
    directory.require()
    if not directory.trace_file.exists():
        raise BackupSyncError(f"job {name}: has left no trace; run it with spec.trace.limitMebibytes above 0")
    return directory.trace_file, directory.read_job()


def _of_trace(trace: Path) -> tuple[Path, BackupSyncJob]:
    """Return a trace with the manifest that it began with."""
    header = next(iter(read_trace(trace)), None)
    if not isinstance(header, Header):
        raise BackupSyncError(f"{trace}: does not begin with its header: name the whole trace of a run")
    return trace, BackupSyncJob.model_validate(header.manifest)
