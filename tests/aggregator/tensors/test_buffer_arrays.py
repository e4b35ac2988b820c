"""Buffers that are checked and merged as whole arrays get the values of a loop over each of them."""

import cProfile
import pstats

import pytest
import torch
from torch_calls import CallCounter

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import Schema
from backupsync_aggregator.tensors.buffer_mean import BufferState
from backupsync_aggregator.tensors.flat_storage import (
    DTYPES,
    PIECE_ELEMENTS,
    copy_in,
    section_of,
)
from backupsync_aggregator.tensors.gradient_mean import WeightedGradient

Values = dict[str, torch.Tensor]
FLOATS = ["float32", "float64", "bfloat16", "float16"]


def layers(count: int, dtype: str = "float32", width: int = 24) -> Schema:
    """Return BatchNorm's buffers, and a constant table, for each layer."""
    entries = []
    for layer in range(count):
        entries += [
            TensorEntry(f"{layer}.running_mean", dtype, (width,), "buffer"),
            TensorEntry(f"{layer}.running_var", dtype, (width,), "buffer"),
            TensorEntry(f"{layer}.num_batches_tracked", "int64", (), "buffer"),
            TensorEntry(f"{layer}.table", dtype, (3,), "buffer"),
        ]
    return Schema(tuple(entries))


def ones(schema: Schema) -> Values:
    return {entry.name: torch.ones(entry.shape, dtype=DTYPES[entry.dtype]) for entry in schema.entries}


def after_forward(schema: Schema, seed: int) -> Values:
    generator = torch.Generator().manual_seed(seed)
    values = ones(schema)
    for name, value in values.items():
        if "running" in name:
            value.normal_(generator=generator)
        elif "tracked" in name:
            value += 1 + seed
    return values


def packed(schema: Schema, values: Values) -> memoryview:
    return section_of(schema, schema.buffer_section, values)


def state_of(schema: Schema, values: Values) -> BufferState:
    return BufferState(schema, copy_in(packed(schema, values)), local_steps=False)


def gradient(schema: Schema, values: Values, examples: int = 1) -> WeightedGradient:
    return WeightedGradient(ChunkedArray([]), examples, 1.0, buffers=packed(schema, values))


def count_calls(schema: Schema) -> int:
    """Return the calls of Python and C functions that an update with eight stale gradients needs."""
    state = state_of(schema, ones(schema))
    gradients = [gradient(schema, after_forward(schema, seed)) for seed in range(8)]
    with cProfile.Profile() as profile:
        for sent in gradients:
            assert state.are_valid(state.catch_up(sent.buffers, state.copy()))
        state.average(gradients)
    return pstats.Stats(profile).total_calls


def test_further_layers_cost_an_update_almost_no_calls():
    assert count_calls(layers(53)) - count_calls(layers(3)) <= 2 * 50  # to look up whether a table changed


@pytest.mark.parametrize(
    ("dtype", "width"), [*((dtype, 24) for dtype in FLOATS), ("float32", PIECE_ELEMENTS // 3 + 1)]
)
def test_the_mean_has_the_bits_of_a_loop_over_the_buffers(dtype, width):
    schema = layers(2, dtype, width)
    sent = [after_forward(schema, seed) for seed in range(3)]
    state = state_of(schema, ones(schema))
    state.average([gradient(schema, *pair) for pair in zip(sent, (2, 4, 1), strict=True)])
    for entry, merged in zip(schema.buffers, state.tensors(), strict=True):
        first, second, third = (values[entry.name] for values in sent)
        expected = first
        if first.is_floating_point():
            wide = first.to(torch.promote_types(first.dtype, torch.float32))
            expected = wide + (second - wide) * (4 / 7) + (third - wide) * (1 / 7)
        assert torch.equal(merged, expected.to(first.dtype)), entry.name


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("constant", [torch.nan, -torch.inf])
def test_a_constant_that_is_not_finite_keeps_its_bits_among_statistics(dtype, constant):
    schema = layers(2, dtype)
    table = {"0.table": torch.full((3,), constant, dtype=DTYPES[dtype])}
    state = state_of(schema, ones(schema) | table)
    values = after_forward(schema, 0) | table
    assert state.are_valid(packed(schema, values))
    state.average([gradient(schema, values)] * 2)
    if dtype == "bfloat16":  # torch has its own bits for a NaN that it rounds to bfloat16
        torch.testing.assert_close(state.tensors(), list(values.values()), rtol=0, atol=0, equal_nan=True)
    else:
        assert state.section.numpy().tobytes() == packed(schema, values)


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize(
    ("name", "role", "allowed"),
    [
        ("scale", "buffer", []),
        ("#buffer:scratch", "buffer", ["nan", "inf", "-inf"]),
        ("teacher", "written", ["nan"]),
        ("codes", "trained-and-written", ["nan"]),
    ],
)
def test_each_kind_of_buffer_has_its_own_rule_for_values_that_are_not_finite(dtype, name, role, allowed):
    schema = Schema((*layers(2, dtype).entries, TensorEntry(name, dtype, (2,), role)))
    state = state_of(schema, ones(schema))
    largest = torch.finfo(DTYPES[dtype]).max  # whose sum overflows

    def is_valid(value: float) -> bool:
        sent = ones(schema) | {name: torch.tensor([largest, value], dtype=DTYPES[dtype])}
        return state.are_valid(packed(schema, sent))

    assert is_valid(largest)
    assert [text for text in ("nan", "inf", "-inf") if is_valid(float(text))] == allowed


def test_an_integer_with_the_bits_of_nan_is_valid():
    schema = layers(2)
    sent = ones(schema) | {"0.num_batches_tracked": torch.tensor(-1)}
    assert state_of(schema, ones(schema)).are_valid(packed(schema, sent))


def test_a_change_of_only_the_last_element_of_a_buffer_is_not_averaged():
    schema = layers(2)
    state = state_of(schema, ones(schema))
    changed = ones(schema) | {"0.table": torch.tensor([1.0, 1, 5])}
    state.average([gradient(schema, ones(schema)), gradient(schema, changed)])
    assert state.section.numpy().tobytes() == packed(schema, changed)


def test_a_stale_gradient_catches_up_after_buffers_were_added_or_reshaped():
    bank = TensorEntry("bank", "float32", (2,), "buffer")
    before = Schema((TensorEntry("queue", "float32", (1,), "buffer"), bank))
    first = state_of(before, ones(before)).copy()
    schema = Schema((TensorEntry("queue", "float32", (20,), "buffer"), bank))
    current = {"queue": torch.full((20,), 2.0), "bank": torch.tensor([2.0, 2])}
    sent = ones(schema) | {"bank": torch.tensor([1.0, 3])}
    caught_up = state_of(schema, current).catch_up(packed(schema, sent), first)
    assert caught_up == packed(schema, sent | {"bank": torch.tensor([2.0, 3])})


@pytest.mark.parametrize("dtype", FLOATS)
def test_a_teacher_that_all_workers_have_moved_alike_costs_no_torch_call_for_each_of_them(dtype):
    schema = Schema((TensorEntry("teacher", dtype, (3,), "written"),))
    moved = {"teacher": torch.tensor([0.3, torch.nan, -7], dtype=DTYPES[dtype])}

    def torch_calls(workers: int) -> int:
        state = state_of(schema, ones(schema))
        gradients = [gradient(schema, moved) for _ in range(workers)]
        with CallCounter() as counter:
            state.average(gradients)
        assert torch.equal(state.tensors()[0], moved["teacher"].nan_to_num(1))
        return counter.calls

    assert torch_calls(8) == torch_calls(2)
