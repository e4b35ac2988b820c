"""The script that installs the worker into a user's image. A virtual environment stands in for the image."""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
import zipfile
from pathlib import Path

import pytest

from backupsync.runtime import termination_message
from backupsync.runtime.exit_codes import Exit
from backupsync_worker import bootstrap
from image_scripts import installer_wheels

ROOT = Path(__file__).parents[2]
PYTHON = bootstrap.python_version()
STARTED = "BACKUPSYNC_WORKER is not set"
"""What the worker itself prints once it runs, since these tests give it no job."""


class Image:
    """An environment with a placeholder for torch, and the files that the init container copies."""

    def __init__(self, folder, installer):
        self.installer = shutil.copytree(installer, folder / "installer")
        venv.create(folder / "image", symlinks=True)
        self.python = folder / "image" / "bin" / "python3"
        self.packages = Path(sysconfig.get_path("purelib", "venv", {"base": folder / "image"}))
        self.message = folder / "termination-log"
        self.message.touch()

    def add_placeholder(self, name, version, requires=()):
        (self.packages / f"{name}.py").write_text("raise ImportError('only a placeholder')")
        (info := self.packages / f"{name}-{version}.dist-info").mkdir()
        lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
        (info / "METADATA").write_text("\n".join([*lines, *(f"Requires-Dist: {one}" for one in requires)]))
        (info / "RECORD").write_text(f"{name}.py,,\n")

    def start(self, *requirements, **variables):
        environment = {
            "PIP_NO_INDEX": "1",
            termination_message.VARIABLE: str(self.message),
            bootstrap.REQUIREMENTS_VARIABLE: json.dumps(requirements),
        }
        command = [self.python, self.installer / "bootstrap.py"]
        return subprocess.run(command, env=environment | variables, capture_output=True, text=True)

    def file_of(self, module):
        program = f"import importlib.util; print(importlib.util.find_spec({module!r}).origin)"
        command = [self.installer / "venv" / "bin" / "python3", "-I", "-c", program]
        return Path(subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip())


def test_an_aggregator_that_imports_the_program_has_the_workers_dependencies():
    pyproject = ROOT / "pyproject.toml"
    worker = installer_wheels.requirements_of(pyproject, "worker")
    assert set(worker) <= set(installer_wheels.requirements_of(pyproject, "aggregator"))


@pytest.fixture(scope="module")
def installer(tmp_path_factory):
    """What the operator's image holds, for this Python only."""
    folder = tmp_path_factory.mktemp("installer")
    installer_wheels.download(ROOT, folder, (PYTHON,))
    wheel = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", folder, ROOT]
    subprocess.run(wheel, check=True)
    shutil.copy(bootstrap.__file__, folder)
    return folder


@pytest.mark.integration
def test_only_missing_and_outdated_packages_are_added_and_the_image_is_unchanged(installer, tmp_path):
    image = Image(tmp_path, installer)
    for name, version in {"torch": "2.6.0a0+ecf3bae", "numpy": "1.26.4", "pydantic": "1.10.2"}.items():
        image.add_placeholder(name, version)
    before = sorted(image.packages.rglob("*"))
    (tmp_path / "constraints.txt").write_text("pyzmq==1.0\n")

    done = image.start(PIP_CONSTRAINT=str(tmp_path / "constraints.txt"))

    assert STARTED in done.stderr
    assert re.search(r"torch 2\.6\.0a0\+ecf3bae.*added .*pydantic 2.*instead of 1", done.stderr)
    assert image.file_of("numpy").parent == image.file_of("torch").parent == image.packages
    assert all(image.file_of(name).is_relative_to(image.installer) for name in ("pydantic", "zmq"))
    assert sorted(image.packages.rglob("*")) == before


@pytest.mark.integration
def test_the_pod_of_a_shard_starts_a_shard(installer, tmp_path):
    image = Image(tmp_path, installer)
    image.add_placeholder("torch", "2.7.1")
    image.add_placeholder("numpy", "2.2.0")

    done = image.start(BACKUPSYNC_SHARD="{}")

    assert "BACKUPSYNC_SHARD: Object missing required field" in done.stderr
    assert image.file_of("fsspec").is_relative_to(image.installer)


@pytest.mark.integration
def test_the_images_torch_satisfies_a_requirement_whatever_it_requires_itself(installer, tmp_path):
    image = Image(tmp_path, installer)
    image.add_placeholder("torch", "2.7.1+local", requires=["nvidia-cudnn-cu12==9.5.1.17"])
    image.add_placeholder("numpy", "2.2.0")

    done = image.start("torch>=2.0")

    assert STARTED in done.stderr
    assert not list(image.installer.glob("venv/lib/*/site-packages/torch*"))


