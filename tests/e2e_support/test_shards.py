"""The shard of the full tier that runs for a commit."""

import hashlib

from support.shards import KUEUE_TESTS, SHARDS, partition, shard_index

SECONDS = {f"test_{n}.py::test": 10.0 + n % 70 for n in range(10 * SHARDS)}


def test_every_test_is_in_exactly_one_shard():
    tests = [*SECONDS, "unmeasured", "very long"]
    shards = partition(tests, SECONDS | {"very long": 1e6})
    assert sorted(test for shard in shards for test in shard) == sorted(tests)


def test_shards_are_balanced_and_independent_of_the_order_of_collection():
    shards = partition(SECONDS, SECONDS)
    totals = [sum(SECONDS[test] for test in shard) for shard in shards]
    assert max(totals) < 1.1 * min(totals)
    assert partition(reversed(SECONDS), SECONDS) == shards


def test_only_one_shard_needs_kueue():
    queued = {f"{KUEUE_TESTS}::test_{n}" for n in range(3)}
    assert any(queued <= set(shard) for shard in partition([*SECONDS, *queued], SECONDS))


def test_commits_and_numbers_select_every_shard():
    commits = [hashlib.sha1(str(n).encode()).hexdigest() for n in range(20 * SHARDS)]
    assert set(map(shard_index, commits)) == set(range(SHARDS))
    assert all(shard_index(str(n)) == n for n in range(SHARDS))
