"""A bucket of gradients leaves the GPU in one copy, on a separate stream, cast or quantized on the GPU."""

import copy

import numpy as np
import pytest
import torch
from torch import nn

from backupsync.protocol.wire.quantization import decode_gradient, encode_gradient
from backupsync.spec import WireSpec
from backupsync_worker.tensors.accumulation import Accumulation
from backupsync_worker.tensors.device_quantization import quantize
from backupsync_worker.tensors.flat_model import FlatModel

CHUNK = 4096


def deep() -> nn.Sequential:
    return nn.Sequential(*(layer for _ in range(12) for layer in (nn.Linear(12, 12), nn.Tanh()))).cuda()


def flat_gradient(model: nn.Module, loss_of) -> torch.Tensor:
    twin = copy.deepcopy(model)
    loss_of(twin).backward()
    parts = (torch.zeros_like(p) if p.grad is None else p.grad for p in reversed(list(twin.parameters())))
    return torch.cat([part.reshape(-1).cpu() for part in parts])


class Received(dict):
    def __call__(self, offset, data):
        self[offset] = bytes(data)

    @property
    def tensor(self):
        return torch.frombuffer(bytearray(b"".join(self[at] for at in sorted(self))), dtype=torch.float32)


def test_backward_does_not_wait_for_the_copies(mock_cuda):
    model, inputs, received = deep(), torch.randn(4, 12, device="cuda"), Received()
    expected = flat_gradient(model, lambda twin: twin(inputs).sum())
    push = FlatModel(model, "float32", CHUNK).gradient
    push.begin(received)
    mock_cuda.busy(2.0)
    with mock_cuda.counting() as counted:
        model(inputs).sum().backward()
    assert (counted["to_host"], counted["waits"], received) == (2, 0, {})
    mock_cuda.overwrite_freed_memory()
    summary = push.finish()
    assert torch.equal(received.tensor, expected)
    assert summary.norm == pytest.approx(expected.norm().item(), rel=1e-5)


def test_finished_copies_are_sent_during_backward():
    model, received = deep(), Received()
    model[2].weight.register_hook(lambda _: torch.cuda.synchronize())
    push = FlatModel(model, "float32", CHUNK).gradient
    push.begin(received)
    model(torch.randn(4, 12, device="cuda")).sum().backward()
    assert 0 in received
    push.finish()


def test_the_copies_wait_for_a_stream_of_the_models_own(mock_cuda):
    model, inputs, received = deep(), torch.randn(4, 12, device="cuda"), Received()
    expected = flat_gradient(model, lambda twin: twin(inputs).sum())
    with torch.cuda.stream(torch.cuda.Stream()):
        push = FlatModel(model, "float32", CHUNK).gradient
        push.begin(received)
        mock_cuda.busy(0.3)
        model(inputs).sum().backward()
        push.finish()
    assert torch.equal(received.tensor, expected)


def test_a_model_on_two_gpus_and_the_cpu(two_gpus):
    model = nn.Sequential(nn.Linear(8, 8).to("cuda:1"), nn.Linear(8, 8).to("cuda:0"), nn.Linear(8, 8))

    def loss_of(layers):
        values = torch.ones(2, 8)
        for layer in layers:
            values = layer(values.to(layer.weight.device))
        return values.square().sum()

    expected, received = flat_gradient(model, loss_of), Received()
    push = FlatModel(model, "float32", CHUNK).gradient
    push.begin(received)
    loss_of(model).backward()
    assert push.finish().norm == pytest.approx(expected.norm().item(), rel=1e-5)
    assert torch.equal(received.tensor, expected)


def test_an_abandoned_copy_does_not_overwrite_the_next_gradient(mock_cuda):
    model = nn.ModuleDict({name: nn.Linear(32, 32, bias=False) for name in ("a", "b", "head")}).cuda()
    flat, inputs, received = FlatModel(model, "float32", CHUNK), torch.ones(2, 32).cuda(), Received()

    hidden = model["a"](inputs)
    hidden.register_hook(lambda _: mock_cuda.busy(0.3))
    first = Accumulation(flat, 0, 1, lambda *_: None, lambda: None)
    first.add(model["head"](hidden).sum(), 2, 1.0, last=True)
    first.abandon()
    mock_cuda.overwrite_freed_memory()

    expected = flat_gradient(model, lambda twin: twin["head"](twin["b"](inputs)).sum())
    second = Accumulation(flat, 0, 2, received, lambda: None)
    second.add(model["head"](model["b"](inputs)).sum(), 2, 1.0, last=True)
    assert second.finish().absent == (0,)
    assert torch.equal(received.tensor, expected)


@pytest.mark.parametrize("sizes", [[1], [256], [300, 5, 512], [70_000, 3]])
def test_the_gpu_quantizes_as_the_cpu_does(sizes):
    values = torch.randn(sum(sizes)) * torch.rand(sum(sizes)) ** 8
    values[sizes[0] : sum(sizes[:2])] = 0
    wire, seed = WireSpec(compression="Int8"), (3, 4, 5)
    payloads = (
        quantize(values.cuda().split(sizes), seed).cpu().numpy().data,
        encode_gradient(wire, values.numpy().data, sizes, seed),
    )
    ours, theirs = (np.frombuffer(decode_gradient(wire, one, sizes), np.float32) for one in payloads)
    # A square root that differs in its last bit can move a value to the next level.
    assert np.isclose(ours, theirs, rtol=1e-5, atol=0).mean() > 0.998


@pytest.mark.parametrize("bad", [float("nan"), float("inf")])
def test_a_quantized_block_that_is_not_finite_stays_so(bad):
    values = torch.ones(600)
    values[300] = bad
    payload = quantize([values.cuda()], (0,)).cpu().numpy().data
    decoded = np.frombuffer(decode_gradient(WireSpec(compression="Int8"), payload, [600]), np.float32)
    assert not np.isfinite(decoded[300])
    assert np.isfinite(decoded[:256]).all()
