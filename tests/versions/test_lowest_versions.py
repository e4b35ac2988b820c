"""The versions that pyproject.toml promises are those that `make test-all` tries."""

import re
import runpy
import tomllib
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
LINTERS = {Requirement(text).name.lower() for text in EXTRAS["lint"]}
NEWEST = {
    Requirement(text).name
    for extra in ("cluster", "coverage", "operator", "dashboards", "models", "s3", "servers", "services")
    for text in EXTRAS[extra]
}
NEWEST -= {Requirement(text).name for text in EXTRAS["local"]}
"""Their lowest version is that of the development environment; the lowest row omits them."""


def promised() -> dict[str, str]:
    """Return the lower bound of every dependency, "" where there is none."""
    texts = [*PROJECT["dependencies"], *chain.from_iterable(EXTRAS.values())]
    found = map(Requirement, texts)
    return {
        canonicalize_name(requirement.name): next(
            (
                Version(one.version).base_version
                for one in requirement.specifier
                if one.operator in (">=", "==")
            ),
            "",
        )
        for requirement in found
        if requirement.name != PROJECT["name"]
    }


def pinned(file: str) -> dict[str, str]:
    lines = (line.partition("#")[0].strip() for line in (ROOT / file).read_text().splitlines())
    pairs = (re.split("[=<]=", line) for line in lines if line)
    return {canonicalize_name(name): version for name, version in pairs}


@pytest.mark.parametrize("name", sorted(set(promised()) - LINTERS - {"torchvision"}))
def test_the_lowest_version_promised_is_the_lowest_version_tried(name):
    file = "constraints.txt" if name in NEWEST else "constraints-lowest.txt"
    tried = pinned(file).get(name)
    assert tried is not None, f"{file} lacks {name}: add the version pyproject.toml promises"
    assert Requirement(f"{name}=={promised()[name]}").specifier.contains(tried)


def test_the_lowest_torchvision_promised_is_tried_with_its_torch():
    matrix = runpy.run_path(str(ROOT / "tests" / "matrix.py"))
    tried = dict(requirement.split("==") for requirement in matrix["OTHER_TORCH"]["older-nccl"])
    assert Version(tried["torchvision"]) == Version(promised()["torchvision"])


@pytest.mark.parametrize("name", sorted(promised()))
def test_the_development_environment_pins_every_dependency(name):
    assert name in pinned("constraints.txt")


def test_the_newest_row_upgrades_torch_and_keeps_the_other_pins(tmp_path):
    matrix = runpy.run_path(str(ROOT / "tests" / "matrix.py"))
    _, file, *others = matrix["version_options"]("newest", "constraints.txt", tmp_path)
    assert set(pinned("constraints.txt")) - set(pinned(file)) == {"torch", "torchvision"}
    assert {"--upgrade", "torch"} <= set(others)


def test_the_row_for_the_older_nccl_backend_replaces_the_pin_of_torch(tmp_path):
    matrix = runpy.run_path(str(ROOT / "tests" / "matrix.py"))
    _, file, *others = matrix["version_options"]("older-nccl", "constraints.txt", tmp_path)
    assert "torch" not in pinned(file)
    (torch,) = (argument for argument in others if argument.startswith("torch=="))
    assert Version(torch.removeprefix("torch==")) < Version("2.15")


@pytest.mark.parametrize(
    ("row", "arguments", "steps"),
    [
        ("newest", [], ["the tests", "the GPU tests"]),
        ("newest", ["--suite=fast"], ["the tests"]),
        ("newest", ["--suite=gpu"], ["the GPU tests"]),
        ("older-nccl", [], ["the GPU tests"]),
        ("lowest", [], ["the tests"]),
    ],
)
def test_the_gpu_suite_runs_on_the_mock_with_its_parity_cases(row, arguments, steps):
    matrix = runpy.run_path(str(ROOT / "tests" / "matrix.py"))
    commands = matrix["pytest_commands"](row, "python", arguments)
    assert list(commands) == steps
    for step, command in commands.items():
        assert ("tests/mock_cuda/run.py" in command) == (step == "the GPU tests")
        assert ("not parity" in command) == (step == "the tests")


def test_every_python_promised_is_tried():
    matrix = (ROOT / "tests" / "matrix.py").read_text()
    prefix = "Programming Language :: Python :: 3."
    promised = [c.rpartition(" ")[2] for c in PROJECT["classifiers"] if c.startswith(prefix)]
    assert promised == ["3.11", "3.12", "3.13", "3.14", "3.15"]
    assert all(f'("{version}", "{version}", "constraints.txt", FULL)' in matrix for version in promised)
