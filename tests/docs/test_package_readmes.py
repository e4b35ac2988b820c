"""Each package's README names all of its subpackages, and only paths that exist."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = (
    "backupsync",
    "client/backupsync_client",
    "operator/backupsync_operator",
    "aggregator_image/backupsync_aggregator",
    "worker_image/backupsync_worker",
    "bench",
)


@pytest.mark.parametrize("package", PACKAGES)
def test_a_readme_describes_every_subpackage(package):
    readme = (ROOT / Path(package).parts[0] / "README.md").read_text(encoding="utf-8")
    first_cells = " ".join(re.findall(r"^\| (.*?) \|", readme, re.MULTILINE))
    named = set(re.findall(r"`(\w+(?:/|\.py))`", first_cells))

    assert {name for name in named if name.endswith("/")} == {
        f"{module.parent.name}/" for module in (ROOT / package).glob("*/*.py")
    }
    assert [name for name in named if not (ROOT / package / name).exists()] == []
