"""Benchmark `mirror-failures`: what lost machines cost a job with mirrors, `torchrun` and torchft.

A machine loses its link, and then its processes are killed. Later a new one starts at the same address. Each
system also has an undisturbed run at the same time, on eight other machines.
"""

import json
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from importlib.util import find_spec
from itertools import pairwise, product
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import psutil
from baselines import recovering_baselines
from harness import network_namespaces as network
from harness.interleaving import POLL_SECONDS, TIMEOUT_SECONDS, endless
from harness.measurement import Config, Row, row, write
from harness.pattern_sides import BOTH_FIELDS
from harness.side_processes import Call, Process, kill, spawn
from msgspec.structs import replace

from backupsync.protocol.control_api import Desired, DesiredMember, DesiredShard
from backupsync.protocol.launch_config import AggregatorLaunch, control_token
from backupsync_client.local.aggregator_client import AggregatorClient
from figures.mirrored_shards import MIRRORS, paced_job
from figures.shard_links import BUCKETS, FAST, MACHINES, MTU

SCALE: Final = FAST._replace(parameters=FAST.parameters // 4, gigabits=FAST.gigabits / 2)
"""Steps of one second, and few enough bytes for the CPUs to keep up with all runs."""
HTTP_PORT: Final = 8080


class Schedule(NamedTuple):
    """When machines are lost, in completed iterations."""

    warm_up: int = 15
    iterations: int = 500
    every: int = 100
    absent: int = 30

    @property
    def end(self) -> int:
        """The length of a run."""
        return self.warm_up + self.iterations

    @property
    def losses(self) -> range:
        """By default, each is midway between two of torchrun's checkpoints."""
        return range(self.warm_up + self.every // 2, self.end, self.every)


SCHEDULE: Final = Schedule()


class Update(NamedTuple):
    """A completed iteration."""

    completed: int
    at: float
    live: int
    examples: int = 0
    """The examples trained so far. The baselines do not count them."""


class Run(ABC):
    """One system on the eight machines from `first`. That one coordinates them, and is never lost."""

    output: str
    """The file with its iterations."""

    def __init__(self, directory: Path, first: int) -> None:
        self.directory, self.first = directory, first
        self.updates: list[Update] = []
        self.attempts = [0] * MACHINES
        self._processes: dict[int, dict[Path, Process]] = {}
        self._offset, self._progress_at = 0, time.monotonic()

    @abstractmethod
    def calls(self, rank: int) -> list[Call]:
        """Return the processes of a machine that is about to start."""

    def start(self, rank: int) -> None:
        """Start a machine's processes."""
        self.attempts[rank] += 1
        for number, call in enumerate(self.calls(rank)):
            self._spawn(rank, f"{self.attempts[rank]}-{number}", call)

    def _spawn(self, rank: int, name: str, call: Call) -> None:
        log = self.directory / f"{rank}-{name}.log"
        self._processes.setdefault(rank, {})[log] = spawn(call, log.with_suffix(".jsonl"), log)

    @property
    def ranks(self) -> list[int]:
        """The machines that are running."""
        return sorted(self._processes)

    def stop(self, rank: int) -> None:
        """Kill a machine's processes."""
        for process in self._processes.pop(rank).values():
            kill(process)

    def close(self) -> None:
        """Kill all processes."""
        for rank in list(self._processes):
            self.stop(rank)

    def poll(self) -> int:
        """Return the completed iterations. Raises RuntimeError if a process has failed or training stalls."""
        self._read_updates()
        stalled = time.monotonic() - self._progress_at > TIMEOUT_SECONDS
        for processes in self._processes.values():
            for log, process in processes.items():
                if process.poll() or stalled:
                    raise RuntimeError(f"training has stopped; {log}:\n{log.read_text()[-4000:]}")
        return self.updates[-1].completed if self.updates else 0

    def _read_updates(self) -> None:
        if not (path := self.directory / self.output).exists():
            return
        with path.open("rb") as file:
            file.seek(self._offset)
            while (text := file.readline()).endswith(b"\n"):
                self._offset += len(text)
                if text.startswith(b"{") and (line := json.loads(text))["kind"] == "iteration":
                    examples = line.get("examples", 0)
                    self.updates.append(Update(line["iteration"] + 1, line["at"], line["live"], examples))
                    self._progress_at = time.monotonic()


class BaselineRun(Run):
    """Runs a function of `recovering_baselines` on each machine. It trains while `fewest` are left."""

    output = "0-1-0.jsonl"

    def __init__(
        self, function: Callable[..., None], directory: Path, first: int, fewest: int = MACHINES - 1
    ) -> None:
        super().__init__(directory, first)
        self._function = function
        self._machines = range(fewest, MACHINES + 1)

    def calls(self, rank: int) -> list[Call]:
        """Return the machine's only process."""
        machine, work = self.first + rank, (SCALE.parameters, SCALE.step_seconds, BUCKETS)
        arguments = network.address(machine), network.address(self.first), self._machines, work
        return [network.on_machine(machine, self._function, arguments)]


class MirroredRun(Run):
    """A job with mirrors and both fields. Like the operator, it announces each replacement."""

    output = network.TRACE

    def __init__(self, directory: Path, first: int) -> None:
        super().__init__(directory, first)
        self._client = AggregatorClient(HTTP_PORT, control_token(network.write_key(directory)))
        *self._placed, (_, server) = network.place_job(
            self.manifest(), aggregator_machine=first, first_machine=first
        )
        assert isinstance(server, AggregatorLaunch)
        self._server = replace(server, http_port=HTTP_PORT)

    def manifest(self) -> dict[str, Any]:
        """Return the job."""
        program, aggregation = paced_job(SCALE, mirrors=True)
        return endless(program, aggregation | BOTH_FIELDS)

    def calls(self, rank: int) -> list[Call]:
        """Return the machine's worker and shard, after the aggregator if that runs there."""
        machine, attempt = self.first + rank, self.attempts[rank]
        launches = [self._server] if rank == 0 else []
        launches += [replace(launch, attempt=attempt) for at, launch in self._placed if at == machine]
        return [network.on_machine(machine, network.run_launch, (launch,)) for launch in launches]

    def start(self, rank: int) -> None:
        """Start a machine's processes, and announce them if they are replacements."""
        super().start(rank)
        if self.attempts[rank] > 1:
            self._announce()

    def _announce(self) -> None:
        if not network.call_on_machine(self.first, partial(self._client.control, self._desired())):
            raise RuntimeError("the aggregator has a newer list of workers than the one just announced")

    def _desired(self) -> Desired:
        return replace(
            msgspec.convert(self._server.desired, Desired),
            generation=sum(self.attempts),
            members=tuple(DesiredMember(*each) for each in enumerate(self.attempts)),
            shards=tuple(DesiredShard(*each) for each in enumerate(self.attempts)),
        )


SYSTEMS: Final[dict[str, Callable[[Path, int], Run]]] = {
    MIRRORS: MirroredRun,
    "torchrun": partial(BaselineRun, recovering_baselines.torchrun),
    "torchft": partial(BaselineRun, recovering_baselines.torchft_replica),
}
Event = tuple[int, Callable[[], None]]
"""An action, and the number of completed iterations at which it is due."""


def _failures(run: Run, schedule: Schedule, congestion: str) -> list[Event]:
    """Lose the neighbor of the previous machine each time, which is fatal unless its copies were restored."""
    events = list[Event]()
    for number, lost in enumerate(schedule.losses):
        rank, back = 1 + number % (MACHINES - 1), lost + schedule.absent
        events += [
            (lost, partial(network.cut_off, run.first + rank)),
            (lost, partial(run.stop, rank)),
            (back, partial(network.attach, run.first + rank, SCALE.gigabits, MTU, congestion)),
            (back, partial(run.start, rank)),
        ]
    return events


def record(systems: Sequence[str], schedule: Schedule, config: Config) -> dict[str, list[list[Update]]]:
    """Return the updates of each system's undisturbed and disturbed run."""
    updates, pending = {name: list[list[Update]]() for name in systems}, dict[Run, list[Event]]()
    machines = network.machines(2 * len(systems) * MACHINES, SCALE.gigabits, MTU, config.congestion)
    with machines, ExitStack() as stack:
        for number, (name, disturbed) in enumerate(product(systems, (False, True))):
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="backupsync-bench-")))
            run = stack.enter_context(closing(SYSTEMS[name](directory, number * MACHINES)))
            for rank in range(MACHINES):
                run.start(rank)
            failures = _failures(run, schedule, config.congestion) if disturbed else []
            pending[run] = [*failures, (schedule.end, run.close)]
            updates[name].append(run.updates)
        while any(pending.values()):
            time.sleep(2 * POLL_SECONDS)
            for run, events in pending.items():
                while events and run.poll() >= events[0][0]:
                    events.pop(0)[1]()
    return updates


