"""Tensors are read as bytes whatever their strides, which torch ignores in a tensor with one element."""

import pytest
import torch

from backupsync_worker.data.loader_channel import Pickled
from backupsync_worker.tensors.device import bytes_of


@pytest.mark.parametrize("batch_size", [1, 2])
def test_a_column_of_a_batch_reaches_the_worker(batch_size):
    labels = torch.arange(5.0 * batch_size).view(batch_size, 5)[:, 2]
    assert torch.equal(Pickled.of(labels).load(), labels)


def test_the_bytes_of_a_single_element_are_its_memory():
    row = torch.arange(5.0).view(1, 5)
    bytes_of(row[:, 2])[:] = 0
    assert row.tolist() == [[0.0, 1.0, 0.0, 3.0, 4.0]]
