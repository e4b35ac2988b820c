"""`backupsync simulate`."""

import time
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import typer
from msgspec import structs

from backupsync.errors import BackupSyncError
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.planner.lifecycle.roles.ddp.saving import why_stop_loses
from backupsync.planner.lifecycle.types import JobStatus
from backupsync.spec import JobSpec, Mode, StragglerRule, StragglerSpec
from backupsync_client.cli.backend import CommandResult
from backupsync_client.cli.commands import simulate_cluster
from backupsync_client.cli.options import Output, OutputOption, PlotOption
from backupsync_client.cli.output import print_message, print_result, show_progress
from backupsync_client.cli.validation import read_job

if TYPE_CHECKING:
    from backupsync_client.simulate import JobShape, NamedSetting
    from backupsync_client.simulate.cluster.scenarios import ClusterScenario
    from backupsync_client.simulate.cluster.spot_scenarios import SpotScenario

# Modules that need numpy or matplotlib are imported late, to keep the other commands fast.
# ruff: noqa: PLC0415

MAX_WORKER_ITERATIONS: Final = 20_000_000
"""The most jobs × iterations × workers per rule and scenario. A larger request is probably a typo."""
DEFAULT_STEP_SECONDS: Final = 2.0
_ASSUMES_SHUFFLING: Final = (
    "note: this assumes that the script's sampler shuffles across the ranks; otherwise no rank skips, so "
    "simulate it with all machines as --workers, and --backup-workers 0"
)


class Seeds(StrEnum):
    """Two separate sets of random seeds for simulated jobs: one to tune settings on, one to judge them on."""

    JUDGING = "Judging"
    TUNING = "Tuning"


Scenarios = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="SCENARIO",
        help="Names of the built-in straggler scenarios to simulate, such as persistent or pauses. "
        "break-even selects those that show when a replacement pays: a slightly slow machine in a small "
        "job that a replacement stops for a minute. cluster selects those in which the operator has a finite "
        "cluster, with shared nodes, a quota or competing pods, and spot those in which it keeps losing "
        "machines. (default: all the others)",
    ),
]
ManifestOption = Annotated[
    Path | None,
    typer.Option(
        "--manifest",
        "-f",
        metavar="JOB.yaml",
        help="Take the number of workers and the straggler detection settings (spec.stragglers) from this "
        "manifest. On a finite cluster, also take the kind of job and its limits in spec.runPolicy.",
    ),
]
ProfileOption = Annotated[
    Path | None,
    typer.Option(
        metavar="PROFILE",
        help="Simulate the worker delays that this YAML file describes, instead of the built-in scenarios.",
    ),
]
TraceOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="Simulate the workers and step times of a real run, from the file that it wrote with --trace, "
        "instead of the built-in scenarios.",
    ),
]
Workers = Annotated[
    int | None,
    typer.Option(
        min=1,
        max=10_000,
        metavar="N",
        help="Number of workers, not counting backup workers. Each iteration averages this many gradients. "
        "(default: 8, or 4 in the break-even scenarios and with --nodes)",
    ),
]
Backups = Annotated[
    int | None,
    typer.Option(
        min=0,
        max=10_000,
        metavar="B",
        help="Number of backup workers: extra workers that let each iteration skip the B slowest. "
        "(default: 2, or 0 in the break-even scenarios and with --nodes)",
    ),
]
Hours = Annotated[
    float | None,
    typer.Option(
        min=0.1,
        metavar="HOURS",
        help="Length of each simulated job, as the hours that it would take without stragglers. (default: "
        "4, or less if steps are short)",
    ),
]
Jobs = Annotated[
    int, typer.Option(min=1, max=1000, metavar="COUNT", help="Number of jobs to simulate per scenario.")
]
StepSeconds = Annotated[
    float | None,
    typer.Option(
        min=0.001,
        max=3600,
        metavar="SECONDS",
        help="Seconds that a healthy worker needs for one training step, unless --profile or --trace sets "
        "them. (default: 2)",
    ),
]
SeedsOption = Annotated[
    Seeds,
    typer.Option(
        metavar="Judging|Tuning",
        help="Which of two fixed sets of random seeds to use. Try out settings with Tuning, then check "
        "them on the separate Judging seeds.",
    ),
]
LostScrapes = Annotated[
    float,
    typer.Option(
        min=0,
        max=0.99,
        metavar="FRACTION",
        help="Simulate failed metrics scrapes: hide this fraction of the measurements from straggler "
        "detection.",
    ),
]
PeersPatience = Annotated[
    int,
    typer.Option(
        min=1,
        max=1000,
        metavar="K",
        help="Make the baseline rules (the straggler detectors of other systems) replace a worker only "
        "after it was slow in K measurements in a row.",
    ),
]
SweepBackups = Annotated[
    int | None,
    typer.Option(
        min=1,
        max=1000,
        metavar="B",
        help="Simulate each number of backup workers from 0 to B and compare the iteration times.",
    ),
]


