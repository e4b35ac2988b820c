"""Flat sections and master weights, for any mix of tensors."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import Schema
from backupsync_aggregator.tensors import flat_storage
from backupsync_aggregator.tensors.flat_storage import MasterWeights, copy_in, spans

TRAINABLE = st.tuples(
    st.sampled_from(["float32", "float64", "bfloat16", "float16"]),
    st.lists(st.integers(0, 5), max_size=3).map(tuple),
)


def schema_of(tensors) -> Schema:
    return Schema(
        tuple(TensorEntry(f"t{i}", dtype, shape, "trainable") for i, (dtype, shape) in enumerate(tensors))
    )


@settings(max_examples=100, deadline=None)
@given(st.lists(TRAINABLE, min_size=1, max_size=8), st.integers(0, 2**20))
def test_values_survive_a_round_trip_through_the_masters_and_padding_becomes_zero(tensors, seed):
    schema = schema_of(tensors)
    total = schema.section_bytes(schema.moving)
    store = MasterWeights(schema.moving, total)
    generator = torch.Generator().manual_seed(seed)
    dirty = torch.randint(0, 256, (total,), generator=generator, dtype=torch.uint8)
    clean = torch.zeros(total, dtype=torch.uint8)
    for slot in schema.moving:
        value = torch.randn(slot.entry.shape, generator=generator).to(getattr(torch, slot.entry.dtype))
        for section in (dirty, clean):
            section[slot.offset : slot.offset + slot.size] = value.reshape(-1).view(torch.uint8)
    store.load(dirty)
    out = torch.full((total,), 255, dtype=torch.uint8)
    store.store(out)
    assert torch.equal(out, clean)
    assert [tuple(view.shape) for view in store.views] == [shape for _, shape in tensors]


@given(st.lists(TRAINABLE, max_size=8))
def test_spans_cover_a_section_without_gap_and_hold_one_dtype_each(tensors):
    schema = schema_of(tensors)
    total = schema.section_bytes(schema.moving)
    found = spans(schema.moving, total)
    assert [slot for span in found for slot in span.slots] == list(schema.moving)
    assert all({slot.entry.dtype for slot in span.slots} == {span.dtype} for span in found)
    edges = [0, *(span.stop for span in found)]
    assert [span.start for span in found] == edges[:-1]
    assert edges[-1] == total


@settings(max_examples=100, deadline=None)
@given(st.lists(TRAINABLE, min_size=1, max_size=8), st.integers(1, 200), st.booleans())
def test_storing_piece_by_piece_gives_the_same_section(tensors, elements, cut):
    schema = schema_of(tensors)
    total = schema.section_bytes(schema.moving)
    store = MasterWeights(schema.moving, total)
    for number, view in enumerate(store.views, start=1):
        view.fill_(number)
    whole, pieced = (torch.full((total,), 255, dtype=torch.uint8) for _ in range(2))
    store.store(whole)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(flat_storage, "PIECE_ELEMENTS", elements)
        store.move_into(pieced)
        pieces = list(store.pieces(cut=cut))
        for piece in pieces:
            store.carry_over(piece)
            store.round_into(pieced, piece)
    assert torch.equal(pieced, whole)
    parts = [part for piece in pieces for part in piece.parts]
    for position, view in enumerate(store.views):
        edges = [(part.start, part.stop) for part in parts if part.position == position]
        assert [start for start, _ in edges] == [0, *(stop for _, stop in edges[:-1])]
        assert edges[-1][1] == view.numel()
        assert cut or len(edges) == 1


def test_a_model_of_one_dtype_is_one_flat_array():
    schema = schema_of([("float32", (3, 4)), ("float32", ()), ("float32", (7,))])
    store = MasterWeights(schema.moving, schema.section_bytes(schema.moving))
    assert len({view.untyped_storage().data_ptr() for view in store.views}) == 1


def test_bytes_are_copied_in_from_any_buffer():
    for data in (b"abc", bytearray(b"abc"), memoryview(b"abc"), memoryview(b"_abc_")[1:4]):
        assert copy_in(data).tolist() == [97, 98, 99]
    assert copy_in(b"").numel() == 0
