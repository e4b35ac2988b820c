"""The models of `true-size` against those of torchvision and Transformers."""

from types import SimpleNamespace

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode


def resnet_50():
    import torchvision

    model = torchvision.models.resnet50()
    return model, lambda side=64: model(torch.randn(2, 3, side, side)).float().square().mean()


def gpt_2():
    import transformers

    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(attn_implementation="eager"))
    return model, lambda tokens=4: model(torch.arange(tokens)[None]).logits.float().square().mean()


def shapes(model):
    return [[tensor.shape for tensor in tensors] for tensors in (model.parameters(), model.buffers())]


def are_bfloat16_values(model):
    """Judge each gradient by its first values, among which are an embedding's first rows."""
    starts = [parameter.grad.flatten()[:4096] for parameter in model.parameters()]
    return [torch.equal(values, values.bfloat16().float()) for values in starts]


@pytest.mark.parametrize(("name", "build"), [("ResNet-50", resnet_50), ("GPT-2", gpt_2)])
def test_tensors_and_bfloat16_gradients_are_those_of_the_real_model(bench, name, build):
    torch.manual_seed(0)
    real, loss_of_real = build()
    with torch.autocast("cpu", torch.bfloat16):
        loss = loss_of_real()
    loss.backward()
    model = bench("programs.real_shapes").PausingModel(name, seconds=0.0)
    buffers = [buffer.clone() for buffer in model.buffers()]
    model(torch.ones(1)).backward()
    assert shapes(model) == shapes(real)
    assert len(model.state_dict()) == len(real.state_dict())  # a tied weight has two keys
    assert are_bfloat16_values(model) == are_bfloat16_values(real)
    assert not any(map(torch.equal, buffers, model.buffers()))


@pytest.mark.parametrize(
    ("name", "build", "length", "items"), [("ResNet-50", resnet_50, 224, 2), ("GPT-2", gpt_2, 1024, 1024)]
)
def test_layers_have_the_multiplications_that_torch_counts(bench, name, build, length, items):
    with torch.device("meta"):
        _, loss_of_real = build()
        with FlopCounterMode(display=False) as counter:
            loss_of_real(length)
    layers = bench("programs.real_shapes").MODELS[name]
    assert 2 * items * sum(layer.multiplications for layer in layers) == counter.get_total_flops()


@pytest.mark.parametrize(("hook_seconds", "step_seconds"), [(0.0, 6.0), (0.5, 6.5), (2.0, 2 + 1 + 4 * 2)])
def test_the_training_threads_work_overlaps_with_the_layers(bench, monkeypatch, hook_seconds, step_seconds):
    """Only the hooks after the last pause add to a step, unless they take longer than the layers."""
    real_shapes = bench("programs.real_shapes")
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    clock.sleep = lambda seconds: setattr(clock, "now", clock.now + seconds)
    monkeypatch.setattr(real_shapes, "time", clock)
    monkeypatch.setitem(real_shapes.MODELS, "small", [real_shapes.Layer("product", [(2,)], 1)] * 4)
    model = real_shapes.PausingModel("small", seconds=6.0)
    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(lambda _: clock.sleep(hook_seconds))
    model(torch.ones(1)).backward()
    assert clock.now == pytest.approx(step_seconds)
