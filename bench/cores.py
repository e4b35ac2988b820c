"""How many workers an aggregator serves with more CPUs: `saturation`, fed with the time of single threads.

The aggregator is told that it has so many CPUs, whatever this machine has. With a CPU for each thread an
iteration would take what its main thread takes, and the busiest of the others. Memory is taken to keep up.
"""

import tempfile
from pathlib import Path
from typing import Final

import apart
import network
import psutil
from rows import Plan, Row, row, write
from saturation import Cost, Hub, saturated

WORKERS: Final = 8
CPUS: Final = (1, 4, 8)
GIGABITS: Final = 100


def measure(plan: Plan) -> list[Row]:
    """Raises RuntimeError where there are no namespaces."""
    if not network.possible():
        raise RuntimeError("machines need root and iproute2: this figure is left out")
    spent = {cpus: _seconds(plan, cpus) for cpus in CPUS}
    found = [
        row(
            f"workers that saturate an aggregator of {cpus} CPUs, {GIGABITS} Gbit, {plan.million} M "
            f"parameters",
            [
                saturated(Hub(Cost(each / WORKERS / plan.million, 0.0), GIGABITS), plan.million)
                for each in seconds
            ],
            "simulated",
            unit="workers",
        )
        for cpus, seconds in spent.items()
    ]
    write(plan, "cores", found, spent)
    return found


def _seconds(plan: Plan, cpus: int) -> list[float]:
    """Return for each turn the CPU seconds of an iteration that cannot run side by side."""
    program = {"entrypoint": "wide:Still", "args": {"million_parameters": plan.million}}
    start, found = apart.job("ours", program, {"workers": WORKERS}, threads=cpus), []
    with (
        tempfile.TemporaryDirectory() as place,
        network.machines(WORKERS + 1, GIGABITS),
        start(Path(place)) as side,
    ):
        side.settle()
        aggregator = psutil.Process(side.pids[-1])
        for _ in range(plan.repeats):
            before, made = _by_thread(aggregator), len(side.beats())
            side.take_a_turn(3)
            used = {thread: now - before.get(thread, 0.0) for thread, now in _by_thread(aggregator).items()}
            found.append((used.pop(aggregator.pid) + max(used.values())) / (len(side.beats()) - made))
    return found


def _by_thread(process: psutil.Process) -> dict[int, float]:
    return {thread.id: thread.user_time + thread.system_time for thread in process.threads()}
