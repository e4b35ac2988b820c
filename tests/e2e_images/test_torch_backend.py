"""The worker's Dockerfile installs the right torch. Its commands run here, with pip and uv, on empty wheels.

uv has the address of PyTorch's index built in, so it runs offline, and a directory stands in for that index.
"""

import importlib.util
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
import zipfile
from importlib.metadata import distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from tools import ROOT

CONSTRAINTS = ROOT / "constraints.txt"
PINS = {
    canonicalize_name(name): pin
    for name, pin in re.findall(r"(?m)^([\w.-]+)[=<]=([^\s;]+)", CONSTRAINTS.read_text())
}
PINNED = PINS["torch"]
UNTESTED = "2.99.0"


def write_wheel(folder, name, version, requires=()):
    stem = f"{name.replace('-', '_')}-{version}"
    metadata = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    metadata += [f"Requires-Dist: {requirement}" for requirement in requires]
    with zipfile.ZipFile(folder / f"{stem}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{stem}.dist-info/METADATA", "\n".join(metadata))
        wheel.writestr(f"{stem}.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{stem}.dist-info/RECORD", "")


def write_torch(folder, version):
    sympy = "1.13.1" if version.startswith("2.6.") else PINS["sympy"]
    write_wheel(folder, "sympy", sympy)
    write_wheel(folder, "torch", version, [f"sympy=={sympy}"])


def packages(environment):
    return Path(sysconfig.get_path("purelib", "venv", {"base": environment}))


def install_commands():
    """Return the commands that install torch and then the other dependencies."""
    text = (ROOT / "worker_image/Dockerfile").read_text().replace("\\\n", "")
    commands = re.findall(r"(?m)^RUN (.*)", text)
    return [command for command in commands if "${TORCH_BACKEND}" in command or "${EXTRAS}" in command]


@pytest.fixture(scope="module")
def package_index(tmp_path_factory):
    """The real uv, and an empty wheel for each dependency of the worker."""
    folder = tmp_path_factory.mktemp("index")
    download = [sys.executable, "-m", "pip", "download", "--quiet", "--dest", folder, f"uv=={PINS['uv']}"]
    subprocess.run(download, check=True)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    for line in (*project["dependencies"], *project["optional-dependencies"]["worker"]):
        name = canonicalize_name(Requirement(line).name)
        write_wheel(folder, name, PINS[name])
    write_torch(folder, PINNED)
    write_torch(folder, UNTESTED)
    return folder


@pytest.fixture
def build(package_index, tmp_path):
    """Run the commands for a backend that has these versions, and return the installed torch's version."""
    environment = tmp_path / "opt/backupsync/venv"
    venv.create(environment, symlinks=True)
    venv.create(tmp_path / "base", symlinks=True)
    (packages(tmp_path / "base") / "pip").symlink_to(Path(importlib.util.find_spec("pip").origin).parent)
    for name in ("constraints.txt", "pyproject.toml", "image_scripts/dependencies.py"):
        shutil.copy(ROOT / name, tmp_path)
    torch_index = tmp_path / "torch-index"
    torch_index.mkdir()

    def build(backend, versions):
        for version in versions:
            write_torch(torch_index, f"{version}+{backend}")
        variables = {
            "PATH": f"{tmp_path}/base/bin:{os.defpath}",
            "TORCH_BACKEND": backend,
            "EXTRAS": "worker",
            "PIP_NO_INDEX": "1",
            "PIP_FIND_LINKS": str(package_index),
            "UV_OFFLINE": "1",
            "UV_FIND_LINKS": str(torch_index),
        }
        for command in install_commands():
            relocated = command.replace("/opt/", f"{tmp_path}/opt/")
            subprocess.run(["sh", "-c", relocated], cwd=tmp_path, env=variables, check=True)
        (torch,) = distributions(name="torch", path=[str(packages(environment))])
        return torch.version

    return build


@pytest.mark.parametrize(
    ("backend", "versions", "installed"),
    [
        pytest.param("", [], PINNED, id="the default keeps the pin"),
        pytest.param("cpu", ["2.14.1", PINNED, UNTESTED], f"{PINNED}+cpu", id="no newer than the pin"),
        pytest.param("cu126", ["2.13.0", "2.14.1"], "2.14.1+cu126", id="builds that end before the pin"),
        pytest.param("cu124", ["2.5.1", "2.6.0"], "2.6.0+cu124", id="a torch that pins another sympy"),
    ],
)
def test_a_backend_gets_its_newest_supported_torch(build, backend, versions, installed):
    assert build(backend, versions) == installed


def test_a_backend_without_a_supported_torch_fails_the_build(build, capfd):
    with pytest.raises(subprocess.CalledProcessError, match="--torch-backend"):
        build("cu121", ["2.5.1"])
    assert "torch>=2.6" in capfd.readouterr().err
