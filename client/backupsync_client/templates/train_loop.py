"""A plain PyTorch loop that calls `join()`. job.yaml defines the optimizer, the length and the checkpoints.

Run it with `backupsync run job.yaml`.
"""

import argparse
import math

import torch
from torch import nn
from torch.utils.data import TensorDataset

import backupsync


def spirals(count: int, seed: int) -> TensorDataset:
    """Generate points on three spiral arms, labelled with their arm. Replace this with your data."""
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(3, (count,), generator=generator)
    radius = 0.2 + 1.8 * torch.rand(count, generator=generator)
    angle = 2 * math.pi * labels / 3 + 2.5 * radius + 0.3 * torch.randn(count, generator=generator)
    return TensorDataset(torch.stack([radius * angle.cos(), radius * angle.sin()], dim=1), labels)


def evaluate(model: nn.Module) -> dict[str, float]:
    device = next(model.parameters()).device
    points, labels = (tensor.to(device) for tensor in spirals(1000, seed=1).tensors)
    return {"accuracy": (model(points).argmax(dim=1) == labels).float().mean().item()}


def main() -> None:
    parser = argparse.ArgumentParser(description="Classify the points of three spirals.")
    parser.add_argument("--hidden", type=int, default=64, help="width of the hidden layers")
    width = parser.parse_args().hidden

    with backupsync.join() as session:
        model = nn.Sequential(
            nn.Linear(2, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 3)
        )
        model = session.attach(model, spirals(6400, seed=0), evaluate=evaluate)
        for _ in session:  # each pass begins with the newest parameters in `model`
            points, labels = session.batch()
            loss = nn.functional.cross_entropy(model(points), labels)
            session.push(loss)  # replaces backward(), step() and zero_grad()


if __name__ == "__main__":
    main()
