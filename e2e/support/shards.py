"""Divides the tests marked `full` into shards of similar duration, of which a commit selects one."""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

SHARDS: Final = 40
UNKNOWN_SECONDS: Final = 60.0
"""The assumed duration of a test that has not been measured."""
KUEUE_TESTS: Final = "test_kueue.py"
"""These tests stay together, so that only one shard builds and installs Kueue."""


def shard_index(seed: str) -> int:
    """Return the shard that a commit's hash selects. A number below SHARDS selects itself."""
    if seed.isdecimal() and int(seed) < SHARDS:
        return int(seed)
    return int(hashlib.sha256(seed.encode()).hexdigest(), 16) % SHARDS


def partition(tests: Iterable[str], durations: Mapping[str, float]) -> list[list[str]]:
    """Put each test, longest first, into the shard that is shortest so far."""

    def seconds(group: list[str]) -> float:
        return sum(durations.get(test, UNKNOWN_SECONDS) for test in group)

    groups = defaultdict(list)
    for test in sorted(tests):
        groups[KUEUE_TESTS if test.startswith(KUEUE_TESTS) else test].append(test)
    shards: list[list[str]] = [[] for _ in range(SHARDS)]
    for group in sorted(groups.values(), key=seconds, reverse=True):
        min(shards, key=seconds).extend(group)
    return shards
