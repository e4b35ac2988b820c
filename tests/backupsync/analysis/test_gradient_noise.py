"""The gradient noise scale estimated from norms, compared with a direct estimate."""

import math

import pytest
import torch
from torch import nn

from backupsync.analysis.gradient_noise import NoiseMeter, NoiseSample, NoiseScale, sample_noise


def test_the_estimate_from_norms_matches_the_one_from_full_gradients():
    """Gradients of a linear model at fixed parameters, with the mean and variance of all mini-batches."""
    torch.manual_seed(0)
    x = torch.randn(4096, 5)
    y = x @ torch.randn(5, 1) + torch.randn(4096, 1)
    model = nn.Linear(5, 1)

    def gradient(rows: torch.Tensor) -> torch.Tensor:
        loss = nn.functional.mse_loss(model(x[rows]), y[rows])
        return torch.cat([part.flatten() for part in torch.autograd.grad(loss, list(model.parameters()))])

    all_of_them = torch.stack([gradient(rows) for rows in torch.randperm(4096).split(8)])
    expected = all_of_them.mean(0)
    direct = ((all_of_them - expected) ** 2).sum(1).mean() / (expected**2).sum()

    meter = NoiseMeter()
    for four in all_of_them.split(4):
        norms = [each.norm().item() for each in four]
        meter.add(sample_noise(norms, [8] * 4, four.mean(0).norm().item()))
    assert abs(meter.scale.value - direct) < 3 * meter.scale.error
    assert meter.scale.error < 0.5 * meter.scale.value


@pytest.mark.parametrize(
    ("scale", "expected"),
    [((6.91, 1.85), "6.9 ± 1.9"), ((1234.5, 67), "1,234 ± 67"), ((0.5, 0.012), "0.500 ± 0.012")],
)
def test_it_is_printed_with_the_precision_it_is_known_to(scale, expected):
    assert str(NoiseScale(*scale)) == expected


def test_a_gradient_of_fewer_examples_weighs_less_and_is_noisier():
    noise, signal, weights = 6.0, 2.0, [30, 10, 0]
    norms = [math.sqrt(signal + noise * 20 / weight) for weight in weights[:2]]
    found = sample_noise([*norms, 5.0], weights, math.sqrt(signal + noise / 2))
    assert (found.variance, found.signal) == pytest.approx((noise, signal))


@pytest.mark.parametrize(
    ("norms", "weights", "mean"),
    [([2.0], [8], 2.0), ([2.0, 3.0], [8, 0], 2.0), ([1.0, 1.0], [0, 0], 0.0), ([math.inf, 1.0], [8, 8], 9.0)],
)
def test_there_is_no_estimate_without_enough_information(norms, weights, mean):
    assert sample_noise(norms, weights, mean) is None


def test_a_scale_is_reported_once_it_exceeds_its_error():
    meter = NoiseMeter()
    assert meter.scale is None
    for _ in range(20):
        meter.add(NoiseSample(4.0, 2.0))
    assert (meter.scale.value, meter.scale.error) == pytest.approx((2.0, 0.0))
    for number in range(400):
        meter.add(NoiseSample(4.0, -2.0 if number % 2 else 2.1))
    assert meter.scale is None
