"""Sets up the virtual environment of the worker's or the aggregator's image: `environment.py STEP DIRECTORY`.

It runs during the image build, with the base image's Python. The steps are `create`, before anything is
installed, then `constrain`, and finally `check`.
"""

import os
import shutil
import site
import subprocess
import sys
import sysconfig
import venv
from contextlib import suppress
from pathlib import Path


def create(directory: Path) -> None:
    """Create an environment that also sees the base image's packages."""
    # System packages are those of the underlying interpreter, not those of the base's own environment.
    nested = sys.prefix != sys.base_prefix
    venv.create(directory, system_site_packages=not nested, symlinks=True)
    if nested:
        places = [place for place in sys.path if place in site.getsitepackages()]
        # The plain path lets pip hide the directory from isolated builds. addsitedir reads its .pth files.
        lines = [f"{place}\nimport site; site.addsitedir({place!r})\n" for place in places]
        (_packages(directory) / "image.pth").write_text("".join(lines), encoding="utf-8")
    with suppress(FileNotFoundError):  # it may name a private index
        shutil.copy(Path(sys.prefix) / "pip.conf", directory)
    for name in ("pip", "pip3"):  # the base's commands would not see this environment's packages
        command = directory / "bin" / name
        command.write_text(f'#!/bin/sh\nexec "{directory}/bin/python3" -m pip "$@"\n', encoding="utf-8")
        command.chmod(0o755)


def constrain(directory: Path) -> None:
    """Keep the base's pip constraints for later installations, except those that would undo ours."""
    from backupsync_worker import bootstrap  # noqa: PLC0415  the build copies it after `create`

    pip = str(directory / "bin" / "pip")
    if files := bootstrap.constraint_files([pip]):
        ours = bootstrap.package_names(_packages(directory).glob("*.dist-info"))
        lines = [line for line in bootstrap.constraints_in(files) if bootstrap.name_in(line) not in ours]
        kept = directory / "constraints.txt"
        kept.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
        subprocess.run([pip, "config", "--quiet", "--site", "set", "install.constraint", kept], check=True)


def check(directory: Path) -> None:
    """Exit with an error unless the current user can import torch, and torch works with NumPy."""
    program = "import torch; torch.zeros(1).numpy()"
    if subprocess.run([directory / "bin" / "python3", "-BPc", program], check=False).returncode:
        sys.exit(
            f"`{program}` fails in this image for uid {os.getuid()}; set PYTHON_IMAGE to a base that has no "
            "torch, or whose python3 can run that for every user"
        )


def _packages(directory: Path) -> Path:
    return directory / "lib" / f"python{sysconfig.get_python_version()}" / "site-packages"


if __name__ == "__main__":
    {"create": create, "constrain": constrain, "check": check}[sys.argv[1]](Path(sys.argv[2]))