class SimulationRequest(NamedTuple):
    """The options of one simulation."""

    scenarios: list[str]
    profile: Path | None
    trace: Path | None
    sizes: tuple[int | None, int | None]
    """The numbers of workers and of backup workers. Each is None unless an option or the manifest sets it."""
    spec: "StragglerSpec"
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
    step_seconds: StepSeconds = None,
    seeds: SeedsOption = Seeds.JUDGING,
    lost_scrapes: LostScrapes = 0.0,
    peers_patience: PeersPatience = 1,
    sweep_backups: SweepBackups = None,
    plot: PlotOption = None,
    output: OutputOption = Output.TEXT,
    nodes: simulate_cluster.Nodes = None,
    slots: simulate_cluster.Slots = None,
    quota: simulate_cluster.Quota = None,
    competing_pods: simulate_cluster.CompetingPods = None,
    add_node_seconds: simulate_cluster.AddNodeSeconds = None,
    pull_seconds: simulate_cluster.PullSeconds = None,
    start_seconds: simulate_cluster.StartSeconds = None,
) -> None:
    """Simulate slow workers (stragglers) and compare ways to detect them.

    Ranks BackupSync's two straggler rules and baseline rules from other systems by the time that the jobs
    take. With --nodes or the scenario cluster, shows instead what the operator achieves where room is scarce.
    The simulation is deterministic, trains no model, and needs no cluster.
    """
    if sum(map(bool, (scenarios, profile, trace))) > 1:
        raise BackupSyncError(
            "scenario names, --profile and --trace are mutually exclusive: each of them sets the simulated "
            "step times; pass only one"
        )
    cluster = simulate_cluster.ClusterOptions(
        nodes, slots, quota, competing_pods, add_node_seconds, pull_seconds, start_seconds
    )
    cluster.check()
    job_spec = None if manifest is None else _read_spec(manifest)
    spec, job_workers, job_backups = _straggler_settings_and_sizes(job_spec)
    request = SimulationRequest(
        scenarios=scenarios or [],
        profile=profile,
        trace=trace,
        sizes=(
            workers if workers is not None else job_workers,
            backup_workers if backup_workers is not None else job_backups,
        ),
        spec=spec,
        hours=hours,
        jobs=jobs,
        step_seconds=step_seconds or DEFAULT_STEP_SECONDS,
        tuning=seeds is Seeds.TUNING,
        lost_scrapes=lost_scrapes,
    )
    if job_spec is not None and job_spec.is_ddp and request.sizes[1] and not job_spec.trusts_data:
        print_message(_ASSUMES_SHUFFLING)
    sizing = {"--workers": workers, "--backup-workers": backup_workers, "--step-seconds": step_seconds}
    unsupported = {
        "--profile": profile is not None,
        "--trace": trace is not None,
        "--lost-scrapes": lost_scrapes > 0,
        "--peers-patience": peers_patience > 1,
        "--sweep-backups": sweep_backups is not None,
        "--plot": plot is not None,
    }
    if on_spot_machines := simulate_cluster.named_spot_scenarios(request.scenarios):
        fixed = {**sizing, "--manifest": manifest, "--nodes": nodes}
        unsupported |= {option: value is not None for option, value in fixed.items()}
        simulate_cluster.refuse_options(unsupported, "does not apply to spot machines; omit it")
        _run_on_spot_machines(request, on_spot_machines, output)
    elif on_cluster := _cluster_scenarios(request, cluster, sizing):
        simulate_cluster.refuse_options(unsupported, "does not apply to a finite cluster; omit it")
        _run_on_cluster(request, on_cluster, job_spec, output)
    elif sweep_backups is None:
        _compare(request, peers_patience, plot, output)
    elif plot is None:
        _sweep(request, sweep_backups, output)
    else:
        raise BackupSyncError(
            "--plot and --sweep-backups are mutually exclusive: the plot compares straggler detection "
            "rules, not numbers of backup workers"
        )


