"""Fixtures that start aggregators and scripted workers, and stop them after the test."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from backupsync.protocol.control_api import Desired
from backupsync.protocol.launch_config import AggregatorLaunch
from backupsync.protocol.wire import messages as wire
from backupsync.spec import WireSpec

from .running_aggregator import CHUNK, KEY, UID, RunningAggregator, desired, desired_for, entries, manifest
from .scripted_peer import ScriptedPeer


@pytest.fixture
def desired_state() -> Callable[..., Desired]:
    """Return the factory for desired states."""
    return desired


@pytest.fixture
def small_wire() -> WireSpec:
    """Return the wire spec of the scripted jobs."""
    return WireSpec(chunk_bytes=CHUNK)


@pytest.fixture
def model() -> Callable[..., tuple[wire.TensorEntry, ...]]:
    """Return the factory for scripted models."""
    return entries


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., RunningAggregator]]:
    """Start an aggregator; `changes` go into its manifest, `launch` into its launch."""
    running: list[RunningAggregator] = []
    (tmp_path / "key").write_text(KEY.hex())

    def begin(
        changes: dict[str, Any] | None = None, state: Desired | None = None, **launch: Any
    ) -> RunningAggregator:
        number = len(running)
        document = manifest(**(changes or {}))
        given = {
            "job": "quadratic",
            "uid": UID,
            "manifest": document,
            "key_file": str(tmp_path / "key"),
            "endpoint": f"ipc://{tmp_path}/socket-{number}",
            "epoch": 1,
            "desired": msgspec.to_builtins(state or desired_for(document)),
            "http_file": str(tmp_path / f"http-{number}.json"),
            "trace_file": str(tmp_path / "trace.jsonl"),
        } | launch
        aggregator = RunningAggregator(AggregatorLaunch(**given))
        running.append(aggregator)
        return aggregator

    yield begin
    for aggregator in running:
        aggregator.stop()


@pytest.fixture
def join(request: pytest.FixtureRequest) -> Iterator[Callable[..., ScriptedPeer]]:
    """Create a scripted peer; with `joined=True` it joins (and sends the initial state when asked)."""
    peers: list[ScriptedPeer] = []

    def make(
        aggregator: RunningAggregator, rank: int = 0, *, joined: bool = True, **traits: Any
    ) -> ScriptedPeer:
        peer = ScriptedPeer(aggregator, rank, **traits)
        peers.append(peer)
        if joined:
            peer.join()
        return peer

    yield make
    for peer in peers:
        peer.close()
