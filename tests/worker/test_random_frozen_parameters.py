"""With `frozenParameters: Local`, a job warns of frozen parameters that are random, and of no others."""

import copy
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from message_facts import mentions
from torch import nn

from backupsync.spec import TrainingSpec
from backupsync_worker.checks.random_frozen_parameters import RandomFrozenParametersCheck
from backupsync_worker.program import build_model
from backupsync_worker.tensors.seeding import seeded_as_at_start

PRETRAINED = torch.randn(8, 8, generator=torch.Generator().manual_seed(1))


def warning_for(model, mode="Local", after_build=lambda _: None):
    """The warning for a program with this `model()`; empty if there is none."""
    training = TrainingSpec.model_validate(
        {"iterations": 1, "batchSize": 1, "seed": 3, "optimizer": {"lr": 1}, "frozenParameters": mode}
    )
    parts = []
    check = RandomFrozenParametersCheck(training, lambda *notice: parts.extend(notice))
    with seeded_as_at_start(training.seed):
        built = check.watch(partial(build_model, SimpleNamespace(model=model), training.seed))
    after_build(built)
    check.report(built)
    return " ".join(parts)


def with_frozen(weight):
    return nn.ParameterDict({"base": nn.Parameter(weight, requires_grad=False), "head": torch.randn(8)})


def initialized(name):
    return getattr(nn.init, name)(torch.empty(8, 8))


def loaded_in_a_thread():
    weight = torch.randn(8, 8)
    with ThreadPoolExecutor() as pool:
        pool.submit(weight.copy_, PRETRAINED).result()
    return weight


def with_own_seed():
    torch.manual_seed(0)
    return torch.randn(8, 8)


def with_one_value_in_common():
    weight = torch.randn(8, 8)
    kept = torch.arange(64).view(8, 8) % 2 == 1
    return weight.copy_(weight.masked_scatter(kept, PRETRAINED))


INITIALIZATIONS = ("normal_", "uniform_", "trunc_normal_", "xavier_normal_", "kaiming_uniform_")
RANDOM = {name: partial(initialized, name) for name in INITIALIZATIONS} | {
    "scaled": lambda: 0.02 * torch.randn(8, 8) / 3,
    "shifted": lambda: torch.rand(8, 8) - 0.5,
    "cast": lambda: nn.Linear(8, 8).to(torch.bfloat16).weight,
    "padded": lambda: nn.Embedding(8, 8, padding_idx=0).weight,
    "noisy": lambda: PRETRAINED + torch.randn_like(PRETRAINED),
}
NOT_RANDOM = {
    "overwritten": lambda: torch.randn(8, 8).copy_(PRETRAINED).half(),
    "loaded-in-a-thread": loaded_in_a_thread,
    "mostly-overwritten": with_one_value_in_common,
    "zeroed": lambda: torch.randn(8, 8).mul_(0),
    "replaces-meta": lambda: (torch.randn(8, 8, device="meta") * 2, PRETRAINED)[1],
    "own-generator": lambda: torch.randn(8, 8, generator=torch.Generator().manual_seed(0)),
    "own-seed": with_own_seed,
}


@pytest.mark.parametrize("name", RANDOM)
def test_a_random_frozen_parameter_is_named(name):
    warning = warning_for(lambda: with_frozen(RANDOM[name]()))
    assert mentions(warning, "RandomFrozenParameters", "frozen base at random", "task_type", "load_model")


@pytest.mark.parametrize("name", NOT_RANDOM)
def test_values_that_do_not_follow_from_the_seed_give_no_warning(name):
    assert not warning_for(lambda: with_frozen(NOT_RANDOM[name]()))


def test_a_job_that_saves_its_frozen_parameters_gives_no_warning():
    assert not warning_for(lambda: with_frozen(torch.randn(8, 8)), mode="Synchronized")


def test_starting_weights_that_replace_the_random_values_give_no_warning():
    def load(model):
        model["base"].copy_(PRETRAINED)

    assert not warning_for(lambda: with_frozen(torch.randn(8, 8)), after_build=load)


def test_a_frozen_original_whose_copy_trains_gives_no_warning_even_after_a_warm_start():
    def model():
        head = nn.Linear(8, 8)
        return nn.ModuleList([copy.deepcopy(head), head.requires_grad_(False)])

    assert not warning_for(model, after_build=lambda built: nn.init.zeros_(built[0].weight))


def test_the_model_is_built_once_and_gets_the_values_that_it_has_without_the_check():
    built = []

    def model():
        built.append(nn.TransformerEncoderLayer(8, 2, 16).requires_grad_(False))
        return built[-1]

    assert mentions(warning_for(model), "self_attn.in_proj_weight", "and 3 more")
    warning_for(model, mode="Synchronized")
    watched, plain = built
    torch.testing.assert_close(watched.state_dict(), plain.state_dict(), rtol=0, atol=0)
