"""A real aggregator process for a DDP job, with simulated ranks and agents that connect over TCP."""

import json
import os
import random
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, TypeVar

import msgspec
import zmq

from backupsync.protocol.control_api import AggregatorStatus, Desired, DesiredMember
from backupsync.protocol.launch_config import AggregatorLaunch, control_token, to_environment
from backupsync.protocol.wire import ddp_messages as wire
from backupsync.protocol.wire.auth import peer_proof
from backupsync.protocol.wire.frames import decode, encode
from backupsync.protocol.wire.messages import PROTOCOL, Challenge, Message
from backupsync.runtime.process import require_open_files
from backupsync.spec import BackupSyncJob
from harness.local_runs import manifest

SLOW_RANK: Final = 1
"""It is four times slower, so the others wait for it even when it skips."""
_TIMEOUT_SECONDS: Final = 120
_M = TypeVar("_M", bound=Message)


class Peer:
    """The authenticated connection of a rank or an agent."""

    def __init__(
        self, context: zmq.SyncContext, launch: AggregatorLaunch, rank: int, proof: type[wire.RankProof]
    ) -> None:
        self._socket, self._asks = context.socket(zmq.DEALER), False
        self._socket.rcvtimeo = 1000 * _TIMEOUT_SECONDS
        self._socket.connect(launch.endpoint)
        self.send(hello := wire.RankHello(launch.uid, rank, 1, PROTOCOL, os.urandom(32)))
        self.send(proof(peer_proof(launch.key(), hello, self._expect(Challenge))))
        self._expect(wire.RankWelcome)

    def send(self, message: Message) -> None:
        """Send a message."""
        self._socket.send_multipart(encode(message))

    def skips(self, iteration: int, forward: float) -> bool:
        """Report a forward pass, and ask for a decision if the aggregator has said so."""
        while self._socket.poll(0):
            self._asks = self._expect(wire.Pace).slow
        self.send(wire.Ready(iteration, 0, forward, self._asks))
        return self._asks and self._expect(wire.Decision).skip

    def _expect(self, kind: type[_M]) -> _M:
        while not isinstance(message := decode(self._socket.recv_multipart(), 0, wire.TO_RANK)[0], kind):
            pass
        return message


class SimulatedJob:
    """Workers with one rank and one agent each, which is the most work per rank for the aggregator."""

    def __init__(self, context: zmq.SyncContext, launch: AggregatorLaunch, ranks: int, pid: int) -> None:
        self.pid, self._random = pid, random.Random(0)
        self.agents = [Peer(context, launch, rank, wire.AgentProof) for rank in range(ranks)]
        self.ranks = [Peer(context, launch, rank, wire.RankProof) for rank in range(ranks)]
        self.port = json.loads(Path(launch.http_file or "").read_bytes())["port"]
        self._headers = {"Authorization": f"Bearer {control_token(launch.key())}"}

    def step(self, iteration: int, until: float) -> None:
        """Send the reports of a step in two bursts, and a second's heartbeats evenly until `until`."""
        times = [self._random.uniform(0.23, 0.24) for _ in self.ranks]
        times[SLOW_RANK] *= 4
        skips = [rank.skips(iteration, forward) for rank, forward in zip(self.ranks, times, strict=True)]
        for number, (rank, agent) in enumerate(zip(self.ranks, self.agents, strict=True)):
            rank.send(wire.Heartbeat(f"node-{number}", iteration))
            agent.send(wire.Heartbeat())
            time.sleep(max(0.0, until - time.monotonic()) / (len(times) - number))
        for rank, forward, skipped in zip(self.ranks, times, skips, strict=True):
            rank.send(
                wire.Done(
                    iteration=iteration, index=0, skipped=skipped, other=0.02, loading=0.01, forward=forward,
                    backward=0.0 if skipped else 2 * forward, cpu=forward, all_reduce=0.02, size=4096,
                    examples=32, loss=self._random.random(), line="train.py:40",
                )
            )  # fmt: skip

    def get(self, path: str) -> bytes:
        """Return a page of the aggregator."""
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", headers=self._headers)
        with urllib.request.urlopen(request, timeout=_TIMEOUT_SECONDS) as page:
            return bytes(page.read())

    def status(self) -> AggregatorStatus:
        """Poll the status, as the operator does."""
        return msgspec.json.decode(self.get("/status"), type=AggregatorStatus)


@contextmanager
def simulated_job(ranks: int, directory: Path) -> Iterator[SimulatedJob]:
    """Start the aggregator of a job with one backup worker, and connect its workers."""
    require_open_files(ranks, per_worker=4)
    launch = _launch(ranks, directory)
    with ExitStack() as opened:
        log = opened.enter_context((directory / "aggregator.log").open("wb"))
        command, environment = (
            [sys.executable, "-m", "backupsync_aggregator"],
            os.environ | to_environment(launch),
        )
        process = opened.enter_context(subprocess.Popen(command, env=environment, stdout=log, stderr=log))
        opened.callback(process.kill)
        context = zmq.Context()
        context.set(zmq.MAX_SOCKETS, 2 * ranks)
        context.setsockopt(zmq.LINGER, 0)
        job = SimulatedJob(context, launch, ranks, process.pid)
        opened.callback(context.destroy)
        yield job


def _launch(ranks: int, directory: Path) -> AggregatorLaunch:
    size = {"mode": "BackupSync", "workers": ranks - 1, "backupWorkers": 1}
    job = BackupSyncJob.model_validate(manifest("scale", {"script": "train.py", "ddp": True}, size, 0))
    members = tuple(DesiredMember(rank, 1) for rank in range(ranks))
    desired = Desired(term=0, generation=1, members=members, workers=ranks - 1, backup_workers=1)
    (directory / "key").write_text(os.urandom(32).hex())
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    return AggregatorLaunch(
        job="scale",
        uid="scale",
        manifest=job.model_dump(by_alias=True, mode="json"),
        key_file=str(directory / "key"),
        endpoint=f"tcp://127.0.0.1:{port}",
        epoch=1,
        desired=msgspec.to_builtins(desired),
        http_file=str(directory / "http.json"),
        trace_file=str(directory / "trace.jsonl"),
    )
