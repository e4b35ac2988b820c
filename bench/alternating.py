"""Several trainings at once, of which one runs at a time: the others are stopped (SIGSTOP).

A process that imports torch takes a hundred iterations to begin. So every side begins once; a turn then lets
each of them run until it has made a few whole iterations, and seven turns take no longer than the sides took
to begin.
"""

import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil
from rows import Plan, Turn
from runs import HERE, NEVER, manifest, peer_environment, running

from backupsync.trace import Header, Iteration, read_trace

ITERATIONS: Final = 2
"""Whole ones of a side in one turn, at least; the one that the pause has cut does not count."""
SHORTEST: Final = 1.0
"""Seconds that a side runs in a turn, at least."""
SETTLED: Final = 5
"""Iterations until a side is taken to train steadily."""
PATIENCE: Final = 300.0
GLANCE: Final = 0.05
"""Seconds between two looks at what a side has told."""


class Beat(NamedTuple):
    """One iteration."""

    side: str
    end: float
    """Unix time."""
    seconds: float
    number: int = 0
    """Which of its side's iterations, from 0."""
    loss: float | None = None


Span = tuple[float, float]
"""Unix time between which a side ran."""


class Side:
    """One training: its processes and their children, and what it tells of its iterations."""

    def __init__(
        self, processes: Mapping[Path, "subprocess.Popen[bytes]"], beats: Callable[[], list[Beat]]
    ) -> None:
        """Take processes by the file into which each says what is wrong."""
        self.beats, self._processes = beats, processes

    @property
    def pids(self) -> list[int]:
        """Of the processes that were started for it, in that order."""
        return [process.pid for process in self._processes.values()]

    def settle(self) -> None:
        """Wait until it trains steadily, and stop it. Raises RuntimeError as `_wait`."""
        self._wait(SETTLED, self.beats)
        self.pause()

    def take_a_turn(self, iterations: int) -> Span:
        """Run until it has made so many whole iterations. Raises RuntimeError as `_wait`."""
        began = time.time()
        self.go_on()
        time.sleep(SHORTEST)
        self._wait(iterations, lambda: within(self.beats(), (began, time.time())))
        ended = time.time()
        self.pause()
        return began, ended

    def _wait(self, iterations: int, made: Callable[[], list[Beat]]) -> None:
        """Wait until so many were made. Raises RuntimeError where that takes too long, or a process ends."""
        until = time.monotonic() + PATIENCE
        while len(made()) < iterations:
            ended = {log: each for log, each in self._processes.items() if each.poll() is not None}
            if ended or time.monotonic() > until:
                said = [
                    f"{each.args!r}, status {each.returncode}:\n{log.read_text(errors='replace')[-4000:]}"
                    for log, each in (ended or self._processes).items()
                ]
                raise RuntimeError("\n".join([f"fewer than {iterations} iterations were made", *said]))
            time.sleep(GLANCE)

    def pause(self) -> None:
        """Stop every process."""
        for process in self._tree():
            process.suspend()

    def go_on(self) -> None:
        """Let all of them run again."""
        with suppress(psutil.NoSuchProcess):  # it has ended by itself
            for process in self._tree():
                process.resume()

    def _tree(self) -> list[psutil.Process]:
        roots = [psutil.Process(pid) for pid in self.pids]
        return [process for root in roots for process in (root, *root.children(recursive=True))]


Start = Callable[[Path], AbstractContextManager[Side]]
"""Begins a side, with a directory of its own."""


class Command(NamedTuple):
    """A process to start."""

    words: Sequence[str]
    environment: Mapping[str, str]


def together(commands: Sequence[Command], beats: Callable[[Path], list[Beat]]) -> Start:
    """Processes that train together until they are ended; `beats` reads what they tell in their directory.

    Each writes into NUMBER.jsonl what it says, and into NUMBER.log what is wrong.
    """

    @contextmanager
    def start(directory: Path) -> Iterator[Side]:
        processes = dict[Path, "subprocess.Popen[bytes]"]()
        side = Side(processes, partial(beats, directory))
        try:
            for number, (words, environment) in enumerate(commands):
                log = directory / f"{number}.log"
                with (directory / f"{number}.jsonl").open("wb") as told, log.open("wb") as problems:
                    processes[log] = subprocess.Popen(
                        words,
                        env=environment,
                        cwd=directory,
                        stdout=told,
                        stderr=problems,
                        start_new_session=True,
                    )
            yield side
        finally:
            side.go_on()  # a helper in a session of its own would stay stopped for ever
            for process in processes.values():
                with suppress(ProcessLookupError):  # it has ended by itself
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    return start


