"""Benchmark `short-backward`: `adaptiveWait` against waiting for all workers, however a step is divided."""

from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

import yaml
from harness.local_runs import manifest, running
from harness.measurement import Config, Row, Trial, ratio, run_trials, split_budget, write
from harness.pattern_sides import TEMPLATE, TEMPLATE_FILE

from backupsync.trace import Iteration, Line
from figures.pattern_times import TRIALS

ITERATIONS: Final = 50
ALL_WORKERS: Final = "waiting for all workers"
STEPS: Final = {
    "a short backward pass": {"loading": 0.0, "forward": 0.49, "backward": 0.01},
    "loading fills the step": {"loading": 0.47, "forward": 0.01, "backward": 0.02},
}


def seconds_per_example(trace: list[Line]) -> float:
    """Return the time per trained example after the first update, which waits for workers to start."""
    first, *_, last = (line for line in trace if isinstance(line, Iteration))
    return (last.at - first.at) / (last.examples - first.examples)


def _trial(step: dict[str, float], parent: Path) -> Trial:
    """Run both sides at the same time, as they mostly sleep."""
    template = yaml.safe_load(TEMPLATE_FILE.read_text(encoding="utf-8"))["spec"]["aggregation"]
    template["belowQuorum"] = {}  # the default of a local run, in place of the harness's policy
    machines = template["workers"] + template["backupWorkers"]
    sides = {TEMPLATE: template, ALL_WORKERS: template | {"workers": machines, "backupWorkers": 0}}
    program = {"entrypoint": "programs.divided_step:DividedStep", "args": step}
    with ExitStack() as stack:
        runs = {}
        for number, (name, aggregation) in enumerate(sides.items()):
            directory = parent / str(number)
            directory.mkdir()
            job = manifest("side", program, aggregation | {"mode": "BackupSync"}, ITERATIONS, batchSize=32)
            runs[name] = stack.enter_context(running(job, directory))
        return {name: seconds_per_example(run.finish()) for name, run in runs.items()}


def measure(config: Config) -> list[Row]:
    """Measure each division of a step."""
    config = config._replace(repeats=min(TRIALS, config.repeats))
    rows = []
    details = {}
    for title, seconds in zip(STEPS, split_budget(config.seconds, [1] * len(STEPS)), strict=True):
        details[title] = run_trials(partial(_trial, STEPS[title]), config, seconds)
        name = f"{title}: time per trained example"
        rows.append(ratio(name, details[title], TEMPLATE, ALL_WORKERS, ALL_WORKERS, "<= 1.03"))
    write(config, "short-backward", rows, details)
    return rows
