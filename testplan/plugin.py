"""A pytest plugin that lists tests for the ranking, runs a batch of them, and logs their results.

The paths in its options are relative to the repository.
"""

import json
import time
from collections import defaultdict
from dataclasses import asdict
from pathlib import Path
from typing import Final

import pytest

from cluster import Cluster, tools
from support.durations import ESTIMATED_SECONDS
from support.selection import E2E, SIDE_BY_SIDE, runs_alone
from support.shards import group_of
from testplan import results
from testplan.groups import Group, Runner, file_of
from testplan.paths import ROOT
from testplan.results import LEFT_OUT, Outcome
from testplan.schedule import BUILD_SECONDS

LOCAL_SIDE_BY_SIDE: Final = 2
"""`make test-integration` has three processes on two cores, but a short batch does not keep them all busy."""
GPU_SIDE_BY_SIDE: Final = 2
"""The processes of `make test-gpu`."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options of this plugin."""
    parser.addoption("--list-to", metavar="FILE", help="write the collected tests to a file, in groups")
    parser.addoption("--batch", metavar="FILE", help="run only these tests, each until its latest start")
    parser.addoption("--results", metavar="FILE", help="add each test's start and outcome to a file")


def pytest_configure(config: pytest.Config) -> None:
    """Register what the options ask for. Only the process that gets all reports logs them."""
    if batch := config.getoption("--batch"):
        config.pluginmanager.register(_Batch(config, ROOT / batch))
    if (log := config.getoption("--results")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(_ResultLogger(config, ROOT / log))


def pytest_collection_finish(session: pytest.Session) -> None:
    """Write the list of tests, if that is requested."""
    if listing := session.config.getoption("--list-to"):
        members = defaultdict(list)
        for item in session.items:
            members[group_of(item), _runs_for_every_commit(item)].append(item)
        groups = [asdict(_describe(items)) for items in members.values()]
        (ROOT / listing).write_text(json.dumps(groups), encoding="utf-8")


def _describe(items: list[pytest.Item]) -> Group:
    """Return the group of tests that share a fixture of their module."""
    first = items[0]
    missing_builds: tuple[str, ...] = ()
    if first.config.rootpath == E2E:
        runner = Runner.CLUSTER
        side_by_side = 1 if any(map(runs_alone, items)) else SIDE_BY_SIDE
        controllers = [name for name in getattr(first, "fixturenames", ()) if name in BUILD_SECONDS]
        cache = Cluster.here().settings.bin
        missing_builds = tuple(name for name in controllers if not tools.is_current(name, cache))
    elif first.path.is_relative_to(ROOT / "tests" / "gpu"):
        runner = Runner.GPU
        side_by_side = GPU_SIDE_BY_SIDE
    else:
        runner = Runner.LOCAL
        side_by_side = LOCAL_SIDE_BY_SIDE
    return Group(
        tests=tuple(_test_id(item.config, item.nodeid) for item in items),
        runner=runner,
        durations=tuple(item.stash[ESTIMATED_SECONDS] for item in items),
        side_by_side=side_by_side,
        missing_builds=missing_builds,
        every_commit=_runs_for_every_commit(first),
    )


def _runs_for_every_commit(item: pytest.Item) -> bool:
    marker = "acceptance" if item.config.rootpath == E2E else "every_commit"
    return bool(item.get_closest_marker(marker))


def _test_id(config: pytest.Config, nodeid: str) -> str:
    """Make a node ID relative to the repository."""
    return f"e2e/{nodeid}" if config.rootpath == E2E else nodeid


class _Batch:
    """Collects only the tests of a batch, and skips the rest of a group once a latest start has passed."""

    def __init__(self, config: pytest.Config, file: Path) -> None:
        self._config = config
        self._latest_starts: dict[str, float | None] = json.loads(file.read_text(encoding="utf-8"))
        self._left_out_groups: set[str] = set()
        files = {config.rootpath / file_of(test) for test in self._nodeids()}
        self._paths = files.union(*(file.parents for file in files))

    def _nodeids(self) -> list[str]:
        return [test.removeprefix("e2e/") for test in self._latest_starts]

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        return None if collection_path in self._paths else True

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        nodeids = set(self._nodeids())
        self._config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in nodeids])
        items[:] = [item for item in items if item.nodeid in nodeids]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        latest_start = self._latest_starts[_test_id(self._config, item.nodeid)]
        if latest_start is not None and time.time() > latest_start:
            self._left_out_groups.add(group_of(item))
        if group_of(item) in self._left_out_groups:
            item.user_properties.append(LEFT_OUT)
            pytest.skip("there is not enough time left")


class _ResultLogger:
    """Logs a test's start, a failure as soon as it happens, and any other outcome after the teardown."""

    def __init__(self, config: pytest.Config, log: Path) -> None:
        self._config = config
        self._log = log
        self._reports: dict[str, list[pytest.TestReport]] = defaultdict(list)
        log.parent.mkdir(parents=True, exist_ok=True)

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        results.append(self._log, _test_id(self._config, nodeid), Outcome.UNFINISHED)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if type(report) is not pytest.TestReport and not report.failed:  # a subtest
            return
        reports = self._reports[report.nodeid]
        reports.append(report)
        if report.failed or report.when == "teardown":
            seconds = sum(phase.duration for phase in reports)
            failure = "\n".join(phase.longreprtext for phase in reports if phase.failed)
            test = _test_id(self._config, report.nodeid)
            results.append(self._log, test, _outcome(reports), seconds, failure)


def _outcome(phases: list[pytest.TestReport]) -> Outcome:
    if any(phase.failed for phase in phases):
        return Outcome.FAILED
    if LEFT_OUT in map(tuple, phases[0].user_properties):
        return Outcome.LEFT_OUT
    if any(phase.skipped for phase in phases):
        return Outcome.SKIPPED
    return Outcome.PASSED
