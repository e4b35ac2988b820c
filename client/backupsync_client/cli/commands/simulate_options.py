"""The options of `backupsync simulate`."""

from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import typer

from backupsync.errors import BackupSyncError
from backupsync_client.cli.options import Output, OutputOption, PlotOption

_cluster_option: Final = partial(typer.Option, rich_help_panel="Your own cluster")
_seconds_option: Final = partial(_cluster_option, min=0, max=36_000, metavar="SECONDS")


class Seeds(StrEnum):
    """Two separate sets of random seeds for simulated jobs: one to tune settings on, one to judge them on."""

    JUDGING = "Judging"
    TUNING = "Tuning"


class SimulationOptions(NamedTuple):
    """What to simulate, and how to show the result."""

    scenarios: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="SCENARIO",
            help="Names of the built-in straggler scenarios to simulate, such as persistent or pauses. "
            "break-even selects those that show when a replacement pays: a slightly slow machine in a small "
            "job that a replacement stops for a minute. cluster selects those in which the operator has a "
            "finite cluster, with shared nodes, a quota or competing pods, and spot those in which it keeps "
            "losing machines. (default: all the others)",
        ),
    ] = None
    manifest: Annotated[
        Path | None,
        typer.Option(
            "--manifest",
            "-f",
            metavar="JOB.yaml",
            help="Take the number of workers and the straggler detection settings (spec.stragglers) from "
            "this manifest. On a finite cluster, also take the kind of job and its limits in spec.runPolicy.",
        ),
    ] = None
    profile: Annotated[
        Path | None,
        typer.Option(
            metavar="PROFILE",
            help="Simulate the worker delays that this YAML file describes, instead of the built-in "
            "scenarios.",
        ),
    ] = None
    trace: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Simulate the workers and step times of a real run, from the file that it wrote with "
            "--trace, instead of the built-in scenarios.",
        ),
    ] = None
    workers: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=10_000,
            metavar="N",
            help="Number of workers, not counting backup workers. Each iteration averages this many "
            "gradients. (default: 8, or 4 in the break-even scenarios and with --nodes)",
        ),
    ] = None
    backup_workers: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=10_000,
            metavar="B",
            help="Number of backup workers: extra workers that let each iteration skip the B slowest. "
            "(default: 2, or 0 in the break-even scenarios and with --nodes)",
        ),
    ] = None
    hours: Annotated[
        float | None,
        typer.Option(
            min=0.1,
            metavar="HOURS",
            help="Length of each simulated job, as the hours that it would take without stragglers. "
            "(default: 4, or less if steps are short)",
        ),
    ] = None
    jobs: Annotated[
        int, typer.Option(min=1, max=1000, metavar="COUNT", help="Number of jobs to simulate per scenario.")
    ] = 4
    step_seconds: Annotated[
        float | None,
        typer.Option(
            min=0.001,
            max=3600,
            metavar="SECONDS",
            help="Seconds that a healthy worker needs for one training step, unless --profile or --trace "
            "sets them. (default: 2)",
        ),
    ] = None
    seeds: Annotated[
        Seeds,
        typer.Option(
            metavar="Judging|Tuning",
            help="Which of two fixed sets of random seeds to use. Try out settings with Tuning, then check "
            "them on the separate Judging seeds.",
        ),
    ] = Seeds.JUDGING
    lost_scrapes: Annotated[
        float,
        typer.Option(
            min=0,
            max=0.99,
            metavar="FRACTION",
            help="Simulate failed metrics scrapes: hide this fraction of the measurements from straggler "
            "detection.",
        ),
    ] = 0.0
    peers_patience: Annotated[
        int,
        typer.Option(
            min=1,
            max=1000,
            metavar="K",
            help="Make the baseline rules (the straggler detectors of other systems) replace a worker only "
            "after it was slow in K measurements in a row.",
        ),
    ] = 1
    sweep_backups: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=1000,
            metavar="B",
            help="Simulate each number of backup workers from 0 to B and compare the iteration times.",
        ),
    ] = None
    plot: PlotOption = None
    output: OutputOption = Output.TEXT


class ClusterOptions(NamedTuple):
    """The options of `backupsync simulate` that describe a custom cluster. Each is None if not given."""

    nodes: Annotated[
        str | None,
        _cluster_option(
            metavar="SLOWDOWNS",
            help="Simulate the operator on a cluster with these nodes, instead of the built-in scenarios. "
            "1.4,5x1 is a node that is 1.4 times slower and five healthy ones. Pods fill them in this order.",
        ),
    ] = None
    slots: Annotated[
        int | None,
        _cluster_option(min=1, metavar="PODS", help="Number of workers that fit on each node. (default: 1)"),
    ] = None
    quota: Annotated[
        int | None,
        _cluster_option(
            min=1,
            metavar="WORKERS",
            help="Number of workers that a ResourceQuota allows. (default: no quota)",
        ),
    ] = None
    competing_pods: Annotated[
        int | None,
        _cluster_option(
            min=0,
            max=1000,
            metavar="PODS",
            help="Number of pods that other namespaces create when training begins. Each waits for a free "
            "slot, and keeps it for two hours. (default: 0)",
        ),
    ] = None
    add_node_seconds: Annotated[
        float | None,
        _seconds_option(
            help="Time in which an autoscaler adds a healthy node for a pending pod. (default: no autoscaler)"
        ),
    ] = None
    pull_seconds: Annotated[
        float | None, _seconds_option(help="Time to pull the workers' image, once on each node. (default: 0)")
    ] = None
    start_seconds: Annotated[
        float | None,
        _seconds_option(help="Time from the start of a worker's process until it trains. (default: 50)"),
    ] = None

    def check(self) -> None:
        """Raise BackupSyncError if an option that describes the cluster is given without `--nodes`."""
        for field, value in self._asdict().items():
            option = f"--{field.replace('_', '-')}"
            if value is not None and self.nodes is None:
                raise BackupSyncError(
                    f"{option} {value:g} describes your cluster; also list its nodes, as in --nodes 1.4,5x1"
                )
