"""A worker's connections to the shards are spread over several of ZeroMQ's I/O threads."""

import math
import os
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import zmq

from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.protocol.wire.messages import Heartbeat
from backupsync.spec import BackupSyncJob
from backupsync_worker.connection import join

from .conftest import manifest
from .scripted_aggregator import DEADLINE


@pytest.fixture
def connect(tmp_path, monkeypatch):
    """Connect a worker to listening sockets, and return how many connections each I/O thread watches."""

    def connect(shards: int, *, cpus: int = 16, cpu_limit: float = math.inf) -> list[int]:
        monkeypatch.setattr(os, "cpu_count", lambda: cpus)
        monkeypatch.setattr(join, "cpu_limit", lambda: cpu_limit)
        (tmp_path / "key").write_text(bytes(32).hex())
        document = manifest(aggregation={"workers": 2, "shards": shards})
        launch = WorkerLaunch(
            job="line",
            uid="uid",
            manifest=document,
            key_file=str(tmp_path / "key"),
            endpoint=f"ipc://{tmp_path}/unused",
            rank=0,
            attempt=1,
        )
        with ExitStack() as stack:
            server = stack.enter_context(stack.enter_context(zmq.Context()).socket(zmq.ROUTER))
            endpoint = f"tcp://127.0.0.1:{server.bind_to_random_port('tcp://127.0.0.1')}"
            others = watched_by_poller().keys()
            spec = BackupSyncJob.model_validate(document).spec
            joiner = stack.enter_context(closing(join.Joiner(launch, spec)))
            links = [
                stack.enter_context(closing(joiner.connect_to_shard(index, endpoint, 0)))
                for index in range(shards)
            ]
            for link in links:
                link.send(Heartbeat(0, "waiting"))
                assert server.poll(DEADLINE * 1000)
                server.recv_multipart()
            return [count for poller, count in watched_by_poller().items() if count and poller not in others]

    return connect


def watched_by_poller() -> Counter[str]:
    """Ask the kernel how many sockets each epoll instance watches. Each of ZeroMQ's threads has one."""
    targets = {path.name: os.path.realpath(path) for path in Path("/proc/self/fd").iterdir()}
    counts = Counter[str]()
    for descriptor, target in targets.items():
        if "eventpoll" in target:
            lines = Path("/proc/self/fdinfo", descriptor).read_text().splitlines()
            watched = [line.split()[1] for line in lines if line.startswith("tfd:")]
            counts[descriptor] = sum("socket:" in targets.get(number, "") for number in watched)
    return counts


@pytest.mark.parametrize(("shards", "expected"), [(1, [1]), (3, [1] * 3), (4, [1] * 4), (16, [4] * 4)])
def test_up_to_four_threads_carry_equally_many_connections(connect, shards, expected):
    assert connect(shards) == expected


@pytest.mark.parametrize("machine", [{"cpus": 2}, {"cpu_limit": 1.5}])
def test_there_are_no_more_threads_than_cpus(connect, machine):
    assert connect(8, **machine) == [4, 4]
