"""Runs an aggregator in a thread of the test process, on a quadratic problem with one tensor."""

import contextlib
import json
import socket
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from http.client import HTTPException
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch

from backupsync.protocol.control_api import AggregatorStatus, Desired, DesiredMember
from backupsync.protocol.launch_config import AggregatorLaunch, control_token
from backupsync.protocol.wire import messages as wire
from backupsync.spec import BackupSyncJob
from backupsync_aggregator.main import main

torch.set_num_threads(1)

DEADLINE = 60.0
KEY = bytes(range(32))
UID = "uid-of-the-job"
CHUNK = 4096
SIZE = 3000
"""Elements of the scripted model's one trainable tensor: 12000 bytes, three chunks."""
TARGET = np.linspace(-1.0, 1.0, SIZE, dtype=np.float32)


class DiedError(AssertionError):
    """The aggregator exited during a wait."""


def entries(size: int = SIZE, *, buffers: bool = False, frozen: bool = False) -> tuple[wire.TensorEntry, ...]:
    model = [wire.TensorEntry("w", "float32", (size,), "trainable")]
    if frozen:
        model.append(wire.TensorEntry("fixed", "float32", (8,), "frozen"))
    if buffers:
        model.append(wire.TensorEntry("mean", "float32", (4,), "buffer"))
        model.append(wire.TensorEntry("seen", "int64", (), "buffer"))
    return tuple(model)


def manifest(**changes: Any) -> dict[str, Any]:
    """Return a complete manifest; `changes` go into aggregation, training, checkpoint, security by name."""
    aggregation = {
        "workers": 2,
        "backupWorkers": 1,
        "wire": {"chunkBytes": CHUNK, "heartbeatSeconds": 1, "timeoutSeconds": DEADLINE},
    }
    training = {"iterations": 3, "batchSize": 4, "optimizer": {"name": "SGD", "lr": 0.5}}
    spec: dict[str, Any] = {
        "program": {"entrypoint": "module:Class"},
        "aggregation": aggregation | changes.get("aggregation", {}),
        "training": training | changes.get("training", {}),
        "checkpoint": {"everyIterations": 1} | changes.get("checkpoint", {}),
        "security": changes.get("security", {}),
    }
    document = {
        "apiVersion": "backupsync.dev/v1alpha1",
        "kind": "BackupSyncJob",
        "metadata": {"name": "quadratic"},
        "spec": spec,
    }
    return BackupSyncJob.model_validate(document).model_dump(by_alias=True, mode="json")


def desired(*members: Any, generation: int = 1, workers: int = 2, backups: int = 1, **more: Any) -> Desired:
    pairs = [
        m if isinstance(m, DesiredMember) else DesiredMember(*m) for m in members or ((0, 1), (1, 1), (2, 1))
    ]
    return Desired(
        term=0, generation=generation, members=tuple(pairs), workers=workers, backup_workers=backups, **more
    )


def desired_for(document: dict[str, Any]) -> Desired:
    """Return the desired state of a new job. The aggregator takes N and b from it, not from the manifest."""
    aggregation = document["spec"]["aggregation"]
    workers = aggregation["workers"]
    backups = aggregation["backupWorkers"]
    members = [(rank, 1) for rank in range(workers + backups)]
    return desired(*members, workers=workers, backups=backups)


class RunningAggregator:
    """An aggregator in a thread of this process."""

    def __init__(self, launch: AggregatorLaunch) -> None:
        self.launch = launch
        self.code: int | None = None
        self._thread = threading.Thread(target=self._run, name="aggregator", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        self.code = main(self.launch)

    @property
    def alive(self) -> bool:
        return self._thread.is_alive()

    @property
    def port(self) -> int:
        return json.loads(self.until(lambda: _text(self.launch.http_file), "the HTTP port"))["port"]

    def until(self, predicate: Callable[[], Any], what: str) -> Any:
        """Wait until `predicate()` is true and return its value; fail if the aggregator exits first."""
        deadline = time.monotonic() + DEADLINE
        while not (seen := predicate()):
            if not self.alive:
                if seen := predicate():
                    return seen
                raise DiedError(f"the aggregator exited with {self.code} while waiting for {what}")
            assert time.monotonic() < deadline, f"timed out waiting for {what}"
            time.sleep(0.005)
        return seen

    def http(self, path: str, body: bytes | None = None, token: str | None = None) -> tuple[int, bytes]:
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", data=body)
        if token is not None:
            request.add_header("Authorization", f"Bearer {token}")
        try:
            with urllib.request.urlopen(request, timeout=DEADLINE) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read()

    def post_desired(self, state: Desired, token: str | None = None) -> tuple[int, bytes]:
        return self.http("/control", msgspec.json.encode(state), token or control_token(KEY))

    def status(self) -> AggregatorStatus:
        code, body = self.http("/status", token=control_token(KEY))
        return msgspec.json.decode(body, type=AggregatorStatus) if code == 200 else None

    def until_status(self, predicate: Callable[[AggregatorStatus], Any], what: str) -> AggregatorStatus:
        def seen() -> AggregatorStatus | None:
            status = self.status()
            return status if status is not None and predicate(status) else None

        return self.until(seen, what)

    def metric(self, line: str) -> float:
        """Return the value of the sample that begins with `line`, 0 when there is none."""
        for text in self.http("/metrics")[1].decode().splitlines():
            if text.startswith(line + " "):
                return float(text.split()[-1])
        return 0.0

    def refused(self, code: str) -> float:
        return self.metric(f'backupsync_refused_messages_total{{code="{code}"}}')

    def exit_code(self) -> int:
        """Wait for the aggregator to exit and return its exit code."""
        self._thread.join(DEADLINE)
        assert not self.alive, "the aggregator did not end"
        assert self.code is not None, "the aggregator raised"
        return self.code

    def stop(self) -> int:
        """Stop it if it runs."""
        with contextlib.suppress(DiedError, OSError, HTTPException):  # it may already have exited
            self.post_desired(desired(generation=10**6, stop=True))
            while self.alive:
                self.status()  # it exits once its final status has been read
        return self.exit_code()


def _text(path: str) -> str:
    return Path(path).read_text() if Path(path).exists() else ""


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]
