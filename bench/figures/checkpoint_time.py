"""Benchmark `checkpoint-time`: what the template's checkpoints cost a large model on a cloud's disk.

A checkpoint's cost is the time by which the iterations during its write exceed as many ordinary ones. As with
a ReadWriteOnce volume, the shards send their state through the aggregator. DDP with `async_save` is measured
in the same way. The costs are then scaled to a larger model, and simulated on spot machines.
"""

import json
import os
import statistics
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from baselines import async_save_baseline
from harness import network_namespaces as network
from harness.interleaving import Timing, endless, traced_timings
from harness.measurement import Config, Row, row, write
from harness.pattern_sides import POLL_SECONDS, TEMPLATE, TEMPLATE_FILE, template_job, template_side
from harness.side_processes import Call
from msgspec.structs import replace
from programs.paced_model import Paced

from backupsync.protocol.launch_config import AggregatorLaunch
from backupsync_client.simulate.cluster.spot_scenarios import SPOT_BY_NAME
from figures.link_model import GIGABITS
from figures.pattern_times import TRIALS
from figures.shard_links import MTU

MACHINES: Final = 3
PARAMETERS: Final = 124_000_000
DISK_BYTES_PER_SECOND: Final = 125_000_000
"""The default of a gp3 volume."""
WARM_UP_ITERATIONS: Final = 4
LARGE_PARAMETERS: Final = 1_000_000_000
SPOT_JOBS: Final = 20
CHECKPOINTS: Final = "checkpoints"
DDP_LOG: Final = "iterations.jsonl"
DISK_CONTROLLER: Final = Path("/sys/fs/cgroup/blkio")


class Pace(NamedTuple):
    """How fast the measured jobs train."""

    step_seconds: float
    every_iterations: int
    """A write must end within fewer of them, so that the others show the ordinary time."""


PACES: Final = (Pace(0.5, 16), Pace(5.0, 6))
"""With the short steps, the exchange alone keeps a small host busy, so a write takes its CPU time from
training. The long ones leave it idle time, as separate machines have."""


def _disk_of(directory: Path) -> str:
    """Return MAJOR:MINOR of the disk that holds a directory. Raises RuntimeError if it is on none."""
    number = directory.stat().st_dev
    device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
    if not device.exists():
        raise RuntimeError(f"{directory} is not on a block device; set TMPDIR to a folder that is")
    disk = device.parent if (device / "partition").exists() else device
    return (disk / "dev").read_text().strip()


@contextmanager
def _slow_disk(directory: Path) -> Iterator[Path]:
    """Yield a cgroup whose processes write slowly to this directory. They must end within the block."""
    group = DISK_CONTROLLER / f"backupsync-bench-{os.getpid()}"
    group.mkdir()
    try:
        (group / "blkio.throttle.write_bps_device").write_text(
            f"{_disk_of(directory)} {DISK_BYTES_PER_SECOND}"
        )
        yield group
    finally:
        group.rmdir()


class CheckpointCost(NamedTuple):
    """What one checkpoint took."""

    lost_seconds: float
    """The training time that it cost."""
    write_seconds: float


def checkpoint_costs(
    timings: Sequence[Timing], written_at: Sequence[float], every: int
) -> list[CheckpointCost]:
    """Compare the iterations during each write, and the one after it, with the mean of all the others.

    `written_at` has the Unix time at which each checkpoint was complete. Raises RuntimeError if one took so
    long that the next had to wait.
    """
    affected = []
    for number, complete_at in enumerate(written_at, start=1):
        period = timings[number * every : (number + 1) * every]
        during = [timing for timing in period if timing.end - timing.seconds <= complete_at]
        if len(during) == len(period):
            raise RuntimeError(f"a checkpoint took more than {every} iterations; raise that in PACES")
        affected.append(period[: len(during) + 1])
    others = (timing for timing in timings[WARM_UP_ITERATIONS:] if not any(timing in one for one in affected))
    ordinary_seconds = statistics.fmean(timing.seconds for timing in others)
    return [
        CheckpointCost(
            lost_seconds=sum(timing.seconds - ordinary_seconds for timing in iterations),
            write_seconds=complete_at - (iterations[0].end - iterations[0].seconds),
        )
        for iterations, complete_at in zip(affected, written_at, strict=True)
    ]


def spot_share(cost: CheckpointCost, interval_seconds: float) -> float:
    """Simulate the share of paid spot time that trains, with this cost scaled to the large model."""
    scale = LARGE_PARAMETERS / PARAMETERS
    _, redistributing = SPOT_BY_NAME["spot-p3"]
    job = redistributing.job._replace(
        checkpoint_seconds=interval_seconds,
        save_seconds=scale * cost.write_seconds,
        background_save_seconds=scale * max(0.0, cost.lost_seconds),
    )
    return redistributing._replace(job=job).simulate(range(SPOT_JOBS)).trained_share


