"""A bucket loads the parts of its large parameters as they arrive, and the rest once all have."""

import pytest
import torch
from torch import nn

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import Schema
from backupsync_worker.tensors.lazy_parameters import PART_BYTES, Bucket
from backupsync_worker.tensors.tensor_memory import owns_storage

PART = PART_BYTES // 4
"""The float32 elements of a part."""


def loading(parameter: nn.Parameter) -> Bucket:
    (slot,) = Schema((TensorEntry("weight", "float32", tuple(parameter.shape), "trainable"),)).moving
    bucket = Bucket([(slot, parameter)], {})
    bucket.prepare()
    return bucket


def filled(parameter: nn.Parameter, value: float) -> ChunkedArray:
    return ChunkedArray([torch.full((parameter.numel(),), value).view(torch.uint8).numpy()])


def test_each_part_is_loaded_once_and_only_after_it_has_arrived():
    parameter = nn.Parameter(torch.zeros(2 * PART + 5))
    bucket = loading(parameter)
    bucket.load_early(filled(parameter, 1.0), lambda begin, _: begin == PART_BYTES)
    bucket.load_early(filled(parameter, 2.0), lambda begin, _: begin >= PART_BYTES)
    assert [part.unique().tolist() for part in parameter.detach().split(PART)] == [[0], [1], [2]]
    bucket.load(filled(parameter, 3.0))
    assert [part.unique().tolist() for part in parameter.detach().split(PART)] == [[3], [1], [2]]
    assert owns_storage(parameter) == owns_storage(torch.zeros(1)), "a kept view would end the overlap"


def test_the_next_parameters_replace_the_parts_that_were_loaded_early():
    parameter = nn.Parameter(torch.zeros(2 * PART))
    bucket = loading(parameter)
    bucket.load_early(filled(parameter, 1.0), lambda begin, _: begin == 0)
    bucket.prepare()
    bucket.load(filled(parameter, 2.0))
    assert (parameter == 2).all()


@pytest.mark.parametrize("values", [torch.zeros(1024), torch.zeros(2, PART).T], ids=["small", "transposed"])
def test_other_parameters_are_loaded_as_a_whole(values):
    parameter = nn.Parameter(values.clone())
    bucket = loading(parameter)
    bucket.load_early(filled(parameter, 1.0), lambda *_: True)
    assert not parameter.any()
    bucket.load(filled(parameter, 2.0))
    assert (parameter == 2).all()
