"""A gradient on the CPU is narrowed only where every bit survives."""

import pytest
import torch
from torch import nn
from training_cases.narrowed_gradients import SPECIAL_VALUES, Narrowed, bits, exact_values, push_gradients

from backupsync.protocol.wire.shared_memory import SharedMemory
from backupsync_worker.tensors import gradient_narrowing
from backupsync_worker.tensors.flat_model import FlatModel


@pytest.mark.parametrize("chunk_bytes", [4096, 20_032, 1 << 20])
def test_only_the_exact_large_tensors_are_narrowed(chunk_bytes):
    gradients = [exact_values(4097), torch.randn(5000), exact_values(4095), exact_values(4096)]
    got = push_gradients(gradients, chunk_bytes)
    assert torch.equal(got.bits, bits(gradients))
    assert got.narrowed_elements == 4097 + 4096


def test_special_values_keep_their_bits():
    gradients = [SPECIAL_VALUES.repeat(1000)]
    got = push_gradients(gradients)
    assert torch.equal(got.bits, bits(gradients))
    assert got.narrowed_elements == len(gradients[0])


@pytest.mark.parametrize("position", [0, 1, 8190, 8191])
@pytest.mark.parametrize("word", [0x00000001, 0x3F808000, 0x7F800001], ids=["denormal", "half way", "NaN"])
def test_one_low_bit_keeps_its_chunk_in_float32(position, word):
    gradient = exact_values(8192)
    gradient.view(torch.int32)[position] = word
    got = push_gradients([gradient], chunk_bytes=4 * 4096)
    assert torch.equal(got.bits, bits([gradient]))
    assert got.narrowed_elements == 4096


def test_a_gradient_that_the_program_holds_is_not_overwritten():
    model = nn.ParameterList([torch.zeros(5000)])
    held = []
    model[0].register_post_accumulate_grad_hook(lambda parameter: held.append(parameter.grad))
    gradient = exact_values(5000)
    got = Narrowed()
    got.push(FlatModel(model, "float32", 4096).gradient, lambda: (model[0] * gradient).sum())
    assert got.narrowed_elements == 5000
    assert torch.equal(held[0], gradient)


@pytest.fixture
def tested(monkeypatch):
    """The number of values in each test for bfloat16."""
    counts = []
    is_bfloat16 = gradient_narrowing._is_bfloat16
    monkeypatch.setattr(
        gradient_narrowing, "_is_bfloat16", lambda words: counts.append(len(words)) or is_bfloat16(words)
    )
    return counts


def test_a_float32_gradient_costs_only_a_sample_although_it_begins_with_zeros(tested):
    gradient = torch.randn(100_000)
    gradient[:50_000] = 0
    assert push_gradients([gradient]).narrowed_elements == 0
    assert 0 < sum(tested) <= 64


@pytest.mark.parametrize(("dtype", "is_shared"), [("float32", True), ("bfloat16", False), ("float64", False)])
def test_nothing_is_tested_in_shared_memory_or_in_another_wire_dtype(tested, dtype, is_shared):
    model = nn.ParameterList([torch.zeros(50_000)])
    push = FlatModel(model, dtype, 1 << 20).gradient
    push.write_into(SharedMemory(4 * 50_000).data if is_shared else None)
    Narrowed().push(push, model[0].sum)
    assert tested == []
