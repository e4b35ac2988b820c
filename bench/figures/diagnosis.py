"""Benchmarks `diagnosis-*`: whether a job names the right rank and cause, and what observing costs.

Ranks are forked with torchrun's variables, and run `-m backupsync.ddp --backup-workers 0` or what
`BACKUPSYNC_OBSERVE` turns on. Only the dead node needs an agent, and runs under `backupsync run --ddp`.
"""

import json
import multiprocessing
import os
import re
import runpy
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, Literal, NamedTuple

import torch
from baselines.ddp_baseline import free_port
from harness.local_runs import BENCH, environment
from harness.measurement import Config, Row, row, write
from harness.side_processes import Call, Command, Process, kill, spawn
from programs.diagnosis_script import Case

from backupsync.analysis.waiting.causes import SLOW_MACHINE
from backupsync.ddp.totals import SkipTotals
from backupsync.trace import read_trace
from backupsync_worker.ddp.launch import own_launcher

Way = Literal["plain", "-m backupsync.ddp", "BACKUPSYNC_OBSERVE"]
OBSERVING: Final[tuple[Way, ...]] = ("-m backupsync.ddp", "BACKUPSYNC_OBSERVE")
SCRIPT: Final = str(BENCH / "programs/diagnosis_script.py")
KINDS: Final = ("DDP", "FSDP2")
SLOWNESS: Final[dict[str, dict[str, tuple[int, ...]]]] = {
    "equal": {},
    **{f"one-{factor}": {"machine": (7,)} for factor in ("1.15", "1.4", "2.36", "5")},
    "half-2": {"machine": (4, 5, 6, 7)},
    "uneven": {"batches": ()},
    "stalls": {"data": tuple(range(8))},
    "slow-loader": {"data": (7,)},
    "gc": {"gc": (7,)},
}
"""The right findings for eight ranks."""
HANGS: Final = {
    "stuck-loader": "waiting for the data loader",
    "out-of-data": "out of data",
    "mismatch": "in a different collective",
    "frozen": "not responding",
    "dead-node": "frozen or unreachable",
}
"""What must be said of the last of three ranks."""
_HANG: Final = re.compile(
    r"ranks? ([\d, -]+?)(?: on nodes? \S+)? (?:is|are) ([^,;]+)[^;]*; ranks? [^;]* waited"
)
_TIMEOUT_SECONDS: Final = 600


class Result(NamedTuple):
    """What a run has reported."""

    named: dict[str, tuple[int, ...]]
    """The ranks by cause. Waiting that has neither a cause nor a rank is left out."""
    output: str
    seconds: float = 0.0
    digests: tuple[str, ...] = ()


def _rank(case: Case, way: Way) -> None:
    sys.argv = [SCRIPT, json.dumps(case)]
    multiprocessing.process._parent_process = None  # a child of multiprocessing has no launcher's rank
    if way == "-m backupsync.ddp":
        sys.argv[:0] = ["", "--backup-workers", "0", "--trace", "trace.jsonl"]
        sys.path.insert(0, "")  # as `python -m` does
        runpy.run_module("backupsync.ddp", run_name="__main__")
        return
    if way == "BACKUPSYNC_OBSERVE":  # a fork does not run Python's start-up files
        os.environ["BACKUPSYNC_METRICS_PORT"] = str(free_port())
        own_launcher.observe(torch.__version__)
        rank = own_launcher.Rank.current
        rank.options = rank.options._replace(trace="trace.jsonl")
    runpy.run_path(SCRIPT, run_name="__main__")


def _commands(case: Case, way: Way, directory: Path) -> Sequence[Call | Command]:
    if case.fault == "dead-node":
        argv = [str(Path(sys.executable).with_name("backupsync")), "run", "--ddp", f"--workers={case.ranks}"]
        argv += ["--backup-workers=0", SCRIPT, json.dumps(case)]
        return [Command(argv, environment() | {"HOME": str(directory)})]
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "GLOO_SOCKET_IFNAME": "lo"}
    shared |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(case.ranks))
    return [Call(_rank, (case, way), shared | {"RANK": str(at)}) for at in range(case.ranks)]


@contextmanager
def _started(case: Case, way: Way) -> Iterator[Callable[[], Result]]:
    with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as name, ExitStack() as stack:
        directory, processes = Path(name), list[Process]()
        for number, command in enumerate(_commands(case, way, directory)):
            processes.append(spawn(command, directory / f"{number}.out", directory / f"{number}.log"))
            stack.callback(kill, processes[-1])
        yield partial(_result, directory, processes)


