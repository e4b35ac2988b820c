"""Benchmark `ddp-loss`: wall time to the same held-out loss in a DDP job vs. torchrun, with real computing.

Four ranks train a small transformer under CPU quotas, one of which is smaller. The clock starts at the first
step. This process evaluates the weights that rank 0 saves, so that no rank waits for an evaluation.
"""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import torch
from harness.ddp_sides import PEER, Way, local_job, torchrun, training
from harness.interleaving import POLL_SECONDS, TIMEOUT_SECONDS
from harness.local_runs import BENCH
from harness.measurement import Config, Row, row, steps_to, write
from programs.ddp_script import Workload, language_model

from backupsync.runtime.import_path import prepend_import_path
from figures.straggler_speedup import ONE_SLOW

CPUS: Final = (0.4, 0.4, 0.4, 0.4 / ONE_SLOW["factor"])
"""Each rank's quota. Together they leave room on two cores, so that ranks hardly compete."""
PERIOD_MICROSECONDS: Final = 20_000
CGROUPS: Final = Path("/sys/fs/cgroup")
WORK: Final = Workload(batch=16, save_every=4)
STEPS: Final = 60
"""Steps under torchrun, whose lowest held-out loss is each seed's target."""
SEEDS: Final = 3


class Evaluation(NamedTuple):
    """The held-out loss after some training."""

    steps: int
    seconds: float
    loss: float


@contextmanager
def cpu_quotas(cpus: Sequence[float]) -> Iterator[tuple[str, ...]]:
    """Create a cgroup for each quota, and yield their paths. Raises RuntimeError without the privilege."""
    unified = (CGROUPS / "cgroup.controllers").exists()
    tree = CGROUPS if unified else CGROUPS / "cpu"
    if not os.access(tree, os.W_OK):
        raise RuntimeError(f"this benchmark needs root and a writable {tree} to set CPU quotas")
    if unified:
        (tree / "cgroup.subtree_control").write_text("+cpu")
    groups = [tree / f"backupsync-bench-{os.getpid()}-{rank}" for rank in range(len(cpus))]
    with ExitStack() as created:
        for group, share in zip(groups, cpus, strict=True):
            group.mkdir()
            created.callback(_remove_when_empty, group)
            quota = round(share * PERIOD_MICROSECONDS)
            if unified:
                (group / "cpu.max").write_text(f"{quota} {PERIOD_MICROSECONDS}")
            else:
                (group / "cpu.cfs_period_us").write_text(str(PERIOD_MICROSECONDS))
                (group / "cpu.cfs_quota_us").write_text(str(quota))
        yield tuple(map(str, groups))


def _remove_when_empty(group: Path) -> None:
    until = time.monotonic() + TIMEOUT_SECONDS
    while (group / "cgroup.procs").read_text() and time.monotonic() < until:
        time.sleep(POLL_SECONDS)
    group.rmdir()


def train(way: Way, seed: int, steps: int, target: float = 0.0) -> list[Evaluation]:
    """Train for this many steps, or until the held-out loss falls to `target`."""
    program, curve = language_model(), list[Evaluation]()
    model = program.model().requires_grad_(False)
    with (
        cpu_quotas(CPUS) as groups,
        training(way, len(CPUS), WORK._replace(seed=seed, cgroups=groups)) as (side, directory),
    ):
        for count in range(WORK.save_every, steps + 1, WORK.save_every):
            side.wait(count, side.timings)
            model.load_state_dict(torch.load(directory / f"step-{count}.pt"))
            seconds = sum(timing.seconds for timing in side.timings()[:count])
            curve.append(Evaluation(count, seconds, program.evaluate(model)["test_loss"]))
            if curve[-1].loss <= target:
                break
    return curve


def rows(seeds: Sequence[dict[str, list[Evaluation]]]) -> list[Row]:
    """Compare when both sides reached torchrun's lowest loss. Raises RuntimeError if ours never did."""
    times, steps = [], []
    for curves in seeds:
        best = min(curves["DDP"], key=lambda each: each.loss)
        times.append(steps_to([(e.seconds, e.loss) for e in curves["ours"]], best.loss) / best.seconds)
        steps.append(steps_to([(e.steps, e.loss) for e in curves["ours"]], best.loss) / best.steps)
    what = f"to the same held-out loss / DDP, {len(CPUS)} ranks under CPU quotas, one slow"
    return [row(f"DDP mode: time {what}", times, PEER, "<= 0.6"), row(f"DDP mode: steps {what}", steps, PEER)]


def measure(config: Config) -> list[Row]:
    """Train both sides with every seed."""
    prepend_import_path(BENCH.parent / "examples")
    torch.set_num_threads(1)
    seeds = []
    for seed in range(min(SEEDS, config.repeats)):
        plain = train(torchrun, seed, STEPS)
        ours = train(local_job, seed, 3 * STEPS, min(each.loss for each in plain))
        seeds.append({"DDP": plain, "ours": ours})
    found = rows(seeds)
    write(config, "ddp-loss", found, seeds)
    return found
