"""The recorded duration of each test, from which shards and CI estimate their time."""

import json
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

ESTIMATED_SECONDS: Final = pytest.StashKey[float]()
"""Where a collected test has its recorded duration, or an assumed one if it has not been recorded."""


def read_durations(path: Path) -> dict[str, float]:
    """Return the recorded seconds of each test."""
    durations: dict[str, float] = json.loads(path.read_text())
    return durations


def add_recording_option(parser: pytest.Parser) -> None:
    """Add the option that `record_if_requested` reads."""
    parser.addoption(
        "--record-durations", action="store_true", help="update durations.json from the tests that pass"
    )


def record_if_requested(
    config: pytest.Config, path: Path, is_needed: Callable[[pytest.TestReport, float], bool] = lambda *_: True
) -> None:
    """Record durations in the process that gets the reports of all tests, not in xdist's workers.

    `is_needed` gets a test's last report and its seconds, and says whether the file should list it.
    """
    if config.getoption("--record-durations") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Recorder(path, is_needed))


class _Recorder:
    """A pytest plugin that updates the file, and keeps the durations of the tests that did not run."""

    def __init__(self, path: Path, is_needed: Callable[[pytest.TestReport, float], bool]) -> None:
        self._path = path
        self._is_needed = is_needed
        self._last_reports: dict[str, pytest.TestReport] = {}
        self._seconds: dict[str, float] = defaultdict(float)
        self._not_passed: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if type(report) is not pytest.TestReport:  # a subtest, whose time is part of its test's
            return
        self._seconds[report.nodeid] += report.duration
        self._last_reports[report.nodeid] = report
        if not report.passed:
            self._not_passed.add(report.nodeid)

    def pytest_sessionfinish(self) -> None:
        durations = read_durations(self._path)
        for test in self._seconds.keys() - self._not_passed:
            durations[test] = round(self._seconds[test], 1)
            if not self._is_needed(self._last_reports[test], durations[test]):
                del durations[test]
        self._path.write_text(json.dumps(durations, indent=1, sort_keys=True) + "\n")
