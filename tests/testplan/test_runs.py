"""Real runs of `python -m testplan` in a small repository, with the project's Makefile and pytest plugins."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from message_facts import mentions

from testplan.paths import ROOT

pytestmark = pytest.mark.integration
MINUTE = 60
PYTEST_INI = """
[pytest]
addopts = --import-mode=importlib -p suites
testpaths = tests
pythonpath = . tests/support e2e
markers =
    every_commit
    integration
"""
TEST_FILE = """
import os, pathlib, subprocess, time, pytest

def note(name):
    with open("ran.txt", "a") as file:
        print(name, file=file)

def test_fast():
    note("fast {name}")

@pytest.mark.integration
def test_job():
    note("{name}")
    {body}
"""
WITH_A_CLOCK_THAT_JUMPS = """
import pathlib, sys, time, types
from testplan import __main__, runner
runner.time = types.SimpleNamespace(time=lambda: time.time() + 85 * 60 * pathlib.Path("jump").exists())
sys.exit(__main__.main())
"""
"""Moves the runner's clock past minute 85 once a test has created the file `jump`."""
HANGS = """child = subprocess.Popen(["sleep", "600"], start_new_session=True)
    pathlib.Path("pid").write_text(str(child.pid))
    pathlib.Path("jump").touch()
    child.wait()"""
DDP_SOURCE = "worker_image/backupsync_worker/ddp/store.py"
FILES = {"ddp": "tests/worker/ddp/test_ddp.py", "other": "tests/client/test_other.py"}