@pytest.mark.integration
def test_the_images_own_settings_choose_the_index_but_hide_no_installed_package(installer, tmp_path):
    image = Image(tmp_path, installer)
    image.add_placeholder("torch", "2.7.1")
    image.add_placeholder("pydantic", "1.10.2")
    (tmp_path / "image" / "pip.conf").write_text(f"[install]\nfind-links = {installer / 'wheels'}\n")
    elsewhere = {"PIP_TARGET": str(tmp_path / "elsewhere"), "PIP_USER": "1"}

    done = image.start("pip", PYTHONPATH=str(image.packages), **elsewhere)

    assert STARTED in done.stderr, "the worker imports the new pydantic, not the one on PYTHONPATH"
    assert image.file_of("pip").is_relative_to(image.installer)


@pytest.mark.integration
@pytest.mark.parametrize("requirement", ["no-such-package", "torch>=2.9", "pip>=20", "a; touch b"])
def test_a_requirement_that_cannot_be_met_is_named(installer, tmp_path, requirement):
    image = Image(tmp_path, installer)
    image.add_placeholder("torch", "2.7.1", requires=["pip~=1.0.0"])  # as torch pins Triton
    image.add_placeholder("numpy", "2.2.0")
    (image.packages / "pip-1.0.dist-info").mkdir()
    (image.packages / "pip-1.0.dist-info" / "METADATA").write_text("Name: pip\nVersion: 1.0\n")

    done = image.start(requirement, PIP_FIND_LINKS=str(installer / "wheels"))

    assert done.returncode == Exit.BROKEN
    assert f'spec.program.requirements = ["{requirement}"]: pip could not' in image.message.read_text()
    assert len(image.message.read_bytes()) <= termination_message.GUARANTEED_BYTES


@pytest.mark.integration
def test_variables_are_inserted_into_requirements_and_no_message_repeats_them(installer, tmp_path):
    image = Image(tmp_path, installer)
    image.add_placeholder("torch", "2.7.1")
    image.add_placeholder("numpy", "2.2.0")
    (private := tmp_path / "MADE-UP").mkdir()
    write_wheel(private, "first", "1.0")
    write_wheel(private, "second", "1.0")
    address = f"file://{tmp_path}/${{TOKEN}}"

    done = image.start(
        f"first @ {address}/first-1.0-py3-none-any.whl", "second", PIP_FIND_LINKS=address, TOKEN="MADE-UP"
    )
    assert STARTED in done.stderr and "first 1.0" in done.stderr and "second 1.0" in done.stderr
    failed = image.start(f"first @ {address}/first-2.0-py3-none-any.whl", TOKEN="MADE-UP")

    assert "****/first-2.0" in image.message.read_text()
    assert "MADE-UP" not in done.stderr + failed.stderr + image.message.read_text()


def test_the_installer_hides_the_tokens_in_addresses(monkeypatch):
    monkeypatch.setenv("PIP_INDEX_URL", "https://host/MADE-UP/team/simple/")
    assert bootstrap.hide_secrets("retrying /MADE-UP/team/simple/a/") == "retrying /****/simple/a/"
    said = "git clone 'https://a@b:MADE-UP@host/a.git@v1' failed; retrying /a.whl?sv=1&sig=MADE-UP now"
    hidden = "git clone 'https://****@host/a.git@v1' failed; retrying /a.whl?sv=****&sig=**** now"
    assert bootstrap.hide_secrets(said) == hidden


def write_wheel(folder, name, version, requires=()):
    lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    lines += [f"Requires-Dist: {one}" for one in requires]
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{name}.py", "")
        for file, text in {"METADATA": "\n".join(lines), "WHEEL": "Wheel-Version: 1.0", "RECORD": ""}.items():
            wheel.writestr(f"{name}-{version}.dist-info/{file}", text)


