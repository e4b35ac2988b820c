"""Downloads what the init container brings into a user's image: `installer_wheels.py DIRECTORY`.

It runs during the build of the operator's image, and reads pyproject.toml and constraints.txt in the current
directory. It writes the worker's dependencies except torch into `requirements.txt`, the aggregator's into
`aggregator.txt`, and their wheels for each supported Python, with pip's own, into `wheels`.
`backupsync_worker/bootstrap.py` installs from those.
"""

import platform
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Final

PYTHON_VERSIONS: Final = ("3.11", "3.12", "3.13", "3.14", "3.15")
_REQUIREMENTS_FILES: Final = {"worker": "requirements.txt", "aggregator": "aggregator.txt"}
_GLIBC_MINORS: Final = range(17, 29)
"""torch's own wheels need glibc 2.28, so no wheel may need a newer one."""


def requirements_of(pyproject: Path, extra: str) -> list[str]:
    """Return the requirements of the project with an `extra`, except torch."""
    project = tomllib.loads(pyproject.read_text(encoding="utf-8"))["project"]
    lines = (*project["dependencies"], *project["optional-dependencies"][extra])
    return [line for line in lines if not line.startswith("torch>")]


def download(root: Path, directory: Path, versions: tuple[str, ...] = PYTHON_VERSIONS) -> None:
    """Write the requirements of the project in `root`, and their wheels, into `directory`."""
    directory.mkdir(parents=True, exist_ok=True)
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--only-binary=:all:"]
    for extra, name in _REQUIREMENTS_FILES.items():
        lines = requirements_of(root / "pyproject.toml", extra)
        (directory / name).write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
        command.append(f"-r{directory / name}")
    command += [f"--dest={directory / 'wheels'}", f"--constraint={root / 'constraints.txt'}"]
    tags = ("manylinux2014", *(f"manylinux_2_{minor}" for minor in _GLIBC_MINORS))
    command += [f"--platform={tag}_{platform.machine()}" for tag in tags]
    for version in versions:
        subprocess.run([*command, f"--python-version={version}", "pip"], check=True)


if __name__ == "__main__":
    download(Path.cwd(), Path(sys.argv[1]))
