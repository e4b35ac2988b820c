"""`backupsync plan`: analyzes a run, and recommends settings for it.

`plan_advice.py` predicts the alternatives, and chooses among them. `plan_output.py` explains the choice, and
ends with the options from `plan_settings.py`. They need numpy, so they are imported late.
"""

import math
import tempfile
from pathlib import Path
from typing import Annotated, Final

import typer

from backupsync.analysis.gradient_noise import MAX_NOISE_SCALE
from backupsync.errors import BackupSyncError
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.report.advisor_inputs import TraceStats, read_trace_stats, require_synchronous
from backupsync.spec.overrides import Overrides
from backupsync.trace import read_trace
from backupsync_client.cli.backend_selection import Backend, with_local_default
from backupsync_client.cli.job_source import JobSource
from backupsync_client.cli.options import Output, OutputOption, PlotOption, SetOption, parse_overrides
from backupsync_client.cli.output import print_json, print_message
from backupsync_client.cli.validation import raise_problems, read_job
from backupsync_client.local.job_setup import RunOptions
from backupsync_client.local.trial_run import TRIAL_UPDATES, run_trial
from backupsync_client.local.validation import require_training_packages, torch_problems_in_fork
from backupsync_client.local.virtual_time import virtual_profile

# ruff: noqa: PLC0415

_SLOWEST_LINK: Final = 0.0001
"""The lowest network speed that `backupsync plan --link` accepts, in Gbit/s."""

_Job = Annotated[
    str | None,
    typer.Argument(
        metavar="JOB",
        help="Name of a job to analyze, or path to a manifest, which is then run briefly on this "
        "machine to measure it.",
    ),
]
_Trace = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="Analyze the file that a run wrote with --trace, instead of a job."),
]
_Virtual = Annotated[
    Path | None,
    typer.Option(
        metavar="PROFILE",
        help="If JOB is a manifest, measure it with simulated workers whose step times come from this "
        "YAML file.",
    ),
]
_Machines = Annotated[
    int | None,
    typer.Option(
        min=2,
        max=10_000,
        metavar="COUNT",
        help="Total number of workers to plan for, including backup workers. (default: as many as the "
        "analyzed job has)",
    ),
]
_NoiseScale = Annotated[
    float | None,
    typer.Option(
        min=0,
        metavar="SCALE",
        help="Gradient noise scale: the number of mini-batches per update beyond which averaging more "
        "helps little. (default: measured)",
    ),
]
_Exchange = Annotated[
    float | None,
    typer.Option(
        min=0,
        metavar="SECONDS",
        help="Seconds per iteration that you expect to spend on sending gradients and weights. "
        "(default: measured)",
    ),
]
_Link = Annotated[
    float | None,
    typer.Option(metavar="GBITS", help="Speed of each machine's network link in Gbit/s. (default: measured)"),
]
_DedicatedShards = Annotated[
    bool,
    typer.Option(
        "--dedicated-shards",
        help="Assume that the parameter server's shards run on their own machines, without workers.",
    ),
]


@with_local_default
def plan(
    jobs: Backend,
    job: _Job = None,
    trace: _Trace = None,
    virtual: _Virtual = None,
    settings: SetOption = None,
    machines: _Machines = None,
    noise_scale: _NoiseScale = None,
    plot: PlotOption = None,
    output: OutputOption = Output.TEXT,
    exchange: _Exchange = None,
    link: _Link = None,
    dedicated_shards: _DedicatedShards = False,
) -> None:
    """Recommend the number of workers, backup workers and shards, and a learning rate.

    Waiting for more gradients makes each iteration slower but its update less noisy. This command finds the
    best trade-off from the step times and gradient noise of a run, and compares it with smaller batches for
    the slower workers. If communication is slow, it recommends splitting the parameter server into shards,
    and then local steps (several optimizer steps per synchronization). The job is looked up on this machine
    by default.
    """
    if (job is None) == (trace is None):
        raise BackupSyncError(
            "specify what to analyze: pass exactly one of a job name, a manifest file or --trace FILE"
        )
    _check_numbers(noise_scale, exchange, link)
    if virtual is not None and link is not None:
        raise BackupSyncError(
            f"--link {link:g}: needs the measured compute time of a real run, so it cannot be combined with "
            "--virtual; pass only one of them"
        )
    run = _analyze(jobs, job, trace, virtual, settings)
    from backupsync_client.cli.commands.plan_advice import Network, Plan, advise_job
    from backupsync_client.cli.commands.plan_output import print_plan

    network = Network(machines or len(run.stats.times), link, exchange, dedicated_shards)
    if network.machines < 2:
        raise BackupSyncError(
            "a single worker cannot be split into workers and backup workers; pass --machines with the "
            "number to plan for"
        )
    noise = run.noise_scale if noise_scale is None else min(noise_scale, MAX_NOISE_SCALE)
    chosen = Plan(advise_job(run, network, float(network.machines) if noise is None else noise), run)
    if noise is None:
        print_message(
            "the gradient noise scale (how many gradients are worth averaging) is unknown, so "
            f"{network.machines} is assumed; set it with --noise-scale, or measure it in a run with at "
            "least two gradients per update"
        )
    if plot is not None:
        from backupsync_client.plotting import backup_advice

        backup_advice.plot(chosen.advice, plot, chosen.recommended)
    if output is Output.JSON:
        print_json(chosen.advice)
    else:
        print_plan(chosen, network)


def _check_numbers(noise_scale: float | None, exchange: float | None, link: float | None) -> None:
    for option, value in {"--noise-scale": noise_scale, "--exchange": exchange, "--link": link}.items():
        if value is not None and not math.isfinite(value):
            raise BackupSyncError(f"{option} {value}: must be a finite number")
    if link is not None and link < _SLOWEST_LINK:
        raise BackupSyncError(f"--link {link:g}: must be at least {_SLOWEST_LINK:g}; pass Gbit/s, such as 10")
    if link is not None and exchange is not None:
        raise BackupSyncError("--link and --exchange both set the communication time; pass only one of them")


def _analyze(
    jobs: Backend, job: str | None, trace: Path | None, virtual: Path | None, settings: list[str] | None
) -> TraceStats:
    if job is not None and any(mark in job for mark in "./"):  # job names contain neither character
        return _measure_trial(Path(job), parse_overrides(settings, None), virtual)
    if virtual is not None or settings:
        raise BackupSyncError(
            f"{job or trace}: is an existing run, but --virtual and --set apply only to a manifest"
        )
    if trace is not None:
        return read_trace_stats(read_trace(trace), str(trace))
    return jobs.trace_stats(str(job))


def _measure_trial(manifest: Path, changes: Overrides, virtual: Path | None) -> TraceStats:
    source = JobSource(manifest, [], changes)
    job = read_job(source.manifest, changes, source.text())
    require_synchronous(job, str(manifest))
    profile = None if virtual is None else virtual_profile(virtual, job.spec)
    require_training_packages()
    raise_problems(manifest, torch_problems_in_fork(job))
    where = (
        "on this machine, where the workers share the CPUs"
        if virtual is None
        else "on a simulated clock (virtual time)"
    )
    print_message(f"{manifest}: measuring the job by running up to {TRIAL_UPDATES} trial updates {where}")
    with tempfile.TemporaryDirectory(prefix="backupsync-plan-") as scratch:
        lines = run_trial(
            job, manifest, Path(scratch), RunOptions(injection=profile, virtual=virtual is not None)
        )
        return read_trace_stats(lines, str(manifest), expected_job(job))
