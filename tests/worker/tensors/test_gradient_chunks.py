"""GradientPush sends each chunk during backward, as soon as its gradients are final."""

import pytest
import torch
from torch import nn

from backupsync_worker.tensors.flat_model import FlatModel

from .torch_gradients import quadratic, reference

CHUNK = 4096


def address(view: memoryview) -> int:
    return torch.frombuffer(view, dtype=torch.uint8).data_ptr()


def test_chunks_are_sent_before_backward_ends(deep, receiver):
    events = []
    deep[0].weight.register_hook(lambda grad: events.append("first layer"))
    push = FlatModel(deep, "float32", CHUNK).gradient
    push.begin(lambda offset, view: events.append(offset))
    quadratic(torch.randn(8, 16))(deep).backward()
    events.append("backward over")
    push.finish()
    assert events.index(0) < events.index("first layer"), (
        "the last layers should be sent before the first has a gradient"
    )
    assert events[-1] == "backward over", "finish should have nothing left to send"


def test_a_chunk_is_sent_only_when_all_its_gradients_are_final(deep):
    seen, loss = {}, quadratic(torch.randn(8, 16))
    final = reference(deep, loss).numpy().tobytes()
    push = FlatModel(deep, "float32", 1000).gradient
    push.begin(lambda offset, view: seen.update({offset: bytes(view)}))
    loss(deep).backward()
    push.finish()
    assert all(final[offset : offset + len(data)] == data for offset, data in seen.items())
    assert sum(map(len, seen.values())) == len(final)


def test_a_sent_gradient_frees_its_memory(deep):
    left = []
    deep[0].weight.register_hook(lambda grad: left.append(deep[-1].weight.grad is None))
    push = FlatModel(deep, "float32", 1000).gradient
    push.begin(lambda offset, view: None)
    quadratic(torch.randn(8, 16))(deep).backward()
    assert left == [True]
    assert push.finish().absent == ()


@pytest.mark.skipif(torch.__version__ < "2.7", reason="autograd still holds the gradient during the hook")
def test_a_gradient_with_its_own_chunks_is_sent_without_a_copy(deep, receiver):
    places, got = {}, receiver()
    for name, parameter in deep.named_parameters():
        parameter.register_post_accumulate_grad_hook(
            lambda p, name=name: places.update({p.grad.data_ptr(): name})
        )
    push = FlatModel(deep, "float32", CHUNK).gradient
    push.begin(got)
    quadratic(torch.randn(8, 16))(deep).backward()
    push.finish()
    left = {address(view) for _, view in got.chunks}
    stayed = {name for place, name in places.items() if place in left}
    assert stayed == {"0.weight", "0.bias", "2.weight", "2.bias", "4.weight"}


class Tables(nn.Module):
    """Two tables that are added up through views: autograd gives their gradients one memory."""

    def __init__(self) -> None:
        super().__init__()
        self.position, self.segment = (nn.Parameter(torch.randn(10, 1000)) for _ in range(2))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return inputs + (self.position[None] + self.segment[None])


@pytest.mark.parametrize("micro_batches", [1, 2, 3])
def test_gradients_that_share_memory_keep_their_bytes_after_sending(received, micro_batches):
    model, copies = Tables(), []
    push = FlatModel(model, "float32", CHUNK).gradient
    for number in range(1, micro_batches + 1):
        if number == micro_batches:
            push.begin(lambda offset, view: (received(offset, view), copies.append(bytes(view))))
        model(torch.randn(1, 10, 1000)).square().sum().backward()
    push.finish()
    assert [bytes(view) for _, view in received.chunks] == copies


def test_writes_to_memory_shared_with_a_gradient_are_not_sent(received):
    model, noise = Tables(), torch.zeros(10, 1000, requires_grad=True)
    push = FlatModel(model, "float32", CHUNK).gradient
    push.begin(received)
    model(noise[None]).square().sum().backward()
    push.finish()
    before = received.bytes
    noise.grad.zero_()
    assert received.bytes == before


def test_a_gradient_that_the_program_holds_between_micro_batches_is_copied(deep, received):
    push, loss = FlatModel(deep, "float32", CHUNK).gradient, quadratic(torch.randn(8, 16))
    loss(deep).backward()
    held = [parameter.grad for parameter in deep.parameters()]
    push.begin(received)
    loss(deep).backward()
    push.finish()
    before = received.bytes
    for gradient in held:
        gradient.zero_()
    assert received.bytes == before


def test_nothing_is_sent_while_the_hooks_are_not_armed(deep, received):
    inputs = torch.randn(8, 16)
    push = FlatModel(deep, "float32", CHUNK).gradient
    quadratic(inputs)(deep).backward()
    assert received.chunks == []
    push.begin(received)
    quadratic(inputs)(deep).backward()
    push.finish()
    assert torch.equal(received.tensor, 2 * reference(deep, quadratic(inputs)))


def test_views_keep_their_bytes_while_the_next_gradients_are_computed(deep, receiver):
    push = FlatModel(deep, "float32", CHUNK).gradient
    kept, copies = [], []
    for _ in range(4):
        got = receiver()
        push.begin(got)
        quadratic(torch.randn(8, 16))(deep).backward()
        push.finish()
        kept.append(got)
        copies.append(got.bytes)
    assert [got.bytes for got in kept] == copies
    assert len(set(copies)) == 4


def test_unreferenced_memory_is_reused(deep, receiver):
    push = FlatModel(deep, "bfloat16", CHUNK).gradient
    addresses = set()
    for _ in range(5):
        got = receiver()
        push.begin(got)
        quadratic(torch.randn(8, 16))(deep).backward()
        push.finish()
        addresses.add(min(address(view) for _, view in got.chunks))
        del got
    assert len(addresses) <= 2
