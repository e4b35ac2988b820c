"""`backupsync simulate`: what the straggler rule, and the rules of others, would do in jobs like these."""

import time
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple

import typer
from msgspec import structs

from backupsync.errors import BackupSyncError
from backupsync.spec import Mode, StragglerSpec
from backupsync_client.cli.answers import print_structures
from backupsync_client.cli.boundary import say
from backupsync_client.cli.checks import read_job
from backupsync_client.cli.options import Output, OutputOption
from backupsync_client.cli.telling import telling

if TYPE_CHECKING:
    from backupsync_client.simulate import Asked, Shape

# numpy and matplotlib are no part of what every command needs, so whatever needs them is imported where it is
# used.

MOST: Final = 20_000_000
"""Most worker-iterations of one rule in one scenario: more is a slip of the pen."""


class Seeds(StrEnum):
    """Which seeds jobs are drawn from."""

    JUDGING = "Judging"
    TUNING = "Tuning"


Scenarios = Annotated[
    list[str] | None,
    typer.Argument(metavar="[SCENARIO]...", help="Scenarios. (default: all)", show_default=False),
]
ManifestOption = Annotated[
    Path | None,
    typer.Option("--manifest", "-f", metavar="JOB.yaml", help="Take N, b and spec.stragglers from it."),
]
ProfileOption = Annotated[
    Path | None, typer.Option(metavar="PROFILE", help="An injection profile in place of scenarios.")
]
TraceOption = Annotated[
    Path | None,
    typer.Option(metavar="JSONL", help="Step times, N and b of a traced run in place of scenarios."),
]
Workers = Annotated[int | None, typer.Option(min=1, max=10_000, help="N. (default: 8)", show_default=False)]
Backups = Annotated[int | None, typer.Option(min=0, max=10_000, help="b. (default: 2)", show_default=False)]
Hours = Annotated[
    float | None,
    typer.Option(
        min=0.1,
        help="Length of a job, were nobody slow. (default: 4, less where steps are short)",
        show_default=False,
    ),
]
Jobs = Annotated[int, typer.Option(min=1, max=1000, help="Jobs of each scenario.")]
StepSeconds = Annotated[
    float, typer.Option(min=0.001, max=3600, help="A healthy step, where profile or trace give none.")
]
SeedsOption = Annotated[
    Seeds, typer.Option(help="Judging; or Tuning, to choose settings by, so that judging stays fair.")
]
LostScrapes = Annotated[
    float, typer.Option(min=0, max=0.99, metavar="SHARE", help="Share of windows that no rule gets to see.")
]
PeersPatience = Annotated[
    int, typer.Option(min=1, max=1000, metavar="K", help="Windows in a row that the others' rules wait for.")
]
SweepBackups = Annotated[
    int | None,
    typer.Option(
        min=1, max=1000, metavar="B", help="Not rules, but iteration time for b from 0 to B of N + b."
    ),
]
PlotOption = Annotated[
    Path | None, typer.Option(metavar="PICTURE", help="Where a picture is drawn: png, svg or pdf.")
]


class Order(NamedTuple):
    """What is asked for."""

    scenarios: list[str]
    profile: Path | None
    trace: Path | None
    sizes: tuple[int | None, int | None]
    """N and b, where they are said."""
    spec: StragglerSpec
    hours: float | None
    jobs: int
    step_seconds: float
    tuning: bool
    lost_scrapes: float


def simulate(
    scenarios: Scenarios = None,
    manifest: ManifestOption = None,
    profile: ProfileOption = None,
    trace: TraceOption = None,
    workers: Workers = None,
    backup_workers: Backups = None,
    hours: Hours = None,
    jobs: Jobs = 4,
    step_seconds: StepSeconds = 2.0,
    seeds: SeedsOption = Seeds.JUDGING,
    lost_scrapes: LostScrapes = 0.0,
    peers_patience: PeersPatience = 1,
    sweep_backups: SweepBackups = None,
    plot: PlotOption = None,
    output: OutputOption = Output.TEXT,
) -> None:
    """Simulate stragglers, and compare this system's rule with those of others.

    Trains nothing and needs no cluster: thousands of worker-hours in seconds, the same figures every time.
    """
    if sum(map(bool, (scenarios, profile, trace))) > 1:
        raise BackupSyncError("name scenarios, or --profile, or --trace: each says how long steps take")
    spec, n, b = _job(manifest)
    order = Order(
        scenarios=scenarios or [],
        profile=profile,
        trace=trace,
        sizes=(workers if workers is not None else n, backup_workers if backup_workers is not None else b),
        spec=spec,
        hours=hours,
        jobs=jobs,
        step_seconds=step_seconds,
        tuning=seeds is Seeds.TUNING,
        lost_scrapes=lost_scrapes,
    )
    if sweep_backups is None:
        _compare(order, peers_patience, plot, output)
    elif plot is None:
        _sweep(order, sweep_backups, output)
    else:
        raise BackupSyncError("--plot draws rules: leave it out, or --sweep-backups")


