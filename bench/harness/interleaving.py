"""Interleaves several training runs: one runs while the others are paused with SIGSTOP.

Importing torch takes as long as a hundred iterations, so each side starts only once. In each trial it
then runs for a few complete iterations.
"""

import json
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from operator import sub
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

from backupsync.trace import Header, Iteration, read_trace
from harness.local_runs import BENCH, NEVER, baseline_environment, manifest, running
from harness.measurement import Config, Trial
from harness.side_processes import Call, Command, Process, cpu_seconds, kill, spawn

ITERATIONS: Final = 2
"""Minimum complete iterations per side and trial; one that spans a pause does not count."""
MIN_SECONDS: Final = 1.0
"""Minimum running time per side and trial."""
WARM_UP_ITERATIONS: Final = 5
"""Warm-up iterations."""
TIMEOUT_SECONDS: Final = 300.0
POLL_SECONDS: Final = 0.05


class Timing(NamedTuple):
    """The timing of one iteration."""

    side: str
    end: float
    """Unix time."""
    seconds: float
    number: int = 0
    """Counted from 0."""
    loss: float | None = None


Span = tuple[float, float]
"""Start and end of a side's running time, in Unix seconds."""


class Side:
    """One side of a comparison: its process trees and its iteration timings."""

    def __init__(self, processes: Mapping[Path, Process], timings: Callable[[], list[Timing]]) -> None:
        """`processes` is keyed by each process's error log."""
        self.timings, self._processes = timings, processes
        self.after_pause: Callable[[], None] = lambda: None
        """Waits until the paused side no longer disturbs the next one."""

    @property
    def pids(self) -> list[int]:
        """The pids of its top-level processes, in start order."""
        return [process.pid for process in self._processes.values()]

    def cpu_seconds(self) -> list[float]:
        """Return the CPU time that each top-level process has used so far."""
        return [cpu_seconds(pid) for pid in self.pids]

    def warm_up(self, iterations: int = WARM_UP_ITERATIONS) -> None:
        """Wait for the warm-up, then pause. Raises RuntimeError if it does not train."""
        self.wait(iterations, self.timings)
        self.pause()

    def run_trial(self, iterations: int) -> Span:
        """Run for this many complete iterations. Raises RuntimeError if it does not train."""
        started_at = time.time()
        self.resume()
        time.sleep(MIN_SECONDS)
        self.wait(iterations, lambda: within(self.timings(), (started_at, time.time())))
        ended = time.time()
        self.pause()
        return started_at, ended

    def wait(self, iterations: int, completed: Callable[[], Sized], poll: float = POLL_SECONDS) -> None:
        """Wait for this many iterations. Raises RuntimeError on a timeout or if a process exits."""
        until = time.monotonic() + TIMEOUT_SECONDS
        while len(completed()) < iterations:
            ended = {log: each for log, each in self._processes.items() if each.poll() is not None}
            if ended or time.monotonic() > until:
                text = [
                    f"{each.args!r}, status {each.poll()}:\n{log.read_text(errors='replace')[-4000:]}"
                    for log, each in (ended or self._processes).items()
                ]
                raise RuntimeError("\n".join([f"fewer than {iterations} iterations were completed", *text]))
            time.sleep(poll)

    def pause(self) -> None:
        """Suspend all its processes."""
        for process in self._tree():
            process.suspend()
        self.after_pause()

    def resume(self) -> None:
        """Resume all its processes."""
        with suppress(psutil.NoSuchProcess):  # it has already exited
            for process in self._tree():
                process.resume()

    def _tree(self) -> list[psutil.Process]:
        roots = [psutil.Process(pid) for pid in self.pids]
        return [process for root in roots for process in (root, *root.children(recursive=True))]


Start = Callable[[Path], AbstractContextManager[Side]]
"""Starts a side in the given directory."""


def process_group(commands: Sequence[Command | Call], timings: Callable[[Path], list[Timing]]) -> Start:
    """Start processes that train together until they are killed.

    Each writes its stdout to NUMBER.jsonl and its stderr to NUMBER.log. `timings` reads their directory.
    """

    @contextmanager
    def start(directory: Path) -> Iterator[Side]:
        processes = dict[Path, Process]()
        side = Side(processes, partial(timings, directory))
        try:
            for number, command in enumerate(commands):
                log = directory / f"{number}.log"
                processes[log] = spawn(command, directory / f"{number}.jsonl", log)
            yield side
        finally:
            side.resume()  # a helper in its own session would stay suspended forever
            for process in processes.values():
                kill(process)

    return start


