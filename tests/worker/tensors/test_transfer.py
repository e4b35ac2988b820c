"""CPU tensors reach a flat array with their values, however they are stored."""

import pytest
import torch

from backupsync_worker.tensors import transfer
from backupsync_worker.tensors.transfer import Region, download

VALUES = torch.arange(1.0, 7.0).view(2, 3)


@pytest.mark.parametrize(
    "tensor", [VALUES, VALUES[1], VALUES.T, VALUES[:0], VALUES.double(), torch.tensor(2j).conj().imag]
)
def test_only_the_region_is_written(tensor):
    flat = torch.zeros(tensor.numel() + 2)
    download([Region(tensor, 4, torch.float32)], flat.view(torch.uint8))
    assert flat.tolist() == [0, *tensor.flatten().tolist(), 0]


def test_a_region_beyond_the_array_is_refused():
    with pytest.raises(RuntimeError):
        download([Region(VALUES, 4, torch.float32)], torch.zeros(VALUES.nbytes, dtype=torch.uint8))


@pytest.mark.parametrize(("gap", "staged_bytes"), [(1 << 20, [(1 << 20) + 128]), ((1 << 20) + 64, [64, 64])])
def test_a_large_gap_between_two_tensors_is_not_staged(monkeypatch, gap, staged_bytes):
    staged = []
    monkeypatch.setattr(transfer, "fill", lambda _, targets: staged.extend(len(part) for _, part in targets))
    regions = [Region(torch.zeros(16), offset, torch.float32) for offset in (0, 64 + gap)]
    transfer.upload(None, regions)
    assert staged == staged_bytes
