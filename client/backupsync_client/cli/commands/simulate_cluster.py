"""The options of `backupsync simulate` that describe a finite cluster, and the scenarios that they select."""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple, TypeVar

import typer

from backupsync.errors import BackupSyncError
from backupsync.runtime.formatting import format_count
from backupsync.spec import JobSpec

if TYPE_CHECKING:
    from backupsync_client.simulate.cluster.job import Job
    from backupsync_client.simulate.cluster.scenarios import ClusterScenario
    from backupsync_client.simulate.cluster.spot_scenarios import SpotScenario

# Modules that need numpy are imported late, to keep the other commands fast.
# ruff: noqa: PLC0415

_Scenario = TypeVar("_Scenario", "ClusterScenario", "SpotScenario")

MAX_SLOWDOWN: Final = 20
"""At the highest `--step-seconds`, a slower node could not be told from a job without progress."""
_NODES: Final = re.compile(r"(?:(?P<count>[1-9]\d{0,3})x)?(?P<slowdown>\d+(?:\.\d+)?)")
_option: Final = partial(typer.Option, rich_help_panel="Your own cluster")
_seconds_option: Final = partial(_option, min=0, max=36_000, metavar="SECONDS")

Nodes = Annotated[
    str | None,
    _option(
        metavar="SLOWDOWNS",
        help="Simulate the operator on a cluster with these nodes, instead of the built-in scenarios. "
        "1.4,5x1 is a node that is 1.4 times slower and five healthy ones. Pods fill them in this order.",
    ),
]
Slots = Annotated[
    int | None, _option(min=1, metavar="PODS", help="Number of workers that fit on each node. (default: 1)")
]
Quota = Annotated[
    int | None,
    _option(
        min=1, metavar="WORKERS", help="Number of workers that a ResourceQuota allows. (default: no quota)"
    ),
]
CompetingPods = Annotated[
    int | None,
    _option(
        min=0,
        max=1000,
        metavar="PODS",
        help="Number of pods that other namespaces create when training begins. Each waits for a free slot, "
        "and keeps it for two hours. (default: 0)",
    ),
]
AddNodeSeconds = Annotated[
    float | None,
    _seconds_option(
        help="Time in which an autoscaler adds a healthy node for a pending pod. (default: no autoscaler)"
    ),
]
PullSeconds = Annotated[
    float | None, _seconds_option(help="Time to pull the workers' image, once on each node. (default: 0)")
]
StartSeconds = Annotated[
    float | None,
    _seconds_option(help="Time from the start of a worker's process until it trains. (default: 50)"),
]


class ClusterOptions(NamedTuple):
    """The options of `backupsync simulate` that describe a custom cluster. Each is None if not given."""

    nodes: str | None
    slots: int | None
    quota: int | None
    competing_pods: int | None
    add_node_seconds: float | None
    pull_seconds: float | None
    start_seconds: float | None

    def check(self) -> None:
        """Raise BackupSyncError if an option that describes the cluster is given without `--nodes`."""
        for field, value in self._asdict().items():
            option = f"--{field.replace('_', '-')}"
            if value is not None and self.nodes is None:
                raise BackupSyncError(
                    f"{option} {value:g} describes your cluster; also list its nodes, as in --nodes 1.4,5x1"
                )


def refuse_options(is_given: Mapping[str, bool], why: str) -> None:
    """Raise BackupSyncError with the first option that `is_given`, followed by `why`."""
    for option, given in is_given.items():
        if given:
            raise BackupSyncError(f"{option} {why}")


def named_scenarios(names: Sequence[str]) -> "list[ClusterScenario]":
    """Return the scenarios on a finite cluster. Raises BackupSyncError if `names` has others too."""
    from backupsync_client.simulate.cluster.scenarios import BY_NAME

    return _named(names, BY_NAME, "on a finite cluster")


def named_spot_scenarios(names: Sequence[str]) -> "list[SpotScenario]":
    """Return the scenarios on spot machines. Raises BackupSyncError if `names` has others too."""
    from backupsync_client.simulate.cluster.spot_scenarios import SPOT_BY_NAME

    return _named(names, SPOT_BY_NAME, "on spot machines")


def _named(names: Sequence[str], by_name: Mapping[str, Sequence[_Scenario]], where: str) -> list[_Scenario]:
    scenarios = [scenario for name in names for scenario in by_name.get(name, ())]
    others = [name for name in names if name not in by_name]
    if scenarios and others:
        raise BackupSyncError(
            f"{others[0]} is not a scenario {where}, unlike {scenarios[0].name}; simulate it "
            f"separately, or choose from {', '.join(by_name)}"
        )
    return scenarios


def own_scenario(
    options: ClusterOptions, sizes: tuple[int | None, int | None], step_seconds: float
) -> "ClusterScenario":
    """Build the scenario of `--nodes`. Raises BackupSyncError if the (N, b) in `sizes` does not fit."""
    from backupsync_client.simulate.cluster.job import Job
    from backupsync_client.simulate.cluster.scenarios import ClusterScenario, steady_nodes
    from backupsync_client.simulate.cluster.scheduler import Cluster, CompetingPod

    workers, backups = sizes
    job = Job(workers=workers or Job().workers, backups=backups or 0, step_seconds=step_seconds)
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


def job_variants(job: "Job", spec: JobSpec | None) -> "list[Job]":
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
