"""The mean of gradients and of buffers."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import Schema
from backupsync_aggregator.tensors.buffer_mean import BufferMean
from backupsync_aggregator.tensors.flat_storage import PIECE_ELEMENTS, Part
from backupsync_aggregator.tensors.gradient_mean import GradientMean, ScratchBuffer, WeightedGradient

from .gradients import joined, weighted

PAIR = Schema(
    (
        TensorEntry("first", "float32", (2, 3), "trainable"),
        TensorEntry("second", "float32", (5,), "trainable"),
    )
)


def mean_of(schema: Schema, gradients: list[WeightedGradient]) -> list[torch.Tensor | None]:
    mean = GradientMean(schema, gradients)
    parts = tuple(Part(slot.position, 0, slot.size) for slot in reversed(schema.gradient))
    return mean.take(parts, ScratchBuffer(schema, schema.gradient_elements, mean.dtype))


def flat_of(mean: list[torch.Tensor | None]) -> torch.Tensor:
    """The tensors in wire order, which is the reverse of the model's."""
    return torch.cat([view.reshape(-1) for view in reversed(mean) if view is not None])


@settings(max_examples=50, deadline=None)
@given(
    counts=st.lists(st.integers(1, 64), min_size=1, max_size=9),
    scales=st.lists(st.floats(1e-3, 1.0), min_size=9, max_size=9),
    dtype=st.sampled_from([torch.float32, torch.bfloat16]),
    seed=st.integers(0, 2**20),
)
def test_the_mean_is_weighted_by_examples_and_scaled_to_float32_precision(counts, scales, dtype, seed):
    generator = torch.Generator().manual_seed(seed)
    gradients = [
        weighted(torch.randn(11, generator=generator).to(dtype), count, scale)
        for count, scale in zip(counts, scales, strict=False)
    ]
    exact = sum(joined(g).double() * g.scale * g.examples for g in gradients) / sum(counts)
    magnitude = sum(joined(g).double().abs() * g.scale * g.examples for g in gradients) / sum(counts)
    error = (flat_of(mean_of(PAIR, gradients)).double() - exact).abs()
    assert bool((error <= 2 * len(counts) * 2**-24 * magnitude + 1e-30).all())


@given(counts=st.tuples(st.integers(1, 64), st.integers(1, 64)), chunks=st.tuples(*[st.integers(1, 11)] * 2))
def test_the_mean_of_two_complete_gradients_is_exact_for_any_chunking(counts, chunks):
    generator = torch.Generator().manual_seed(counts[0])
    gradients = [
        WeightedGradient(ChunkedArray(torch.randn(11, generator=generator).split(size)), count, 1.0)
        for count, size in zip(counts, chunks, strict=True)
    ]
    exact = sum(joined(g).double() * g.examples for g in gradients) / sum(counts)
    mean = flat_of(mean_of(PAIR, gradients))
    torch.testing.assert_close(mean.double(), exact, rtol=0, atol=1e-6)


@pytest.mark.parametrize("count", [2, 3])
def test_the_bits_of_the_mean_depend_neither_on_the_chunks_nor_on_which_are_bfloat16(count):
    schema = Schema((TensorEntry("w", "float32", (1000,), "trainable"),))
    values = torch.randn(count, 1000, generator=torch.Generator().manual_seed(0)).bfloat16().float()
    whole = []
    chunked = []
    for rank, flat in enumerate(values):
        chunks = list(flat.split(7 + 30 * rank))
        chunks[::2] = [chunk.bfloat16() for chunk in chunks[::2]]
        whole.append(WeightedGradient(ChunkedArray([flat]), 3 + rank, 1.0))
        chunked.append(WeightedGradient(ChunkedArray(chunks), 3 + rank, 1.0))
    assert torch.equal(*mean_of(schema, chunked), *mean_of(schema, whole))


