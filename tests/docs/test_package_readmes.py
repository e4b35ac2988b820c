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


def paths_in_tables(text):
    first_cells = " ".join(re.findall(r"^\| (.*?) \|", text, re.MULTILINE))
    return set(re.findall(r"`(\w+(?:/|\.py))`", first_cells))


@pytest.mark.parametrize("package", PACKAGES)
def test_a_readme_describes_every_subpackage(package):
    readme = (ROOT / Path(package).parts[0] / "README.md").read_text(encoding="utf-8")
    folders = {"": set()}
    for section in readme.split("\n## "):
        # A section that is named after a subpackage gives its paths relative to that.
        heading = re.match(r"`(\w+/)`\n", section)
        if heading:
            folders[""].add(heading[1])
            folders[heading[1]] = paths_in_tables(section)
        else:
            folders[""] |= paths_in_tables(section)

    for name, named in folders.items():
        folder = ROOT / package / name
        assert {path for path in named if path.endswith("/")} == {
            f"{module.parent.name}/" for module in folder.glob("*/*.py")
        }
        assert [path for path in named if not (folder / path).exists()] == []
