"""Runs the simulation that the options of `backupsync simulate` select, and prints its results."""

import re
import time
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, TypeVar

from msgspec import structs

from backupsync.errors import BackupSyncError
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.planner.lifecycle.roles.ddp.workers import why_stop_loses
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.runtime.formatting import format_count
from backupsync.spec import JobSpec, Mode
from backupsync.spec.stragglers import StragglerRule, StragglerSpec
from backupsync_client.cli.backend import CommandResult
from backupsync_client.cli.commands.simulate_options import ClusterOptions, Seeds, SimulationOptions
from backupsync_client.cli.output import print_message, print_result, show_progress
from backupsync_client.cli.validation import read_job
from backupsync_client.simulate import scenarios, tables
from backupsync_client.simulate.backup_sweep import sweep_backups
from backupsync_client.simulate.cluster.job import Job
from backupsync_client.simulate.cluster.scenarios import BY_NAME, ClusterScenario, steady_nodes
from backupsync_client.simulate.cluster.scheduler import Cluster, CompetingPod
from backupsync_client.simulate.cluster.spot_scenarios import SPOT_BY_NAME, SpotScenario
from backupsync_client.simulate.comparison import FIRST_SEED, Setting, compare
from backupsync_client.simulate.job_model import JobShape, partial_progress
from backupsync_client.simulate.straggler_rules import (
    NEVER,
    ORACLE,
    THIRD_PARTY_RULES,
    backupsync_rule,
    other_backupsync_rule,
    with_patience,
)

_Scenario = TypeVar("_Scenario", ClusterScenario, SpotScenario)
MAX_WORKER_ITERATIONS: Final = 20_000_000
"""The most jobs × iterations × workers per rule and scenario. A larger request is probably a typo."""
DEFAULT_STEP_SECONDS: Final = 2.0
_ASSUMES_SHUFFLING: Final = (
    "note: this assumes that the script's sampler shuffles across the ranks; otherwise no rank skips, so "
    "simulate it with all machines as --workers, and --backup-workers 0"
)
MAX_SLOWDOWN: Final = 20
"""At the highest `--step-seconds`, a slower node could not be told from a job without progress."""
_NODES: Final = re.compile(r"(?:(?P<count>[1-9]\d{0,3})x)?(?P<slowdown>\d+(?:\.\d+)?)")


class _Request(NamedTuple):
    options: SimulationOptions
    spec: JobSpec | None
    stragglers: StragglerSpec
    workers: int | None
    backups: int | None

    @property
    def step_seconds(self) -> float:
        return self.options.step_seconds or DEFAULT_STEP_SECONDS

    @property
    def seeds(self) -> range:
        first_seed = 0 if self.options.seeds is Seeds.TUNING else FIRST_SEED
        return range(first_seed, first_seed + self.options.jobs)


def run(options: SimulationOptions, cluster: ClusterOptions) -> None:
    """Simulate and print the results. Raises BackupSyncError for options that do not fit together."""
    request = _read_request(options)
    sizing = {
        "--workers": options.workers,
        "--backup-workers": options.backup_workers,
        "--step-seconds": options.step_seconds,
    }
    unsupported = {
        "--profile": options.profile,
        "--trace": options.trace,
        "--lost-scrapes": options.lost_scrapes if options.lost_scrapes > 0 else None,
        "--peers-patience": options.peers_patience if options.peers_patience > 1 else None,
        "--sweep-backups": options.sweep_backups,
        "--plot": options.plot,
    }
    if on_spot_machines := _named(options.scenarios or [], SPOT_BY_NAME, "on spot machines"):
        fixed = {**sizing, "--manifest": options.manifest, "--nodes": cluster.nodes}
        _refuse({**unsupported, **fixed}, "does not apply to spot machines; omit it")
        _run_on_spot_machines(request, on_spot_machines)
    elif on_cluster := _cluster_scenarios(request, cluster, sizing):
        _refuse(unsupported, "does not apply to a finite cluster; omit it")
        _run_on_cluster(request, on_cluster)
    elif options.sweep_backups is None:
        _compare(request)
    elif options.plot is None:
        _sweep(request, options.sweep_backups)
    else:
        raise BackupSyncError(
            "--plot and --sweep-backups are mutually exclusive: the plot compares straggler detection "
            "rules, not numbers of backup workers"
        )


