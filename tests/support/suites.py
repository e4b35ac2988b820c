"""A pytest plugin that puts every test into exactly one suite, and selects a suite and a commit's share.

What a test needs decides whether CI samples it: only tests that need other processes are sampled. Their
recorded durations divide the others between the fast and the slow suite, which CI both runs in full.
"""

from collections import Counter
from pathlib import Path

import pytest

from support.durations import add_recording_option, read_durations, record_if_requested
from support.shards import Sampling, group_of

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
    **dict.fromkeys(("bench", "stores", "worker/integrations"), "slow"),
}
"""The folders that need other programs or large imports. The fast suite does not even collect them."""
DECISION_LOGIC = (
    "aggregator/round",
    "aggregator/shard",
    "backupsync/ddp",
    "backupsync/lifecycle",
    "backupsync/stragglers",
    "backupsync/test_balancing.py",
    "backupsync/waiting",
    "client/cli/plan",
    "client/local/test_virtual_jobs.py",
    "client/simulate",
    "operator",
)
"""No marker and no fixture makes CI sample a test in these folders and files."""
JOB_FIXTURES = {"jobs", "module_jobs"}
SAMPLED_MARKERS = {"integration", "parity"}
FAST_SECONDS = 0.2
"""With the tests up to this duration, `make test` leaves a third of its five minutes on a slow machine."""
UNKNOWN_SECONDS = 5.0
"""The assumed duration of a sampled test that has not been recorded, which is about that of a small job."""
LONG_SECONDS = 15.0
"""One in twenty integration tests takes longer, and together these take nearly half of the time."""
SHORT_TESTS = Sampling(shards=16, extra_seconds=120)
LONG_TESTS = Sampling(shards=64, extra_seconds=60)
"""Also for the parity tests. With these shares, `.ci/run` fits its time on a slow machine with two cores."""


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
    needs_processes = by_folder == "integration" or markers & SAMPLED_MARKERS or fixtures & JOB_FIXTURES
    if needs_processes and not any(is_in(path, folder) for folder in DECISION_LOGIC):
        return "integration"
    if needs_processes or by_folder or not is_fast:
        return "slow"
    return "fast"


def pytest_addoption(parser):
    parser.addoption(
        "--suite", action="append", choices=list(TARGETS), help="run only this suite; may be repeated"
    )
    parser.addoption("--shard", metavar="COMMIT", help="run a share of the integration and parity tests")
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
    """The file lists the sampled tests and the slow ones. It would be several times larger with the rest."""
    return seconds > FAST_SECONDS or "integration" in report.keywords


def pytest_report_header(config):
    if not (seed := config.getoption("--shard")):
        return []
    return [
        f"SHARD={seed}: shard {sampling.shard_index(seed)} of {sampling.shards} of the {name} tests"
        for name, sampling in (("short", SHORT_TESTS), ("long", LONG_TESTS))
    ]


def pytest_ignore_collect(collection_path, config):
    is_listed = any(collection_path == TESTS / folder for folder in FOLDERS)
    return True if is_listed and config.getoption("--suite") == ["fast"] else None


def pytest_collection_modifyitems(config, items):
    durations = read_durations(DURATIONS)
    wanted = config.getoption("--suite") or TARGETS
    fast_seconds = config.getoption("--fast-seconds")
    slow_groups = {group_of(item) for item in items if durations.get(item.nodeid, 0) > fast_seconds}
    selected = []
    sampled = []
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        is_fast = group_of(item) not in slow_groups
        suite = suite_of(item.path, markers, set(item.fixturenames), is_fast=is_fast)
        if suite not in wanted:
            continue
        selected.append(item)
        if suite == "integration" or (suite == "gpu" and "parity" in markers):
            item.add_marker(pytest.mark.integration)
            sampled.append(item)
    if seed := config.getoption("--shard"):
        left_out = outside_share(sampled, durations, seed)
        selected = [item for item in selected if item not in left_out]
    is_xdist_worker = hasattr(config, "workerinput")
    if is_xdist_worker:
        selected = longest_files_first(selected, durations)
    config.hook.pytest_deselected(items=list(set(items) - set(selected)))
    items[:] = selected


def outside_share(items, durations, seed):
    short = {}
    long = {}
    for item in items:
        if item.get_closest_marker("parity"):
            long[item] = durations.get(item.nodeid, LONG_SECONDS)
        else:
            seconds = durations.get(item.nodeid, UNKNOWN_SECONDS)
            tests = long if seconds > LONG_SECONDS else short
            tests[item] = seconds
    root = TESTS.parent
    return SHORT_TESTS.outside_share(short, seed, root) | LONG_TESTS.outside_share(long, seed, root)


def longest_files_first(items, durations):
    """Order the files so that xdist's processes end at about the same time."""
    file_seconds = Counter()
    for item in items:
        file_seconds[item.path] += durations.get(item.nodeid, 0)
    return sorted(items, key=lambda item: -file_seconds[item.path])