def _our_calls(directory: Path, pace: Pace) -> list[Call]:
    arguments = {"parameters": PARAMETERS, "seconds": pace.step_seconds}
    program = {"entrypoint": "programs.paced_model:Paced", "args": arguments}
    aggregation = {"mode": "BackupSync", **(template_side(TEMPLATE_FILE, MACHINES).aggregation or {})}
    job = endless(program, aggregation, optimizer={"name": "AdamW", "lr": 0.001})
    job["spec"]["checkpoint"] = {"everyIterations": pace.every_iterations, "keep": TRIALS + 1}
    *placed, (home, aggregator) = network.place_job(job, aggregator_machine=0)
    assert isinstance(aggregator, AggregatorLaunch)
    placed.append((home, replace(aggregator, checkpoint_directory=str(directory / CHECKPOINTS))))
    return [network.on_machine(machine, network.run_launch, (launch,)) for machine, launch in placed]


def _our_timings(directory: Path) -> list[Timing]:
    return traced_timings(TEMPLATE, directory / network.TRACE)


def _ddp_calls(directory: Path, pace: Pace) -> list[Call]:
    endpoint = f"tcp://{network.address(0)}:{network.PORT}"
    shared = (MACHINES, endpoint, Paced(PARAMETERS, pace.step_seconds), pace.every_iterations)
    files = (directory / CHECKPOINTS, directory / DDP_LOG)
    return [
        network.on_machine(rank, async_save_baseline.train, (rank, *shared, *files))
        for rank in range(MACHINES)
    ]


def _ddp_timings(directory: Path) -> list[Timing]:
    log = directory / DDP_LOG
    *complete_lines, _ = log.read_text(encoding="utf-8").split("\n") if log.exists() else [""]
    return [Timing("async_save", *json.loads(line)) for line in complete_lines]


def _measure_side(
    config: Config,
    pace: Pace,
    calls: Callable[[Path, Pace], list[Call]],
    timings: Callable[[Path], list[Timing]],
) -> tuple[list[CheckpointCost], list[float]]:
    """Return the cost of each checkpoint, and the seconds of each iteration."""
    count = min(TRIALS, config.repeats)
    every = pace.every_iterations
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="backupsync-bench-")))
        group = stack.enter_context(_slow_disk(directory))
        stack.enter_context(network.machines(MACHINES, GIGABITS, MTU, config.congestion))
        side = stack.enter_context(network.machine_group(calls(directory, pace), timings)(directory))
        for pid in side.pids:
            (group / "cgroup.procs").write_text(str(pid))
        for periods in range(1, count + 2):
            side.wait(periods * every, side.timings, POLL_SECONDS)
        measured = side.timings()[: (count + 1) * every]
        completed_at = sorted(
            folder.stat().st_mtime for folder in directory.glob(f"{CHECKPOINTS}/checkpoint-*")
        )
    written_at = [at for at in completed_at if at > measured[0].end][:count]  # without checkpoint 0
    return checkpoint_costs(measured, written_at, every), [timing.seconds for timing in measured]


def measure_pace(config: Config, pace: Pace) -> tuple[list[Row], dict[str, list[float]]]:
    """Time a few checkpoints of each side; return the rows, and the seconds of each side's iterations."""
    ours, our_seconds = _measure_side(config, pace, _our_calls, _our_timings)
    theirs, their_seconds = _measure_side(config, pace, _ddp_calls, _ddp_timings)
    interval_seconds = template_job(TEMPLATE_FILE, MACHINES).spec.checkpoint.every_seconds
    assert interval_seconds is not None
    lost = [cost.lost_seconds for cost in ours]
    lost_by_ddp = [cost.lost_seconds for cost in theirs]
    writes = [cost.write_seconds for cost in ours]
    typical = CheckpointCost(statistics.median(lost), statistics.median(writes))
    ratio = typical.lost_seconds / statistics.median(lost_by_ddp)
    shares = [100 * cost.lost_seconds / (cost.write_seconds + interval_seconds) for cost in ours]
    trained_share = spot_share(typical, interval_seconds)
    title = f"time spent on checkpoints: 124 M parameters, 125 MB/s, steps of {pace.step_seconds:g} s"
    rows = [
        row(title, shares, "", "<= 3", "%"),
        row("… training time that one costs", lost, "", "<= 1.5", "s"),
        row("… the same for DDP with async_save", lost_by_ddp, "", unit="s"),
        row("… the first over the second", [ratio], "async_save"),
        row("… time until the checkpoint is complete", writes, "", unit="s"),
        row("… paid spot time that trains at 1 B parameters, simulated", [trained_share], "", ">= 0.85"),
    ]
    return rows, {"template": our_seconds, "async_save": their_seconds}


def measure(config: Config) -> list[Row]:
    """Measure at each pace. Raises RuntimeError without network namespaces."""
    network.require()
    rows: list[Row] = []
    details = {}
    for pace in PACES:
        pace_rows, details[pace.step_seconds] = measure_pace(config, pace)
        rows += pace_rows
    write(config, "checkpoint-time", rows, details)
    return rows
