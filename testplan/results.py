"""The log in which pytest notes each test's start and outcome at once, so that it survives a stopped run."""

import json
import time
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

LEFT_OUT: Final = ("left_out", True)
"""The user property of a test that was skipped for lack of time."""


class Outcome(StrEnum):
    """What has become of a test that pytest has begun."""

    UNFINISHED = "unfinished"
    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"
    LEFT_OUT = "left out"


@dataclass(frozen=True)
class Result:
    """The latest that is known of a test."""

    outcome: Outcome
    logged_at: float
    """The Unix time of the outcome, or of the start if the test is unfinished."""
    seconds: float
    failure: str


def append(log: Path, test: str, outcome: Outcome, seconds: float = 0.0, failure: str = "") -> None:
    """Add a line, which replaces what earlier lines say about the test."""
    with log.open("a", encoding="utf-8") as file:
        file.write(json.dumps([test, outcome, time.time(), seconds, failure]) + "\n")


def read(log: Path) -> dict[str, Result]:
    """Return each test's result. A last line that pytest was stopped from completing is ignored."""
    text = log.read_text(encoding="utf-8") if log.exists() else ""
    results = {}
    for line in text.split("\n")[:-1]:
        test, outcome, logged_at, seconds, failure = json.loads(line)
        results[test] = Result(Outcome(outcome), logged_at, seconds, failure)
    return results
