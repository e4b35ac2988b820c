"""Loader processes see the variables of the program's modules as the worker has them."""

import sys
import threading

import numpy as np
import pytest
import torch

from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.batches import Batches

CONFIG = "SCALE = 1\nLAZILY_IMPORTED = 0\nBY_NAME = 0\n"
DATA = """
import os
from types import SimpleNamespace

import numpy as np
import torch

import settings_config

SETTINGS = {"offset": 0}
OPTIONS = SimpleNamespace(size=0, transform=lambda x: x)
TABLE = None
DRAWN = np.random.default_rng().integers(10**9)
MISSING = object()
HANDLE = None
IS_OPEN = False
NORMALIZE = False
UNUSED = None


class Split:
    name = "train"


class Config:
    def __init__(self, **values):
        self._values = values

    def __getattr__(self, name):
        return self._values[name]


TRAIN = Split()
CONFIG = Config(size=0)


def default_argument(settings=SETTINGS, value=MISSING, split=TRAIN):
    return settings["offset"] + (value is MISSING) + 2 * (split is TRAIN)


def open_once():
    global HANDLE, IS_OPEN
    if not IS_OPEN:
        HANDLE = (number for number in range(9))
        IS_OPEN = True
    return HANDLE is not None


class Rows:
    shift = 0

    def __len__(self):
        return 4

    @staticmethod
    def look_up(index):
        return TABLE[index]

    def __getitem__(self, index):
        from settings_config import LAZILY_IMPORTED

        return {
            "dict": default_argument(),
            "object": OPTIONS.size,
            "array": self.look_up(index),
            "drawn": DRAWN,
            "class": self.shift,
            "module": settings_config.SCALE + LAZILY_IMPORTED + getattr(settings_config, "BY_" + "NAME"),
            "open": open_once(),
            "flag": NORMALIZE,
            "config": CONFIG.size,
            "environment": int(os.environ.get("ROWS_SETTING", 0)),
        }


def names(examples):
    return torch.tensor(globals()["UN" + "USED"] is None)
"""


@pytest.fixture
def modules(tmp_path, monkeypatch):
    (tmp_path / "settings_config.py").write_text(CONFIG)
    (tmp_path / "settings_data.py").write_text(DATA)
    monkeypatch.syspath_prepend(str(tmp_path))
    import settings_config
    import settings_data

    settings_data.TABLE = np.arange(4) + 100
    yield settings_data, settings_config
    del sys.modules["settings_data"], sys.modules["settings_config"]


def read(batches, ticket):
    return {name: values.tolist() for name, values in batches.get(ticket)[0].data.items()}


@pytest.mark.integration
def test_loader_processes_have_the_settings_of_the_start_and_of_each_later_epoch(modules, monkeypatch):
    data, config = modules
    data.SETTINGS["offset"] = 1000
    data.OPTIONS.size = 7
    data.Rows.shift = 5
    data.NORMALIZE = True
    data.CONFIG._values["size"] = 9
    config.LAZILY_IMPORTED = 20
    config.BY_NAME = 300
    in_worker = Batches(data.Rows(), 4, seed=1)
    in_worker.get(0)  # opens the handle
    with Batches(data.Rows(), 4, seed=1, loader=LoaderSpec(workers=1)) as in_loader:
        monkeypatch.setenv("ROWS_SETTING", "3")
        in_loader.begin(job_has_trained=False, may_have_changed=True)
        assert read(in_loader, 0) == read(in_worker, 0)
        config.SCALE = 2
        assert read(in_loader, 1) == read(in_worker, 1)
        assert read(in_loader, 1)["module"] == [322] * 4


@pytest.mark.integration
@pytest.mark.parametrize("unused", [torch.nn.Linear(2, 2), threading.Lock()], ids=["a model", "a lock"])
def test_an_object_that_the_code_does_not_name_is_not_sent(modules, unused):
    data, _ = modules
    data.UNUSED = unused
    with Batches(data.Rows(), 4, 1, data.names, LoaderSpec(workers=1)) as batches:
        assert batches.get(0)[0].data.item()
