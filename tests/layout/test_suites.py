"""The shards of the slow and integration suites leave out no test."""

import subprocess
import sys

import pytest
from suites import INTEGRATION_SHARDS, SHARDS, TESTS, outside_shard


def collect(*options):
    tests = "client/cli/test_lazy_imports.py"
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options, tests]
    output = subprocess.run(command, cwd=TESTS, capture_output=True, text=True, check=False).stdout
    return [line for line in output.splitlines() if "::" in line]


@pytest.mark.integration
def test_the_suites_select_every_test_once_and_a_shard_keeps_all_fast_ones():
    fast = collect("--suite=fast")
    shared = collect("--suite=slow") + collect("--suite=integration")
    assert sorted(fast + shared) == sorted(collect())
    assert set(fast) < set(collect("--shard=0")) < set(fast + shared)


@pytest.mark.parametrize("shards", [SHARDS, INTEGRATION_SHARDS])
def test_the_shards_select_every_test_once(shards):
    tests = list(range(50))
    selected = [set(tests) - outside_shard(tests, str(seed), shards) for seed in range(shards)]
    assert sorted(test for shard in selected for test in shard) == tests