def _between(updates: Sequence[Update], start: int, end: int) -> Sequence[Update]:
    """Return the updates from the first time that `start` iterations were complete until `end` were."""
    counts = [update.completed for update in updates]
    return updates[counts.index(start) : counts.index(end) + 1]


def rows(
    name: str, undisturbed: Sequence[Update], disturbed: Sequence[Update], schedule: Schedule
) -> list[Row]:
    """Summarise a system's two runs. An iteration is lost if it was completed and had to be repeated."""
    measured = (_between(updates, schedule.warm_up, schedule.end) for updates in (undisturbed, disturbed))
    usual, total = (updates[-1].at - updates[0].at for updates in measured)
    absences = [_between(disturbed, lost, lost + schedule.absent) for lost in schedule.losses]
    repeated = [len(updates) - 1 - schedule.absent for updates in absences]
    gaps = [max(after.at - before.at for before, after in pairwise(updates)) for updates in absences]
    longest, time_for = 3 + 2 * usual / schedule.iterations, f"time for {schedule.iterations} iterations"
    found = [
        row(f"{name}: iterations lost with a machine", repeated, "", "0", "iterations"),
        row(f"{name}: longest time without an update after a loss", gaps, "", f"<= {longest:.1f}", "s"),
        row(f"{name}: {time_for} with lost machines", [total], "", unit="s"),
        row(f"{name}: {time_for} / undisturbed", [total / usual], "its undisturbed run", "<= 1.15"),
    ]
    return found if name == MIRRORS else [each._replace(goal="") for each in found]


def measure(config: Config) -> list[Row]:
    """Measure each system once. Raises RuntimeError without network namespaces."""
    network.require()
    systems = [MIRRORS, "torchft"]
    if find_spec("torchft") is None:
        print("skipped, because it is not installed: torchft")
        systems.remove("torchft")
    psutil.cpu_percent()
    # torchrun's restarts need free CPUs, so it runs alone.
    updates = record(systems, SCHEDULE, config) | record(["torchrun"], SCHEDULE, config)
    found = [each for name, runs in updates.items() for each in rows(name, *runs, SCHEDULE)]
    details = {"scale": SCALE._asdict(), "CPU load": psutil.cpu_percent() / 100, "updates": updates}
    write(config, "mirror-failures", found, details)
    return found