def test_tensors_come_back_in_model_order_and_shape_although_sent_in_reverse():
    flat = torch.arange(11.0)
    first, second = mean_of(PAIR, [weighted(flat, 1, 1.0)])
    assert second.tolist() == [0, 1, 2, 3, 4]
    assert first.tolist() == [[5, 6, 7], [8, 9, 10]]


def test_a_model_larger_than_a_block_is_averaged_over_all_its_blocks():
    size = 2 * PIECE_ELEMENTS + 17
    schema = Schema((TensorEntry("w", "float32", (size,), "trainable"),))
    generator = torch.Generator().manual_seed(3)
    gradients = [weighted(torch.randn(size, generator=generator), 2, 1.0) for _ in range(4)]
    (mean,) = mean_of(schema, gradients)
    exact = torch.stack([joined(g).double() for g in gradients]).mean(0)
    torch.testing.assert_close(mean.double(), exact, rtol=0, atol=1e-6)


@pytest.mark.parametrize("absent", [(), (1,), (0, 2)])
def test_neighbours_can_be_averaged_by_themselves(absent):
    sizes = (3, PIECE_ELEMENTS + 5, 7, 2)
    schema = Schema(tuple(TensorEntry(f"t{i}", "float32", (n,), "trainable") for i, n in enumerate(sizes)))
    generator = torch.Generator().manual_seed(5)
    gradients = [
        weighted(torch.randn(sum(sizes), generator=generator), 2, 1.0, missing)
        for missing in ((), absent, ())
    ]
    mean = GradientMean(schema, gradients)
    whole = mean_of(schema, gradients)
    scratch = ScratchBuffer(schema, schema.gradient_elements)
    middle = PIECE_ELEMENTS // 2
    for parts in (
        (Part(0, 0, 3),),
        (Part(0, 0, 3), Part(1, 0, middle)),
        (Part(1, middle, sizes[1]), Part(2, 0, 7)),
        (Part(2, 0, 7), Part(3, 0, 2)),
    ):
        for part, tensor in zip(parts, mean.take(parts, scratch), strict=True):
            assert torch.equal(tensor, whole[part.position][part.start : part.stop])


def test_bfloat16_gradients_are_summed_in_float32():
    tiny = weighted(torch.full((11,), 2.0**-10, dtype=torch.bfloat16), 1, 1.0)
    one = weighted(torch.ones(11, dtype=torch.bfloat16), 1, 1.0)
    mean = flat_of(mean_of(PAIR, [one, tiny]))
    assert mean.dtype is torch.float32
    assert mean.tolist() == [(1 + 2.0**-10) / 2] * 11


def test_the_order_of_gradients_determines_the_bits_of_the_sum():
    big, small = torch.full((11,), 2.0**24), torch.ones(11)
    ordered = [weighted(flat, 1, 1.0) for flat in (big, small, -big, small)]
    swapped = [ordered[0], ordered[2], ordered[1], ordered[3]]
    assert flat_of(mean_of(PAIR, ordered)).tolist() == [0.25] * 11
    assert flat_of(mean_of(PAIR, swapped)).tolist() == [0.5] * 11


def test_one_gradient_counts_as_often_as_it_is_given():
    one = weighted(torch.ones(11), 1, 1.0)
    assert flat_of(mean_of(PAIR, [one, one])).tolist() == [1.0] * 11


def test_a_gradient_absent_in_some_counts_as_zero_whatever_its_elements_hold():
    garbage = torch.full((11,), float("nan"))
    garbage[:5] = 4.0
    mean = mean_of(PAIR, [weighted(garbage, 1, 1.0, (0,)), weighted(torch.ones(11), 1, 1.0)])
    assert mean[0].tolist() == [[0.5] * 3] * 2
    assert mean[1].tolist() == [2.5] * 5


def test_a_gradient_absent_in_all_is_none():
    mean = mean_of(PAIR, [weighted(torch.ones(11), 1, 1.0, (1,))] * 3)
    assert mean[0].tolist() == [[1.0] * 3] * 2
    assert mean[1] is None


