"""Every test is in one suite, and CI samples only those that need other processes."""

import subprocess
import sys

import pytest
from suites import (
    DECISION_LOGIC,
    DURATIONS,
    FOLDERS,
    LONG_SECONDS,
    SAMPLED_MARKERS,
    TARGETS,
    TESTS,
    outside_share,
    suite_of,
)

from support.durations import read_durations


def collect(*options, tests="client/cli/test_lazy_imports.py"):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options, tests]
    output = subprocess.run(command, cwd=TESTS, capture_output=True, text=True, check=False).stdout
    return [line for line in output.splitlines() if "::" in line]


def test_the_suites_select_every_test_once_and_a_shard_keeps_all_that_are_not_sampled():
    always = collect("--suite=fast") + collect("--suite=slow")
    sampled = collect("--suite=integration")
    assert sorted(always + sampled) == sorted(collect())
    assert set(always) < set(collect("--shard=0")) < set(always + sampled)


@pytest.mark.parametrize("folder", DECISION_LOGIC)
def test_nothing_makes_ci_sample_the_decision_logic(folder):
    path = TESTS / folder / "test_example.py"
    assert suite_of(path, SAMPLED_MARKERS, {"jobs"}, is_fast=False) == "slow"


@pytest.mark.parametrize(
    ("folder", "markers", "fixtures", "is_fast", "suite"),
    [
        ("worker", set(), set(), True, "fast"),
        ("worker", set(), set(), False, "slow"),
        ("worker", {"integration"}, set(), True, "integration"),
        ("client/local", set(), {"jobs"}, True, "integration"),
        ("client/local", {"smoke"}, {"jobs"}, False, "fast"),
        ("operator", {"chart"}, set(), True, "chart"),
        ("bench", set(), set(), True, "slow"),
        ("gpu", {"parity"}, {"jobs"}, False, "gpu"),
    ],
)
def test_what_a_test_needs_decides_whether_it_is_sampled(folder, markers, fixtures, is_fast, suite):
    assert suite_of(TESTS / folder / "test_example.py", markers, fixtures, is_fast=is_fast) == suite


def test_the_listed_folders_exist():
    assert [folder for folder in (*DECISION_LOGIC, *FOLDERS) if not (TESTS / folder).exists()] == []


def test_ci_runs_every_suite():
    script = (TESTS.parent / ".ci/run").read_text()
    commands = " ".join(line for line in script.splitlines() if line.startswith("check "))
    assert set(TARGETS.values()) <= set(commands.split())


def test_tests_that_share_a_long_fixture_leave_the_fast_suite_together():
    goals = "client/simulate/test_goals.py"
    recorded = {test for test in read_durations(DURATIONS) if goals in test}
    assert set(collect("--suite=slow", tests=goals)) > recorded


@pytest.mark.parametrize("commit", ["a" * 40, "b" * 40, "c" * 40])
def test_a_commit_runs_a_sixteenth_of_the_short_integration_tests_and_fewer_of_the_long_ones(request, commit):
    def items(name, seconds):
        parent = request.node.parent
        tests = [
            pytest.Function.from_parent(parent, name=f"{name}{n}", callobj=lambda: None) for n in range(1600)
        ]
        return dict.fromkeys(tests, seconds)

    short = items("short", LONG_SECONDS)
    long = items("long", LONG_SECONDS + 1)
    durations = {item.nodeid: seconds for item, seconds in (short | long).items()}
    left_out = outside_share([*short, *long], durations, commit)
    assert len(short) / 16 < len(short.keys() - left_out) < len(short) / 14
    assert len(long) / 64 < len(long.keys() - left_out) < len(long) / 48
