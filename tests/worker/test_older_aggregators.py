"""A worker falls back to an older aggregator's protocol version and sends no newer messages."""

import pytest
import torch
from msgspec import UNSET
from protocol_v2 import require_version_2
from torch import nn

from backupsync.busy_threads import ThreadLoad
from backupsync.wire.messages import (
    DEVICES,
    PROTOCOL,
    THREADS,
    Commit,
    Hello,
    Proof,
    RefusalCode,
    Refused,
)
from backupsync_worker.telemetry.script_threads import SCRIPT_THREADS

from .line_training import TRAINING, finish


def with_teacher():
    """A model whose buffers are larger than a chunk."""
    model = nn.Linear(2, 1)
    model.register_buffer("teacher", torch.arange(3000.0))
    return model


def refuse_version_3(aggregator):
    for version in range(PROTOCOL, 2, -1):
        assert aggregator.receive(Hello).protocol == version
        aggregator.send(Refused(RefusalCode.PROTOCOL, "this aggregator speaks protocol 2"))


@pytest.mark.parametrize("version", [DEVICES, DEVICES - 1])
def test_only_an_aggregator_that_knows_the_field_is_told_the_device(aggregator, start, version):
    start()
    for _ in range(PROTOCOL - version):
        aggregator.refuse(RefusalCode.PROTOCOL)
    assert aggregator.welcome().protocol == version
    proof = next(message for message in aggregator.received if isinstance(message, Proof))
    assert proof.device == ("cpu" if version == DEVICES else UNSET)


@pytest.mark.parametrize("version", [THREADS, THREADS - 1])
def test_only_an_aggregator_that_knows_the_field_is_told_the_threads(aggregator, start, version, monkeypatch):
    threads = (ThreadLoad(0.5, "train.py, line 3"),)
    monkeypatch.setattr(SCRIPT_THREADS, "loads", lambda: threads)
    worker = start()
    for _ in range(PROTOCOL - version):
        aggregator.refuse(RefusalCode.PROTOCOL)
    aggregator.welcome()
    aggregator.one_iteration(0, 17)
    commit = next(message for message in aggregator.received if isinstance(message, Commit))
    assert commit.threads == (threads if version == THREADS else UNSET)
    finish(aggregator, worker)


def test_a_worker_refused_for_its_version_falls_back_to_the_previous_one(aggregator, start):
    worker = start(model=with_teacher())
    refuse_version_3(aggregator)
    aggregator.frames.clear()
    assert aggregator.welcome().protocol == 2
    aggregator.one_iteration(0, 17)
    buffers = aggregator.schema.section_bytes(aggregator.schema.buffer_section)
    assert len(aggregator.payload) == buffers > 4096, (
        "all buffers should be sent with COMMIT, though larger than a chunk"
    )
    for frames in aggregator.frames:
        require_version_2(frames)
    finish(aggregator, worker)


def test_the_next_aggregator_may_be_newer(aggregator, start):
    worker = start()
    refuse_version_3(aggregator)
    aggregator.welcome()
    aggregator.one_iteration(0, 17)
    aggregator.send(Refused(RefusalCode.NOT_JOINED, "join again"))
    assert aggregator.welcome(epoch=2).protocol == PROTOCOL
    finish(aggregator, worker)


def test_a_script_is_warned_when_an_older_aggregator_cannot_send_the_starting_weights(aggregator, start):
    worker = start({"training": TRAINING | {"initFrom": "start.pt"}})
    for _ in ("to fetch the weights", "to join") * (PROTOCOL - 4):
        aggregator.refuse(RefusalCode.PROTOCOL)
    assert aggregator.welcome().protocol == 4
    aggregator.one_iteration(0, 17)
    assert [one.reason for one, _ in aggregator.received_of("noticed")] == ["StartingWeightsMissing"]
    assert not aggregator.received_of("program-digests")
    finish(aggregator, worker)


def test_large_buffers_are_sent_before_the_commit(aggregator, start):
    model = with_teacher()
    worker = start(model=model)
    aggregator.welcome()
    aggregator.one_iteration(0, 17)
    pieces = aggregator.received_of("buffers")
    assert [message.offset for message, _ in pieces] == [0, 4096, 8192]
    assert b"".join(data for _, data in pieces)[:12000] == model.teacher.numpy().tobytes()
    assert aggregator.payload is None
    assert aggregator.received[-1].apart
    assert isinstance(aggregator.received[-1], Commit)
    finish(aggregator, worker)
