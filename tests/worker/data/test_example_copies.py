"""An example that a worker keeps is safe from later writes, and is copied only if it has to be."""

from collections import OrderedDict, UserDict, namedtuple
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from backupsync_worker.data.example_copies import copy_example, isolate

Pair = namedtuple("Pair", "x y")


@dataclass(frozen=True, slots=True)
class Frozen:
    x: object


HOLDERS = {
    "bare": (lambda x: x, lambda example: example),
    "tuple": (lambda x: (x, 1), lambda example: example[0]),
    "nested": (lambda x: {"a": [{"x": x}]}, lambda example: example["a"][0]["x"]),
    "named tuple": (lambda x: Pair(x, 1), lambda example: example.x),
    "ordered dict": (lambda x: OrderedDict(x=x), lambda example: example["x"]),
    "mapping": (lambda x: UserDict(x=x), lambda example: example["x"]),
    "dataclass": (Frozen, lambda example: example.x),
    "object": (lambda x: SimpleNamespace(x=x), lambda example: example.x),
}
VIEWS = {
    "the tensor": (torch.zeros, lambda buffer: buffer),
    "a slice": (torch.zeros, lambda buffer: buffer[:2]),
    "detached": (torch.zeros, lambda buffer: buffer.detach()),
    "as an array": (torch.zeros, lambda buffer: buffer.numpy()),
    "the array": (np.zeros, lambda buffer: buffer),
    "as a tensor": (np.zeros, torch.from_numpy),
    "a read-only view": (np.zeros, lambda buffer: np.broadcast_to(buffer, (3,))),
    "the list": (lambda size: [0] * size, lambda buffer: buffer),
    "the bytes": (bytearray, lambda buffer: buffer),
}


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("view", VIEWS)
def test_a_later_write_to_the_buffer_does_not_reach_the_example(holder, view):
    wrap, unwrap = HOLDERS[holder]
    create, look_at = VIEWS[view]
    buffer = create(3)
    examples = [wrap(look_at(buffer))]
    kind = type(examples[0])
    isolate(examples)
    buffer[0] = 1
    assert unwrap(examples[0])[0] == 0
    assert type(examples[0]) is kind


def test_a_container_that_the_stream_keeps_protects_nothing():
    row = {"x": torch.zeros(3)}
    examples = [row]
    isolate(examples)
    row["x"] += 1
    assert not examples[0]["x"].any()


@pytest.mark.skipif(not hasattr(torch._C, "_storage_Use_Count"), reason="this torch cannot count references")
def test_memory_that_nobody_else_can_write_is_not_copied():
    def addresses(example):
        return example["tensor"].data_ptr(), example["array"].ctypes.data, example["file"].ctypes.data

    examples = [{"tensor": torch.zeros(3), "array": np.zeros(3), "file": np.frombuffer(bytes(24))[1:]}]
    before = addresses(examples[0])
    isolate(examples)
    assert addresses(examples[0]) == before


def test_a_copy_for_collate_shares_nothing_writable():
    image = pytest.importorskip("PIL.Image").new("L", (2, 2))
    example = (torch.zeros(3), np.zeros(3), image)
    tensor, array, picture = copy_example(example)
    tensor += 1
    array += 1
    picture.putpixel((0, 0), 1)
    assert (example[0].sum(), example[1].sum(), image.getpixel((0, 0))) == (0, 0, 0)


def test_an_example_may_refer_to_itself_and_to_its_dataset():
    example = SimpleNamespace(rows=[0] * 100_000, table=torch.empty(256 << 20, dtype=torch.uint8))
    example.neighbours = [example]
    copied = copy_example(example)
    assert copied.rows is example.rows
    assert copied.table is example.table