def _result(directory: Path, processes: list[Process]) -> Result:
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    while True:
        codes = [one.poll() for one in processes]
        output = "".join(file.read_text() for file in sorted(directory.glob("[0-9].*")))
        if hang := _HANG.search(" ".join(output.split())):
            return Result({hang[2]: tuple(map(int, re.findall(r"\d+", hang[1])))}, output)
        if any(codes) or time.monotonic() > deadline:
            return Result({"failed": ()}, output)
        if None not in codes:
            break
        time.sleep(0.5)
    totals, named = SkipTotals(), dict[str, tuple[int, ...]]()
    for line in read_trace(trace) if (trace := directory / "trace.jsonl").exists() else ():
        totals.take(line)
    for one in breakdown.findings if (breakdown := totals.waiting.breakdown()) else ():
        if one.ranks or one.cause != "unknown":
            cause = "machine" if one.cause in SLOW_MACHINE else one.cause
            named[cause] = tuple(sorted({*named.get(cause, ()), *one.ranks}))
    seconds, digests = zip(
        *(json.loads(one.read_text()) for one in sorted(directory.glob("*.out"))), strict=True
    )
    return Result(named, output, seconds[0], digests)


def run(cases: Sequence[Case], together: int = 1, *, way: Way = "-m backupsync.ddp") -> list[Result]:
    """Run the cases, this many at a time."""
    results = list[Result]()
    for first in range(0, len(cases), together):
        with ExitStack() as stack:
            running = [stack.enter_context(_started(one, way)) for one in cases[first : first + together]]
            results += [result() for result in running]
    return results


def _ranks(named: dict[str, tuple[int, ...]]) -> set[int]:
    return {rank for ranks in named.values() for rank in ranks}


def measure_causes(config: Config) -> list[Row]:
    """A run is right if it reports exactly the expected causes, each with exactly the expected ranks."""
    slow = [Case(kind, fault) for fault in SLOWNESS for kind in KINDS]
    hung = [Case(kind, fault, ranks=3) for fault in HANGS for kind in KINDS]
    expected = [SLOWNESS[one.fault] for one in slow] + [{HANGS[one.fault]: (2,)} for one in hung]
    results = [*run(slow, 2), *run(hung, len(hung))]
    pairs = [(result.named, right) for result, right in zip(results, expected, strict=True)]
    share = 100 * sum(named == right for named, right in pairs) / len(pairs)
    blamed = sum(bool(_ranks(named) - _ranks(right)) for named, right in pairs)
    found = [
        row(f"diagnosis: right rank and cause, of {len(pairs)} runs", [share], "", ">= 90", "%"),
        row("diagnosis: runs among them that name a healthy rank", [blamed], "", "0", "runs"),
    ]
    write(config, "diagnosis-causes", found, list(zip(slow + hung, results, strict=True)))
    return found


def healthy_runs(way: Way) -> list[tuple[Case, Result]]:
    """Run twelve jobs that pause and eight that really compute. Half of them evaluate on rank 0."""
    four = [Case(kind, fault) for kind in KINDS for fault in ("equal", "evaluation")]
    pausing = [one._replace(ranks=ranks) for one in four for ranks in (2, 4, 8)]
    computing = [one._replace(ranks=2, step_seconds=0) for one in 2 * four]
    results = [*run(pausing, 3, way=way), *run(computing, way=way)]
    return list(zip(pausing + computing, results, strict=True))


def measure_healthy(config: Config) -> list[Row]:
    """Count the healthy runs that report anything but an evaluation on rank 0."""
    details = {way: healthy_runs(way) for way in OBSERVING}
    found = []
    for way, runs in details.items():
        wrong = sum(
            result.named not in ({}, {"extra": (0,)} if case.fault == "evaluation" else {})
            for case, result in runs
        )
        name = f"diagnosis: runs with a wrong finding, of {len(runs)} healthy ones, {way}"
        found.append(row(name, [wrong], "", "0", "runs"))
    write(config, "diagnosis-healthy", found, details)
    return found


def variable_cost(repeats: int) -> Row:
    """Run both ways of observing at the same time, so that any other load on the machine slows both."""
    case = Case(ranks=4, steps=100)
    ratios = []
    for trial in range(repeats):
        with ExitStack() as stack:
            order = OBSERVING[::-1] if trial % 2 else OBSERVING
            running = {way: stack.enter_context(_started(case, way)) for way in order}
            seconds = {way: result().seconds for way, result in running.items()}
        ratios.append(seconds["BACKUPSYNC_OBSERVE"] / seconds["-m backupsync.ddp"])
    name = "diagnosis: iteration with BACKUPSYNC_OBSERVE and metrics / b = 0, DDP, 4 ranks, steps of 0.2 s"
    return row(name, ratios, "-m backupsync.ddp --backup-workers 0", "<= 1.01")


def measure_cost(config: Config) -> list[Row]:
    """Let plain and observed runs take turns. Raises RuntimeError if their weights differ."""
    found = []
    for kind in KINDS:
        ratios = []
        for _ in range(min(3, config.repeats)):
            cases = [Case(kind, ranks=4, steps=50)]
            (plain,) = run(cases, way="plain")
            (ours,) = run(cases)
            if not ours.digests or ours.digests != plain.digests:
                raise RuntimeError(f"the weights differ under {kind}:\n{ours.output}")
            ratios.append(ours.seconds / plain.seconds)
        name = f"diagnosis: iteration with b = 0 / plain {kind}, 4 ranks, steps of 0.2 s, same bits"
        found.append(row(name, ratios, f"plain {kind}, gloo", "<= 1.02"))
    found.append(variable_cost(config.repeats))
    write(config, "diagnosis-cost", found, {})
    return found
