"""Benchmarks `mirror-cost`, `mirror-slow-link` and `mirror-memory`, on the eight machines of `shards`.

A paused shard would lose its part to its mirror. So the sides run one after the other, with N = 7, b = 1 and
the default timeouts, and a trial is a series of consecutive iterations. `mirror-state` runs local jobs.
"""

import os
import signal
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from baselines.ddp_baseline import peak_bytes
from harness import network_namespaces as network
from harness.interleaving import Side, Start, Timing
from harness.local_runs import NEVER, manifest, running
from harness.measurement import Config, Row, ratio, row, run_trials, write

from backupsync import reasons
from backupsync.spec import WireSpec
from figures import shard_links
from figures.peak_memory import until
from figures.shard_links import BUCKETS, FAST, MACHINES, MTU, SLOW, WARM_UP, Scale, Variant

SCALES: Final = (FAST, SLOW)
TRIALS: Final = 3
SERIES: Final = 5
SETTLING_ITERATIONS: Final = 55
"""A slow shard hands its part over after three windows of ten iterations, and the next ones confirm that."""
SLOW_LINK_SHARE: Final = 0.25
MEMORY_GIGABITS: Final = 10.0
TINY_PARAMETERS: Final = 16_384
PLAIN: Final = "no mirrors"
MIRRORS: Final = "mirrors"
REFILL: Final = "refill"


def paced_job(scale: Scale, *, mirrors: bool) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return `spec.program` and `spec.aggregation`."""
    arguments = {"parameters": scale.parameters, "seconds": scale.step_seconds}
    defaults = WireSpec()
    return {"entrypoint": "programs.paced_model:Paced", "args": arguments}, {
        "mode": "BackupSync",
        "workers": MACHINES - 1,
        "backupWorkers": 1,
        "shards": MACHINES,
        "mirrorShards": mirrors,
        "wire": {
            "transport": "Tcp",
            "chunkBytes": min(4 * scale.parameters // BUCKETS, defaults.chunk_bytes),
            "timeoutSeconds": defaults.timeout_seconds,
        },
    }


def _job(scale: Scale, *, mirrors: bool) -> Start:
    return network.start_job("", *paced_job(scale, mirrors=mirrors), aggregator_machine=0)


@contextmanager
def trained(start: Start, iterations: int) -> Iterator[Side]:
    """Yield a side once it has completed this many iterations."""
    with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as name, start(Path(name)) as side:

        def completed() -> list[Timing]:
            time.sleep(0.5)  # reading a long trace takes CPU time from the job
            return side.timings()

        for count in (*range(SERIES, iterations, SERIES), iterations):  # the timeout applies to each wait
            side.wait(count, completed)
        yield side


def _seconds(start: Start, iterations: int) -> list[float]:
    with trained(start, iterations) as side:
        return [timing.seconds for timing in side.timings()[:iterations]]


def series_ratios(ours: Sequence[float], baseline: Sequence[float]) -> list[float]:
    """Return the mean of each series of our iterations, relative to the mean of the baseline's."""
    means = (statistics.fmean(ours[start : start + SERIES]) for start in range(0, len(ours), SERIES))
    return [mean / statistics.fmean(baseline) for mean in means]


def measure_cost(config: Config) -> list[Row]:
    """Compare iterations with and without mirrors. Raises RuntimeError without network namespaces."""
    network.require()
    found, details, count = [], [], WARM_UP + min(TRIALS, config.repeats) * SERIES
    for scale in SCALES:
        with network.machines(MACHINES, scale.gigabits, MTU, config.congestion):
            plain, ours = (_seconds(_job(scale, mirrors=mirrors), count) for mirrors in (False, True))
        name = f"iteration with mirrors / without, all-reduce takes {scale.all_reduce:g} steps"
        found.append(row(name, series_ratios(ours[WARM_UP:], plain[WARM_UP:]), PLAIN, "<= 1.1"))
        details.append(scale._asdict() | {PLAIN: plain, MIRRORS: ours})
        write(config, "mirror-cost", found, details)
    return found