@pytest.mark.parametrize(
    ("gradients", "complaint"),
    [
        ([], "needs at least one gradient"),
        ([weighted(torch.ones(11), 0, 1.0)], "at least 1 example"),
        ([weighted(torch.ones(12), 1, 1.0)], "12 elements, expected 11"),
    ],
)
def test_gradients_that_are_not_of_this_model_are_refused(gradients, complaint):
    with pytest.raises(ValueError, match=complaint):
        mean_of(PAIR, gradients)


def test_floating_buffers_are_averaged_by_examples_and_integer_ones_come_from_the_first_writer(toys):
    schema = Schema(
        (
            toys.entry("w", 1),
            toys.entry("mean", 3, role="buffer"),
            toys.entry("half", 3, role="buffer", dtype="float16"),
            toys.entry("wide", 3, role="buffer", dtype="float64"),
            toys.entry("steps", role="buffer", dtype="int64"),
            toys.entry("seen", 2, role="buffer", dtype="bool"),
        )
    )

    def sent(value: float, steps: int, seen: list[bool], examples: int):
        data = toys.buffers(
            schema,
            mean=torch.full((3,), value),
            half=torch.full((3,), value, dtype=torch.float16),
            wide=torch.full((3,), value, dtype=torch.float64),
            steps=torch.tensor(steps),
            seen=torch.tensor(seen),
        )
        return weighted(torch.zeros(1), examples, 1.0, (), data)

    section = torch.zeros(schema.section_bytes(schema.buffer_section), dtype=torch.uint8)
    BufferMean(schema).take([sent(1.0, 7, [True, False], 3), sent(5.0, 9, [False, True], 1)], section)
    got = toys.values(schema, bytes(64) + section.numpy().tobytes())
    assert got["mean"].tolist() == got["half"].tolist() == got["wide"].tolist() == [2.0] * 3
    assert got["steps"].item() == 7
    assert got["seen"].tolist() == [True, True]
    short_first = [sent(5.0, 2, [False, True], 1), sent(1.0, 8, [True, False], 3)]
    for local_steps, counted in ((False, 2), (True, 8)):
        BufferMean(schema, local_steps=local_steps).take(short_first, section)
        got = toys.values(schema, bytes(64) + section.numpy().tobytes())
        assert (got["steps"].item(), got["mean"].tolist()) == (counted, [2.0] * 3)


@pytest.mark.parametrize("constant", [0.1, 1 / 3, float("inf"), float("-inf")])
@pytest.mark.parametrize("workers", [1, 3, 7])
def test_a_constant_buffer_stays_itself_to_the_last_bit(toys, constant, workers):
    schema = Schema((toys.entry("w", 1), toys.entry("mask", 4, role="buffer")))
    data = toys.buffers(schema, mask=torch.full((4,), constant))
    section = torch.zeros(schema.section_bytes(schema.buffer_section), dtype=torch.uint8)
    mean = BufferMean(schema)
    for _ in range(10):
        mean.take([weighted(torch.zeros(1), 3, 1.0, (), data)] * workers, section)
        data = section.numpy().tobytes()
    assert data == toys.buffers(schema, mask=torch.full((4,), constant))


def test_buffers_of_another_size_are_refused_before_anything_is_written(toys):
    schema = Schema((toys.entry("w", 1), toys.entry("mean", 3, role="buffer")))
    section = torch.zeros(64, dtype=torch.uint8)
    good = toys.buffers(schema, mean=torch.ones(3))
    sent = [weighted(torch.zeros(1), 1, 1.0, (), data) for data in (good, good[:32])]
    with pytest.raises(ValueError, match="buffers have 32 bytes, expected 64"):
        BufferMean(schema).take(sent, section)
    assert not section.any()


