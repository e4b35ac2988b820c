"""The names of earlier versions keep their import paths.

`names-1.txt` and `names-2.txt` list every name of 04bab85 and 697eb26. `names-3.txt` to `names-5.txt` list
those that a page, an example or an `__all__` showed at 3e08917, da1a0e5f and c1320e35.
"""

import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

FILES = sorted((Path(__file__).parent / "data").glob("names-*.txt"))
LINES = [line.split() for file in FILES for line in file.read_text().splitlines()]
FRAMEWORKS = ("lightning", "transformers")
OFFERED = [line for line in LINES if not line[0].endswith(FRAMEWORKS)]
if find_spec("kopf") is None:
    OFFERED = [line for line in OFFERED if not line[0].startswith("backupsync_operator")]


@pytest.mark.parametrize("package", sorted({module.partition(".")[0] for module, *_ in OFFERED}))
def test_every_name_is_found(package):
    for module, *names in OFFERED:
        if module.partition(".")[0] == package:
            found = import_module(module)
            missing = {name for name in names if not hasattr(found, name)}
            assert not missing, module


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_every_name_for_a_framework_is_found(framework):
    pytest.importorskip(framework)
    names = [(module, name) for module, *names in LINES if module.endswith(framework) for name in names]
    assert names
    assert not [name for module, name in names if not hasattr(import_module(module), name)]


@pytest.mark.integration
def test_importing_an_old_module_does_not_hide_a_function_of_the_same_name():
    code = """
import importlib, sys
packages = [importlib.import_module(name) for name in sys.argv[1].split()]
before = [{name: getattr(package, name) for name in package.__all__} for package in packages]
for name in sys.argv[2].split():
    importlib.import_module(name)
for package, names in zip(packages, before):
    assert {name: getattr(package, name) for name in names} == names, package
"""
    modules = {module for module, *_ in OFFERED}
    packages = {name for name in modules if {"__all__", "__path__"} <= vars(import_module(name)).keys()}
    assert {"backupsync.report", "backupsync.simulate"} <= packages
    subprocess.run([sys.executable, "-c", code, " ".join(packages), " ".join(modules)], check=True)


def test_a_renamed_class_is_the_same_class():
    pytest.importorskip("kopf")
    from backupsync_aggregator.hands import Hands, RoundHands
    from backupsync_operator.api import NoSuchObject, NotFound

    assert Hands is RoundHands
    assert Hands.__module__ == "backupsync_aggregator.executor"
    assert NoSuchObject is NotFound is import_module("backupsync_operator.k8s.api").NotFound
    with pytest.raises(ImportError, match="Nothing"):
        from backupsync_operator.metrics import Nothing  # noqa: F401


def test_a_client_module_is_the_same_module_under_both_paths():
    import backupsync.cluster.errors
    from backupsync import simulate

    assert backupsync.cluster.errors is import_module("backupsync_client.cluster.errors")
    assert simulate.__spec__.name == "backupsync_client.simulate"
    with pytest.raises(ModuleNotFoundError, match=r"backupsync\.local\.nothing"):
        import_module("backupsync.local.nothing")


@pytest.mark.integration
@pytest.mark.parametrize(
    "statement",
    [
        "from backupsync.remarks.account import Account",
        "from backupsync_client.figures import number",
        "from backupsync_worker.seat import ProcessSeat",
        "from backupsync_aggregator.round.machine import Round",
        "from backupsync_operator.queues.turn import Turn",
    ],
)
def test_an_old_path_works_as_the_first_import_of_a_process(statement):
    if "backupsync_operator" in statement:
        pytest.importorskip("kopf")
    subprocess.run([sys.executable, "-c", statement], check=True)


@pytest.mark.integration
def test_the_command_line_runs_under_its_old_module_name():
    command = [sys.executable, "-m", "backupsync.cli", "--help"]
    assert "submit" in subprocess.run(command, capture_output=True, text=True, check=True).stdout
