"""Loader processes get the variables of installed packages that the program has assigned."""

import importlib
import sys

import pytest

from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.batches import Batches
from backupsync_worker.data.library_settings import assigned_library_variables

LIBRARY = """
LIMIT = 1
IS_INITIALIZED = False
HANDLE = None


class Decoder:
    quality = 10
"""
PROGRAM = """
import torch


def configure():
    {statements}


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        from imaging import files

        yield torch.tensor([files.LIMIT, files.Decoder.quality, files.IS_INITIALIZED])
"""


@pytest.fixture
def run_program(tmp_path, monkeypatch):
    package = tmp_path / "site-packages" / "imaging"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "files.py").write_text(LIBRARY)
    monkeypatch.syspath_prepend(package.parent)
    monkeypatch.syspath_prepend(tmp_path)

    def run(statements):
        (tmp_path / "imaging_program.py").write_text(PROGRAM.format(statements=statements))
        importlib.invalidate_caches()
        program = importlib.import_module("imaging_program")
        program.configure()
        return program, sys.modules["imaging.files"]

    yield run
    del sys.modules["imaging_program"], sys.modules["imaging.files"], sys.modules["imaging"]


@pytest.mark.parametrize(
    "statements",
    [
        "from imaging import files; files.LIMIT = 5",
        "from imaging import files as other; other.LIMIT += 4",
        "import imaging.files; imaging.files.LIMIT = 5",
        "import imaging.files as other; other.LIMIT = 5; other.HANDLE = object()",
    ],
)
def test_a_simple_variable_is_found_however_its_module_is_imported(run_program, statements):
    _, library = run_program(statements)
    assert assigned_library_variables()[library] == {"LIMIT": 5}


@pytest.mark.integration
def test_a_stream_in_a_loader_process_has_the_assigned_variables_and_no_others(run_program):
    program, library = run_program("from imaging import files; files.LIMIT = 5; files.Decoder.quality = 90")
    library.IS_INITIALIZED = True
    with Batches(program.Stream(), 1, seed=1, loader=LoaderSpec(workers=1)) as batches:
        assert batches.get(0)[0].data.tolist() == [[5, 90, 0]]
