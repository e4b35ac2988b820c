"""Every tensor of a written file starts at a multiple of its element size, and keeps its values."""

import pytest
import torch
from safetensors.torch import load_file
from simulations.simulated_sharded_job import Program, Tensors

from backupsync.checkpoints.layout import STATE
from backupsync.checkpoints.safetensors_file import extract_model, read_header
from backupsync.checkpoints.shard_files import ELEMENT_BYTES
from backupsync_aggregator.checkpoints.directory import read_checkpoint
from backupsync_aggregator.checkpoints.tensor_files import DTYPES, file_digest, write_tensors

from .test_background_checkpoints import job_of, wait_for_checkpoint, written

MASK = torch.tensor([True, False, True])


class Masked(Program):
    def model(self, rank):
        model = Tensors(rank)
        model.register_buffer("mask", MASK.clone())
        model.register_buffer("count", torch.tensor(7))
        return model


def checkpoint_of(**layout):
    """Return the tensors of a job's checkpoint."""
    with job_of(Masked(), mirrors=None, **layout) as job:
        job.start()
        wait_for_checkpoint(job, 4)
        return read_checkpoint(written(job)[4])[1]


def is_aligned(tensors):
    """Whether memory-mapped tensors are aligned."""
    return all(tensor.data_ptr() % tensor.element_size() == 0 for tensor in tensors.values())


def test_tensors_of_every_dtype_are_aligned_and_the_digest_is_the_files(tmp_path):
    tensors = {name: torch.arange(3).to(dtype) for dtype, name in reversed(DTYPES.items())}
    digest = write_tensors(tmp_path / "file", tensors, {"format": "pt"})
    loaded = load_file(tmp_path / "file")
    assert is_aligned(loaded)
    torch.testing.assert_close(loaded, tensors, rtol=0, atol=0)
    assert digest == file_digest(tmp_path / "file")
    assert {name: dtype.itemsize for dtype, name in DTYPES.items()} == ELEMENT_BYTES


@pytest.mark.parametrize("shards_write", [False, True])
def test_a_sharded_checkpoint_is_aligned_and_equals_an_unsharded_one(shards_write):
    expected = checkpoint_of(shards=0)
    tensors = checkpoint_of(shards=2, shards_write=shards_write)
    assert is_aligned(tensors)
    assert torch.equal(tensors["buffer.mask"], MASK)
    torch.testing.assert_close(tensors, expected)


def test_a_model_that_is_extracted_from_a_checkpoint_is_aligned(tmp_path):
    write_tensors(tmp_path / STATE, {"buffer.mask": MASK, "trainable.weight": torch.arange(2.0)}, {})
    entries = [
        {"name": "mask", "dtype": "bool", "role": "buffer"},
        {"name": "weight", "dtype": "float32", "role": "trainable"},
    ]
    extract_model(tmp_path / STATE, entries, tmp_path / "model", averaged=False)
    assert read_header(tmp_path / "model")[0]["weight"].begin == 0
    torch.testing.assert_close(load_file(tmp_path / "model"), {"mask": MASK, "weight": torch.arange(2.0)})
