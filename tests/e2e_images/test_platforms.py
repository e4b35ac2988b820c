"""Images are built for the nodes' platform. A script that records its arguments stands in for the builder."""

import os
import re
import subprocess
import sys

import pytest
from images import __main__ as building
from images import bases
from message_facts import mentions
from tools import ROOT

PUSH = {"REGISTRY": "registry.example/team"}


@pytest.fixture
def commands(tmp_path, monkeypatch):
    """The file with the arguments of each call of a builder."""
    log = tmp_path / "commands"
    for name in ("docker", "podman", "buildah"):
        (tmp_path / name).write_text(f'#!/bin/sh\necho "$@" >> {log}\necho 1GB\n')
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(building, "load", lambda names: None)
    return log


def platforms_in(commands):
    return re.findall(r"--platform (\S+)", commands.read_text())


@pytest.mark.parametrize("builder", ["docker", "podman", "buildah"])
@pytest.mark.parametrize(
    ("variables", "passed", "printed"),
    [
        (PUSH, ["linux/amd64"], "linux/amd64"),
        (PUSH | {"PLATFORM": "linux/arm64"}, ["linux/arm64"], "linux/arm64"),
        ({"PLATFORM": "linux/amd64"}, ["linux/amd64"], "linux/amd64"),
        ({}, [], "linux/arm64"),
    ],
)
def test_the_platform_on_an_arm_laptop(commands, monkeypatch, capsys, builder, variables, passed, printed):
    monkeypatch.setattr("platform.machine", lambda: "arm64")
    assert building.main(variables | {"BUILDER": builder}) == 0
    assert platforms_in(commands) == 3 * passed
    output = capsys.readouterr().out
    assert f"building for {printed}" in output
    assert ("emulation" in output) == (printed == "linux/amd64")


@pytest.mark.parametrize(("machine", "used"), [("x86_64", True), ("aarch64", False)])
def test_the_debian_bases_are_used_only_for_their_own_architecture(commands, monkeypatch, machine, used):
    monkeypatch.setattr("platform.machine", lambda: machine)
    monkeypatch.setattr(bases, "can_build", lambda: True)
    assert building.main(PUSH | {"BUILDER": "buildah"}) == 0
    assert (bases.TORCH in commands.read_text()) == used


@pytest.mark.parametrize("name", ["amd64", "darwin/arm64", "linux/amd64,linux/arm64"])
def test_a_malformed_platform_is_refused(commands, capsys, name):
    assert building.main({"PLATFORM": name}) == 1
    assert mentions(capsys.readouterr().err, "PLATFORM", name, "linux/arm64")
    assert platforms_in(commands) == []


def make_with(startup_code, target, tmp_path):
    """Run a make target with a Python that first runs `startup_code`."""
    (tmp_path / "sitecustomize.py").write_text(startup_code)
    variables = PUSH | {"PATH": os.environ["PATH"], "PYTHONPATH": str(tmp_path), "PYTHON": sys.executable}
    return subprocess.run(["make", target], cwd=ROOT, env=variables, capture_output=True, text=True)


def test_a_release_builds_its_arm_images_for_arm(commands, tmp_path):
    done = make_with("import platform; platform.machine = lambda: 'aarch64'", "publish-images", tmp_path)
    assert done.returncode == 0, done.stderr
    assert platforms_in(commands) == 3 * ["linux/arm64"]


def test_an_old_python_is_refused_before_the_build(commands, tmp_path):
    done = make_with("import sys; sys.version_info = (3, 14, 8)", "images", tmp_path)
    assert mentions(done.stderr, "Python 3.15", "PYTHON=")
    assert not commands.exists()
