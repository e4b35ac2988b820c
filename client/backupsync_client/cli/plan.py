"""`backupsync plan`: how to divide machines into N and b, from what a run shows."""

import math
import tempfile
from pathlib import Path
from typing import Annotated

import typer
from msgspec import structs

from backupsync.errors import BackupSyncError
from backupsync.noise import ENDLESS
from backupsync.report.shown import Seen, require_waiting, seen_in
from backupsync.spec.settings import SaidBeside
from backupsync.trace import read_trace
from backupsync_client.cli.answers import print_structures
from backupsync_client.cli.boundary import say
from backupsync_client.cli.checks import read_job, refuse
from backupsync_client.cli.jobs import Jobs
from backupsync_client.cli.options import Output, OutputOption, SetOption
from backupsync_client.cli.target import here_unless_said
from backupsync_client.local.preflight import torch_problems_in_fork
from backupsync_client.local.run import RunOptions
from backupsync_client.local.trial import UPDATES, trial
from backupsync_client.local.virtual import virtual_profile


@here_unless_said
def plan(
    jobs: Jobs,
    job: Annotated[
        str | None,
        typer.Argument(
            metavar="JOB",
            help="The name of a job that runs or has run; or a manifest, which is tried here.",
        ),
    ] = None,
    trace: Annotated[
        Path | None, typer.Option(metavar="JSONL", help="The trace of a run, in place of a job.")
    ] = None,
    virtual: Annotated[
        Path | None, typer.Option(metavar="PROFILE", help="Try the manifest with this profile's step times.")
    ] = None,
    settings: SetOption = None,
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
    exchange: Annotated[
        float | None,
        typer.Option(
            min=0,
            metavar="SECONDS",
            help="Of one exchange over the links you ask for. (default: as measured)",
        ),
    ] = None,
) -> None:
    """Say how many workers to wait for, how many to spare, and which learning rate goes with it.

    Waiting for one more gradient makes an iteration longer and its update better: step times and the noise of
    gradients, as a run shows them, say what pays.
    """
    if (job is None) == (trace is None):
        raise BackupSyncError("name a job or its manifest, or a trace with --trace")
    for option, value in {"--noise-scale": noise_scale, "--exchange": exchange}.items():
        if value is not None and not math.isfinite(value):
            raise BackupSyncError(f"{option} {value}: must be a finite number")
    if job is not None and any(mark in job for mark in "./"):  # no job is called so
        seen = _try(Path(job), SaidBeside.parse(settings, None), virtual)
    elif virtual is not None or settings:
        raise BackupSyncError(
            f"{job or trace}: is a run that exists already, and --virtual and --set are for a manifest"
        )
    else:
        seen = jobs.seen(str(job)) if trace is None else seen_in(read_trace(trace), str(trace))
    machines = machines or len(seen.shown.times)
    if exchange is not None:
        seen = _over_other_links(seen, exchange, machines)
    _answer(seen, machines, noise_scale, plot, output)
    if exchange is None and seen.shown.working_seconds and output is Output.TEXT:
        say("\nThe exchange was measured where this run took place. For other links: --exchange SECONDS")


def _over_other_links(seen: Seen, exchange: float, machines: int) -> Seen:
    """Return what the run would have shown, if an exchange of so many machines took so long."""
    shown = seen.shown
    if not shown.working_seconds:
        raise BackupSyncError(
            f"--exchange {exchange:g}: the run has not timed its steps alone; name a run in real time"
        )
    seconds = shown.working_seconds + exchange * len(shown.times) / machines
    return seen._replace(shown=structs.replace(shown, iteration_seconds=seconds))


def _try(manifest: Path, changes: SaidBeside, virtual: Path | None) -> Seen:
    job = read_job(manifest, changes)
    require_waiting(job, str(manifest))
    profile = None if virtual is None else virtual_profile(virtual, job.spec)
    refuse(manifest, torch_problems_in_fork(job))
    where = "on this machine, whose processors the workers share" if virtual is None else "in virtual time"
    say(f"{manifest}: trying up to {UPDATES} updates {where}")
    with tempfile.TemporaryDirectory(prefix="backupsync-plan-") as scratch:
        lines = trial(
            job, manifest, Path(scratch), RunOptions(injection=profile, virtual=virtual is not None)
        )
        return seen_in(lines, str(manifest), job)


def _answer(seen: Seen, machines: int, noise_scale: float | None, plot: Path | None, output: Output) -> None:
    # They need numpy, which is no part of what every command needs.
    from backupsync.dividing import advise, exchanging  # noqa: PLC0415
    from backupsync_client.cli.plan_view import advice_in_words, growth_without_steps, recommended  # noqa: PLC0415

    if machines < 2:
        raise BackupSyncError("a single worker cannot be divided: say --machines, for how many you ask")
    noise = seen.noise_scale if noise_scale is None else min(noise_scale, ENDLESS)
    if noise is None:
        noise = float(machines)
        say(
            f"the noise scale of gradients is not known, and {machines} assumed: measuring takes updates of "
            "at least two gradients; --noise-scale says it"
        )
    spec = seen.job.spec
    advice = advise(seen.shown, machines, noise, spec.training, spec.reference_workers)
    advice = advice.from_(spec.aggregation.below_quorum.minimum)
    steps = spec.aggregation.steps
    found = exchanging(seen.shown, machines, steps, growth_without_steps(spec))
    advice = structs.replace(advice, exchanging=found)
    if steps > 1:  # a local step is one worker's, whatever N is
        same = (structs.replace(each, learning_rate=spec.training.optimizer.lr) for each in advice.divisions)
        advice = structs.replace(advice, divisions=tuple(same))
    if plot is not None:
        from backupsync_client.plotting.dividing import plot as draw  # noqa: PLC0415

        draw(advice, plot, recommended(advice, seen))
    if output is Output.JSON:
        print_structures(advice)
    else:
        typer.echo("\n".join(advice_in_words(advice, seen)))
