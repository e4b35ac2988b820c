"""Over slower networks: an iteration beside DDP with 1 and 10 Gbit, and from when on backup workers pay.

Every byte of N gradients and N copies of the parameters passes the aggregator's one link, while DDP's ring
passes each link twice whatever N is. So DDP moves bytes faster, the more so the more workers; backup workers
win back a share of each step. The step time at which both are equal is the crossover: it comes sooner by
iterations than by examples applied, for what backup workers drop is not.
"""

import json
import statistics
import sys
from functools import cache, partial
from typing import Any, Final

import apart
import cost
import network
import tail
from alternating import Command, Start, alternate, together, told_of
from ddp_peer import Task
from rows import Plan, Row, Turn, portions, ratio, row, write
from runs import HERE, peer_environment

from backupsync.inject import ideal_seconds

GIGABITS: Final = (1.0, 10.0)
MILLION: Final = 5
PORT: Final = 29500
DRAWS: Final = 2000
"""Iterations whose injected step times tell what the tail costs."""


def ddp(workers: int, million: int, **other: Any) -> Start:
    """DistributedDataParallel, one process on each machine; `other`: fields of its `Task`."""
    task = Task(workers, 0, cost.wide(million), host=network.address(0), port=PORT)._replace(**other)
    words = [sys.executable, str(HERE / "ddp_peer.py"), json.dumps(task._asdict())]
    commands = [Command(network.on(rank, [*words, str(rank)]), peer_environment()) for rank in range(workers)]
    return together(commands, partial(told_of, "DDP"))


def turns_of(
    plan: Plan, workers: int, backups: int, million: int, gigabits: float, seconds: float
) -> list[Turn]:
    """Both sides on the same machines; ours has one more for the aggregator."""
    sizes = {"workers": workers - backups, "backupWorkers": backups, "wire": {"transport": "Tcp"}}
    mode = {"mode": "BackupSync"} if backups else {}
    with network.machines(workers + 1, gigabits):
        sides = [ddp(workers, million), apart.job("ours", cost.wide(million), sizes | mode)]
        return alternate(sides, plan, seconds)


@cache
def waits() -> tuple[float, float]:
    """How long DDP waits, for the slowest machine, and ours, for the N-th fastest; in healthy steps."""
    profile = {"stepSeconds": 1.0, "rules": tail.RULES[next(iter(tail.GOALS))]}
    slowest, needed = (
        ideal_seconds(profile, range(DRAWS), range(tail.MACHINES), place) for place in (tail.MACHINES, tail.N)
    )
    assert slowest is not None
    assert needed is not None
    return statistics.fmean(slowest), statistics.fmean(needed)


def crossover(taken: Turn, counted: tuple[int, int]) -> float:
    """Seconds of a healthy step from which ours is ahead; `counted` of an iteration are ours and DDP's."""
    (slowest, needed), (mine, theirs) = waits(), counted
    return max(0.0, theirs * taken["ours"] - mine * taken["DDP"]) / (mine * slowest - theirs * needed)


def measure(plan: Plan) -> list[Row]:
    """Take turns for every rate and number of workers. Raises RuntimeError where there are no namespaces."""
    if not network.possible():
        raise RuntimeError("machines with shaped links need root and iproute2: this figure is left out")
    found, details = list[Row](), dict[str, list[Turn]]()
    million = min(MILLION, plan.million)
    kinds = [*((workers, 0) for workers in plan.workers), (tail.MACHINES, tail.B)]
    links = [(gigabits, *kind) for gigabits in GIGABITS for kind in kinds]
    times = portions(plan.seconds, [workers + 4 for _, workers, _ in links])
    for (gigabits, workers, backups), share in zip(links, times, strict=True):
        turns = turns_of(plan, workers, backups, million, gigabits, share)
        what = f"{gigabits:g} Gbit, {workers} workers, {million} M parameters"
        if backups:
            what = f"step from which N={workers - backups}, b={backups} beats DDP, {what}"
            counts = {"iterations": (1, 1), "applied examples": (workers - backups, workers)}
            for name, counted in counts.items():
                steps = [crossover(taken, counted) for taken in turns]
                found.append(row(f"{what}, by {name}", steps, "torch DDP, gloo", unit="s"))
        else:
            found.append(ratio(f"iteration / DDP, {what}", turns, "ours", "DDP", "torch DDP, gloo"))
        details[what] = turns
    write(plan, "slower", found, details)
    return found
