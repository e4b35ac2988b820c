"""Collects the tests, and runs a ranked list of them in batches, through the suites' make targets."""

import json
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil
from pytest import ExitCode

from testplan import report, results
from testplan.groups import Group, Runner
from testplan.paths import ROOT
from testplan.results import Outcome, Result
from testplan.schedule import BATCH_SECONDS, FIRST_BATCH_SECONDS, STOP, Schedule, measure_slowdown

OUT: Final = Path("out/testplan")
"""The folder of the list and its results, relative to the repository."""
RESULTS: Final = OUT / "results.jsonl"
FIXED_PART_RESULTS: Final = Path("out/fixed-part.jsonl")
"""Where `.ci/run` logs the slow tests of its fixed part, which show the machine's speed."""
PLUGIN: Final = ("-p", "testplan.plugin")
_PYTEST_OPTIONS: Final = {
    Runner.LOCAL: ("--suite=fast", "--suite=slow", "--suite=chart"),  # besides the integration suite
    Runner.GPU: (),
    Runner.CLUSTER: (),
}


class CollectionError(Exception):
    """pytest could not collect the tests. The message is its output."""


def collect(files: Collection[str]) -> list[Group]:
    """Return the tests in these files. Raises CollectionError."""
    with ThreadPoolExecutor() as pool:
        parts = [pool.submit(_collect_folder, folder, files) for folder in ("tests", "e2e")]
        return [group for part in parts for group in part.result()]


