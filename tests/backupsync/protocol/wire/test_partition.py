"""Any model is divided so that every element is on one shard, and the parts make up the whole again."""

import itertools

import numpy as np
from hypothesis import example, given, settings
from hypothesis import strategies as st
from hypothesis_examples import examples
from msgspec import structs

from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.partition import Partition, assign_owners
from backupsync.protocol.wire.schema import ITEM_BYTES, Schema, elements

PARAMETER_ROLES = st.sampled_from(["trainable", "trainable", "frozen", "written", "trained-and-written"])
SHAPES = st.sampled_from([(), (0,), (1,), (17,), (3, 5), (33, 31), (4099,), (70, 300)]) | st.tuples(
    st.integers(0, 2000)
)
TENSORS = st.tuples(
    st.sampled_from(["float32", "bfloat16", "float64"]), SHAPES, PARAMETER_ROLES | st.just("buffer")
)
SCHEMAS = st.lists(TENSORS, min_size=1, max_size=8).map(
    lambda found: Schema(tuple(TensorEntry(f"t{at}", *one) for at, one in enumerate(found)))
)
SHARDS = st.integers(1, 6)
few = settings(max_examples=examples(40))


def only_vectors(entry: TensorEntry) -> bool:
    return len(entry.shape) < 2


@st.composite
def partitions(draw) -> Partition:
    schema, shards = draw(SCHEMAS), draw(SHARDS)
    can_slice = draw(st.sampled_from([only_vectors, lambda _: True]))
    return Partition(schema, assign_owners(schema, shards, can_slice), shards)


@few
@given(partitions())
def test_every_element_of_a_trained_or_frozen_tensor_is_on_one_shard(partition):
    for entry in partition.schema.entries:
        held = [one for part in partition.parts for one in part.entries if one.name == entry.name]
        if entry.role in ("buffer", "written"):
            assert not held
            continue
        slices = partition.slices[entry.name]
        assert [at for _, start, stop in slices for at in range(start, stop)] == list(range(elements(entry)))
        assert len({one.shard for one in slices}) == len(slices) == len(held)
        assert sum(map(elements, held)) == elements(entry)
        assert all(one.start % 16 == 0 for one in slices)


@few
@given(SCHEMAS, SHARDS)
def test_a_tensor_that_cannot_be_sliced_keeps_its_shape_on_one_shard(schema, shards):
    partition = Partition(schema, assign_owners(schema, shards, only_vectors), shards)
    matrices = [(e.name, e.shape) for e in schema.entries if e.name in partition.slices and len(e.shape) > 1]
    held = [(e.name, e.shape) for part in partition.parts for e in part.entries]
    assert sorted(one for one in held if one[0] in dict(matrices)) == sorted(matrices)


@few
@given(st.lists(SHAPES, min_size=1, max_size=30), SHARDS)
@example([(33, 31), (53,), (95,)], 2)  # every cut is rounded in favour of the same shard
def test_the_parts_differ_by_a_few_percent_and_the_rounding_of_slices(shapes, shards):
    schema = Schema(
        tuple(TensorEntry(f"t{at}", "float32", one, "trainable") for at, one in enumerate(shapes))
    )
    partition = Partition(schema, assign_owners(schema, shards, lambda _: True), shards)
    sizes = [part.gradient_elements for part in partition.parts]
    sliced_tensors = sum(len(slices) > 1 for slices in partition.slices.values())
    rounding = 32 * max(2, sliced_tensors)  # both ends of a slice are rounded to 16 elements
    assert max(sizes) - min(sizes) <= sum(sizes) / shards / 32 + rounding


@few
@given(SCHEMAS, SHARDS, st.data())
def test_the_owners_do_not_depend_on_roles(schema, shards, data):
    changed = [
        e if e.role == "buffer" else structs.replace(e, role=data.draw(PARAMETER_ROLES))
        for e in schema.entries
    ]
    assert assign_owners(Schema(tuple(changed)), shards, only_vectors) == assign_owners(
        schema, shards, only_vectors
    )


@few
@given(partitions(), st.sampled_from(["moving", "frozen"]))
def test_the_pieces_of_the_shards_make_up_the_section(partition, section):
    random, slots = np.random.default_rng(0), partition.slots(section)
    values = {slot.entry.name: random.bytes(slot.size) for slot in slots}
    whole = bytearray(partition.schema.section_bytes(slots))
    for slot in slots:
        whole[slot.offset : slot.offset + slot.size] = values[slot.entry.name]
    held = [bytearray(b"?" * partition.section_bytes(at, section)) for at in range(len(partition.parts))]
    for index, part in enumerate(partition.parts):
        for entry, offset, size in getattr(part, section):
            (start,) = (one.start for one in partition.slices[entry.name] if one.shard == index)
            held[index][offset : offset + size] = values[entry.name][start * ITEM_BYTES[entry.dtype] :][:size]
    pieces = [
        bytes(size) if index is None else held[index][offset : offset + size]
        for index, offset, size in partition.pieces(section)
    ]
    assert b"".join(pieces) == whole


@few
@given(partitions(), st.data())
def test_any_chunks_of_a_gradient_make_up_the_gradient_of_each_shard(partition, data):
    total = partition.schema.gradient_elements
    cuts = sorted({0, total, *data.draw(st.lists(st.integers(0, total), max_size=5))})
    received = [np.full(part.gradient_elements, -1) for part in partition.parts]
    for begin, end in itertools.pairwise(cuts):
        for index, (offset, ranges) in partition.split_gradient(begin, end).items():
            assert all(begin <= start < stop <= end for start, stop in ranges)
            numbers = np.concatenate([np.arange(*one) for one in ranges])
            received[index][offset : offset + len(numbers)] = numbers
    first = {slot.entry.name: slot.offset for slot in partition.schema.gradient}
    for index, part in enumerate(partition.parts):
        for slot in part.gradient:
            (cut,) = (one for one in partition.slices[slot.entry.name] if one.shard == index)
            found = received[index][slot.offset : slot.offset + cut.stop - cut.start]
            assert np.array_equal(found, first[slot.entry.name] + np.arange(cut.start, cut.stop))


def test_a_tensor_gets_slices_only_if_they_are_large_or_the_model_is_small():
    def slices_of_bias(weight_elements):
        bias = TensorEntry("bias", "float32", (4096,), "trainable")
        weight = TensorEntry("weight", "float32", (weight_elements,), "trainable")
        return len(assign_owners(Schema((weight, bias)), 4, lambda _: True)["bias"])

    assert slices_of_bias(weight_elements=10_000_000) == 1
    assert slices_of_bias(weight_elements=100_000) == 4