class Repository:
    def __init__(self, root):
        self.root = root
        for folder in ("testplan", "e2e/support", "e2e/cluster"):
            shutil.copytree(ROOT / folder, root / folder)
        for file in ("Makefile", "tests/support/suites.py", ".gitignore"):
            self.write(file, (ROOT / file).read_text())
        self.write("pytest.ini", PYTEST_INI)
        self.write("pyproject.toml", "")
        self.write("constraints.txt", "")
        self.write("tests/parity/data-libraries.txt", "")
        self.write(".venv/.ready", "")
        self.write(".venv/data-libraries/.ready", "")
        (root / ".venv/bin").mkdir()
        self.write(".venv/bin/python", f'#!/bin/sh\nexec "{sys.executable}" "$@"\n').chmod(0o755)
        self.record()
        for name in FILES:
            self.write_test(name)
        self.git("init")
        self.commit()

    def write(self, file, text):
        path = self.root / file
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def write_test(self, name, body="pass"):
        self.write(FILES[name], TEST_FILE.format(name=name, body=body))

    def record(self, **seconds):
        durations = {f"{FILES[name]}::test_job": value for name, value in seconds.items()}
        self.write("tests/durations.json", json.dumps(durations))

    def git(self, *words):
        author = ("-c", "user.name=Ada", "-c", "user.email=ada@example.com", "-c", "commit.gpgsign=false")
        subprocess.run(["git", *author, *words], cwd=self.root, check=True, capture_output=True)

    def commit(self):
        self.git("add", ".")
        self.git("commit", "--message", "Change")

    def run(self, *command):
        """Return the exit code, the output, and the names of the tests that ran."""
        ran = self.write("ran.txt", "")
        environment = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ}
        environment |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "xdist.plugin"}
        done = subprocess.run(
            command,
            cwd=self.root,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        return done.returncode, done.stdout, set(ran.read_text().splitlines())

    def run_ci(self, minute, base="HEAD"):
        started = f"--ci-started={time.time() - minute * MINUTE}"
        return self.run(sys.executable, "-c", WITH_A_CLOCK_THAT_JUMPS, f"--base={base}", started)


@pytest.fixture
def repository(tmp_path):
    return Repository(tmp_path)


def test_before_a_commit_all_affected_tests_run_and_no_others(repository):
    code, output, ran = repository.run("make", "test-affected")
    assert (code, ran) == (0, set())
    assert "BASE=" in output

    repository.write(DDP_SOURCE, "")
    code, output, ran = repository.run("make", "test-affected", "ARGS=-k 'job or fast'")
    assert (code, ran) == (0, {"ddp", "fast ddp"})
    assert output.endswith("2 passed, 0 failed, 0 skipped\n")


def test_ci_runs_all_tests_outside_its_fixed_part_and_fails_with_one(repository):
    repository.write_test("other", "assert False")
    repository.commit()
    repository.write(DDP_SOURCE, "")
    code, output, ran = repository.run_ci(minute=50)
    assert (code, ran) == (1, {"ddp", "other"})
    assert output.endswith(f"FAILED {FILES['other']}::test_job\n1 passed, 1 failed, 0 skipped\n")


def test_the_printed_command_runs_exactly_the_affected_tests_that_were_left_out(repository):
    repository.record(ddp=20 * MINUTE)
    repository.write_test("other", "assert True")
    repository.write(DDP_SOURCE, "")
    repository.commit()
    code, output, ran = repository.run_ci(minute=61, base="HEAD~")
    assert (code, ran) == (0, {"other"})
    assert f"     1  {FILES['ddp']}" in output

    code, _, ran = repository.run(*re.search("make test-affected .*", output)[0].split())
    assert (code, ran) == (0, {"ddp"})


def test_the_fixed_part_shows_how_slow_the_machine_is(repository):
    repository.record(ddp=10 * MINUTE, other=0.0)
    line = [f"{FILES['other']}::test_fast", "passed", 0, 0.06, ""]
    repository.write("out/fixed-part.jsonl", json.dumps(line) + "\n")
    _, _, ran = repository.run_ci(minute=55)
    assert ran == {"other"}


@pytest.mark.parametrize(("minutes", "code", "verdict"), [(40, 0, "UNFINISHED"), (20, 1, "FAILED")])
def test_a_test_is_stopped_at_minute_85_and_fails_only_if_it_is_overdue(repository, minutes, code, verdict):
    repository.write_test("ddp", HANGS)
    repository.record(ddp=minutes * MINUTE)
    exit_code, output, _ = repository.run_ci(minute=0)
    assert exit_code == code
    assert f"\n{verdict} {FILES['ddp']}::test_job\n" in output
    pid = int((repository.root / "pid").read_text())
    assert not psutil.pid_exists(pid) or psutil.Process(pid).status() == psutil.STATUS_ZOMBIE


def test_a_runner_that_hangs_outside_a_test_fails_the_run(repository):
    hang = "if session.config.getoption('--batch'): pathlib.Path('jump').touch(); time.sleep(600)"
    repository.write("conftest.py", f"import pathlib, time\ndef pytest_sessionstart(session):\n    {hang}\n")
    code, output, _ = repository.run_ci(minute=0)
    assert code == 1
    assert "FAILED make test-integration" in output


def test_pytest_does_not_begin_a_test_whose_latest_start_has_passed(repository):
    latest_starts = {f"{FILES['ddp']}::test_job": 1.0, f"{FILES['other']}::test_job": None}
    repository.write("batch.json", json.dumps(latest_starts))
    options = "ARGS=-p testplan.plugin --batch=batch.json --results=results.jsonl"
    code, _, ran = repository.run("make", "test-integration", options)
    assert (code, ran) == (0, {"other"})
    lines = map(json.loads, (repository.root / "results.jsonl").read_text().splitlines())
    assert {Path(test).parent.name: outcome for test, outcome, *_ in lines} == {
        "ddp": "left out",
        "client": "passed",
    }


def test_a_runner_that_fails_without_a_failed_test_fails_the_run(repository):
    repository.write(DDP_SOURCE, "")
    code, output, ran = repository.run("make", "test-affected", "ARGS=--no-such-option")
    assert code != 0
    assert ran == set()
    assert "FAILED make test-integration" in output


@pytest.mark.parametrize(
    ("option", "facts"),
    [
        ("BASE=nowhere", ["BASE", "nowhere", "fetch"]),
        ("ONLY=3-", ["ONLY", "3-", "3,7-9"]),
        ("ONLY=2", ["ONLY", "2", "check out"]),
    ],
)
def test_a_wrong_option_is_refused(repository, option, facts):
    repository.write(DDP_SOURCE, "")
    code, output, ran = repository.run("make", "test-affected", option)
    assert code != 0
    assert ran == set()
    assert mentions(output, *facts)
