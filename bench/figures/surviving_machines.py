"""Benchmarks `mirror-survivors` and `mirror-simultaneous`: training on the machines that are left.

A job with the policy Redistribute, torchft and `torchrun` lose machines as in `mirror-failures`, but more
than a backup worker hides: one at a time until one is left, or three at once.
"""

import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from importlib.util import find_spec
from itertools import pairwise, zip_longest
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil
from baselines import recovering_baselines
from harness import network_namespaces as network
from harness.interleaving import POLL_SECONDS, TIMEOUT_SECONDS
from harness.measurement import Config, Row, row, write

from backupsync.spec import WireSpec
from figures.lost_machines import SCALE, Update
from figures.shard_links import MACHINES, MTU
from figures.surviving_runs import RedistributingRun, SurvivingBaseline, SurvivingRun

FIXED_SHARE: Final = 0.2
"""The share of a full mini-batch's time that every pass takes, in the runs with a fixed time per pass."""
SURVIVORS: Final = (6, 4, 1)
ONE_MACHINE: Final = (2,)
THREE_MACHINES: Final = (2, 4, 6)
"""No two are neighbors, so every part keeps a copy."""
TRIALS: Final = 3
WATCHED_SECONDS: Final = WireSpec().timeout_seconds + 2 * SCALE.step_seconds
"""A pause counts if it begins this soon after a loss, which includes one that lasts until a timeout. Nothing
is replaced meanwhile, so a system has to notice the loss by itself."""
SETTLING_UPDATES: Final = 3
MEASURED_UPDATES: Final = 20

WHOLE: Final = "Redistribute without minBatchSize"
PROPORTIONAL: Final = "Redistribute with minBatchSize"
FIXED: Final = f"{PROPORTIONAL}, fixed time per pass"
NO_BACKUP: Final = f"{PROPORTIONAL}, b = 0"
TORCHFT: Final = "torchft"
TORCHRUN: Final = "torchrun"
SYSTEMS: Final[dict[str, Callable[[Path, int], SurvivingRun]]] = {
    WHOLE: partial(RedistributingRun, min_batch_size=None),
    PROPORTIONAL: RedistributingRun,
    FIXED: partial(RedistributingRun, fixed_share=FIXED_SHARE),
    NO_BACKUP: partial(RedistributingRun, backups=0),
    TORCHFT: partial(SurvivingBaseline, recovering_baselines.torchft_replica, fewest=1),
    TORCHRUN: partial(
        SurvivingBaseline, recovering_baselines.torchrun, fewest=MACHINES - len(THREE_MACHINES)
    ),
}

Steps = Iterator[None]
"""What happens to one run. It yields whenever it waits, so that several runs can proceed at the same time."""


class Stage(NamedTuple):
    """Consecutive iterations on the same machines."""

    seconds: float
    examples: int

    @property
    def example_seconds(self) -> float:
        """The time per trained example."""
        return self.seconds / self.examples


class Results(NamedTuple):
    """What was measured in one run."""

    stages: dict[int, Stage]
    """By the number of machines that were left."""
    pauses: dict[int, list[float]]
    """By the number of machines that were lost at once."""
    updates: list[Update]


class Experiment:
    """Takes machines from one run, and measures it."""

    def __init__(self, run: SurvivingRun, congestion: str) -> None:
        self._run = run
        self._congestion = congestion
        self.results = Results({}, {}, run.updates)

    def lose_one_by_one(self) -> Steps:
        """Lose the last machine until one is left, and restore the copies after each loss."""
        yield from self._recover()
        yield from self.measure_stage()
        for rank in reversed(range(1, MACHINES)):
            yield from self._lose([rank])
            self._run.replace_lost()
            yield from self._recover()
            if len(self._run.ranks) in SURVIVORS:
                yield from self.measure_stage()

    def lose_at_once(self, trials: int) -> Steps:
        """Lose one machine and three in turn, each trial later in an iteration. The last three stay away."""
        for trial in range(trials):
            for ranks in (ONE_MACHINE, THREE_MACHINES):
                self._bring_back()
                yield from self._recover()
                yield from self._wait_seconds(trial / trials * SCALE.step_seconds)
                yield from self._lose(ranks)
        self._run.replace_lost()
        yield from self._recover()

    def measure_stage(self) -> Steps:
        """Time the next iterations."""
        first = len(self._run.updates) - 1
        yield from self._wait_for_updates(MEASURED_UPDATES)
        updates = self._run.updates[first:]
        stage = Stage(updates[-1].at - updates[0].at, self._run.trained_examples(updates))
        self.results.stages[len(self._run.ranks)] = stage

    def keep_up(self) -> None:
        """Read the run's new updates. Raises RuntimeError if it has stopped."""
        self._run.poll()

    def _lose(self, ranks: Sequence[int]) -> Steps:
        updates = self._run.updates
        first = len(updates) - 1
        for rank in ranks:
            network.cut_off(self._run.first + rank)
        for rank in ranks:
            self._run.stop(rank)
        while updates[-1].at - updates[first].at < WATCHED_SECONDS:
            yield
        pause = max(after.at - before.at for before, after in pairwise(updates[first:]))
        self.results.pauses.setdefault(len(ranks), []).append(pause)

    def _bring_back(self) -> None:
        lost = [rank for rank in range(MACHINES) if rank not in self._run.ranks]
        for rank in lost:
            network.attach(self._run.first + rank, SCALE.gigabits, MTU, self._congestion)
        for rank in lost:
            self._run.start(rank)

    def _recover(self) -> Steps:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not self._run.has_recovered():
            if time.monotonic() > deadline:
                raise RuntimeError(f"the run has not recovered on {len(self._run.ranks)} machines")
            yield from self._wait_for_updates(1)
        yield from self._wait_for_updates(SETTLING_UPDATES)

    def _wait_for_updates(self, count: int) -> Steps:
        end = len(self._run.updates) + count
        while len(self._run.updates) < end:
            yield

    def _wait_seconds(self, seconds: float) -> Steps:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            yield


