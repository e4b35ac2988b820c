"""`make mutate` finds the tests of a package, and tells the mutants that they notice from the others."""

import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from suites import TESTS

pytest.importorskip("cosmic_ray")


@pytest.mark.parametrize(
    ("source", "tests"),
    [
        ("backupsync/analysis/waiting/lost_time.py", "tests/backupsync/analysis/waiting"),
        ("backupsync/analysis/balancing.py", "tests/backupsync/analysis/test_balancing.py"),
        ("aggregator_image/backupsync_aggregator/round", "tests/aggregator/round"),
    ],
)
def test_the_tests_of_a_source_are_those_that_mirror_it(source, tests):
    mirrored_tests = runpy.run_path(str(TESTS / "mutate.py"))["mirrored_tests"]
    assert mirrored_tests(Path(source)) == Path(tests)


@pytest.mark.integration
def test_only_the_mutants_that_no_test_notices_are_listed(tmp_path):
    (tmp_path / "rules").mkdir()
    (tmp_path / "rules" / "speed.py").write_text(
        "def is_slow(seconds, limit):\n    return seconds > limit\n\n"
        "def cost(seconds, price):\n    return seconds * price\n\n"
        "def unused(first, *, second):\n    return first + second\n"
    )
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "test_speed.py").write_text(
        "from rules import speed\n\n"
        "def test_speed():\n    assert speed.is_slow(3, 2)\n    assert speed.cost(3, 1) == 3\n"
    )
    for name in (
        "mutate.py",
        "conftest.py",
        "durations.json",
        "support/suites.py",
        "support/fork_servers.py",
    ):
        copy = tmp_path / "tests" / name
        copy.parent.mkdir(exist_ok=True)
        copy.write_text((TESTS / name).read_text())
    shutil.copytree(TESTS.parent / "e2e/support", tmp_path / "e2e/support")
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -p suites\npythonpath = tests/support e2e\n")
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)

    command = [sys.executable, "tests/mutate.py", "rules", "--tests", "tests/test_speed.py"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True)

    assert "rules/speed.py:2" not in output
    assert "rules/speed.py:5: survived\n  - return seconds * price\n  + return seconds / price" in output
    assert "rules/speed.py:8: not covered" in output
    assert "3 of 3 mutants" in output