def program(name: str, file: str, *arguments: object) -> Start:
    """A program of this folder that tells of its iterations (`runs.tell`) until it is ended."""
    words = [sys.executable, str(HERE / file), *map(str, arguments)]
    return together([Command(words, peer_environment())], partial(told_of, name))


def endless(program: dict[str, Any], aggregation: dict[str, Any], **training: Any) -> dict[str, Any]:
    """Return a job that goes on until it is ended, and may be stopped for a while."""
    # Who is stopped is silent, and not for that gone.
    wire = {"timeoutSeconds": 600, **aggregation.get("wire", {})}
    return manifest("side", program, aggregation | {"wire": wire}, NEVER, **training)


def job(
    name: str,
    program: dict[str, Any],
    aggregation: dict[str, Any],
    security: dict[str, Any] | None = None,
    profile: Path | None = None,
    **training: Any,
) -> Start:
    """`backupsync run`, until it is ended; `training` changes what all runs have in common."""

    @contextmanager
    def start(directory: Path) -> Iterator[Side]:
        told = endless(program, aggregation, **training)
        told["spec"]["security"] = security or {}
        with running(told, directory, profile) as run:
            side = Side({run.log: run.process}, partial(updates_of, name, run.trace))
            try:
                yield side
            finally:
                side.go_on()

    return start


class Taken(NamedTuple):
    """What all sides told, and when each of them ran in every turn."""

    told: list[list[Beat]]
    spans: list[list[Span]]

    def turns(self) -> list[list[Beat]]:
        """The whole iterations of each turn."""
        return [
            [beat for beats, span in zip(self.told, turn, strict=True) for beat in within(beats, span)]
            for turn in self.spans
        ]


def take(starts: Sequence[Start], plan: Plan, seconds: float, iterations: int = ITERATIONS) -> Taken:
    """Begin all sides, and take turns of so many iterations as the plan says.

    Raises RuntimeError where a side does not train.
    """
    began, spans, sides = time.monotonic(), list[list[Span]](), list[Side]()
    with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as directory:
        with ExitStack() as running_sides:
            for number, start in enumerate(starts):
                place = Path(directory, str(number))
                place.mkdir()
                sides.append(running_sides.enter_context(start(place)))
                sides[-1].settle()
            ready = time.monotonic()
            while len(spans) < plan.repeats:
                now = time.monotonic()
                if spans and now - began + (now - ready) / len(spans) > seconds:
                    break
                spans.append([side.take_a_turn(iterations) for side in sides])
        # A job has told everything once it has ended.
        return Taken([side.beats() for side in sides], spans)


def alternate(starts: Sequence[Start], plan: Plan, seconds: float) -> list[Turn]:
    """Take turns; return the median seconds of an iteration by side. Raises RuntimeError as `take`."""
    return [medians(turn) for turn in take(starts, plan, seconds).turns()]


def medians(beats: Sequence[Beat]) -> Turn:
    """Median seconds of an iteration, by side."""
    sides = dict.fromkeys(beat.side for beat in beats)
    return {side: statistics.median(beat.seconds for beat in beats if beat.side == side) for side in sides}


def within(beats: Sequence[Beat], span: Span) -> list[Beat]:
    """Return the iterations that began and ended in `span`."""
    return [beat for beat in beats if span[0] <= beat.end - beat.seconds and beat.end <= span[1]]


def told_of(name: str, directory: Path) -> list[Beat]:
    """What the first of a side's processes has told of its iterations."""
    lines = Path(directory, "0.jsonl").read_text(encoding="utf-8").splitlines(keepends=True)
    whole = [json.loads(line) for line in lines if line.endswith("\n")]  # the last may be on its way
    return [Beat(name + what, end, seconds, number) for number, (what, end, seconds) in enumerate(whole)]


def updates_of(name: str, trace: Path) -> list[Beat]:
    """What a job's trace tells of its iterations."""
    if not trace.exists():
        return []
    lines = list(read_trace(trace))
    started = next((line.started for line in lines if isinstance(line, Header)), 0.0)
    return [
        Beat(name, started + line.at, line.seconds, line.iteration, line.loss)
        for line in lines
        if isinstance(line, Iteration)
    ]
