"""Imports when a file next to the program has the name of a standard module."""

import os
import subprocess
import sys

import pytest

from backupsync.errors import ProgramError
from backupsync.runtime.import_path import module_name_conflict
from backupsync.spec import ProgramSpec
from backupsync_worker.program import load_program

BOTH = """
import sys
from backupsync.runtime.import_path import prepend_import_path, standard_library_first

standard_library_first()
import statistics
ours = statistics
prepend_import_path(sys.argv[1])
import statistics
print(hasattr(ours, "NormalDist"), statistics.MEAN, sys.path[0] == sys.argv[1], ours is statistics)
"""


NET = """
class Net:
    def model(self): ...
    def dataset(self): ...
    def loss(self, model, batch): ...
"""


@pytest.fixture
def beside(tmp_path, monkeypatch):
    """Write a module beside a program; imports are as before when the test is over."""
    monkeypatch.setattr(sys, "path", [*sys.path])

    def write(name, text):
        (tmp_path / f"{name}.py").write_text(text)
        return tmp_path.resolve()

    return write


@pytest.mark.parametrize("variable", ["PYTHONPATH", "OTHER"])
def test_backupsync_imports_the_standard_module_and_the_program_its_own_file(beside, variable):
    place = str(beside("statistics", "MEAN = 3"))
    command = [sys.executable, "-c", BOTH, place]
    message = subprocess.run(
        command, env={**os.environ, variable: place}, cwd=place, capture_output=True, text=True, check=False
    )
    assert message.stdout.split() == ["True", "3", "True", "False"], message.stderr


def test_a_program_named_like_a_loaded_module_gets_an_error(beside):
    place = beside("signal", "class Net: ...")
    with pytest.raises(ProgramError, match=r"'signal:Net'.*signal.*standard"):
        load_program(ProgramSpec(entrypoint="signal:Net"), place)


def test_a_program_that_imports_from_a_shadowed_file_gets_an_error(beside):
    beside("queue", "MINE = 1")
    place = beside("asks", "from queue import MINE")
    with pytest.raises(ProgramError, match=r"'MINE'.*queue.*standard"):
        load_program(ProgramSpec(entrypoint="asks:Net"), place)


def test_a_program_may_be_a_symlink(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "elsewhere.py").write_text(NET)
    place = tmp_path / "job"
    place.mkdir()
    (place / "linked.py").symlink_to(tmp_path / "elsewhere.py")
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder" / "__init__.py").write_text(NET)
    (place / "package").symlink_to(tmp_path / "folder")
    for name in ("linked", "package"):
        assert load_program(ProgramSpec(entrypoint=f"{name}:Net"), place).model() is None


def test_unused_names_are_not_reported(beside, tmp_path):
    (tmp_path / "html").mkdir()  # no package: no import would find it
    assert module_name_conflict("html", beside("mine", "")) == ""
    assert module_name_conflict("mine", tmp_path) == ""
