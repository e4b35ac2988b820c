"""Which end-to-end tests run side by side, which run together in a shard, and how durations are recorded."""

import json
import os
import shutil
import subprocess
import sys

import pytest
import run as e2e_run

from cluster.stopwatch import Stopwatch
from support.selection import E2E

EXAMPLES = """
import pytest

@pytest.fixture
def faults(): ...
@pytest.fixture
def throttler(faults): ...
@pytest.fixture
def operator(): ...
@pytest.fixture(scope="module")
def kueue(): ...

def test_in_its_namespace(): ...
def test_slows_a_pod(throttler): ...
def test_restarts_the_operator(operator): ...
@pytest.mark.exclusive
def test_judges_step_times(): ...

@pytest.mark.full
@pytest.mark.parametrize("case", range(3))
def test_queued(kueue, case): ...
"""


@pytest.fixture
def passed(tmp_path):
    """Run EXAMPLES with the settings of `e2e/`, and return the names of the tests that passed."""
    shutil.copytree(E2E / "support", tmp_path / "support")
    shutil.copy(E2E / "pytest.ini", tmp_path)
    (tmp_path / "durations.json").write_text('{"test_other.py::test_kept": 7.0}')
    (tmp_path / "test_examples.py").write_text(EXAMPLES)

    def run(*options):
        command = [sys.executable, "-m", "pytest", "-rp", "-p", "xdist.plugin", "-p", "pytest_timeout"]
        environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        output = subprocess.check_output([*command, *options], cwd=tmp_path, env=environment, text=True)
        return {line.split("::test_")[1] for line in output.splitlines() if line.startswith("PASSED")}

    return run


def test_a_test_that_could_disturb_others_runs_alone(passed):
    alone = passed("--only=exclusive")
    assert alone == {"slows_a_pod", "restarts_the_operator", "judges_step_times"}
    assert passed("--only=namespaced") == passed() - alone


def test_only_one_shard_pays_for_the_fixture_of_a_module(passed):
    assert passed("--shard=0") - passed("--shard=1") == {f"queued[{case}]" for case in range(3)}


def test_the_durations_of_all_processes_are_added_to_the_file(passed, tmp_path):
    ran = passed("--record-durations", "--numprocesses=2")
    recorded = json.loads((tmp_path / "durations.json").read_text())
    assert recorded.pop("test_other.py::test_kept") == 7.0
    assert recorded.keys() == {f"test_examples.py::test_{name}" for name in ran}


@pytest.mark.parametrize(
    ("exit_codes", "expected"),
    [((0, 0), 0), ((1, 0), 1), ((-9, 0), -9), ((5, 0), 0), ((1, 5), 1), ((5, 5), 5)],
)
def test_a_run_fails_if_either_part_fails_or_neither_has_a_test(monkeypatch, exit_codes, expected):
    remaining = iter(exit_codes)
    monkeypatch.setattr(e2e_run, "_pytest", lambda command: next(remaining))
    assert e2e_run._run_tests([], Stopwatch()) == expected
