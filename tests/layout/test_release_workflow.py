"""Nothing is published before every test has passed."""

import json
import runpy
from pathlib import Path

import yaml
from suites import TARGETS

ROOT = Path(__file__).parents[2]
RELEASE = yaml.safe_load((ROOT / ".github/workflows/release.yaml").read_text())["jobs"]
TEST = yaml.safe_load((ROOT / ".github/workflows/test.yaml").read_text())["jobs"]
LONGEST_JOB_SECONDS = 6 * 3600
"""GitHub's limit."""


def prerequisites(job):
    needs = RELEASE[job].get("needs", [])
    direct = {needs} if isinstance(needs, str) else set(needs)
    return direct.union(*map(prerequisites, direct))


def test_every_job_that_may_publish_waits_for_all_tests():
    publishing = [name for name, job in RELEASE.items() if "write" in job.get("permissions", {}).values()]
    assert publishing
    for job in publishing:
        assert {"test", "versions"} <= prerequisites(job), job


def test_a_release_runs_every_row_of_the_version_matrix():
    rows = runpy.run_path(ROOT / "tests/matrix.py")["ROWS"]
    assert RELEASE["versions"]["strategy"]["matrix"]["row"] == [name for name, *_ in rows]


def test_a_release_runs_the_whole_of_every_suite():
    assert RELEASE["test"]["with"]["full-e2e"]
    steps = [step["run"] for step in TEST["e2e"]["steps"] if step.get("if") == "inputs.full-e2e"]
    commands = " ".join([*steps, *TEST["make"]["strategy"]["matrix"]["targets"]])
    assert {"e2e-full", "PARITY=all", *TARGETS.values()} <= set(commands.split())
    assert "SHARD" not in commands


def test_all_end_to_end_tests_fit_into_two_jobs_with_time_to_build_the_cluster():
    file, others = json.loads(TEST["e2e"]["strategy"]["matrix"]["tests"].split("'")[1])
    assert others == f"--ignore={file}"
    durations = json.loads((ROOT / "e2e/durations.json").read_text())
    apart = sum(seconds for test, seconds in durations.items() if test.startswith(f"{file}::"))
    assert 0 < max(apart, sum(durations.values()) - apart) < 0.75 * LONGEST_JOB_SECONDS
