"""Benchmark `replacement`: iteration time before two workers slow down and after both are replaced.

It times the run of `make demo-stragglers`.
"""

import statistics
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec
from harness import measurement
from harness.measurement import Config, Row

from backupsync_client.local.events import Event

DEMO: Final = Path(__file__).resolve().parents[2] / "examples" / "stragglers"
sys.path.append(str(DEMO))

from picture import Phases, draw, figures  # noqa: E402

GOAL: Final = 1.05
"""Maximum ratio of the iteration time after the replacements to that before."""


def measure(config: Config) -> list[Row]:
    """Run the demo repeatedly. Raises RuntimeError if a run does not replace both workers."""
    trials = measurement.run_trials(lambda _: trial(config.out / "stragglers"), config)
    found = [row(trials)]
    medians = [{name: statistics.median(seconds) for name, seconds in phases.items()} for phases in trials]
    measurement.write(config, "replacement", found, medians)
    return found


def trial(out: Path) -> Phases:
    """Run the demo once and keep its plot."""
    command = [sys.executable, str(DEMO / "demo.py"), "--out", str(out)]
    answer = subprocess.run(command, check=False, capture_output=True, text=True)
    if answer.returncode:
        text = answer.stdout + answer.stderr
        raise RuntimeError(f"make demo-stragglers failed:\n{text}")
    phases = phases_of(out)
    print(figures(phases))
    if not all(phases.values()):
        raise RuntimeError("a phase has no iterations, so there is nothing to compare")
    return phases


def phases_of(out: Path) -> Phases:
    """Return the iteration times by phase from the demo's output directory, and redraw its plot."""
    story = msgspec.json.Decoder(Event).decode_lines((out / "story.jsonl").read_bytes())
    (trace,) = (out / "state" / "jobs").glob("*/trace.jsonl")
    return draw(trace, story, out / "iteration-time.png")


def row(trials: Sequence[Phases]) -> Row:
    """Return the ratio of iteration time after to before, as median and range over the trials."""
    ratios = [statistics.median(t["after"]) / statistics.median(t["before"]) for t in trials]
    name = "iteration after two stragglers were replaced / before, N=4, b=1"
    return measurement.row(name, ratios, "the same run, before", f"<= {GOAL}")
