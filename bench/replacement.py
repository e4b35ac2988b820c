"""Iteration time before two workers get slow, meanwhile, and after both are replaced: the demo, timed.

The run, its picture and its phases are those of `make demo-stragglers`; here they become one figure more.
"""

import statistics
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec
import rows
from rows import Plan, Row

from backupsync_client.local.events import Event

DEMO: Final = Path(__file__).resolve().parents[1] / "examples" / "stragglers"
sys.path.append(str(DEMO))

from picture import Phases, draw, figures  # noqa: E402

GOAL: Final = 1.05
"""Iteration time after the replacements over that before, at most."""


def measure(plan: Plan) -> list[Row]:
    """Run the demo in turns. Raises RuntimeError where a turn does not bring both replacements."""
    turns = rows.take_turns(lambda _: turn(plan.out / "stragglers"), plan)
    found = [row(turns)]
    medians = [{name: statistics.median(seconds) for name, seconds in phases.items()} for phases in turns]
    rows.write(plan, "replacement", found, medians)
    return found


def turn(out: Path) -> Phases:
    """One run of the demo; its picture stays."""
    command = [sys.executable, str(DEMO / "demo.py"), "--out", str(out)]
    answer = subprocess.run(command, check=False, capture_output=True, text=True)
    if answer.returncode:
        said = answer.stdout + answer.stderr
        raise RuntimeError(f"make demo-stragglers was not what is measured:\n{said}")
    phases = phases_of(out)
    print(figures(phases))
    if not all(phases.values()):
        raise RuntimeError("a phase without an iteration: there is nothing to compare")
    return phases


def phases_of(out: Path) -> Phases:
    """Iteration times by phase of the run that the demo has left in a directory; draws its picture anew."""
    story = msgspec.json.Decoder(Event).decode_lines((out / "story.jsonl").read_bytes())
    (trace,) = (out / "state" / "jobs").glob("*/trace.jsonl")
    return draw(trace, story, out / "iteration-time.png")


def row(turns: Sequence[Phases]) -> Row:
    """Iteration time after over before within a turn, as median and range over the turns."""
    ratios = [statistics.median(t["after"]) / statistics.median(t["before"]) for t in turns]
    name = "iteration after two stragglers were replaced / before, N=4, b=1"
    return rows.row(name, ratios, "the same run, before", f"<= {GOAL}")
