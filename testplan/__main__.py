"""Run the tests that a change affects. In CI, leave out the fixed part, and add others while time remains."""

import argparse
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence

from testplan import paths, report, results, runner
from testplan.groups import Group, Runner
from testplan.paths import ROOT
from testplan.ranking import Change, rank_affected, shuffled
from testplan.results import Outcome


class UsageError(Exception):
    """An option has a value that cannot be used. The message gives the remedy."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the tests, print the report, and return the exit code."""
    options = _parse(arguments)
    try:
        return _run(options)
    except (UsageError, runner.CollectionError) as error:
        print(f"test-affected: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("test-affected: interrupted", file=sys.stderr)
        return 130


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m testplan", description=__doc__)
    parser.add_argument("--base", default="HEAD", help="the commit with which to compare the working tree")
    parser.add_argument("--only", metavar="POSITIONS", help="run only these tests of CI's list, as in 3,7-9")
    parser.add_argument("--ci-started", type=float, metavar="UNIX_TIME", help="when .ci/run began")
    parser.add_argument("pytest", nargs="*", help="options for pytest, after --")
    return parser.parse_args(arguments)


def _run(options: argparse.Namespace) -> int:
    is_ci = options.ci_started is not None
    base = _resolve(options.base)
    test_files = paths.all_test_files()
    change = Change.of(changed_files(base), test_files)
    shutil.rmtree(ROOT / runner.OUT, ignore_errors=True)
    (ROOT / runner.OUT).mkdir(parents=True)
    groups = runner.collect(test_files if is_ci else change.affected_files)

    outside_fixed_part = [group for group in groups if not group.every_commit]
    numbered = rank_affected(outside_fixed_part, change)
    others: list[Group] = []
    if options.only:
        affected = _at_positions(numbered, options.only)
    elif is_ci:
        affected = numbered
        others = shuffled(set(outside_fixed_part) - set(affected), _resolve("HEAD"))
    else:
        affected = rank_affected(groups, change)
    print(f"Affected by the changes since {base}: {report.describe_size(affected)}", flush=True)
    if unmapped := change.files_without_tests:
        print(f"testplan/paths.py names no tests for {', '.join(unmapped)}", flush=True)
    if not affected and not is_ci:
        print("To include changes that are committed, name the commit before them, as in BASE=origin/main.")
        return 0

    run = runner.Run(groups, options.ci_started, options.pytest)
    run.run(_runnable_here(affected + others))
    logged = results.read(ROOT / runner.RESULTS)
    left_out = report.tests_left_out(affected + others, logged)
    print()
    if left_out:
        listing = runner.OUT / "left-out.txt"
        (ROOT / listing).write_text("".join(f"{test}\n" for test in left_out), encoding="utf-8")
        print(f"Tests left out: {len(left_out)}. They are listed in {listing}.")
    if is_ci:
        print(f"Tests took {run.schedule.slowdown:.2f} times their recorded durations, or less.")
        print(*report.describe_left_out(numbered, logged, base), sep="\n")
    print(*(f"FAILED {error}" for error in run.errors), *report.describe_outcomes(logged), sep="\n")
    has_failed_test = any(result.outcome is Outcome.FAILED for result in logged.values())
    return 1 if has_failed_test or run.errors else 0


def _git(*words: str) -> str:
    return subprocess.check_output(["git", *words], cwd=ROOT, text=True)


def _resolve(commit: str) -> str:
    """Return a commit's hash, shortened to a length that does not depend on the clone."""
    try:
        return _git("rev-parse", "--quiet", "--verify", "--end-of-options", f"{commit}^{{commit}}")[:12]
    except subprocess.CalledProcessError:
        raise UsageError(f"BASE is {commit!r}, which is no commit: fetch it, or name another") from None


def changed_files(base: str) -> list[str]:
    """Return the files in which the working tree differs from a commit, including new and deleted ones."""
    tracked = _git("diff", "--name-only", "--no-renames", "-z", base, "--")
    untracked = _git("ls-files", "--others", "--exclude-standard", "-z")
    return [file for file in (tracked + untracked).split("\0") if file]


def _at_positions(ranked: Sequence[Group], text: str) -> list[Group]:
    try:
        positions = report.parse_ranges(text)
    except ValueError:
        raise UsageError(f"ONLY is {text!r}: give positions as CI prints them, as in ONLY=3,7-9") from None
    if min(positions) < 1 or max(positions) > len(ranked):
        raise UsageError(
            f"ONLY is {text!r}, but the list of affected tests outside CI's fixed part has {len(ranked)} "
            "positions: check out the commit that CI tested, and pass the BASE that it printed"
        )
    return [ranked[position - 1] for position in sorted(positions)]


def _runnable_here(groups: list[Group]) -> list[Group]:
    """Leave out the end-to-end tests, and say so, if this user can neither start a cluster nor has one."""
    has_cluster = os.environ.get("KUBECONFIG") and os.environ.get("REGISTRY")
    on_cluster = [group for group in groups if group.runner is Runner.CLUSTER]
    if os.geteuid() == 0 or has_cluster or not on_cluster:
        return groups
    print(f"The end-to-end tests need root, and are left out ({report.describe_size(on_cluster)}).")
    return [group for group in groups if group.runner is not Runner.CLUSTER]


if __name__ == "__main__":
    sys.exit(main())