def program(name: str, file: str, *arguments: object) -> Start:
    """Start a script in bench/ that prints its iteration times until it is killed."""
    argv = [sys.executable, str(BENCH / file), *map(str, arguments)]
    return process_group([Command(argv, baseline_environment())], partial(printed_timings, name))


def endless(program: dict[str, Any], aggregation: dict[str, Any], **training: Any) -> dict[str, Any]:
    """Return the manifest of a job that never finishes and tolerates being paused."""
    # A paused process must not time out.
    wire = {"timeoutSeconds": 600, **aggregation.get("wire", {})}
    return manifest("side", program, aggregation | {"wire": wire}, NEVER, **training)


def job(
    name: str,
    program: dict[str, Any],
    aggregation: dict[str, Any],
    security: dict[str, Any] | None = None,
    profile: Path | None = None,
    source: Path | None = None,
    **training: Any,
) -> Start:
    """Start an endless `backupsync run`, from the checkout `source`; `training` overrides the settings."""

    @contextmanager
    def start(directory: Path) -> Iterator[Side]:
        document = endless(program, aggregation, **training)
        document["spec"]["security"] = security or {}
        with running(document, directory, profile, source) as run:
            side = Side({run.log: run.process}, partial(traced_timings, name, run.trace))
            try:
                yield side
            finally:
                side.resume()

    return start


class Recording(NamedTuple):
    """The timings of all sides, and when each ran in each trial."""

    timings: list[list[Timing]]
    spans: list[list[Span]]
    cpu: list[list[list[float]]]
    """By trial, side and process: the CPU seconds used."""

    def trials(self) -> list[list[Timing]]:
        """Return the complete iterations of each trial."""
        return [
            [
                timing
                for timings, span in zip(self.timings, trial, strict=True)
                for timing in within(timings, span)
            ]
            for trial in self.spans
        ]


def record_trials(
    starts: Sequence[Start],
    config: Config,
    seconds: float,
    iterations: int = ITERATIONS,
    warm_up: int = WARM_UP_ITERATIONS,
) -> Recording:
    """Start all sides and run the trials. Raises RuntimeError if one does not train."""
    started_at, spans, sides = time.monotonic(), list[list[Span]](), list[Side]()
    cpu = list[list[list[float]]]()
    with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as directory:
        with ExitStack() as running_sides:
            for number, start in enumerate(starts):
                path = Path(directory, str(number))
                path.mkdir()
                sides.append(running_sides.enter_context(start(path)))
                sides[-1].warm_up(warm_up)
            ready = time.monotonic()
            while len(spans) < config.repeats:
                now = time.monotonic()
                if spans and now - started_at + (now - ready) / len(spans) > seconds:
                    break
                before = [side.cpu_seconds() for side in sides]
                spans.append([side.run_trial(iterations) for side in sides])
                cpu.append([list(map(sub, s.cpu_seconds(), b)) for s, b in zip(sides, before, strict=True)])
        # A job's trace is complete only after it has exited.
        return Recording([side.timings() for side in sides], spans, cpu)


def alternate(starts: Sequence[Start], config: Config, seconds: float) -> list[Trial]:
    """Run the trials and return each side's median iteration time per trial."""
    return [medians(trial) for trial in record_trials(starts, config, seconds).trials()]


def medians(timings: Sequence[Timing]) -> Trial:
    """Return the median iteration time of each side."""
    sides = dict.fromkeys(timing.side for timing in timings)
    return {
        side: statistics.median(timing.seconds for timing in timings if timing.side == side) for side in sides
    }


def within(timings: Sequence[Timing], span: Span) -> list[Timing]:
    """Return the iterations that lie entirely within `span`."""
    return [timing for timing in timings if span[0] <= timing.end - timing.seconds and timing.end <= span[1]]


def printed_timings(name: str, directory: Path) -> list[Timing]:
    """Read the iteration timings that a side's first process has printed."""
    lines = Path(directory, "0.jsonl").read_text(encoding="utf-8").splitlines(keepends=True)
    whole = [json.loads(line) for line in lines if line.endswith("\n")]  # the last may be partial
    return [Timing(name + what, end, seconds, number) for number, (what, end, seconds) in enumerate(whole)]


def traced_timings(name: str, trace: Path) -> list[Timing]:
    """Read the iteration timings from a job's trace."""
    if not trace.exists():
        return []
    lines = list(read_trace(trace))
    started = next((line.started for line in lines if isinstance(line, Header)), 0.0)
    return [
        Timing(name, started + line.at, line.seconds, line.iteration, line.loss)
        for line in lines
        if isinstance(line, Iteration)
    ]
