"""The environment that an image builds on its base. A virtual environment stands in for the base."""

import importlib.util
import subprocess
import sysconfig
import venv
from pathlib import Path

import pytest
from message_facts import mentions

from backupsync_worker import bootstrap
from image_scripts import environment

WORKING_TORCH = "class zeros(int):\n    def numpy(self): ...\n"


def packages(folder):
    return Path(sysconfig.get_path("purelib", "venv", {"base": folder}))


def run(*command, **variables):
    return subprocess.run(command, env=variables, capture_output=True, text=True)


@pytest.fixture
def step(tmp_path):
    """Create `ours` on a `base` with pip, and return a function that runs a later step."""
    venv.create(tmp_path / "base", symlinks=True)
    base = packages(tmp_path / "base")
    (base / "pip").symlink_to(Path(importlib.util.find_spec("pip").origin).parent)
    (base / "backupsync_worker").mkdir()
    (base / "backupsync_worker" / "bootstrap.py").symlink_to(bootstrap.__file__)

    def step(name, **variables):
        return run(tmp_path / "base/bin/python3", environment.__file__, name, tmp_path / "ours", **variables)

    step("create").check_returncode()
    return step


@pytest.mark.parametrize("editable", [False, True])
def test_torch_is_found_in_the_bases_virtual_environment(step, tmp_path, editable):
    base = packages(tmp_path / "base")
    (base / "source.pth").write_text(str(tmp_path))
    ((tmp_path if editable else base) / "torch.py").write_text(WORKING_TORCH)

    assert step("check").returncode == 0


@pytest.mark.parametrize("cause", ["No module named 'torch'", "libcudnn.so.9"])
def test_the_build_fails_if_torch_cannot_be_imported(step, tmp_path, cause):
    if "cudnn" in cause:
        (packages(tmp_path / "base") / "torch.py").write_text(f"raise ImportError({cause!r})")

    done = step("check")

    assert done.returncode
    assert cause in done.stderr
    assert mentions(done.stderr, "import torch", "PYTHON_IMAGE")


def test_plain_pip_sees_our_packages_and_keeps_the_bases_other_constraints(step, tmp_path):
    for place, name in (("ours", "typing_extensions"), ("base", "helper")):
        (info := packages(tmp_path / place) / f"{name}-5.0.dist-info").mkdir()
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 5.0\n")
    (tmp_path / "pins.txt").write_text("Typing-Extensions==4.0\nhelper==4.0\n")

    step("constrain", PIP_CONSTRAINT=str(tmp_path / "pins.txt")).check_returncode()

    install = (tmp_path / "ours/bin/pip", "install", "--no-index")
    assert run(*install, "typing_extensions", PIP_CONSTRAINT="").returncode == 0
    assert "helper==4.0" in run(*install, "helper", PIP_CONSTRAINT="").stdout