def _record(
    systems: Sequence[str], phases: Sequence[Callable[[Experiment], Steps]], config: Config
) -> dict[str, Results]:
    """Run the systems at the same time, each on its own machines. They begin each phase together."""
    experiments = dict[str, Experiment]()
    machines = network.machines(len(systems) * MACHINES, SCALE.gigabits, MTU, config.congestion)
    with machines, ExitStack() as stack:
        for number, name in enumerate(systems):
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="backupsync-bench-")))
            run = stack.enter_context(closing(SYSTEMS[name](directory, number * MACHINES)))
            for rank in range(MACHINES):
                run.start(rank)
            experiments[name] = Experiment(run, config.congestion)
        for phase in phases:
            for _ in zip_longest(*map(phase, experiments.values())):
                time.sleep(2 * POLL_SECONDS)
                for experiment in experiments.values():
                    experiment.keep_up()
    return {name: experiment.results for name, experiment in experiments.items()}


def _record_groups(
    groups: Sequence[Sequence[str]], phases: Sequence[Callable[[Experiment], Steps]], config: Config
) -> tuple[dict[str, Results], dict[str, Any]]:
    """Return the results, and the details for the result file.

    The groups run one after the other, because two jobs, or torchrun's restarts, would compete for the CPUs.
    """
    network.require()
    has_torchft = find_spec("torchft") is not None
    if not has_torchft:
        print("skipped, because it is not installed: torchft")
    results = dict[str, Results]()
    loads = dict[str, float]()
    for group in groups:
        systems = [name for name in group if has_torchft or name != TORCHFT]
        psutil.cpu_percent()
        results |= _record(systems, phases, config)
        loads |= dict.fromkeys(systems, psutil.cpu_percent() / 100)
    runs = {name: measured._asdict() for name, measured in results.items()}
    return results, {"scale": SCALE._asdict(), "CPU load": loads, "runs": runs}


def _goal(name: str, bound: float) -> str:
    """Return the goal of a system. Only even shares with proportional passes have one."""
    return f"<= {bound:g}" if name in (PROPORTIONAL, NO_BACKUP) else ""


def machine_time_rows(name: str, stages: Mapping[int, Stage]) -> list[Row]:
    """Compare the machine time per trained example with that on all machines."""
    usual = MACHINES * stages[MACHINES].example_seconds
    return [
        row(
            f"{name}: machine time per trained example, {left} of {MACHINES} machines / all",
            [left * stages[left].example_seconds / usual],
            "the same run before the losses",
            _goal(name, 1.15),
        )
        for left in SURVIVORS
    ]


def pause_rows(name: str, pauses: Mapping[int, Sequence[float]]) -> list[Row]:
    """Compare each trial's pause after three lost machines with that after one."""
    after_one = pauses[len(ONE_MACHINE)]
    after_three = pauses[len(THREE_MACHINES)]
    ratios = [three / one for one, three in zip(after_one, after_three, strict=True)]
    pause = f"{name}: longest time without an update"
    return [
        row(f"{pause}, one machine lost", after_one, "", unit="s"),
        row(f"{pause}, three machines lost", after_three, "", unit="s"),
        row(f"{pause}, three machines lost / one", ratios, "the same run", _goal(name, 2)),
    ]


def example_time_rows(results: Mapping[str, Results]) -> list[Row]:
    """Give the time per trained example after three losses, also over torchft's if that has run."""
    left = MACHINES - len(THREE_MACHINES)
    seconds = {name: measured.stages[left].example_seconds for name, measured in results.items()}
    what = f"time per trained example on {left} machines"
    found = [row(f"{name}: {what}", [1000 * each], "", unit="ms") for name, each in seconds.items()]
    if TORCHFT in seconds:
        for name in (WHOLE, PROPORTIONAL, FIXED):
            ratio = seconds[name] / seconds[TORCHFT]
            found.append(row(f"{name}: {what} / torchft", [ratio], TORCHFT, _goal(name, 1.08)))
    return found


def measure_one_by_one(config: Config) -> list[Row]:
    """Measure `mirror-survivors`. Raises RuntimeError without network namespaces."""
    groups = [(PROPORTIONAL, TORCHFT), (WHOLE,), (FIXED,)]
    results, details = _record_groups(groups, [Experiment.lose_one_by_one], config)
    found = [each for name, measured in results.items() for each in machine_time_rows(name, measured.stages)]
    write(config, "mirror-survivors", found, details)
    return found


def measure_at_once(config: Config) -> list[Row]:
    """Measure `mirror-simultaneous`. Raises RuntimeError without network namespaces."""
    groups = [(PROPORTIONAL, TORCHFT), (WHOLE,), (FIXED,), (NO_BACKUP,), (TORCHRUN,)]
    lose = partial(Experiment.lose_at_once, trials=min(TRIALS, config.repeats))
    results, details = _record_groups(groups, [lose, Experiment.measure_stage], config)
    found = [each for name, measured in results.items() for each in pause_rows(name, measured.pauses)]
    found += example_time_rows(results)
    write(config, "mirror-simultaneous", found, details)
    return found
