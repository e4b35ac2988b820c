"""An image installs every requirement that its base does not provide."""

import importlib.util
import shutil
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
# An old pip warns about an old setuptools when its packaging is imported.
pytestmark = pytest.mark.filterwarnings("ignore:Setuptools is replacing distutils")


@pytest.fixture(scope="module")
def dependencies():
    """The script as the build runs it, loaded from its file."""
    spec = importlib.util.spec_from_file_location("dependencies", ROOT / "image_scripts/dependencies.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def install(dependencies, tmp_path, monkeypatch):
    """Return the names of the requirements and pins that would be installed."""
    for name in ("pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)
    (tmp_path / "wanted").mkdir()
    monkeypatch.chdir(tmp_path)

    def run(extras, base=None):
        def version(name):
            if name in (base or {}):
                return base[name]
            raise dependencies.PackageNotFoundError(name)

        monkeypatch.setattr(dependencies, "version", version)
        dependencies.main(extras, "wanted")
        required = (tmp_path / "wanted/requirements.txt").read_text().split("\n")
        pinned = (tmp_path / "wanted/constraints.txt").read_text().split("\n")
        return tuple({Requirement(line).name for line in lines if line} for lines in (required, pinned))

    return run


def test_on_a_bare_base_everything_is_installed_and_pinned(install):
    required, pinned = install("worker,examples")
    assert {"torch", "numpy", "pyzmq", "safetensors", "msgspec", "pydantic", "scikit-learn"} <= required
    assert {"torch", "numpy", "pyzmq"} <= pinned


@pytest.mark.parametrize("extras", ["worker,examples", "aggregator,s3"])
def test_a_bare_base_gets_the_torch_that_we_develop_on(install, tmp_path, extras):
    required, _ = install(extras)
    (pin,) = (line for line in (ROOT / "constraints.txt").read_text().split() if line.startswith("torch=="))
    assert "torch" in required
    assert pin in (tmp_path / "wanted/constraints.txt").read_text().split()


@pytest.mark.parametrize("torch", ["2.6.0+debian", "2.6.0a0+ecf3bae40a.nv25.01", "2.6.0.dev20241112+cu121"])
def test_the_base_images_torch_keeps_its_version(install, torch):
    required, pinned = install("worker", {"torch": torch, "numpy": "2.2.4"})
    assert not {"torch", "numpy"} & (required | pinned)
    assert {"pyzmq", "safetensors", "msgspec"} <= required & pinned


def test_only_large_packages_are_left_to_the_base(install):
    required, _ = install("worker", {"msgspec": "99", "pyzmq": "99"})
    assert {"msgspec", "pyzmq"} <= required


def test_a_base_whose_torch_is_too_old_is_refused_with_a_remedy(install):
    with pytest.raises(SystemExit, match=r"torch 1\.13\.1.*>=2\.6"):
        install("worker", {"torch": "1.13.1"})


def test_the_operator_needs_no_torch_and_the_data_plane_no_client(install):
    assert "torch" not in install("operator")[0]
    assert not {"kopf", "kubernetes"} & (install("worker")[0] | install("aggregator")[0])


def test_an_unknown_extra_is_reported(install):
    with pytest.raises(KeyError, match="wrker"):
        install("wrker")