@pytest.fixture
def pinned_image(installer, tmp_path):
    """An image like NVIDIA's, whose pins are in pins.txt. Its NumPy has been upgraded since."""
    image = Image(tmp_path, installer)
    versions = {"torch": "2.7.0a0+7c8ec84dab.nv25.03", "pydantic": "2.10.6", "typing_extensions": "4.12.2"}
    for name, version in (versions | {"numpy": "2.2.0"}).items():
        image.add_placeholder(name, version)
    pins = versions | {"numpy": "1.24.4", "helper": "1.0"}
    (tmp_path / "pins.txt").write_text("".join(f"{name}=={version}\n" for name, version in pins.items()))
    write_wheel(tmp_path, "hub", "1.0", ["typing-extensions>=3.7", "helper", "torch>=2.0"])
    for name, version in (("typing_extensions", "4.12.2"), ("helper", "1.0"), ("helper", "2.0")):
        write_wheel(tmp_path, name, version)
    return image


@pytest.mark.integration
@pytest.mark.parametrize("source", ["PIP_CONSTRAINT", "pip.conf"])
def test_the_images_constraints_apply_except_to_what_the_worker_needs(pinned_image, tmp_path, source):
    variables = {"PIP_FIND_LINKS": str(tmp_path)}
    if source == "pip.conf":
        (tmp_path / "image" / source).write_text(
            f"[global]\nquiet = 1\nconstraint =\n  {tmp_path}/pins.txt\n"
        )
    else:
        variables[source] = str(tmp_path / "pins.txt")

    done = pinned_image.start("hub", **variables)

    assert STARTED in done.stderr
    assert re.search(r"ignoring .*typing_extensions==4\.12\.2", done.stderr)
    assert re.search(r"added .*helper 1\.0, hub 1\.0", done.stderr)


@pytest.mark.integration
@pytest.mark.parametrize("requirement", ["typing_extensions==4.12.2", "helper>=2"])
def test_a_conflict_with_the_worker_or_the_constraints_is_named(pinned_image, tmp_path, requirement):
    variables = {"PIP_FIND_LINKS": str(tmp_path), "PIP_CONSTRAINT": str(tmp_path / "pins.txt")}

    done = pinned_image.start(requirement, **variables)

    assert done.returncode == Exit.BROKEN
    assert all(part in pinned_image.message.read_text() for part in (requirement, "PIP_CONSTRAINT"))


def test_constraints_are_read_from_included_files(tmp_path):
    (tmp_path / "sub dir").mkdir()
    (tmp_path / "a.txt").write_text(
        '# pins\nA==1  # why\n-c "sub dir/b.txt"\n-c https://pins.example/c.txt\n'
    )
    (tmp_path / "sub dir" / "b.txt").write_text("B\\\n==2\n--constraint=../a.txt\n")

    lines = bootstrap.constraints_in([(tmp_path / "a.txt").as_uri()])

    assert list(lines) == ["A==1", "B==2", "-c https://pins.example/c.txt"]


def test_an_image_without_torch_is_rejected_before_anything_is_installed(tmp_path):
    (source := tmp_path / "source").mkdir()
    shutil.copy(bootstrap.__file__, source)
    image = Image(tmp_path, source)

    done = image.start()

    assert done.returncode == Exit.CONFIGURATION
    assert f"torch is not installed for {image.python}" in image.message.read_text()
    assert os.listdir(image.installer) == ["bootstrap.py"]  # noqa: PTH208


@pytest.mark.parametrize(
    ("python", "glibc", "torch", "expected"),
    [
        ("3.11", True, "2.6.0+cu124", []),
        ("3.13", True, "2.10.0", []),
        ("3.15", True, "2.16.0", []),
        ("3.10", True, "2.8.0", [r"Python 3.10.*3.11 to 3.15"]),
        ("3.13t", True, "2.8.0", ["is Python 3.13t"]),
        ("3.12", True, "2.5.1", [r"torch 2.5.1.*torch 2.6"]),
        ("3.16", False, "", ["is Python 3.16", "musl", "torch is not installed"]),
    ],
)
def test_every_mismatch_is_named(python, glibc, torch, expected):
    problems = bootstrap.image_problems(python, glibc, torch)
    assert len(problems) == len(expected)
    assert all(re.search(part, problem) for part, problem in zip(expected, problems, strict=True))


def test_the_script_agrees_with_the_package_that_it_cannot_import():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert (
        "torch>={}.{}.dev0,<3".format(*bootstrap.MINIMUM_TORCH) in project["optional-dependencies"]["worker"]
    )
    classified = re.findall(r"Python :: (3\.\d+)", "\n".join(project["classifiers"]))
    assert bootstrap.PYTHON_VERSIONS == installer_wheels.PYTHON_VERSIONS == tuple(classified)
    assert (bootstrap.UNSUITABLE_IMAGE, bootstrap.INSTALLATION_FAILED) == (Exit.CONFIGURATION, Exit.BROKEN)