def _collect_folder(folder: str, files: Collection[str]) -> list[Group]:
    inside = sorted(file for file in files if file.startswith(folder))
    if not inside:
        return []
    listing = OUT / f"{folder}.json"
    command = [sys.executable, "-m", "pytest", "--collect-only", "-qq", *PLUGIN, f"--list-to={listing}"]
    done = subprocess.run([*command, *inside], cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode not in (ExitCode.OK, ExitCode.NO_TESTS_COLLECTED):
        raise CollectionError(done.stdout + done.stderr)
    groups = []
    for fields in json.loads((ROOT / listing).read_text(encoding="utf-8")):
        fields["tests"] = tuple(fields["tests"])
        fields["durations"] = tuple(fields["durations"])
        fields["runner"] = Runner(fields["runner"])
        fields["missing_builds"] = tuple(fields["missing_builds"])
        groups.append(Group(**fields))
    return groups


class Run:
    """One run of a ranked list, whose results go to RESULTS.

    `ci_started` is the Unix time at which `.ci/run` began. Without it there is no deadline.
    `all_groups` includes the tests outside the list, whose durations also show the machine's speed.
    """

    def __init__(
        self, all_groups: Sequence[Group], ci_started: float | None, pytest_options: Sequence[str] = ()
    ) -> None:
        self._all_groups = all_groups
        self._ci_started = ci_started
        self._pytest_options = pytest_options
        self._commands_started = 0
        self.schedule = Schedule(batch_seconds=FIRST_BATCH_SECONDS)
        self.errors: list[str] = []
        """The commands that have failed without a failed test, as when the cluster does not start."""

    def run(self, ranked: Sequence[Group]) -> None:
        """Run the tests until none is left that fits into the time.

        All batches share one cluster, because starting and removing it takes minutes. It is removed at the
        end, unless it was running before or KEEP is set.
        """
        kubeconfig = Path(os.environ.get("CLUSTER_HOME") or ROOT / ".cluster") / "kubeconfig"
        keeps_cluster = kubeconfig.exists() or os.environ.get("KEEP")
        try:
            self._run_batches(ranked)
        finally:
            if kubeconfig.exists() and not keeps_cluster:
                subprocess.run(["make", "--silent", "cluster-down"], cwd=ROOT, check=False)

    def _run_batches(self, ranked: Sequence[Group]) -> None:
        pending = list(ranked)
        self._measure_speed()
        while batch := self.schedule.next_batch(pending, self._now()):
            for runner, groups in batch.items():
                if self._can_still_start(groups):
                    self._run_groups(runner, groups)
                attempted = set(groups)
                pending = [group for group in pending if group not in attempted]
            self.schedule.batch_seconds = BATCH_SECONDS
            self._measure_speed()

    def _now(self) -> float | None:
        return None if self._ci_started is None else time.time() - self._ci_started

    def _measure_speed(self) -> None:
        logged = results.read(ROOT / RESULTS)
        if self._ci_started is not None:
            logged |= results.read(ROOT / FIXED_PART_RESULTS)
        passed = {test: result.seconds for test, result in logged.items() if result.outcome is Outcome.PASSED}
        self.schedule.slowdown = measure_slowdown(self._all_groups, passed)

    def _can_still_start(self, groups: Sequence[Group]) -> bool:
        """Whether any of the tests still fits. The batch's other runners may have been slow."""
        return bool(self.schedule.next_batch(groups, self._now()))

    def _run_groups(self, runner: Runner, groups: Sequence[Group]) -> None:
        self._commands_started += 1
        name = f"{self._commands_started}-{runner}"
        latest_starts = {
            test: self._latest_start(group, index)
            for group in groups
            for index, test in enumerate(group.tests)
        }
        batch_file = OUT / f"{name}.json"
        (ROOT / batch_file).write_text(json.dumps(latest_starts, indent=1), encoding="utf-8")
        options = [*PLUGIN, f"--batch={batch_file}", f"--results={RESULTS}"]
        options += [*_PYTEST_OPTIONS[runner], *self._pytest_options]
        minute = "" if (now := self._now()) is None else f"minute {now / 60:.1f}: "
        print(f"\n{minute}running {report.describe_size(groups)}, listed in {batch_file}", flush=True)

        began = time.time()
        exit_code = self._make(runner, options, diagnostics=ROOT / OUT / name)
        logged = results.read(ROOT / RESULTS)
        logged = {test: logged[test] for test in latest_starts if test in logged}
        outcomes = {result.outcome for result in logged.values()}
        if exit_code is None:
            print(f"\nminute {STOP // 60}: make {runner} was stopped", flush=True)
            self._judge_stopped_tests(groups, logged)
            silent_seconds = time.time() - max([began, *(result.logged_at for result in logged.values())])
            is_overdue = self.schedule.is_overdue(
                self.schedule.preparation_seconds(runner, groups), silent_seconds
            )
            if is_overdue and Outcome.UNFINISHED not in outcomes:
                self.errors.append(f"make {runner}, which ran no test for {silent_seconds:.0f} s")
        elif exit_code and Outcome.FAILED not in outcomes:
            self.errors.append(f"make {runner}, for the tests in {batch_file}")
        self.schedule.built.update(build for group in groups for build in group.missing_builds)

    def _latest_start(self, group: Group, index: int) -> float | None:
        return (
            None if self._ci_started is None else self._ci_started + self.schedule.latest_start(group, index)
        )

    def _make(self, runner: Runner, options: Sequence[str], diagnostics: Path) -> int | None:
        """Run a make target, and return its exit code, or None if it had to be stopped."""
        arguments = shlex.join(options).replace("$", "$$")  # make and then the shell expand them
        command = [
            "make",
            "--silent",
            runner,
            "PARITY=all",
            "SHARD=",
            f"ARGS={arguments}",
        ]
        environment = os.environ | {"E2E_OUT": str(diagnostics), "KEEP": "1"}
        with subprocess.Popen(command, cwd=ROOT, env=environment) as make:
            try:
                while (now := self._now()) is None or now < STOP:
                    with suppress(subprocess.TimeoutExpired):
                        return make.wait(timeout=1)
            except KeyboardInterrupt:
                make.wait()  # it got the same signal, and lets the running test clean up
                raise
            _kill_with_descendants(make.pid)
            return None

    def _judge_stopped_tests(self, groups: Sequence[Group], logged: Mapping[str, Result]) -> None:
        """Fail the stopped tests that are overdue, and print the failures, which pytest had no time to do."""
        recorded = {
            test: seconds
            for group in groups
            for test, seconds in zip(group.tests, group.durations, strict=True)
        }
        for test, result in logged.items():
            elapsed = time.time() - result.logged_at
            if result.outcome is Outcome.UNFINISHED and self.schedule.is_overdue(recorded[test], elapsed):
                results.append(ROOT / RESULTS, test, Outcome.FAILED, elapsed)
                print(
                    f"\n{test} was stopped after {elapsed:.0f} s, but is recorded at {recorded[test]:.0f} s"
                )
            elif result.outcome is Outcome.FAILED:
                print(f"\n{test} has failed:\n{result.failure}")


def _kill_with_descendants(pid: int) -> None:
    """Kill a process and all that it has started, including the jobs that have their own process groups."""
    parent = psutil.Process(pid)
    for process in [parent, *parent.children(recursive=True)]:
        with suppress(psutil.NoSuchProcess):
            process.kill()
