"""A pytest plugin that puts every test into exactly one suite, and selects a suite or one of its shards.

Tests that need other processes form the integration suite. Their recorded durations divide the others between
the fast and the slow suite. The tests of CI's fixed part get the marker `every_commit`.
"""

from collections import Counter
from pathlib import Path

import pytest

from support.durations import ESTIMATED_SECONDS, add_recording_option, read_durations, record_if_requested
from support.shards import SHARDS, group_of, outside_shard, shard_index

TESTS = Path(__file__).parents[1]
DURATIONS = TESTS / "durations.json"
TARGETS = {
    "fast": "test",
    "slow": "test-slow",
    "integration": "test-integration",
    "gpu": "test-gpu",
    "chart": "chart-test",
}
"""The make target of each suite."""
FOLDERS = {
    "gpu": "gpu",
    **dict.fromkeys(("alerts", "chart", "dashboards", "e2e_images", "release"), "chart"),
    "parity": "integration",
    **dict.fromkeys(("bench", "stores"), "slow"),
}
"""The folders that need other programs or large imports. The fast suite does not even collect them."""
DECISION_LOGIC = (
    "aggregator/round",
    "aggregator/shard",
    "backupsync/ddp",
    "backupsync/planner/lifecycle",
    "backupsync/planner/stragglers",
    "backupsync/analysis/test_balancing.py",
    "backupsync/analysis/waiting",
    "client/cli/plan",
    "client/local/test_virtual_jobs.py",
    "client/simulate",
    "operator",
)
"""CI runs the tests in these folders and files for every commit, even if they need other processes."""
REPOSITORY_CHECKS = ("docs", "layout", "versions")
"""Any change can break the tests in these folders, so CI runs their slow tests for every commit too."""
DATA_COMPARISON = "worker/data/test_same_as_dataloader.py"
"""A fault in reading the data trains the wrong model in silence, so CI always runs its slow tests."""
JOB_FIXTURES = {"jobs", "module_jobs", "spawn"}
PROCESS_MARKERS = {"integration", "parity"}
FAST_SECONDS = 0.2
"""With the tests up to this duration, `make test` leaves a third of its five minutes on a slow machine."""
UNKNOWN_SECONDS = {"fast": 0.02, "slow": 0.1, "gpu": 3.0, "chart": 0.1, "integration": 5.0, "parity": 15.0}
"""The assumed duration of a test that has not been recorded. A small job takes about five seconds."""


def is_in(path, folder):
    return path.is_relative_to(TESTS / folder)


def suite_of(path, markers, fixtures, *, is_fast):
    """Return a test's suite. `is_fast` says whether its recorded duration allows it in the fast suite."""
    by_folder = next((suite for folder, suite in FOLDERS.items() if is_in(path, folder)), None)
    if "chart" in markers:
        return "chart"
    if by_folder in ("gpu", "chart"):
        return by_folder
    if "smoke" in markers:
        return "fast"
    needs_processes = by_folder == "integration" or markers & PROCESS_MARKERS or fixtures & JOB_FIXTURES
    if needs_processes and not any(is_in(path, folder) for folder in DECISION_LOGIC):
        return "integration"
    if needs_processes or by_folder or not is_fast:
        return "slow"
    return "fast"


def runs_for_every_commit(path, markers, suite):
    """Whether a test belongs to CI's fixed part."""
    if suite != "slow":
        return suite in ("fast", "chart")
    fixed_folders = (*DECISION_LOGIC, *REPOSITORY_CHECKS, DATA_COMPARISON)
    is_in_fixed_folder = any(is_in(path, folder) for folder in fixed_folders)
    return is_in_fixed_folder and "extra_seed" not in markers


def pytest_addoption(parser):
    parser.addoption(
        "--suite", action="append", choices=list(TARGETS), help="run only this suite; may be repeated"
    )
    parser.addoption("--shard", metavar="NUMBER", help="run one shard of the integration and parity tests")
    parser.addoption(
        "--fast-seconds",
        type=float,
        default=FAST_SECONDS,
        help=f"the longest recorded duration in the fast suite ({FAST_SECONDS})",
    )
    add_recording_option(parser)


def pytest_configure(config):
    record_if_requested(config, DURATIONS, needs_duration)


def needs_duration(report, seconds):
    """The file lists the integration, GPU and slow tests. The rest would make it much larger."""
    return seconds > FAST_SECONDS or "integration" in report.keywords or "gpu" in report.keywords


def pytest_report_header(config):
    seed = config.getoption("--shard")
    return [f"SHARD={seed}: shard {shard_index(seed)} of {SHARDS}"] if seed else []


def pytest_ignore_collect(collection_path, config):
    is_listed = any(collection_path == TESTS / folder for folder in FOLDERS)
    return True if is_listed and config.getoption("--suite") == ["fast"] else None


def pytest_collection_modifyitems(config, items):
    durations = read_durations(DURATIONS)
    wanted = config.getoption("--suite") or TARGETS
    fast_seconds = config.getoption("--fast-seconds")
    slow_groups = {group_of(item) for item in items if durations.get(item.nodeid, 0) > fast_seconds}
    selected = []
    sharded = []
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        is_fast = group_of(item) not in slow_groups
        suite = suite_of(item.path, markers, set(item.fixturenames), is_fast=is_fast)
        if suite not in wanted:
            continue
        selected.append(item)
        if suite == "integration" or (suite == "gpu" and "parity" in markers):
            item.add_marker(pytest.mark.integration)
            sharded.append(item)
        if runs_for_every_commit(item.path, markers, suite):
            item.add_marker(pytest.mark.every_commit)
        assumed_seconds = UNKNOWN_SECONDS["parity" if "parity" in markers else suite]
        item.stash[ESTIMATED_SECONDS] = durations.get(item.nodeid, assumed_seconds)
    if seed := config.getoption("--shard"):
        left_out = outside_shard(sharded, seed)
        selected = [item for item in selected if item not in left_out]
    is_xdist_worker = hasattr(config, "workerinput")
    if is_xdist_worker:
        selected = longest_files_first(selected, durations)
    config.hook.pytest_deselected(items=list(set(items) - set(selected)))
    items[:] = selected


def longest_files_first(items, durations):
    """Order the files so that xdist's processes end at about the same time."""
    file_seconds = Counter()
    for item in items:
        file_seconds[item.path] += durations.get(item.nodeid, 0)
    return sorted(items, key=lambda item: -file_seconds[item.path])
