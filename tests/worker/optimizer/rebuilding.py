"""Compares the optimizers that a description gives with the program's own object in a plain loop."""

import copy

import msgspec
import torch
from torch import nn

from backupsync.optim.described import build_described
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync_worker.optimizer.description import record_arguments
from backupsync_worker.optimizer.program_optimizer import ProgramOptimizer


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(20, 40), nn.LayerNorm(40), nn.Linear(40, 5))


def described(make, model=None, **keywords):
    record_arguments()
    model = model or network()
    return ProgramOptimizer(make(model), model, **keywords)


def assert_steps_alike(make, model=None, steps=8):
    """Return the description. It is sent and stored first, and the gradients' memory is reused."""
    model = model or network()
    plain = copy.deepcopy(model)
    description = described(make, model).description
    for codec in (msgspec.msgpack, msgspec.json):
        assert codec.decode(codec.encode(description), type=OptimizerDescription) == description
    returned = make(plain)
    originals = returned if isinstance(returned, list) else [returned]
    weights = {name: each.detach().clone() for name, each in model.named_parameters() if each.requires_grad}
    parameters = {name: nn.Parameter(tensor) for name, tensor in weights.items()}
    gradients = {name: torch.empty_like(tensor) for name, tensor in weights.items()}
    pieces = [set(weights)] if description.couples_tensors else [{name} for name in weights]
    rebuilt = [
        build_described(
            description,
            [
                [parameters[name] for name in group.parameters if name in piece]
                for group in description.groups
            ],
        )
        for piece in pieces
    ]
    for step in range(steps):
        for name, gradient in gradients.items():
            parameters[name].grad = gradient.normal_().mul_(10.0 ** (step % 5 - 2))
            plain.get_parameter(name).grad = gradient.clone()
        for optimizer in originals:
            optimizer.step()
        with torch.no_grad():
            for optimizer in rebuilt:
                optimizer.step()
    torch.testing.assert_close(weights, {name: plain.get_parameter(name).detach() for name in weights})
    assert any(not torch.equal(tensor, model.get_parameter(name)) for name, tensor in weights.items())
    return description
