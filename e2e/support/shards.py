"""Selects the share of a suite that runs for a commit, from the recorded duration of each test.

The end-to-end tests and the sampled suites under `tests/` both use it.
"""

import hashlib
import subprocess
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

RECENT_COMMITS: Final = 20
"""CI checks only the last commit of a push, so it also looks at the tests that those before it changed."""
SESSION_WIDE_FIXTURES: Final = frozenset({"fork_server"})
"""These have the scope of a module, but what they start serves all modules."""


@dataclass(frozen=True)
class Sampling:
    """How a suite is divided, and how much of it runs for one commit."""

    shards: int
    extra_seconds: float
    """How much longer a commit's share is than the average shard. Changed tests get this time first."""

    def shard_index(self, seed: str) -> int:
        """Return the shard that a commit's hash selects. A number selects the shards in turn."""
        if is_shard_number(seed):
            return int(seed) % self.shards
        return int(hashlib.sha256(seed.encode()).hexdigest(), 16) % self.shards

    def partition(self, seconds: Mapping[str, float]) -> list[list[str]]:
        """Put each test, longest first, into the shard that is shortest so far."""
        shards: list[list[str]] = [[] for _ in range(self.shards)]
        totals = [0.0] * self.shards
        for test in sorted(seconds, key=lambda test: (-seconds[test], test)):
            shortest = min(range(self.shards), key=lambda index: (totals[index], len(shards[index])))
            shards[shortest].append(test)
            totals[shortest] += seconds[test]
        return shards

    def select(self, seconds: Mapping[str, float], seed: str, changed_files: Sequence[str]) -> set[str]:
        """Return the tests of the seed's shard. For a commit, add others until the share's time is used.

        The tests of `changed_files` are added first, in that order, and then those of the following shards.
        """
        shards = self.partition(seconds)
        index = self.shard_index(seed)
        selected = set(shards[index])
        if is_shard_number(seed):
            return selected
        others = [test for shard in shards[index + 1 :] + shards[:index] for test in shard]
        priorities = {file: priority for priority, file in enumerate(dict.fromkeys(changed_files))}
        others.sort(key=lambda test: priorities.get(test.partition("::")[0], len(priorities)))
        share_seconds = sum(seconds.values()) / self.shards + self.extra_seconds
        seconds_left = share_seconds - sum(seconds[test] for test in shards[index])
        for test in others:
            if seconds[test] <= seconds_left:
                selected.add(test)
                seconds_left -= seconds[test]
        return selected

    def outside_share(self, seconds: Mapping[pytest.Item, float], seed: str, root: Path) -> set[pytest.Item]:
        """Return the tests that do not run for a seed. Their IDs are relative to `root`."""
        group_seconds: dict[str, float] = defaultdict(float)
        for item, item_seconds in seconds.items():
            group_seconds[group_of(item)] += item_seconds
        selected = self.select(group_seconds, seed, recently_changed_files(seed, root))
        return {item for item in seconds if group_of(item) not in selected}


def is_shard_number(seed: str) -> bool:
    """Whether a seed is a number, rather than a hash that git has abbreviated to seven digits or more."""
    return seed.isdecimal() and len(seed) < 7


def group_of(item: pytest.Item) -> str:
    """Return an ID that is common to the tests that share a fixture of their module.

    They are selected together, because the time of that fixture is recorded for only the first of them.
    """
    definitions = item._fixtureinfo.name2fixturedefs if isinstance(item, pytest.Function) else {}
    shared = {name for name, found in definitions.items() if found[-1].scope == "module"}
    if names := sorted(shared - SESSION_WIDE_FIXTURES):
        return f"{item.nodeid.partition('::')[0]}::{','.join(names)}"
    return item.nodeid


def recently_changed_files(commit: str, directory: Path) -> list[str]:
    """Return the files under `directory` that a commit and those before it changed, the latest first.

    The paths are relative to `directory`. There are none if git does not know the commit.
    """
    command = ["git", "log", f"--max-count={RECENT_COMMITS}", "--name-only", "--relative", "--format="]
    command += ["--end-of-options", commit, "--"]
    log = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    return [line for line in log.stdout.splitlines() if line]
