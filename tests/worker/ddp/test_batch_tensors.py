"""Looking for the tensors of a batch neither fails nor makes the script draw random numbers."""

from collections import UserDict
from collections.abc import Mapping
from configparser import ConfigParser
from types import SimpleNamespace

import pytest
import torch

from backupsync_worker.ddp.graph import tensors_in

TENSOR = torch.zeros(3)


class Lazy(Mapping):
    def __init__(self):
        self.loaded = TENSOR

    def __getitem__(self, key):
        return torch.rand(1)

    def __iter__(self):
        return iter("xy")

    def __len__(self):
        return 2


class LazyDict(dict):
    def values(self):
        return [torch.rand(1)]


class WithoutAttributes:
    __slots__ = ()

    def __getattr__(self, name):
        raise KeyError(name)


@pytest.mark.parametrize(
    "batch", [{"x": TENSOR}, UserDict(x=TENSOR), SimpleNamespace(x=[TENSOR]), Lazy(), LazyDict(x=TENSOR)]
)
def test_only_stored_tensors_are_found(batch):
    (found,) = tensors_in(((batch,), {}))
    assert found is TENSOR


def test_other_arguments_of_a_model_raise_nothing():
    settings = ConfigParser()
    settings.read_string("[log]\nformat = %(asctime)s")
    (found,) = tensors_in(((TENSOR, settings, WithoutAttributes(), torch.nn.UninitializedParameter()), {}))
    assert found is TENSOR