def _cluster_scenarios(
    request: SimulationRequest, cluster: simulate_cluster.ClusterOptions, sizing: dict[str, float | None]
) -> "list[ClusterScenario]":
    """Return the requested scenarios on a finite cluster. Built-in ones refuse the `sizing` options."""
    if cluster.nodes is not None:
        if request.scenarios:
            raise BackupSyncError(
                f"the scenario {request.scenarios[0]} and --nodes are mutually exclusive: each of them says "
                "which machines are slow; pass only one"
            )
        return [simulate_cluster.own_scenario(cluster, request.sizes, request.step_seconds)]
    scenarios = simulate_cluster.named_scenarios(request.scenarios)
    if scenarios:
        simulate_cluster.refuse_options(
            {option: value is not None for option, value in sizing.items()},
            f"is set by the scenario {scenarios[0].name}; omit it, or describe your own cluster with --nodes",
        )
    return scenarios


def _run_on_cluster(
    request: SimulationRequest, scenarios: "list[ClusterScenario]", spec: JobSpec | None, output: Output
) -> None:
    """Simulate each scenario's jobs, with the settings of any manifest's `spec`, and print the results."""
    from backupsync_client.simulate.job_model import partial_progress
    from backupsync_client.simulate.scenarios import default_iterations
    from backupsync_client.simulate.tables import render_cluster

    window = request.spec.window
    variants = []
    for scenario in scenarios:
        step_seconds = scenario.job.step_seconds
        default_seconds = step_seconds * default_iterations(step_seconds, window.iterations, window.seconds)
        job = scenario.job._replace(hours=request.hours or default_seconds / 3600)
        _check_size(request.jobs, job.iterations, job.pods)
        variants += [scenario._replace(job=variant) for variant in simulate_cluster.job_variants(job, spec)]
    with show_progress("simulating") as on_progress:
        results = [
            scenario.simulate(_seeds(request), partial_progress(on_progress, done, len(variants)))
            for done, scenario in enumerate(variants)
        ]
    print_result(CommandResult(text=render_cluster(results).splitlines(), data=results), output)


def _run_on_spot_machines(
    request: SimulationRequest, scenarios: "list[SpotScenario]", output: Output
) -> None:
    """Simulate the operator running each scenario's jobs on spot machines, and print the results."""
    from backupsync_client.simulate.tables import render_spot

    results = []
    with show_progress("simulating") as on_progress:
        for done, scenario in enumerate(scenarios):
            on_progress(done / len(scenarios))
            job = scenario.job._replace(hours=request.hours or scenario.job.hours)
            _check_size(request.jobs, job.iterations, job.pods)
            results.append(scenario._replace(job=job).simulate(_seeds(request)))
    print_result(CommandResult(text=render_spot(results).splitlines(), data=results), output)


def _compare(request: SimulationRequest, patience: int, plot: Path | None, output: Output) -> None:
    """Simulate the jobs under every straggler rule, and print and `plot` the comparison."""
    from backupsync_client.simulate import (
        FIRST_SEED,
        NEVER,
        ORACLE,
        THIRD_PARTY_RULES,
        backupsync_rule,
        compare,
        other_backupsync_rule,
        render,
    )
    from backupsync_client.simulate.straggler_rules import with_patience

    if plot is not None:
        from backupsync_client.plotting.report import check_format

        check_format(plot)
    named_settings, shape = _resolve(request)
    rules = [
        backupsync_rule(request.spec, shape),
        other_backupsync_rule(request.spec, shape),
        *(with_patience(rule, patience) for rule in THIRD_PARTY_RULES),
        ORACLE,
        NEVER,
    ]
    began = time.monotonic()
    with show_progress("simulating") as on_progress:
        result = compare(named_settings, rules, shape, 0 if request.tuning else FIRST_SEED, on_progress)
    took = time.monotonic() - began
    print_result(CommandResult(text=render(result).splitlines(), data=result), output)
    hours = result.worker_hours
    print_message(
        f"simulated {hours:,.0f} worker-hours of training in {took:.1f} s ({hours / took:,.0f} worker-hours "
        "per second)"
    )
    if plot is not None:
        from backupsync_client.plotting.rule_comparison import plot as draw

        draw(result, plot)
        print_message(str(plot))


