"""Divides a suite into shards of equal duration, for `SHARD=`.

The end-to-end tests and the suites under `tests/` both use it.
"""

import hashlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

import pytest

from support.durations import ESTIMATED_SECONDS

SHARDS: Final = 64
SESSION_WIDE_FIXTURES: Final = frozenset({"fork_server"})
"""These have the scope of a module, but what they start serves all modules."""


def shard_index(seed: str) -> int:
    """Return the shard that a number or a commit's hash selects. A hash has at least seven digits."""
    if seed.isdecimal() and len(seed) < 7:
        return int(seed) % SHARDS
    return int(hashlib.sha256(seed.encode()).hexdigest(), 16) % SHARDS


def partition(seconds: Mapping[str, float]) -> list[list[str]]:
    """Put each test, longest first, into the shard that is shortest so far."""
    shards: list[list[str]] = [[] for _ in range(SHARDS)]
    totals = [0.0] * SHARDS
    for test in sorted(seconds, key=lambda test: (-seconds[test], test)):
        shortest = min(range(SHARDS), key=lambda index: (totals[index], len(shards[index])))
        shards[shortest].append(test)
        totals[shortest] += seconds[test]
    return shards


def outside_shard(items: Sequence[pytest.Item], seed: str) -> set[pytest.Item]:
    """Return the tests that are not in the seed's shard."""
    group_seconds: dict[str, float] = defaultdict(float)
    for item in items:
        group_seconds[group_of(item)] += item.stash[ESTIMATED_SECONDS]
    selected = set(partition(group_seconds)[shard_index(seed)])
    return {item for item in items if group_of(item) not in selected}


def group_of(item: pytest.Item) -> str:
    """Return an ID that is common to the tests that share a fixture of their module.

    They are selected together, because the time of that fixture is recorded for only the first of them.
    """
    definitions = item._fixtureinfo.name2fixturedefs if isinstance(item, pytest.Function) else {}
    shared = {name for name, found in definitions.items() if found[-1].scope == "module"}
    if names := sorted(shared - SESSION_WIDE_FIXTURES):
        return f"{item.nodeid.partition('::')[0]}::{','.join(names)}"
    return item.nodeid
