"""The digest of a tensor depends on all its bits and on their order, and on nothing else."""

import hashlib

import numpy as np
import pytest
import torch

from backupsync_worker.tensors.tensor_memory import ordered_digests

TABLE = torch.randn(40, 8192, generator=torch.Generator().manual_seed(0))


def digest(tensor):
    return ordered_digests({"": tensor})[""]


def with_two_signs_changed(table):
    changed = table.clone()
    changed[0, [1, 3]] *= -1
    return changed


@pytest.mark.parametrize(
    "change",
    [
        lambda table: table.flip(0),
        lambda table: table.roll(2, 1),
        lambda table: table[[1, 0, *range(2, len(table))]],
        lambda table: table.T.contiguous().view(table.shape),
        lambda table: table.view(-1, 2),
        lambda table: table.view(torch.int32),
        with_two_signs_changed,
    ],
    ids=["rows", "columns", "two rows", "transposed", "shape", "dtype", "signs"],
)
@pytest.mark.parametrize("columns", [8, 8192])
def test_the_same_values_in_another_arrangement_have_another_digest(change, columns):
    table = TABLE[:, :columns].contiguous()
    assert digest(change(table)) != digest(table)


def test_the_layout_in_memory_and_the_other_tensors_do_not_matter():
    assert digest(TABLE.T.contiguous().T) == digest(TABLE)
    assert ordered_digests({"": TABLE, "large": torch.zeros(2**21)})[""] == digest(TABLE)
    values = torch.arange(12, dtype=torch.uint8)
    assert digest(values[1:]) == digest(values[1:].clone())


@pytest.mark.parametrize("length", [0, 1, 7, 32768, 3 * 32768 + 5])
def test_the_formula_that_files_depend_on(length):
    data = np.random.default_rng(0).bytes(length)
    keys = np.frombuffer(hashlib.shake_128(b"").digest(8 * 8192), "<i8")
    words = np.frombuffer(data.ljust((length // 32768 + 1) * 32768, b"\0"), "<i4")
    sums = (words.reshape(-1, 8192) @ keys).tobytes() if length else b""
    expected = hashlib.sha256(f"torch.uint8[{length}]".encode() + sums).digest()
    assert digest(torch.tensor(np.frombuffer(data, np.uint8))) == expected