def _read_request(options: SimulationOptions) -> _Request:
    if options.manifest is None:
        return _Request(options, None, StragglerSpec(), options.workers, options.backup_workers)
    spec = expected_job(read_job(options.manifest)).spec
    if spec.aggregation.mode is Mode.ASYNC:
        raise BackupSyncError(
            f"{options.manifest}: spec.aggregation.mode Async cannot be simulated, because it never waits "
            "for workers; use Sync"
        )
    stragglers = spec.stragglers
    if stragglers.rule is None and spec.is_ddp and why_stop_loses(spec, JobStatus()):
        stragglers = stragglers.model_copy(update={"rule": StragglerRule.THRESHOLD})
    backups = spec.aggregation.backup_workers if options.backup_workers is None else options.backup_workers
    if spec.is_ddp and backups and not spec.trusts_data:
        print_message(_ASSUMES_SHUFFLING)
    return _Request(options, spec, stragglers, options.workers or spec.aggregation.workers, backups)


def _refuse(values: Mapping[str, object], why: str) -> None:
    for option, value in values.items():
        if value is not None:
            raise BackupSyncError(f"{option} {why}")


def _named(names: Sequence[str], by_name: Mapping[str, Sequence[_Scenario]], where: str) -> list[_Scenario]:
    """Return the scenarios of one kind. Raises BackupSyncError if `names` has others too."""
    named = [scenario for name in names for scenario in by_name.get(name, ())]
    others = [name for name in names if name not in by_name]
    if named and others:
        raise BackupSyncError(
            f"{others[0]} is not a scenario {where}, unlike {named[0].name}; simulate it "
            f"separately, or choose from {', '.join(by_name)}"
        )
    return named


def _cluster_scenarios(
    request: _Request, cluster: ClusterOptions, sizing: Mapping[str, object]
) -> list[ClusterScenario]:
    """Return the requested scenarios on a finite cluster. Built-in ones refuse the `sizing` options."""
    names = request.options.scenarios or []
    if cluster.nodes is not None:
        if names:
            raise BackupSyncError(
                f"the scenario {names[0]} and --nodes are mutually exclusive: each of them says which "
                "machines are slow; pass only one"
            )
        return [_own_scenario(cluster, request)]
    named = _named(names, BY_NAME, "on a finite cluster")
    if named:
        remedy = "omit it, or describe your own cluster with --nodes"
        _refuse(sizing, f"is set by the scenario {named[0].name}; {remedy}")
    return named


def _own_scenario(options: ClusterOptions, request: _Request) -> ClusterScenario:
    step_seconds = request.step_seconds
    job = Job(
        workers=request.workers or Job().workers, backups=request.backups or 0, step_seconds=step_seconds
    )
    if options.start_seconds is not None:
        job = job._replace(start_seconds=options.start_seconds)
    cluster = Cluster(
        nodes=steady_nodes(*_slowdowns(options.nodes or "")),
        slots=options.slots or 1,
        quota=options.quota,
        competing_pods=(CompetingPod(),) * (options.competing_pods or 0),
        add_node_seconds=options.add_node_seconds,
        pull_seconds=options.pull_seconds or 0.0,
    )
    size = f"{format_count(job.workers, 'worker')} and {format_count(job.backups, 'backup worker')}"
    room = f"{format_count(len(cluster.nodes), 'node')} with {format_count(cluster.slots, 'slot')} each"
    if len(cluster.nodes) * cluster.slots < job.pods:
        raise BackupSyncError(
            f"--nodes {options.nodes} gives {room}, too few for {size}; list a slowdown for each node, as in "
            "1.4,5x1, or raise --slots"
        )
    if cluster.quota is not None and cluster.quota < job.pods:
        raise BackupSyncError(f"--quota {cluster.quota} is too low for {size}; pass at least {job.pods}")
    if cluster.quota is not None:
        room += f", under a quota of {format_count(cluster.quota, 'worker')}"
    return ClusterScenario("your-cluster", f"{size} on {room}; steps take {step_seconds:g} s", cluster, job)


def _slowdowns(nodes: str) -> list[float]:
    slowdowns = []
    for entry in nodes.split(","):
        match = _NODES.fullmatch(entry.strip())
        if match is None or not 1 <= float(match["slowdown"]) <= MAX_SLOWDOWN:
            raise BackupSyncError(
                f"--nodes has the invalid entry {entry!r}; each must be a slowdown from 1 to {MAX_SLOWDOWN}, "
                "optionally after a number of nodes, as in 1.4,5x1"
            )
        slowdowns += [float(match["slowdown"])] * int(match["count"] or 1)
    return slowdowns


def _job_variants(job: Job, spec: JobSpec | None) -> list[Job]:
    """Return `job` with a manifest's settings, or without one both as it is and in DDP mode."""
    if spec is None:
        return [job, job._replace(is_ddp=True)]
    with_settings = job._replace(
        is_ddp=spec.is_ddp,
        resumes=bool(spec.program.resumes),
        saves_on_sigterm=bool(spec.program.saves_on_sigterm),
        stragglers=spec.stragglers,
        run_policy=spec.run_policy,
    )
    return [with_settings]


