"""A program may build its optimizer for a GPU, although the aggregator steps it on the CPU."""

import pytest
import torch
from torch import nn, optim

from backupsync.optim.described import build_described
from backupsync_worker.optimizer.description import record_arguments
from backupsync_worker.optimizer.program_optimizer import ProgramOptimizer


class Derived(optim.AdamW): ...


@pytest.mark.parametrize("kind", [optim.AdamW, Derived])
@pytest.mark.parametrize("default_device", ["cpu", "cuda"])
def test_a_fused_optimizer_with_its_rate_on_the_gpu(kind, default_device):
    record_arguments()
    model = nn.Linear(4, 4, device="cuda", dtype=torch.bfloat16)
    rate = torch.tensor(0.5, device="cuda")
    generator = torch.cuda.get_rng_state()
    with torch.device(default_device):
        returned = kind(model.parameters(), rate, weight_decay=0, fused=True, capturable=True)
        optimizer = ProgramOptimizer(returned, model, has_schedule=True)
    assert torch.equal(torch.cuda.get_rng_state(), generator)
    optimizer.groups[0]["lr"].mul_(0.5)
    assert optimizer.changes() == ({"lr": 0.25},)

    weight = nn.Parameter(torch.zeros(2))
    weight.grad = torch.ones(2)
    with torch.no_grad():
        build_described(optimizer.description, [[weight]]).step()
    assert weight.tolist() == pytest.approx([-0.5, -0.5])
