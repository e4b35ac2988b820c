"""What a worker reports besides its gradient."""

import torch
from torch import nn

from backupsync.analysis.busy_threads import ThreadLoad
from backupsync.protocol.wire.messages import Commit, Proof
from backupsync_worker.telemetry.script_threads import SCRIPT_THREADS

from .line_training import finish


def with_teacher():
    """A model whose buffers are larger than a chunk."""
    model = nn.Linear(2, 1)
    model.register_buffer("teacher", torch.arange(3000.0))
    return model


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


def test_the_device_and_the_busy_threads_are_reported(aggregator, start, monkeypatch):
    threads = (ThreadLoad(0.5, "train.py, line 3"),)
    monkeypatch.setattr(SCRIPT_THREADS, "loads", lambda: threads)
    worker = start()
    aggregator.welcome()
    aggregator.one_iteration(0, 17)
    assert [one.device for one in aggregator.received if isinstance(one, Proof)] == ["cpu"]
    assert [one.threads for one in aggregator.received if isinstance(one, Commit)] == [threads]
    finish(aggregator, worker)