def _run_on_cluster(request: _Request, selected: list[ClusterScenario]) -> None:
    options = request.options
    window = request.stragglers.window
    variants = []
    for scenario in selected:
        step_seconds = scenario.job.step_seconds
        iterations = scenarios.default_iterations(step_seconds, window.iterations, window.seconds)
        job = scenario.job._replace(hours=options.hours or step_seconds * iterations / 3600)
        _check_size(options.jobs, job.iterations, job.pods)
        variants += [scenario._replace(job=variant) for variant in _job_variants(job, request.spec)]
    with show_progress("simulating") as on_progress:
        results = [
            scenario.simulate(request.seeds, partial_progress(on_progress, done, len(variants)))
            for done, scenario in enumerate(variants)
        ]
    print_result(CommandResult(text=tables.render_cluster(results), data=results), options.output)


def _run_on_spot_machines(request: _Request, selected: list[SpotScenario]) -> None:
    options = request.options
    results = []
    with show_progress("simulating") as on_progress:
        for done, scenario in enumerate(selected):
            on_progress(done / len(selected))
            job = scenario.job._replace(hours=options.hours or scenario.job.hours)
            _check_size(options.jobs, job.iterations, job.pods)
            results.append(scenario._replace(job=job).simulate(request.seeds))
    print_result(CommandResult(text=tables.render_spot(results), data=results), options.output)


def _compare(request: _Request) -> None:
    options = request.options
    if options.plot is not None:
        # Imported late, because matplotlib takes a second to load.
        from backupsync_client.plotting import report, rule_comparison  # noqa: PLC0415

        report.check_format(options.plot)
    settings, shape = _resolve(request)
    rules = [
        backupsync_rule(request.stragglers, shape),
        other_backupsync_rule(request.stragglers, shape),
        *(with_patience(rule, options.peers_patience) for rule in THIRD_PARTY_RULES),
        ORACLE,
        NEVER,
    ]
    began = time.monotonic()
    with show_progress("simulating") as on_progress:
        result = compare(settings, rules, shape, request.seeds.start, on_progress)
    took = time.monotonic() - began
    print_result(CommandResult(text=list(tables.render(result)), data=result), options.output)
    hours = result.worker_hours
    print_message(
        f"simulated {hours:,.0f} worker-hours of training in {took:.1f} s ({hours / took:,.0f} worker-hours "
        "per second)"
    )
    if options.plot is not None:
        rule_comparison.plot(result, options.plot)
        print_message(str(options.plot))


def _sweep(request: _Request, max_backups: int) -> None:
    options = request.options
    settings, shape = _resolve(request, whole_windows=False)
    with show_progress("simulating") as on_progress:
        swept = [
            sweep_backups(setting, shape, max_backups, partial_progress(on_progress, done, len(settings)))
            for done, setting in enumerate(settings)
        ]
    print_result(CommandResult(text=tables.render_sweep(swept), data=swept), options.output)
    print_message(
        f"simulated {options.jobs} jobs of {shape.iterations:,} iterations for each number of backup workers"
    )


def _check_size(jobs: int, iterations: int, workers: int) -> None:
    if jobs * iterations * workers > MAX_WORKER_ITERATIONS:
        raise BackupSyncError(
            f"the simulation is too large: {jobs} jobs × {iterations} iterations × "
            f"{workers} workers exceed the limit of {MAX_WORKER_ITERATIONS} worker-iterations: lower "
            "--jobs or --hours, or raise --step-seconds"
        )


def _resolve(request: _Request, *, whole_windows: bool = True) -> tuple[list[Setting], JobShape]:
    """Return the selected scenarios and their jobs' shape, by default long enough for `whole_windows`."""
    options = request.options
    names = options.scenarios or []
    workers, backups = scenarios.default_sizes(names)
    setting = None
    if options.trace is not None:
        setting, (workers, backups) = scenarios.trace_scenario(options.trace, request.seeds)
    elif options.profile is not None:
        setting = scenarios.profile_scenario(options.profile, request.seeds, request.step_seconds)
    step_seconds = request.step_seconds if setting is None else setting.step_seconds
    window = request.stragglers.window
    default = scenarios.default_iterations(
        step_seconds, *((window.iterations, window.seconds) if whole_windows else ())
    )
    shape = JobShape(
        required=request.workers or workers,
        backups=backups if request.backups is None else request.backups,
        iterations=default if options.hours is None else round(options.hours * 3600 / step_seconds),
        window_iterations=window.iterations,
        window_seconds=window.seconds,
    )
    _check_size(options.jobs, shape.iterations, shape.workers)
    settings = (
        [setting] if setting else scenarios.builtin_scenarios(names, shape, request.seeds, step_seconds)
    )
    return [structs.replace(setting, lost_scrapes=options.lost_scrapes) for setting in settings], shape
