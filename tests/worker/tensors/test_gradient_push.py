"""GradientPush emits the same gradient as torch, with a correct summary."""

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from backupsync.errors import ProgramError
from backupsync.protocol.wire.schema import shared_ranges
from backupsync.protocol.wire.shared_memory import SharedMemory
from backupsync_worker.tensors.flat_model import FlatModel

from .torch_gradients import quadratic, reference

CHUNK = 4096


def push_once(model, loss_of, got, chunk_bytes=CHUNK):
    """Have `got` receive one gradient in float32; return its summary."""
    push = FlatModel(model, "float32", chunk_bytes).gradient
    push.begin(got)
    loss_of(model).backward()
    return push.finish()


# ---- equality ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("chunk_bytes", [64, 100, CHUNK, 1 << 20])
def test_the_float32_gradient_equals_torchs_own_to_the_bit(deep, receiver, chunk_bytes):
    loss_of, got = quadratic(torch.randn(8, 16)), receiver()
    expected = reference(deep, loss_of)
    push_once(deep, loss_of, got, chunk_bytes)
    assert torch.equal(got.tensor, expected)


def test_the_bfloat16_gradient_is_torchs_own_rounded(deep, receiver):
    loss_of, got = quadratic(torch.randn(8, 16)), receiver(torch.bfloat16)
    expected = reference(deep, loss_of, torch.bfloat16)
    push = FlatModel(deep, "bfloat16", CHUNK).gradient
    push.begin(got)
    loss_of(deep).backward()
    push.finish()
    assert torch.equal(got.tensor, expected)
    assert len(got.bytes) == 2 * expected.numel()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64])
def test_other_dtypes_are_cast_to_the_wire_dtype(deep, receiver, dtype):
    deep, got = deep.to(dtype), receiver()
    loss_of = quadratic(torch.randn(8, 16, dtype=dtype))
    expected = reference(deep, loss_of)
    push_once(deep, loss_of, got)
    assert torch.equal(got.tensor, expected)


def test_gradients_in_other_memory_formats_are_sent_in_index_order(receiver):
    model, got = nn.Conv2d(3, 4, 3, bias=False).to(memory_format=torch.channels_last), receiver()
    loss_of = quadratic(torch.randn(2, 3, 5, 5).to(memory_format=torch.channels_last))
    expected = reference(model, loss_of)
    push_once(model, loss_of, got)
    assert torch.equal(got.tensor, expected)


def test_a_parameter_used_several_times_is_emitted_once_and_complete(receiver):
    shared = nn.Linear(32, 32)
    model, got = nn.Sequential(shared, nn.Tanh(), shared, nn.Tanh(), shared), receiver()
    loss_of = quadratic(torch.randn(4, 32))
    expected = reference(model, loss_of)
    push_once(model, loss_of, got, 64)
    assert torch.equal(got.tensor, expected)


def test_tied_weights_have_one_gradient(receiver):
    model, got = nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 9, bias=False)), receiver()
    model[1].weight = model[0].weight
    loss_of = quadratic(torch.randint(9, (6,)))
    expected = reference(model, loss_of)
    summary = push_once(model, loss_of, got)
    assert torch.equal(got.tensor, expected)
    assert len(got.tensor) == 36
    assert summary.absent == ()


def test_frozen_parameters_have_no_place_in_the_gradient(deep, received):
    deep[0].requires_grad_(False)
    push = FlatModel(deep, "float32", CHUNK).gradient
    push.begin(received)
    quadratic(torch.randn(8, 16))(deep).backward()
    summary = push.finish()
    assert len(received.tensor) == sum(p.numel() for p in deep.parameters() if p.requires_grad)
    assert summary.absent == ()


# ---- the summary -------------------------------------------------------------------------------------------