def test_an_untouched_running_extreme_is_left_out_of_the_mean(toys):
    schema = Schema((toys.entry("w", 1), toys.entry("low", 2, role="buffer")))
    section = torch.full((16,), torch.inf).view(torch.uint8)
    mean = BufferMean(schema)
    sent = [[torch.inf, torch.inf], [2.0, 2.0], [4.0, 6.0]]
    buffers = [toys.buffers(schema, low=torch.tensor(low)) for low in sent]
    mean.take([weighted(torch.zeros(1), 1, 1.0, (), data) for data in buffers], section)
    assert section.view(torch.float32)[:2].tolist() == [3.0, 4.0]


def test_a_gradient_without_buffers_counts_with_the_jobs_current_buffers(toys):
    schema = Schema((toys.entry("w", 1), toys.entry("mean", 2, role="buffer")))
    section = torch.full((16,), 4.0).view(torch.uint8)
    data = toys.buffers(schema, mean=torch.tensor([8.0, 2.0]))
    mean = BufferMean(schema)
    mean.take([weighted(torch.zeros(1)), weighted(torch.zeros(1), buffers=data)], section)
    assert section.view(torch.float32)[:2].tolist() == [6.0, 3.0]
    mean.take([weighted(torch.zeros(1))] * 2, section)
    assert section.view(torch.float32)[:2].tolist() == [6.0, 3.0]


def merge(toys, name, before, sent):
    """Return a buffer's value after an update whose gradients came with the values `sent`."""
    schema = Schema((toys.entry("w", 1), toys.entry(name, len(before), role="buffer")))
    section = torch.frombuffer(bytearray(toys.buffers(schema, **{name: before})), dtype=torch.uint8)
    gradients = [weighted(torch.zeros(1), buffers=toys.buffers(schema, **{name: value})) for value in sent]
    BufferMean(schema).take(gradients, section)
    return section.view(torch.float32)[: len(before)].tolist()


def test_each_element_of_a_partly_changed_buffer_comes_from_the_first_gradient_that_changed_it(toys):
    sent = torch.tensor([[5.0, 1, 1, 1], [6, 7, 1, 1], [1, 8, 9, 1]])
    assert merge(toys, "queue", torch.ones(4), sent) == [5, 7, 9, 1]


def test_normalization_statistics_are_averaged_even_if_they_change_in_part(toys):
    sent = torch.tensor([[5.0, 1], [1, 1]])
    assert merge(toys, "norm.running_mean", torch.ones(2), sent) == [3, 1]


@pytest.mark.parametrize(("unchanged", "last"), [(0, 3), (10, 3), (11, 2)])
def test_a_buffer_in_which_a_few_elements_are_rounded_to_their_old_values_is_averaged(toys, unchanged, last):
    first = torch.full((1000,), 2.0)
    first[:unchanged] = 1
    assert merge(toys, "centre", torch.ones(1000), [first, torch.full((1000,), 4.0)])[-1] == last


def test_written_parameters_are_averaged_over_the_workers_that_wrote_them(toys):
    nan = torch.nan
    schema = Schema(
        (toys.entry("table", 3, role="trained-and-written"), toys.entry("teacher", 3, role="written"))
    )
    section = torch.full((16,), 1.0).view(torch.uint8)
    sent = [
        toys.buffers(schema, teacher=torch.tensor(teacher), table=torch.tensor(table))
        for teacher, table in (([nan, 2.0, nan], [5.0, nan, nan]), ([nan, 4.0, 7.0], [5.0, 6.0, nan]))
    ]
    gradients = [weighted(torch.zeros(3), buffers=data) for data in sent]
    written, _ = BufferMean(schema).take(gradients, section)
    assert section.view(torch.float32)[:3].tolist() == [1.0, 3.0, 7.0]
    torch.testing.assert_close(written[0], torch.tensor([5.0, 6.0, nan]), equal_nan=True, rtol=0, atol=0)
