"""The launch configuration in environment variables."""

import json
import subprocess
import sys

import pytest

from backupsync.errors import BackupSyncError
from backupsync.protocol.launch_config import AggregatorLaunch, WorkerLaunch, from_environment, to_environment

AGGREGATOR = {"epoch": 1, "desired": {}}
COMMON = {"job": "digits", "uid": "u", "manifest": {}, "key_file": "/key", "endpoint": "tcp://h:1"}


def worker(**more):
    return WorkerLaunch(**(COMMON | {"rank": 1, "attempt": 2} | more))


def read(launch, **variables):
    return from_environment(type(launch), {**to_environment(launch), **variables})


@pytest.mark.parametrize(
    "launch",
    [worker(restart_in_place="exec", scratch_directory="/s"), AggregatorLaunch(**COMMON, **AGGREGATOR)],
)
def test_a_launch_round_trips_through_the_environment(launch):
    assert read(launch) == launch


@pytest.mark.parametrize("letter", ["a", "€", "𝄞"])
def test_a_launch_too_long_for_one_variable_is_split(letter):
    members = [{"rank": rank, "attempt": 1} for rank in range(800)]
    launch = AggregatorLaunch(
        **COMMON | {"manifest": {"args": letter * 98_000}}, epoch=1, desired={"m": members}
    )
    reported = to_environment(launch)
    program = "import json, os; print(json.dumps(dict(os.environ)))"
    made = subprocess.run([sys.executable, "-c", program], env=reported, check=True, capture_output=True)
    assert from_environment(AggregatorLaunch, json.loads(made.stdout)) == launch


def test_leftover_parts_of_a_longer_launch_are_ignored():
    long = to_environment(worker(manifest={"args": "a" * 500_000}))
    assert from_environment(WorkerLaunch, {**long, **to_environment(worker())}) == worker()


def test_the_pod_names_its_node():
    assert read(worker(), BACKUPSYNC_NODE="node-7").node == "node-7"
    assert read(worker(node="local-1"), BACKUPSYNC_NODE="").node == "local-1"
    assert read(worker(node="local-1")).node == "local-1"


def test_the_higher_start_counter_wins():
    assert read(worker(start=1), BACKUPSYNC_START="3").start == 3
    assert read(worker(start=4), BACKUPSYNC_START="3").start == 4


@pytest.mark.parametrize("start", ["x", "-1", "1.5", ""])
def test_a_start_counter_that_is_not_a_number_is_reported(start):
    with pytest.raises(BackupSyncError, match=r"BACKUPSYNC_START = .*whole number"):
        read(worker(), BACKUPSYNC_START=start)
