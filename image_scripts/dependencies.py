"""Lists the packages that an image installs on top of its base: `dependencies.py EXTRAS DIRECTORY`.

It runs during the image build, reads pyproject.toml and constraints.txt in the current directory, and writes
`requirements.txt` and `constraints.txt` into DIRECTORY. If the base image has torch or NumPy, its version is
kept even if another is pinned, because they are large and hardware-specific.
"""

import sys
import tomllib
from collections.abc import Iterator
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

from pip._vendor.packaging.requirements import Requirement  # an image build has pip, and little else
from pip._vendor.packaging.utils import canonicalize_name

LEFT_TO_THE_BASE = frozenset({"numpy", "torch"})


def requirements_of(project: dict[str, Any], extras: list[str]) -> Iterator[Requirement]:
    """Yield the requirements of the project and its `extras`. Raises KeyError for an unknown extra."""
    for extra in ("", *extras):
        lines = project["optional-dependencies"][extra] if extra else project["dependencies"]
        yield from map(Requirement, lines)


def provided_by_base(requirement: Requirement) -> bool:
    """Whether the base image provides a requirement. Raises SystemExit if its version is unsupported."""
    name = canonicalize_name(requirement.name)
    if name not in LEFT_TO_THE_BASE:
        return False
    try:
        found = version(name)
    except PackageNotFoundError:
        return False
    if not requirement.specifier.contains(found, prereleases=True):
        sys.exit(
            f"the base image has {name} {found}, but BackupSync needs {requirement}; use another PYTHON_IMAGE"
        )
    return True


def main(extras: str, directory: str) -> None:
    """Write both files."""
    project = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]
    requirements = list(requirements_of(project, extras.split(",")))
    there = {canonicalize_name(r.name) for r in requirements if provided_by_base(r)}
    lines = Path("constraints.txt").read_text(encoding="utf-8").splitlines()
    pins = [line for line in lines if not line.startswith("#")]
    kept = [pin for pin in pins if canonicalize_name(Requirement(pin).name) not in there]
    missing = [str(r) for r in requirements if canonicalize_name(r.name) not in there]
    for name, content in (("requirements.txt", missing), ("constraints.txt", kept)):
        (Path(directory) / name).write_text("\n".join([*content, ""]), encoding="utf-8")


if __name__ == "__main__":
    main(*sys.argv[1:])
