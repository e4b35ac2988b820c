"""Large tensors cross between a worker and a loader process in shared memory that nothing outlives."""

import errno
import gc
import multiprocessing
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch

from backupsync_worker.data import loader_channel
from backupsync_worker.data.loader_channel import Channel, Pickled


def batch_mappings():
    """The address ranges at which this process has mapped mini-batches."""
    lines = [line for line in Path("/proc/self/maps").read_text().splitlines() if "backupsync-batch" in line]
    assert all("/memfd:" in line for line in lines), "a container's /dev/shm has only 64 MB"
    return [range(*(int(address, 16) for address in line.split()[0].split("-"))) for line in lines]


def is_shared(address):
    return any(address in mapping for mapping in batch_mappings())


def count_open_files():
    gc.collect()
    return len(list(Path("/proc/self/fd").iterdir()))


def through_channel(value):
    sender, receiver = map(Channel, multiprocessing.Pipe())
    with ThreadPoolExecutor(1) as thread:
        sent = thread.submit(sender.send, Pickled.of(value))
        received = receiver.receive().load()
        sent.result()
    sender.close()
    receiver.close()
    return received


def large_values():
    images = torch.rand(8, 3, 64, 64)
    return [images, images.permute(0, 2, 3, 1), images.repeat(2, 1, 1, 1).bfloat16(), images.numpy().T]


def assert_arrive_equal_and_writable(values):
    received = through_channel(values)
    for got, expected in zip(received, values, strict=True):
        assert type(got) is type(expected)
        assert got.dtype == expected.dtype
        assert torch.equal(torch.as_tensor(got), torch.as_tensor(expected))
        got[0] = -1
        assert expected.min() >= 0
    return received


def test_large_tensors_and_arrays_arrive_in_shared_memory():
    *tensors, array = assert_arrive_equal_and_writable(large_values())
    assert all(is_shared(tensor.data_ptr()) for tensor in tensors)
    assert is_shared(array.ctypes.data)


@pytest.mark.parametrize("side", [4, 64])
def test_images_keep_their_memory_format(side):
    images = torch.rand(8, side, side, 3).permute(0, 3, 1, 2)
    values = [images, images[:, :, 1:], images[:1].expand(8, -1, -1, -1)]
    received = through_channel(values)
    assert all(map(torch.equal, received, values))
    assert received[0].stride() == images.stride()
    assert received[1].is_contiguous(memory_format=torch.channels_last)


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
def test_a_nested_tensor_arrives():
    rows = [torch.rand(2, 4), torch.rand(3, 4)]
    received = through_channel(torch.nested.nested_tensor(rows))
    assert [row.tolist() for row in received.unbind()] == [row.tolist() for row in rows]


def test_a_received_message_can_be_sent_on_without_being_loaded():
    images = torch.rand(8, 3, 64, 64)
    assert torch.equal(through_channel(Pickled.of(images)).load(), images)


@pytest.mark.parametrize(("module", "name"), [(loader_channel, "create_memory_file"), (socket, "send_fds")])
def test_they_are_copied_if_the_system_refuses_shared_memory(monkeypatch, module, name):
    def refuse(*_):
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))

    monkeypatch.setattr(module, name, refuse)
    open_files = count_open_files()
    received = assert_arrive_equal_and_writable(large_values())
    assert not is_shared(received[0].data_ptr())
    assert count_open_files() == open_files


def test_a_program_that_keeps_part_of_a_batch_keeps_no_file_and_no_other_memory():
    open_files = count_open_files()
    mappings = len(batch_mappings())
    images, masks, labels = through_channel([torch.rand(1 << 18), torch.rand(1 << 18), np.arange(1024)])
    assert count_open_files() == open_files
    assert len(batch_mappings()) == mappings + 2
    del images
    assert len(batch_mappings()) == mappings + 1
    del masks
    assert len(batch_mappings()) == mappings
    assert labels.tolist() == list(range(1024))


def test_the_programs_default_timeout_leaves_the_pipe_blocking():
    ends = multiprocessing.Pipe()
    socket.setdefaulttimeout(5)
    try:
        channel = Channel(ends[0])
    finally:
        socket.setdefaulttimeout(None)
    assert os.get_blocking(ends[0].fileno())
    channel.close()