def _compare(order: Order, patience: int, plot: Path | None, output: Output) -> None:
    """Judge by every rule, and say what came of it."""
    from backupsync_client.simulate import FIRST_SEED, NEVER, ORACLE, PEERS, compare, ours, render  # noqa: PLC0415
    from backupsync_client.simulate.contenders import patient  # noqa: PLC0415

    if plot is not None:
        from backupsync_client.plotting.sheet import check  # noqa: PLC0415

        check(plot)
    asked, shape = _asked(order)
    rules = [ours(order.spec, shape), *(patient(rule, patience) for rule in PEERS), ORACLE, NEVER]
    began = time.monotonic()
    with telling("simulating") as tell:
        told = compare(asked, rules, shape, 0 if order.tuning else FIRST_SEED, tell)
    took = time.monotonic() - began
    _answer(output, told, render(told))
    say(f"{told.worker_hours:,.0f} worker-hours in {took:.1f} s: {told.worker_hours / took:,.0f} a second")
    if plot is not None:
        from backupsync_client.plotting.contest import plot as draw  # noqa: PLC0415

        draw(told, plot)
        say(str(plot))


def _sweep(order: Order, most: int, output: Output) -> None:
    """Say what each number of backups would give."""
    from backupsync_client.simulate.backups import choices  # noqa: PLC0415
    from backupsync_client.simulate.tables import render_choices  # noqa: PLC0415
    from backupsync_client.simulate.world import part  # noqa: PLC0415

    asked, shape = _asked(order, judged=False)
    with telling("simulating") as tell:
        swept = [
            choices(one.setting, shape, most, part(tell, done, len(asked))) for done, one in enumerate(asked)
        ]
    _answer(output, swept, render_choices(swept))
    say(f"{order.jobs} jobs of {shape.iterations:,} iterations for each b")


def _job(manifest: Path | None) -> tuple[StragglerSpec, int | None, int | None]:
    """Return what a manifest says of stragglers, N and b; the defaults without one. Raises ManifestError."""
    if manifest is None:
        return StragglerSpec(), None, None
    spec = read_job(manifest).spec
    if spec.aggregation.mode is Mode.ASYNC:
        raise BackupSyncError(
            f"{manifest}: spec.aggregation.mode Async has no iterations to wait for: simulate Sync"
        )
    return spec.stragglers, spec.aggregation.workers, spec.aggregation.backup_workers


def _asked(order: Order, *, judged: bool = True) -> "tuple[list[Asked], Shape]":
    """Find out what is to be simulated; rules judge by windows. Raises BackupSyncError."""
    from backupsync_client.simulate import FIRST_SEED, Shape, sources  # noqa: PLC0415

    first = 0 if order.tuning else FIRST_SEED
    seeds, step = range(first, first + order.jobs), order.step_seconds
    sizes, asked = (8, 2), []
    if order.trace is not None:
        recorded = sources.of_trace(order.trace, seeds)
        sizes, asked = recorded.sizes, [recorded.asked]
    elif order.profile is not None:
        asked = [sources.of_profile(order.profile, seeds, step)]
    step = asked[0].setting.step_seconds if asked else step
    required, backups = (
        said if said is not None else usual for said, usual in zip(order.sizes, sizes, strict=True)
    )
    window = order.spec.window
    usual = sources.usual_iterations(step, *((window.iterations, window.seconds) if judged else ()))
    shape = Shape(
        required=required,
        backups=backups,
        iterations=usual if order.hours is None else round(order.hours * 3600 / step),
        window_iterations=window.iterations,
        window_seconds=window.seconds,
    )
    if shape.iterations * shape.workers * order.jobs > MOST:
        raise BackupSyncError(
            f"{order.jobs} jobs of {shape.iterations} iterations of {shape.workers} workers are more than "
            f"{MOST} worker-iterations: lower --jobs or --hours, or raise --step-seconds"
        )
    asked = asked or sources.of_scenarios(order.scenarios, shape, seeds, step)
    lossy = {"lost_scrapes": order.lost_scrapes}
    return [structs.replace(one, setting=structs.replace(one.setting, **lossy)) for one in asked], shape


def _answer(output: Output, told: Any, text: str) -> None:
    if output is Output.JSON:
        print_structures(told)
    else:
        typer.echo(text, nl=False)
