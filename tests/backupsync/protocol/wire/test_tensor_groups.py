"""With many shards, groups of tensors share them, so that a gradient takes few messages."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis_examples import examples

from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.partition import _SLICES_PER_TENSOR, Partition, assign_owners
from backupsync.protocol.wire.schema import Schema, gradient_chunks
from backupsync.spec import WireSpec

D = 768
BLOCK = [D, D, 3 * D * D, 3 * D, D * D, D, D, D, 4 * D * D, 4 * D, 4 * D * D, D]
GPT2 = [50257 * D, 1024 * D, *BLOCK * 12, D, D]
FEWEST_SHARDS_FOR_GROUPS = 2 * _SLICES_PER_TENSOR
SIZES = st.lists(st.integers(0, 3000) | st.integers(100_000, 3_000_000), min_size=1, max_size=60)
few = settings(max_examples=examples(20))


def divided(sizes, shards, can_slice=lambda _: True) -> Partition:
    entries = (TensorEntry(f"t{at}", "float32", (size,), "trainable") for at, size in enumerate(sizes))
    schema = Schema(tuple(entries))
    return Partition(schema, assign_owners(schema, shards, can_slice), shards)


def slice_counts(partition: Partition) -> list[int]:
    return [len(partition.owners[entry.name]) for entry in partition.schema.entries]


def largest_load(partition: Partition, tensors) -> int:
    """Return the most elements of these tensors that one shard holds."""
    loads = Counter()
    for at in tensors:
        for shard, start, stop in partition.slices[f"t{at}"]:
            loads[shard] += stop - start
    return max(loads.values())


@pytest.mark.parametrize(("shards", "messages"), [(8, 544), (16, 598), (100, 792), (128, 962)])
def test_the_messages_of_a_gradient_of_gpt2_stay_under_a_thousand(shards, messages):
    partition = divided(GPT2, shards)
    chunks = gradient_chunks([4 * slot.size for slot in partition.schema.gradient], WireSpec().chunk_bytes)
    assert sum(len(partition.split_gradient(at // 4, (at + size) // 4)) for at, size in chunks) == messages


def divided_singly(sizes, shards) -> Partition:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("backupsync.protocol.wire.partition._groups", lambda *_: ())
        return divided(sizes, shards)


@few
@given(SIZES, st.integers(1, FEWEST_SHARDS_FOR_GROUPS - 1))
def test_few_shards_have_no_groups(sizes, shards):
    assert divided(sizes, shards).owners == divided_singly(sizes, shards).owners


@few
@given(SIZES, st.integers(FEWEST_SHARDS_FOR_GROUPS, 128))
def test_groups_keep_the_parts_even(sizes, shards):
    grouped = divided(sizes, shards)
    single = divided_singly(sizes, shards)
    assert all(len(set(held)) == len(held) for held in grouped.owners.values())
    assert sum(part.gradient_elements for part in grouped.parts) == sum(sizes)
    tensors = range(len(sizes))
    assert largest_load(grouped, tensors) <= 1.05 * largest_load(single, tensors)


def test_no_part_of_gpt2_exceeds_the_mean_by_a_percent():
    assert largest_load(divided(GPT2, 100), range(len(GPT2))) <= 1.01 * sum(GPT2) / 100


def test_the_first_gradients_use_many_links_and_a_quarter_of_the_layers_uses_all():
    partition = divided(GPT2, 100)
    assert len(partition.split_gradient(0, 3 * D + 4 * D * D)) >= 13, "up to the last layer's last matrix"
    assert len(partition.split_gradient(0, sum(BLOCK))) >= 33
    assert len(partition.split_gradient(0, 3 * sum(BLOCK))) == 100


def test_the_first_tensors_of_a_model_get_the_smallest_group():
    assert slice_counts(divided([100_000] * 50, 32)) == [16] * 2 + [8] * 48


def test_a_group_is_at_most_a_sixth_of_the_model():
    assert slice_counts(divided([100_000] * 12, 100)) == [50] * 12


def test_slices_do_not_grow_beyond_a_chunk():
    assert slice_counts(divided([16 << 20] * 48, 32)) == [16] * 48


def test_a_tensor_is_grouped_only_with_those_of_a_similar_size():
    assert slice_counts(divided([800_000, 100_000] * 12, 18))[:2] == [16, 2]
    assert slice_counts(divided([800_000, 99_999] * 12, 18))[:2] == [9, 9]


def test_a_group_gets_no_tiny_slices():
    assert slice_counts(divided([100_000_000, 41_000, 41_000], 100)) == [100, 10, 10]


def test_tensors_that_an_optimizer_needs_whole_stay_whole():
    partition = divided([100_000] * 48, 32, can_slice=lambda entry: int(entry.name[1:]) % 2 == 0)
    assert slice_counts(partition) == [8, 1] * 24


@pytest.mark.parametrize("rank", [8, 64])
def test_the_adapters_of_a_frozen_model_are_spread_over_all_shards(rank):
    adapters = [rank * D] * 200
    partition = divided([*adapters, *GPT2], 100)
    assert largest_load(partition, range(len(adapters))) <= 1.1 * sum(adapters) / 100
