"""Frozen parameters that are random, also in part, are told from those that were loaded."""

import copy
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch
from torch import nn

from backupsync_worker.tensors.random_tensors import RandomTensors

PRETRAINED = torch.randn(8, 8, generator=torch.Generator().manual_seed(1))


def random_in(build):
    """The random frozen parameters of the model that `build` returns."""
    tensors = RandomTensors()
    with torch.random.fork_rng([]), tensors.watching():
        torch.manual_seed(3)
        return tensors.take_frozen(build())


def with_frozen(weight):
    return nn.ParameterDict({"base": nn.Parameter(weight, requires_grad=False), "head": torch.randn(8)})


def initialized(name):
    return getattr(nn.init, name)(torch.empty(8, 8))


def loaded_in_a_thread(part=...):
    weight = torch.randn(8, 8)
    with ThreadPoolExecutor() as pool:
        pool.submit(weight[part].copy_, PRETRAINED[part]).result()
    return weight


def assigned(weight, index, values):
    weight[index] = values
    return weight


def changed_in_part(change):
    weight = PRETRAINED.clone()
    change(weight[7])
    return weight


def with_mean_rows():
    """New rows as Transformers draws them."""
    rows = torch.distributions.MultivariateNormal(PRETRAINED.mean(0), 1e-9 * torch.eye(8)).sample((2,))
    weight = torch.zeros(10, 8)
    weight.data[-2:, :] = rows.to(weight.dtype)
    weight.data[:8, :] = PRETRAINED
    return weight


def from_state_dict():
    layer = nn.Linear(8, 8, bias=False)
    layer.load_state_dict({"weight": PRETRAINED})
    return layer.bfloat16().weight


INITIALIZATIONS = (
    "normal_",
    "uniform_",
    "trunc_normal_",
    "xavier_normal_",
    "kaiming_uniform_",
    "orthogonal_",
)
RANDOM = {name: partial(initialized, name) for name in INITIALIZATIONS} | {
    "scaled": lambda: 0.02 * torch.randn(8, 8) / 3,
    "shifted": lambda: torch.rand(8, 8) - 0.5,
    "cast": lambda: nn.Linear(8, 8).to(torch.bfloat16).weight,
    "padded": lambda: nn.Embedding(8, 8, padding_idx=0).weight,
    "noisy": lambda: PRETRAINED + torch.randn_like(PRETRAINED),
    "scalar": lambda: torch.randn(()),
    "signs": lambda: torch.randint(2, (8, 8)) * 2 - 1,
    "permuted": lambda: PRETRAINED[torch.randperm(8)],
    "copied": lambda: copy.deepcopy(nn.Linear(8, 8)).weight,
    "a-slice": lambda: torch.randn(16, 8)[8:],
    "last-row": lambda: assigned(torch.randn(9, 8), slice(8), PRETRAINED),
    "last-row-cast": lambda: assigned(torch.randn(9, 8), slice(8), PRETRAINED).bfloat16(),
    "some-row": lambda: assigned(torch.randn(999, 8), torch.arange(999) != 617, 1.0),
    "new-channel": lambda: assigned(torch.randn(64, 20, 3), (slice(None), slice(19)), 1.0),
    "new-bias": lambda: assigned(torch.randn(9), slice(8), PRETRAINED[0]),
    "row-assigned": lambda: assigned(PRETRAINED.clone(), 3, torch.randn(8)),
    "row-drawn": lambda: changed_in_part(nn.init.normal_),
    "row-with-noise": lambda: changed_in_part(lambda row: row.add_(torch.randn(8))),
    "concatenated": lambda: torch.cat([PRETRAINED, 0.02 * torch.randn(1, 8)]),
    "mean-rows": with_mean_rows,
    "partly-loaded-in-a-thread": lambda: loaded_in_a_thread(slice(7)),
}
NOT_RANDOM = {
    "overwritten": lambda: torch.randn(8, 8).copy_(PRETRAINED).half(),
    "assigned": lambda: assigned(torch.randn(8, 8), ..., PRETRAINED),
    "in-two-halves": lambda: assigned(assigned(torch.randn(16, 8), slice(8), PRETRAINED), slice(8, 16), 1.0),
    "state-dict": from_state_dict,
    "loaded-in-a-thread": loaded_in_a_thread,
    "loaded-in-a-thread-and-cast": lambda: loaded_in_a_thread().half(),
    "same-padding-row": lambda: assigned(assigned(torch.randn(9, 8), 8, 0).mul_(2), slice(8), PRETRAINED),
    "zeroed": lambda: torch.randn(8, 8).mul_(0),
    "identity": lambda: nn.init.eye_(torch.randn(8, 8)),
    "constant": lambda: nn.init.constant_(torch.randn(8, 8), 2.0),
    "only-its-shape": lambda: torch.ones_like(torch.randn(8, 8)) + torch.randn(8).new_ones(8),
    "only-its-dtype": lambda: PRETRAINED.to(torch.randn(1).half()),
    "merged-with-a-new-adapter": lambda: PRETRAINED + torch.zeros(8, 2) @ torch.randn(2, 8),
    "replaces-meta": lambda: (torch.randn(8, 8, device="meta") * 2, PRETRAINED)[1],
    "own-generator": lambda: torch.randn(8, 8, generator=torch.Generator().manual_seed(0)),
}


@pytest.mark.parametrize("name", RANDOM)
def test_a_random_frozen_parameter_is_found(name):
    assert random_in(lambda: with_frozen(RANDOM[name]())) == {"base"}


@pytest.mark.parametrize("name", NOT_RANDOM)
def test_values_that_do_not_follow_from_the_seed_are_not_random(name):
    assert not random_in(lambda: with_frozen(NOT_RANDOM[name]()))


def test_lazy_sparse_and_batched_tensors_do_not_disturb():
    def model():
        layer = nn.LazyLinear(2)
        layer(torch.vmap(torch.sin)(torch.randn(3, 3).to_sparse().mul_(2).to_dense()))
        return layer.requires_grad_(False)

    assert random_in(model) == {"weight", "bias"}


def test_the_model_gets_the_values_that_it_has_unwatched():
    built = []

    def model():
        built.append(nn.TransformerEncoderLayer(8, 2, 16).requires_grad_(False))
        return built[-1]

    assert len(random_in(model)) == 6
    with torch.random.fork_rng([]):
        torch.manual_seed(3)
        model()
    watched, plain = built
    torch.testing.assert_close(watched.state_dict(), plain.state_dict(), rtol=0, atol=0)


def test_stopping_inside_a_block_of_the_program_leaves_that_block_alone():
    tensors = RandomTensors()
    with tensors.watching():
        with torch.device("meta"):
            tensors.stop()
            assert torch.ones(1).is_meta
        assert not torch.overrides.has_torch_function((torch.ones(1),))
