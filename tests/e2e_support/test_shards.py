"""The shards of a suite, which `SHARD=` selects."""

import hashlib

from support.shards import SHARDS, partition, shard_index

SECONDS = {f"test_{n // 4}.py::test_{n % 4}": 1.0 + n % 30 for n in range(4000)}


def test_the_numbered_shards_run_every_test_once():
    seconds = SECONDS | {"instant": 0.0, "very long": 1e6}
    shards = partition(seconds)
    selected = [test for number in range(64) for test in shards[shard_index(str(number))]]
    assert sorted(selected) == sorted(seconds)


def test_shards_are_balanced_and_independent_of_the_order_of_collection():
    shards = partition(SECONDS)
    totals = [sum(SECONDS[test] for test in shard) for shard in shards]
    assert max(totals) < 1.01 * min(totals)
    assert partition(dict(reversed(SECONDS.items()))) == shards


def test_commits_select_every_shard():
    commits = [hashlib.sha1(str(n).encode()).hexdigest() for n in range(20 * SHARDS)]
    assert set(map(shard_index, commits)) == set(range(SHARDS))


def test_a_hash_of_only_digits_is_no_shard_number():
    assert shard_index("123456") == 123456 % SHARDS
    assert shard_index("1234567") != 1234567 % SHARDS
