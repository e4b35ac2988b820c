"""The top of `backupsync/` holds only what users import, and each module of its three parts has a layer."""

import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "backupsync"


def test_the_top_level_has_only_the_modules_that_the_manual_names():
    assert {path.stem for path in PACKAGE.glob("*.py")} == {"__init__", "__main__", "cluster", "errors"}


@pytest.mark.parametrize("part", ["planner", "protocol", "analysis"])
def test_every_module_of_a_part_has_a_layer(part):
    """import-linter checks this only for the direct children of a package."""
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    (layers,) = (found["layers"] for found in contracts if found["name"] == "Layers of the shared package")
    declared = {name for layer in layers for name in layer.split(" | ") if name.startswith(f"{part}.")}
    modules = {path.stem for path in (PACKAGE / part).glob("[!_]*.py")}
    packages = {path.parent.name for path in (PACKAGE / part).glob("*/__init__.py")}
    assert {f"{part}.{name}" for name in modules | packages} == declared
