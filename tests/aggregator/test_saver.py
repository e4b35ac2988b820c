"""Checkpoints in relation to the trace and the disk."""

import logging
import os
import threading
import weakref

import pytest
import torch

from backupsync.checkpoints.background_write import BackgroundWrite, WriteCancelled
from backupsync.errors import CheckpointError
from backupsync_aggregator.checkpoints.saver import SaveHooks, Saver
from backupsync_aggregator.checkpoints.tensor_files import StreamedTensor, file_digest, write_pieces
from backupsync_aggregator.shard.state import CheckpointWriter
from backupsync_aggregator.telemetry.metrics import Metrics


class Directory:
    """Records its calls in order."""

    times_emptied = 0

    def __init__(self, happened: list[str]) -> None:
        self.happened = happened

    def verify_claim(self) -> None:
        pass

    def save(self, iteration: int, model: object, progress: dict) -> None:
        self.happened.append(f"saved {iteration}")


def test_the_trace_is_flushed_before_every_checkpoint_so_that_a_replay_finds_no_gap():
    happened: list[str] = []
    beside = SaveHooks(flush_trace=lambda: happened.append("flushed"))
    saver = Saver(Directory(happened), every=2, metrics=Metrics(), hooks=beside)
    for iteration in range(5):
        saver.save_when_due(iteration, model=None)
    assert happened == ["flushed", "saved 2", "flushed", "saved 4"]


def test_a_missing_claim_is_logged_only_once(caplog: pytest.LogCaptureFixture):
    class Gone(Directory):
        def verify_claim(self) -> None:
            raise CheckpointError("claims: cannot be read")

    saver = Saver(Gone([]), every=2, metrics=Metrics())
    with caplog.at_level(logging.WARNING):
        for _ in range(100):
            saver.verify()
    assert len(caplog.records) == 1


def test_the_disk_is_asked_to_write_early_and_may_refuse(tmp_path, monkeypatch):
    offsets = []

    def refuse(descriptor, offset, length, advice):
        offsets.append(offset)
        raise OSError("not supported")

    monkeypatch.setattr(os, "posix_fadvise", refuse)
    digest = write_pieces(tmp_path / "state", [bytes(1 << 20)] * 33, {})
    assert offsets == [0, 16 << 20]
    assert digest == file_digest(tmp_path / "state")


def test_a_cancelled_write_ends_at_its_next_piece(tmp_path):
    begun = threading.Event()
    cancelled = threading.Event()

    def pieces():
        yield b"first"
        begun.set()
        cancelled.wait()
        yield b"second"

    tensors = {"tensor": StreamedTensor(torch.uint8, (11,), pieces)}
    write = BackgroundWrite(lambda: write_pieces(tmp_path / "state", [], tensors))
    begun.wait()
    write.cancel()
    cancelled.set()
    with pytest.raises(WriteCancelled):
        write.result()
    assert (tmp_path / "state").read_bytes() == b"first"


def test_a_failed_write_keeps_no_tensor_in_memory(tmp_path):
    tensors = {"tensor": torch.zeros(4)}
    reference = weakref.ref(tensors["tensor"])
    write = CheckpointWriter(str(tmp_path)).start("missing/state", tensors)
    del tensors
    for thread in threading.enumerate():
        if thread.name == "checkpoint writer":
            thread.join()
    assert reference() is None
    with pytest.raises(CheckpointError, match="missing/state"):
        write.result()
