"""Parameter groups with their own optimizer, such as Muon for matrices and AdamW for the rest."""

import pytest
import torch
from message_facts import mentions
from msgspec import structs
from torch import nn

from backupsync_aggregator.tensors.optimizer_checks import group_problems, optimizer_problems

pytestmark = pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this torch has no Muon")

REST = {"match": ["*.bias"], "name": "AdamW", "lr": 0.003, "betas": [0.8, 0.9]}
MUON = {"name": "Muon", "lr": 0.02, "weight_decay": 0.1}


def model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))


@pytest.mark.parametrize(
    ("name", "keywords"), [("StepLR", {"step_size": 2}), ("OneCycleLR", {"max_lr": 0.02, "total_steps": 9})]
)
def test_two_classes_step_like_two_optimizers_in_plain_pytorch(toys, name, keywords):
    worker, plain = toys.seen(model()), model()
    state = worker.state(toys.spec(optimizer=MUON | {"groups": [REST]}, schedule={"name": name, **keywords}))
    matrices, rest = ([p for p in plain.parameters() if p.dim() == dim] for dim in (2, 1))
    optimizers = [
        torch.optim.Muon(matrices, lr=0.02, weight_decay=0.1),
        torch.optim.AdamW(rest, lr=0.003, betas=(0.8, 0.9), fused=True),
    ]
    schedules = [getattr(torch.optim.lr_scheduler, name)(optimizer, **keywords) for optimizer in optimizers]
    for step in range(5):
        data = torch.randn(4, 4, generator=torch.Generator().manual_seed(step))
        worker.load(state.published())
        for module in (worker.module, plain):
            module.zero_grad()
            module(data).square().sum().backward()
        state.apply([worker.gradient(4)], 4 * step)
        for each in (*optimizers, *schedules):
            each.step()
    worker.load(state.published())
    assert all(map(torch.equal, worker.module.parameters(), plain.parameters()))


def found(toys, **optimizer) -> list[str]:
    spec = toys.spec(optimizer=optimizer).training.optimizer
    entries = (toys.entry("w", 2, 2), toys.entry("w.bias", 2))
    return [str(problem) for problem in optimizer_problems(spec) or group_problems(spec, entries)]


@pytest.mark.parametrize(
    ("group", "facts"),
    [
        (REST | {"name": "Adamw"}, ["groups.0.name = 'Adamw'", "not a supported class"]),
        (REST | {"momentum": 0.9}, ["groups.0.momentum = 0.9", "not an argument", "AdamW"]),
        (REST | {"betas": [2, 0.9]}, ["groups.0.betas = [2, 0.9]", "AdamW", "Invalid beta"]),
        (REST | {"name": None, "betas": None}, ["is not an argument of Muon"]),
    ],
)
def test_a_group_is_validated_against_its_own_class(toys, group, facts):
    assert mentions(found(toys, **MUON, groups=[group])[0], *facts)


def test_a_parameter_that_muon_cannot_train_is_reported_with_the_remedy(toys):
    (problem,) = found(toys, **MUON)
    assert "cannot train parameter w.bias of shape [2]" in problem
    assert "name: AdamW" in problem
    assert found(toys, **MUON, groups=[REST]) == []


def test_muons_refusal_gives_only_the_real_shape(toys):
    spec = toys.spec(optimizer=MUON).training.optimizer
    (problem,) = group_problems(spec, [toys.entry("conv.weight", 4, 1, 3, 3)])
    assert mentions(str(problem), "conv.weight", "[4, 1, 3, 3]")
    assert "1, 1, 1, 1" not in str(problem)


@pytest.mark.parametrize(("first", "is_tie"), [("embedding.*", True), ("*.weight", False)])
def test_a_group_that_loses_its_tensor_through_a_tie_is_told_so(toys, first, is_tie):
    spec = toys.spec(optimizer={"groups": [{"match": [first]}, {"match": ["head.*"]}]}).training.optimizer
    tied = structs.replace(toys.entry("embedding.weight", 2, 2), aliases=("head.weight",))
    (problem,) = group_problems(spec, [tied])
    assert problem.field == "spec.training.optimizer.groups.1.match"
    assert mentions(problem.remedy, "embedding.weight", "head.weight", "tied", "groups.0") == is_tie