def test_the_norm_is_that_of_the_whole_gradient_before_the_cast_to_the_wire(deep, receiver):
    loss_of = quadratic(torch.randn(8, 16))
    norms = []
    for wire in ("float32", "bfloat16"):
        push = FlatModel(deep, wire, CHUNK).gradient
        push.begin(receiver())
        loss_of(deep).backward()
        norms.append(push.finish().norm)
        push.close()
    assert norms[0] == norms[1]
    assert norms[0] == pytest.approx(reference(deep, loss_of).double().norm().item(), rel=1e-6)


def test_a_parameter_without_gradient_is_absent_and_sent_as_zeros(receiver):
    model, got = nn.ModuleList([nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 1)]), receiver()
    push = FlatModel(model, "float32", 64).gradient
    push.begin(got)
    model[2](model[0](torch.randn(3, 4))).sum().backward()
    summary = push.finish()
    assert summary.absent == (2, 3), "indices among the trainable tensors, in model order"
    assert not got.tensor[5:25].any()
    assert got.tensor[25:].any()


def test_a_parameter_without_elements_has_an_empty_gradient(receiver):
    model, got = nn.ParameterList([torch.empty(0, 60), torch.randn(50, 60)]), receiver()

    def loss_of(weights):
        x = torch.ones(8, 50)
        return (x @ weights[1] + x[:, :0] @ weights[0]).square().sum()

    expected = reference(model, loss_of)
    push_once(model, loss_of, got)
    assert torch.equal(got.tensor, expected)


def test_absence_does_not_leak_old_numbers_from_reused_memory(deep, receiver):
    push = FlatModel(deep, "float32", CHUNK).gradient
    push.begin(receiver())
    quadratic(torch.randn(8, 16))(deep).backward()
    push.finish()
    got = receiver()
    push.begin(got)
    summary = push.finish()
    assert len(summary.absent) == 8
    assert (summary.norm, summary.finite) == (0.0, True)
    assert not got.tensor.any()


@pytest.mark.parametrize("bad", [float("nan"), float("inf"), -float("inf")])
def test_one_number_that_is_not_finite_shows_in_the_summary(deep, received, bad):
    deep[0].bias.register_hook(lambda grad: grad.index_fill(0, torch.tensor([3]), bad))
    push = FlatModel(deep, "float32", CHUNK).gradient
    push.begin(received)
    quadratic(torch.randn(8, 16))(deep).backward()
    assert not push.finish().finite


def test_gradients_are_none_after_a_push_and_after_an_abort(deep, received):
    push = FlatModel(deep, "float32", CHUNK).gradient
    for end in (push.finish, push.abort):
        push.begin(received)
        quadratic(torch.randn(8, 16))(deep).backward()
        end()
        assert all(p.grad is None for p in deep.parameters())


# ---- refusals ----------------------------------------------------------------------------------------------


def test_a_sparse_gradient_is_refused_with_a_clear_message(received):
    model = nn.Linear(3, 3)
    model.table = nn.Parameter(torch.randn(5, 2))
    push = FlatModel(model, "float32", CHUNK).gradient
    push.begin(received)
    rows = nn.functional.embedding(torch.tensor([1, 2]), model.table, sparse=True)
    with pytest.raises(ProgramError, match=r"parameter 'table': its gradient is sparse.*sparse=False"):
        rows.sum().backward()
    push.abort()
    assert model.table.grad is None


def through_twice(block: nn.Module, inputs: torch.Tensor) -> torch.Tensor:
    hidden = checkpoint(block, inputs, use_reentrant=True)
    return checkpoint(block, hidden, use_reentrant=True).square().mean()


def test_a_gradient_that_changes_after_sending_is_refused(received):
    block = nn.Linear(16, 16)
    push = FlatModel(block, "float32", 64).gradient
    push.begin(received)
    loss = through_twice(block, torch.randn(4, 16, requires_grad=True))
    with pytest.raises(ProgramError, match=r"changed after it was sent.*use_reentrant=False"):
        loss.backward()
    push.abort()


