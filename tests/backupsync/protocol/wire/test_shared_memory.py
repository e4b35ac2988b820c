"""Shared memory is visible to both sides, and cannot be resized."""

import gc
import os
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from backupsync.protocol.wire.shared_memory import SharedMemory, map_readable, map_writable


@pytest.fixture
def memory() -> Iterator[SharedMemory]:
    yield SharedMemory(10_000)


def test_what_one_side_writes_the_other_reads(memory):
    assert memory.data[:3] == bytes(3)
    map_writable(memory.region)[:3] = b"abc"
    assert memory.data[:3] == b"abc"
    readable = map_readable(memory.region)
    memory.data[:3] = b"xyz"
    assert readable[:3] == b"xyz"
    with pytest.raises(TypeError, match="readonly"):
        readable[:3] = b"abc"


def test_no_peer_can_change_its_size(memory):
    descriptor = os.open(memory.region.path, os.O_RDWR)
    try:
        for size in (0, 20_000):
            with pytest.raises(PermissionError):
                os.ftruncate(descriptor, size)
    finally:
        os.close(descriptor)


def test_a_region_of_another_size_or_that_is_gone_is_refused(memory):
    with pytest.raises(OSError, match="has 10000 bytes, not the expected 4096"):
        map_writable(msgspec.structs.replace(memory.region, size=4096))
    with pytest.raises(FileNotFoundError):
        map_readable(msgspec.structs.replace(memory.region, path="/proc/self/fd/99999"))


def test_it_lives_exactly_as_long_as_it_is_in_use():
    gc.collect()  # the garbage of earlier tests may hold descriptors
    before = len(list(Path("/proc/self/fd").iterdir()))
    memory = SharedMemory(4096)
    memory.data[:1] = b"a"
    view = memoryview(memory.data)
    number = memory.region.number
    del memory
    assert bytes(view[:1]) == b"a"
    del view
    gc.collect()
    assert len(list(Path("/proc/self/fd").iterdir())) == before
    assert SharedMemory(4096).region.number > number, "a path may be reused, but not a number"