def _sweep(request: SimulationRequest, max_backups: int, output: Output) -> None:
    """Simulate each number of backup workers from 0 to `max_backups`, and print the iteration times."""
    from backupsync_client.simulate.backup_sweep import sweep_backups
    from backupsync_client.simulate.job_model import partial_progress
    from backupsync_client.simulate.tables import render_sweep

    named_settings, shape = _resolve(request, whole_windows=False)
    with show_progress("simulating") as on_progress:
        swept = [
            sweep_backups(
                scenario.setting, shape, max_backups, partial_progress(on_progress, done, len(named_settings))
            )
            for done, scenario in enumerate(named_settings)
        ]
    print_result(CommandResult(text=render_sweep(swept).splitlines(), data=swept), output)
    print_message(
        f"simulated {request.jobs} jobs of {shape.iterations:,} iterations for each number of backup workers"
    )


def _read_spec(manifest: Path) -> JobSpec:
    spec = expected_job(read_job(manifest)).spec
    if spec.aggregation.mode is Mode.ASYNC:
        raise BackupSyncError(
            f"{manifest}: spec.aggregation.mode Async cannot be simulated, because it never waits for "
            "workers; use Sync"
        )
    return spec


def _straggler_settings_and_sizes(spec: JobSpec | None) -> tuple[StragglerSpec, int | None, int | None]:
    """Return a manifest's straggler settings, N and b; without one, the default settings and None."""
    if spec is None:
        return StragglerSpec(), None, None
    stragglers = spec.stragglers
    if stragglers.rule is None and spec.is_ddp and why_stop_loses(spec, JobStatus()):
        stragglers = stragglers.model_copy(update={"rule": StragglerRule.THRESHOLD})
    return stragglers, spec.aggregation.workers, spec.aggregation.backup_workers


def _seeds(request: SimulationRequest) -> range:
    from backupsync_client.simulate import FIRST_SEED

    first_seed = 0 if request.tuning else FIRST_SEED
    return range(first_seed, first_seed + request.jobs)


def _check_size(jobs: int, iterations: int, workers: int) -> None:
    if jobs * iterations * workers > MAX_WORKER_ITERATIONS:
        raise BackupSyncError(
            f"the simulation is too large: {jobs} jobs × {iterations} iterations × "
            f"{workers} workers exceed the limit of {MAX_WORKER_ITERATIONS} worker-iterations: lower "
            "--jobs or --hours, or raise --step-seconds"
        )


def _resolve(
    request: SimulationRequest, *, whole_windows: bool = True
) -> "tuple[list[NamedSetting], JobShape]":
    """Return the selected scenarios and their jobs' shape, by default long enough for `whole_windows`."""
    from backupsync_client.simulate import JobShape, scenarios

    seeds = _seeds(request)
    step_seconds = request.step_seconds
    sizes = scenarios.default_sizes(request.scenarios)
    named_settings = []
    if request.trace is not None:
        recorded = scenarios.trace_scenario(request.trace, seeds)
        sizes = recorded.sizes
        named_settings = [recorded.asked]
    elif request.profile is not None:
        named_settings = [scenarios.profile_scenario(request.profile, seeds, step_seconds)]
    if named_settings:
        step_seconds = named_settings[0].setting.step_seconds
    required, backups = (
        given if given is not None else default for given, default in zip(request.sizes, sizes, strict=True)
    )
    window = request.spec.window
    default = scenarios.default_iterations(
        step_seconds, *((window.iterations, window.seconds) if whole_windows else ())
    )
    shape = JobShape(
        required=required,
        backups=backups,
        iterations=default if request.hours is None else round(request.hours * 3600 / step_seconds),
        window_iterations=window.iterations,
        window_seconds=window.seconds,
    )
    _check_size(request.jobs, shape.iterations, shape.workers)
    named_settings = named_settings or scenarios.builtin_scenarios(
        request.scenarios, shape, seeds, step_seconds
    )
    with_lost_scrapes = []
    for scenario in named_settings:
        setting = structs.replace(scenario.setting, lost_scrapes=request.lost_scrapes)
        with_lost_scrapes.append(structs.replace(scenario, setting=setting))
    return with_lost_scrapes, shape