def test_a_gradient_that_changes_before_sending_is_sent_complete(receiver):
    block, got = nn.ModuleList([nn.Linear(16, 16), nn.Linear(1, 1)]), receiver()
    inputs = torch.randn(4, 16, requires_grad=True)
    expected = reference(block[0], lambda m: through_twice(m, inputs))
    push = FlatModel(block, "float32", 1 << 20).gradient
    push.begin(got)
    through_twice(block[0], inputs).backward()
    summary = push.finish()
    assert torch.equal(got.tensor[2:], expected)
    assert summary.norm == pytest.approx(expected.norm().item())


def test_a_gradient_that_changes_in_shared_memory_is_complete():
    block, inputs = nn.Linear(256, 256), torch.randn(4, 256, requires_grad=True)
    expected = reference(block, lambda m: through_twice(m, inputs))
    push, memory = FlatModel(block, "float32", 1 << 20).gradient, SharedMemory(4 * expected.numel())
    push.write_into(memory.data)
    for _ in range(2):
        push.begin(lambda offset, view: None)
        through_twice(block, inputs).backward()
        summary = push.finish()
        assert torch.equal(torch.frombuffer(memory.data, dtype=torch.float32), expected)
        assert summary.norm == pytest.approx(expected.norm().item())


@pytest.mark.parametrize("memory_format", [torch.contiguous_format, torch.channels_last])
def test_a_large_gradient_is_written_completely_to_shared_memory(memory_format):
    model = nn.Conv2d(64, 700, 3, bias=False).to(memory_format=memory_format)
    loss_of = quadratic(torch.randn(2, 64, 5, 5).to(memory_format=memory_format))
    expected = reference(model, loss_of)
    push, memory = FlatModel(model, "float32", 1 << 20).gradient, SharedMemory(4 * expected.numel())
    push.write_into(memory.data)
    push.begin(lambda offset, view: None)
    loss_of(model).backward()
    push.finish()
    assert torch.equal(torch.frombuffer(memory.data, dtype=torch.float32), expected)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_large_gradients_are_at_the_offsets_that_the_aggregator_expects(dtype):
    model = nn.Sequential(nn.Linear(600, 1100), nn.Linear(1100, 1000), nn.Linear(1000, 3))
    loss_of = quadratic(torch.randn(2, 600))
    expected = reference(model, loss_of).to(getattr(torch, dtype))
    push = FlatModel(model, dtype, 1 << 20).gradient
    sizes = [parameter.numel() * expected.itemsize for parameter in reversed(list(model.parameters()))]
    stretches = shared_ranges(sizes)
    memory = SharedMemory(stretches[-1][1])
    push.write_into(memory.data)
    push.begin(lambda offset, view: None)
    loss_of(model).backward()
    push.finish()
    assert len(stretches) > 1
    written = b"".join(memory.data[begin:end] for begin, end in stretches)
    assert torch.equal(torch.frombuffer(bytearray(written), dtype=expected.dtype), expected)


def test_a_receiver_error_reaches_the_caller_of_backward(deep):
    class FullError(Exception):
        pass

    def refuse(offset, view):
        raise FullError

    push = FlatModel(deep, "float32", CHUNK).gradient
    push.begin(refuse)
    loss = quadratic(torch.randn(8, 16))(deep)
    with pytest.raises(FullError):
        loss.backward()
    push.abort()


def test_a_hook_that_the_program_registers_later_changes_the_emitted_gradient(deep, receiver):
    loss_of, got = quadratic(torch.randn(8, 16)), receiver()
    push = FlatModel(deep, "float32", CHUNK).gradient

    def zero(parameter):
        parameter.grad.zero_()

    for parameter in deep.parameters():
        parameter.register_post_accumulate_grad_hook(zero)
    push.begin(got)
    loss_of(deep).backward()
    assert push.finish().norm == 0
    assert not got.tensor.any()