def measure_slow_link(config: Config) -> list[Row]:
    """Compare the steady state with DDP's if one link is slow. Raises RuntimeError without namespaces."""
    network.require()
    found, details, count = [], [], SETTLING_ITERATIONS + min(TRIALS, config.repeats) * SERIES
    for scale in SCALES:
        with network.machines(MACHINES, scale.gigabits, MTU, config.congestion):
            network.limit_link(MACHINES - 1, scale.gigabits * SLOW_LINK_SHARE, MTU)
            ddp = _seconds(shard_links.side(scale, Variant(shards=0), 0), WARM_UP + SERIES)
            ours = _seconds(_job(scale, mirrors=True), count)
        name = f"iteration with mirrors / DDP, one slow link, all-reduce takes {scale.all_reduce:g} steps"
        found.append(row(name, series_ratios(ours[SETTLING_ITERATIONS:], ddp[WARM_UP:]), "DDP", "<= 0.8"))
        details.append(scale._asdict() | {"DDP": ddp, MIRRORS: ours})
        write(config, "mirror-slow-link", found, details)
    return found


def _shard_peaks(parameters: int) -> dict[str, float]:
    scale, peaks = FAST._replace(parameters=parameters, gigabits=MEMORY_GIGABITS), {}
    for name in (PLAIN, MIRRORS):
        with trained(_job(scale, mirrors=name == MIRRORS), SERIES) as side:
            peaks[name] = max(map(peak_bytes, side.pids[MACHINES : 2 * MACHINES]))
    return peaks


def _state_peaks(parameters: int, directory: Path, *, mirrors: bool) -> dict[str, float]:
    """Return a shard's peaks in a local job with much state and one gradient, also after a failover."""
    program = {"entrypoint": "programs.paced_model:Paced", "args": {"parameters": parameters, "seconds": 0.2}}
    sizes = {"workers": 1, "shards": 2, "mirrorShards": mirrors}
    job = manifest("state", program, sizes, NEVER, optimizer={"name": "AdamW", "lr": 0.01}, emaDecay=0.99)
    with tempfile.TemporaryDirectory(dir=directory) as name, running(job, Path(name)) as run:
        until(lambda: run.iterations >= 2 * SERIES, run)
        kept, lost = run.pid("shard 0 "), run.pid("shard 1 ")
        assert kept is not None
        assert lost is not None
        training = peak_bytes(kept)
        if not mirrors:
            return {PLAIN: training}
        os.kill(lost, signal.SIGKILL)
        until(lambda: run.has_event(reasons.SHARD_RESTORED), run)
        end = run.iterations + 2 * SERIES
        until(lambda: run.iterations >= end, run)
        return {MIRRORS: training, REFILL: peak_bytes(kept)}


def measure_state(config: Config) -> list[Row]:
    """Compare a shard's peaks above those of a tiny model, where most of its memory is state."""

    def trial(directory: Path) -> dict[str, float]:
        tiny = _state_peaks(TINY_PARAMETERS, directory, mirrors=False)[PLAIN]
        plain, ours = (_state_peaks(config.million * 10**6, directory, mirrors=one) for one in (False, True))
        return {name: peak - tiny for name, peak in (plain | ours).items()}

    trials = run_trials(trial, config._replace(repeats=min(TRIALS, config.repeats)))
    name = "peak memory of a shard with mirrors / without, AdamW and one worker"
    found = [
        ratio(name, trials, MIRRORS, PLAIN, PLAIN, "<= 2.2"),
        ratio(f"{name}, while it fills a replacement", trials, REFILL, PLAIN, PLAIN, ""),
    ]
    write(config, "mirror-state", found, {"bytes": trials})
    return found


def measure_memory(config: Config) -> list[Row]:
    """Compare the largest shards' peaks above those of a tiny model. Raises RuntimeError without root."""
    network.require()
    with network.machines(MACHINES, MEMORY_GIGABITS, MTU, config.congestion):
        tiny = _shard_peaks(TINY_PARAMETERS)
        few = config._replace(repeats=min(TRIALS, config.repeats))
        peaks = run_trials(lambda _: _shard_peaks(config.million * 10**6), few)
    trials = [{name: peak - tiny[name] for name, peak in trial.items()} for trial in peaks]
    name = f"peak memory of a shard with mirrors / without, {config.million} M parameters"
    found = [ratio(name, trials, MIRRORS, PLAIN, PLAIN, "<= 2.2")]
    write(config, "mirror-memory", found, {"bytes": trials, "tiny model": tiny})
    return found
