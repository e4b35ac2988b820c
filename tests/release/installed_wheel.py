"""`make test-wheel`: the wheel in dist, installed into an empty environment outside the checkout.

`make test` does not collect this file, because it needs a release and a package index. pip resolves and
installs the wheel's dependencies. To save a download of several GB, torch and its GPU libraries are first
linked from the development environment, unless FRESH is set.
"""

import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
import zipfile
from pathlib import Path

import pytest
from safetensors.torch import load_file
from tools import ROOT

import backupsync

pytestmark = pytest.mark.timeout(1800)
WHEEL = ROOT / "dist" / f"backupsync-{backupsync.__version__}-py3-none-any.whl"
SDIST = ROOT / "dist" / f"backupsync-{backupsync.__version__}.tar.gz"
LARGE = re.compile(r"torch|triton|(nvidia|cuda)[-_].*")


class Environment:
    """A virtual environment and a working directory that know nothing of the checkout."""

    def __init__(self, place):
        self.place, self.prefix = place, place / "venv"
        venv.create(self.prefix, with_pip=True, symlinks=True)
        kept = {k: v for k, v in os.environ.items() if not k.startswith(("PYTHON", "BACKUPSYNC", "VIRTUAL"))}
        path = f"{self.prefix / 'bin'}{os.pathsep}{os.defpath}"
        self._variables = kept | {"PATH": path, "BACKUPSYNC_HOME": str(place / "state")}

    def run(self, *command, directory="."):
        """Run a command, and return its output and its messages."""
        done = subprocess.run(
            command,
            cwd=self.place / directory,
            env=self._variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert done.returncode == 0, f"{command}\n{done.stdout[-5000:]}"
        return done.stdout

    def install(self, extras):
        """Install the wheel with the pinned dependencies, and return pip's output."""
        pins = ("--constraint", ROOT / "constraints.txt")
        return self.run("pip", "install", "--no-cache-dir", "--no-compile", *pins, f"{WHEEL}[{extras}]")

    def link_torch(self):
        """Add torch and its GPU libraries with hard links, or as copies across file systems."""
        source = Path(sysconfig.get_path("purelib"))
        target = self.prefix / source.relative_to(sys.prefix)
        for package in importlib.metadata.distributions():
            if LARGE.fullmatch(package.name):
                for file in package.files:
                    if file.parts[0] != ".." and file.locate().exists():
                        link(file.locate(), target / file)


def link(source, target):
    target.parent.mkdir(parents=True, exist_ok=True)
    if not target.exists():
        try:
            target.hardlink_to(source)
        except OSError:
            shutil.copy2(source, target)


@pytest.fixture(scope="module")
def local():
    """An environment with the extra `local`. Unlike pytest's directories, it is deleted at once."""
    with tempfile.TemporaryDirectory() as place:
        environment = Environment(Path(place))
        assert "==" not in environment.run("pip", "freeze")
        if not os.environ.get("FRESH"):
            environment.link_torch()
        printed = environment.install("local")
        assert re.search(r"(Collecting|already satisfied:) torch[<>]", printed), (
            "the wheel must require torch"
        )
        yield environment


def test_the_installed_package_is_complete_and_outside_the_checkout(local):
    assert local.run("backupsync", "--version") == f"backupsync {backupsync.__version__}\n"
    found = local.run("python", "-c", "import backupsync_worker as w; print(w.__file__)")
    assert Path(found.strip()).is_relative_to(local.prefix)
    local.run("pip", "check")


@pytest.mark.parametrize("template", ["program", "loop"])
def test_a_new_job_trains(local, template):
    printed = local.run("backupsync", "init", template, "--template", template)
    assert f"  cd {template}\n  backupsync run job.yaml\n" in printed

    printed = local.run("backupsync", "run", "job.yaml", directory=template)

    assert "Succeeded  after 400 iterations" in printed
    assert float(re.findall(r"accuracy ([\d.]+)", printed)[-1]) > 0.8  # guessing gives 0.33
    assert load_file(local.place / template / "out" / "model.safetensors")["4.weight"].shape == (3, 64)


def test_the_extra_cluster_is_enough_to_prepare_a_submission(tmp_path):
    environment = Environment(tmp_path)
    assert "torch" not in environment.install("cluster").rpartition("Successfully installed")[2]
    assert "pip install '/path/to/backupsync[local]'" in environment.run(
        "backupsync", "init", "--template", "program"
    )
    assert "class Spirals(Program)" in environment.run("backupsync", "submit", "job.yaml", "--dry-run")


def test_the_sdist_builds_the_same_wheel(local, tmp_path):
    local.run("pip", "wheel", "--no-cache-dir", "--no-deps", "--wheel-dir", tmp_path, SDIST)
    assert contents(tmp_path / WHEEL.name) == contents(WHEEL)


def contents(wheel):
    """The checksum of each file, without the metadata, which names the build backend's version."""
    with zipfile.ZipFile(wheel) as archive:
        return {file.filename: file.CRC for file in archive.infolist() if ".dist-info/" not in file.filename}
