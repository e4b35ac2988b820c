"""Buffers that have length 1 in every worker keep it when they are averaged."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.functional import normalize
from training_cases.one_process_job import spec_of

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync_aggregator.tensors.gradient_mean import WeightedGradient
from backupsync_aggregator.tensors.model_state import ModelState
from backupsync_worker.tensors.flat_model import FlatModel


def averaged(model, change):
    """Load into `model` the update of three workers that each `change` their copy, and return it."""
    flat = FlatModel(model, "float32", 4096)
    state, gradients = ModelState.initial(flat.schema, spec_of(3, lr=1.0), *flat.initial()), []
    for _ in range(3):
        twin = FlatModel(copy.deepcopy(model), "float32", 4096)
        with torch.no_grad():
            change(twin.model)
            difference = torch.cat(
                [(a - b).flatten() for a, b in zip(flat.trainable, twin.trainable, strict=True)]
            )
        gradients.append(WeightedGradient(ChunkedArray([difference]), 4, 1.0, (), twin.buffers()))
    applied = state.apply(gradients, 0)
    flat.load("moving", state.published())
    return applied


@pytest.mark.parametrize("spectral_norm", [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm])
@pytest.mark.parametrize(
    ("layer", "dim"),
    [(nn.Linear(16, 16), 0), (nn.Linear(16, 1), 0), (nn.ConvTranspose1d(16, 16, 3), 1)],
    ids=["square", "one output", "transposed"],
)
def test_the_vectors_of_spectral_norm_fit_the_new_weight(spectral_norm, layer, dim):
    def train(model):
        for parameter in model.parameters():
            parameter += 0.1 * torch.randn_like(parameter)
        for _ in range(20):
            model(torch.ones(16, 16))

    model = nn.Sequential(copy.deepcopy(layer))
    model[0].reset_parameters()
    spectral_norm(model[0])
    assert averaged(model, train).normalized
    model.eval()(torch.ones(16, 16))
    assert [float(vector.norm()) for vector in model.buffers()] == pytest.approx([1, 1])
    norm = torch.linalg.matrix_norm(model[0].weight.detach().movedim(dim, 0).flatten(1), 2)
    assert 0.999 < norm < 1.1


@pytest.mark.parametrize(("shape", "dim"), [((8,), 0), ((1, 8), 1), ((4, 8), 1), ((8, 4), 0)])
def test_other_unit_vectors_are_recognized_by_their_values(shape, dim):
    def train(model):
        model.directions.copy_(normalize(torch.randn(shape), dim=dim))
        model.level += 3

    model = nn.Linear(1, 1)
    model.register_buffer("directions", torch.zeros(shape))
    model.register_buffer("level", torch.zeros(shape))
    applied = averaged(model, train)
    unit = torch.allclose(model.directions.norm(dim=dim), torch.ones(()))
    assert unit and applied.normalized
    assert (model.level == 3).all()


def test_a_buffer_that_has_length_1_in_only_some_workers_is_averaged():
    values = iter([[1.0, 0.0], [0.0, 1.0], [2.0, 2.0]])
    model = nn.Linear(1, 1)
    model.register_buffer("level", torch.zeros(2))
    assert not averaged(model, lambda model: model.level.copy_(torch.tensor(next(values)))).normalized
    assert model.level.tolist() == pytest.approx([1, 1])
