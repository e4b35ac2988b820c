"""Every test is in one suite, and the suites say which tests CI runs for every commit."""

import re
import subprocess
import sys

import pytest
from suites import (
    DECISION_LOGIC,
    DURATIONS,
    FOLDERS,
    PROCESS_MARKERS,
    REPOSITORY_CHECKS,
    TARGETS,
    TESTS,
    runs_for_every_commit,
    suite_of,
)

from support.durations import read_durations
from testplan.groups import Runner


def collect(*options, tests="client/cli/test_lazy_imports.py"):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options, tests]
    output = subprocess.run(command, cwd=TESTS, capture_output=True, text=True, check=False).stdout
    return [line for line in output.splitlines() if "::" in line]


def test_the_suites_select_every_test_once_and_a_shard_divides_only_the_integration_tests():
    whole = collect("--suite=fast") + collect("--suite=slow")
    divided = collect("--suite=integration")
    assert sorted(whole + divided) == sorted(collect())
    assert set(whole) < set(collect("--shard=0")) < set(whole + divided)


@pytest.mark.parametrize("folder", DECISION_LOGIC)
def test_the_decision_logic_runs_for_every_commit_whatever_it_needs(folder):
    path = TESTS / folder / "test_example.py"
    assert suite_of(path, PROCESS_MARKERS, {"jobs"}, is_fast=False) == "slow"
    assert runs_for_every_commit(path, PROCESS_MARKERS, "slow")


@pytest.mark.parametrize(
    ("folder", "suite", "is_fixed"),
    [
        ("worker", "fast", True),
        ("chart", "chart", True),
        ("layout", "slow", True),
        ("worker", "slow", False),
        ("layout", "integration", False),
        ("gpu", "gpu", False),
    ],
)
def test_the_fixed_part(folder, suite, is_fixed):
    assert runs_for_every_commit(TESTS / folder / "test_example.py", set(), suite) == is_fixed


def test_each_kind_of_job_is_simulated_for_one_month_in_every_commit():
    months = collect("-m", "every_commit", tests="backupsync/planner/lifecycle/test_planner_month.py")
    kinds = [re.search(r"\[(\w+)-", month)[1] for month in months]
    assert sorted(kinds) == ["DDP", "Program", "Redistribute"]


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
def test_what_a_test_needs_decides_its_suite(folder, markers, fixtures, is_fast, suite):
    assert suite_of(TESTS / folder / "test_example.py", markers, fixtures, is_fast=is_fast) == suite


def test_the_listed_folders_exist():
    listed = (*DECISION_LOGIC, *REPOSITORY_CHECKS, *FOLDERS)
    assert [folder for folder in listed if not (TESTS / folder).exists()] == []


def test_ci_runs_every_suite():
    script = (TESTS.parent / ".ci/run").read_text()
    fixed = set(re.findall(r"^check (\S+)", script, re.MULTILINE))
    assert "check test-affected" in script
    assert set(TARGETS.values()) <= fixed | set(Runner)


def test_tests_that_share_a_long_fixture_leave_the_fast_suite_together():
    goals = "client/simulate/test_goals.py"
    recorded = {test for test in read_durations(DURATIONS) if goals in test}
    assert set(collect("--suite=slow", tests=goals)) > recorded
