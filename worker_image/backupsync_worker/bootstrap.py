"""Starts a pod in an image that does not contain BackupSync, or that lacks `spec.program.requirements`.

An init container copies this file into the pod, with the wheels of BackupSync, its dependencies and pip. The
file runs as a script in the user's image. It creates a virtual environment that also sees the image's own
packages, lets pip add what is missing, and replaces itself with the worker, aggregator or shard. The image
is never modified.

It imports only the standard library and runs on Python 3.7, so that it can report an unsupported version.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import site
import subprocess
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NoReturn
from urllib.parse import unquote, urlsplit

PYTHON_VERSIONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
"""The Python versions that the user's image may have: those for which the init container brings wheels."""
MINIMUM_TORCH = (2, 6)
REQUIREMENTS_VARIABLE = "BACKUPSYNC_REQUIREMENTS"
UNSUITABLE_IMAGE = 78
"""It equals `Exit.CONFIGURATION`, which fails the job without a retry."""
INSTALLATION_FAILED = 70
"""It equals `Exit.BROKEN`, after which the worker is retried, as the index may be down for a while."""
SERVER_MODULES = {
    "BACKUPSYNC_AGGREGATOR": "backupsync_aggregator",
    "BACKUPSYNC_SHARD": "backupsync_aggregator.shard",
}
"""The module to run instead of the worker, by the variable that holds its launch configuration."""
_GKE_DRIVER = Path("/usr/local/nvidia/lib64")
_PIP = ("install", "--quiet", "--no-input", "--no-compile", "--no-cache-dir", "--disable-pip-version-check")
_PIP_DESTINATIONS = ("PIP_PREFIX", "PIP_ROOT", "PIP_TARGET", "PIP_USER")
_VARIABLE = re.compile(r"\$\{([A-Z0-9_]+)\}")
"""A reference to an environment variable, as pip allows in a requirements file."""
_CREDENTIALS = re.compile(r"(://)[^\s/]+(?=@)|([?&][\w.-]+=)[^\s&'\"]+")
_INDEX_PATH = re.compile(r"https?://[^\s/]+/(\S+?)/simple\b")
"""The part of an index's address in which some hosts expect a token."""
_ERROR_CHARACTERS = 1200
"""How much of pip's output goes into the termination message, which also needs room for our own text."""


def main() -> NoReturn:
    """Install what the image lacks, and start the pod's process."""
    signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))  # PID 1 would ignore it
    python = python_version()
    torch = installed_version("torch")
    problems = image_problems(python, _has_glibc(), torch)
    if problems:
        _fail(UNSUITABLE_IMAGE, f"BackupSync cannot run in this image: {'; '.join(problems)}")
    here = Path(__file__).resolve().parent
    packages = _create_virtual_environment(here / "venv")
    _complete_environment(here / "venv" / "bin", packages)
    requirements = json.loads(os.environ.get(REQUIREMENTS_VARIABLE) or "[]")
    server = next((module for name, module in SERVER_MODULES.items() if name in os.environ), None)
    with _torch_without_dependencies(packages, torch):
        _install_backupsync(here, packages, "aggregator.txt" if server else "requirements.txt")
        if requirements:
            _install_requirements(here, packages, requirements, torch)
    _say(f"using Python {python} and torch {torch} of the image; added {_describe_additions(packages)}")
    executable = str(here / "venv" / "bin" / "python3")
    os.execv(executable, [executable, "-P", "-m", server or "backupsync_worker"])  # noqa: S606


def python_version() -> str:
    """Return this Python's version as far as wheels depend on it, such as `3.12` or `3.13t`."""
    suffix = "t" if sysconfig.get_config_var("Py_GIL_DISABLED") else ""
    return f"{sys.version_info[0]}.{sys.version_info[1]}{suffix}"


def installed_version(name: str) -> str:
    """Return the version of one of the image's packages, without importing it; empty if it is missing."""
    with suppress(ImportError):  # PackageNotFoundError is one, and Python 3.7 lacks the module
        from importlib.metadata import version  # noqa: PLC0415

        return version(name)
    return ""


def image_problems(python: str, glibc: bool, torch: str) -> list[str]:
    """Return everything that keeps a worker from running in an image, each with its remedy."""
    problems = []
    if python not in PYTHON_VERSIONS:
        problems.append(
            f"{sys.executable} is Python {python}, so use an image with Python {PYTHON_VERSIONS[0]} to "
            f"{PYTHON_VERSIONS[-1]}"
        )
    if not glibc:
        problems.append("its C library is musl, as in Alpine, so use an image with glibc, such as Debian's")
    minimum = ".".join(map(str, MINIMUM_TORCH))
    if not torch:
        problems.append(
            f"torch is not installed for {sys.executable}, so use an image with torch {minimum} or newer, or "
            "put the environment that has it first on the container's PATH"
        )
    elif tuple(map(int, re.findall(r"\d+", torch)[:2])) < MINIMUM_TORCH:
        problems.append(f"it has torch {torch}, so use an image with torch {minimum} or newer")
    return problems


def _has_glibc() -> bool:
    try:
        return bool(os.confstr("CS_GNU_LIBC_VERSION"))
    except (OSError, ValueError):
        return False


def _complete_environment(programs: Path, packages: Path) -> None:
    """Set the variables of our own image, as the pod's user usually has no name or home in this one."""
    if not os.access(os.environ.get("HOME", "/"), os.W_OK):
        os.environ["HOME"] = "/tmp"  # noqa: S108  the pod's own volume
    os.environ.setdefault("LOGNAME", "backupsync")  # torch names its cache directory after the user
    os.environ.setdefault("PYTHONUNBUFFERED", "1")
    os.environ["PATH"] = os.pathsep.join([str(programs), os.environ.get("PATH", os.defpath)])
    if os.environ.get("PYTHONPATH"):  # it would otherwise hide what pip installs
        os.environ["PYTHONPATH"] = os.pathsep.join([str(packages), os.environ["PYTHONPATH"]])
    if _GKE_DRIVER.is_dir():
        paths = (os.environ.get("LD_LIBRARY_PATH"), str(_GKE_DRIVER))
        os.environ["LD_LIBRARY_PATH"] = os.pathsep.join(filter(None, paths))


def _create_virtual_environment(directory: Path) -> Path:
    """Return a new venv's site-packages. `--system-site-packages` would miss those of an image's venv."""
    import venv  # noqa: PLC0415  some images with an unsupported Python lack it

    venv.create(directory, clear=True, symlinks=True)
    packages = directory / "lib" / f"python{python_version()}" / "site-packages"
    site_directories = {*site.getsitepackages(), site.getusersitepackages()}
    lines = [f"import site; site.addsitedir({place!r})\n" for place in sys.path if place in site_directories]
    (packages / "image.pth").write_text("".join(lines), encoding="utf-8")
    with suppress(OSError):  # it may name a private index
        shutil.copy(Path(sys.prefix) / "pip.conf", directory)
    return packages


def _install_backupsync(here: Path, packages: Path, dependencies: str) -> None:
    import zipfile  # noqa: PLC0415

    # Unpacked, because pip would keep another build of the same version that the image may contain.
    with zipfile.ZipFile(next(here.glob("backupsync-*.whl"))) as wheel:
        wheel.extractall(packages)
    offline = ["--no-index", "--find-links", str(here / "wheels"), "-r", str(here / dependencies)]
    # The image's pip settings, such as constraints, are meant for its own packages.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PIP_")}
    error = _pip(here, offline, {**environment, "PIP_CONFIG_FILE": os.devnull})
    if error:
        _fail(INSTALLATION_FAILED, f"cannot install BackupSync's dependencies in this image:\n{error}")


def _install_requirements(here: Path, packages: Path, requirements: list[str], torch: str) -> None:
    _say(f"installing {hide_secrets(', '.join(requirements))}")
    environment = {name: value for name, value in os.environ.items() if name not in _PIP_DESTINATIONS}
    environment.update(
        {name: _expand(value) for name, value in environment.items() if name.startswith("PIP_")}
    )
    files = constraint_files(_pip_command(here))
    lines = list(constraints_in(files))
    outdated = _outdated_constraints(lines, here, packages)
    if outdated:
        ignored = hide_secrets(", ".join(outdated))
        _say(f"ignoring pip's constraints on packages that the worker needs: {ignored}")
        kept = here / "venv" / "image-constraints.txt"
        kept.write_text("".join(f"{line}\n" for line in lines if line not in outdated), encoding="utf-8")
        environment["PIP_CONSTRAINT"] = kept.as_uri()  # pip splits the value at spaces
    pins = here / "venv" / "constraints.txt"
    pins.write_text("".join(f"{pin}\n" for pin in _pins_of_torch()), encoding="utf-8")
    # As constraints, the worker's requirements would not protect their own dependencies.
    worker_requirements = ["-r", str(here / "requirements.txt"), "--constraint", str(pins)]
    error = _pip(here, ["--no-user", *worker_requirements, "--", *map(_expand, requirements)], environment)
    if error:
        listed = hide_secrets(json.dumps(requirements))[:300]
        constrained = (
            f" and with {hide_secrets(' '.join(files))[:80]} (PIP_CONSTRAINT={os.devnull} turns that off)"
        )
        _fail(
            INSTALLATION_FAILED,
            f"spec.program.requirements = {listed}: pip could not install them; they "
            f"must work with the image's torch {torch}{constrained if lines else ''}, and the pod must reach "
            f"a package index (set PIP_INDEX_URL in the worker's template to use your own):\n{error}",
        )


def _expand(text: str) -> str:
    """Replace each `${NAME}` by the variable's value. As with pip, it stays if there is none."""
    return _VARIABLE.sub(lambda match: os.environ.get(match[1]) or match[0], text)


def hide_secrets(text: str) -> str:
    """Return `text` without the logins and queries of addresses, and the values that `_expand` inserts.

    Everyone who may view a pod can read its log and termination message, and pip and git repeat addresses.
    """
    settings = " ".join(value for name, value in os.environ.items() if name.startswith("PIP_"))
    names = _VARIABLE.findall(f"{os.environ.get(REQUIREMENTS_VARIABLE, '')} {settings}")
    values = [os.environ.get(name, "") for name in names] + _INDEX_PATH.findall(settings)
    text = _CREDENTIALS.sub(lambda match: f"{match[1] or match[2]}****", text)
    for value in sorted(filter(None, values), key=len, reverse=True):
        text = text.replace(value, "****")
    return text


def constraint_files(pip: list[str]) -> list[str]:
    """Return the constraint files that the command `pip` gets from PIP_CONSTRAINT, or else pip.conf."""
    if os.environ.get("PIP_CONSTRAINT"):
        return os.environ["PIP_CONSTRAINT"].split()
    command = [*pip, "config", "list"]
    environment = {**os.environ, "PIP_QUIET": "0"}
    result = subprocess.run(command, env=environment, capture_output=True, errors="replace", check=False)  # noqa: S603
    settings: dict[str, str] = dict(re.findall(r"(?m)^(global|install)\.constraint='(.*)'$", result.stdout))
    return (settings.get("install") or settings.get("global", "")).replace("\\n", " ").split()


def constraints_in(files: Iterable[str], parents: tuple[Path, ...] = ()) -> Iterator[str]:
    """Yield the lines of constraint files and their includes, or a `-c` line for one that cannot be read."""
    for file in files:
        name = unquote(urlsplit(file).path) if file.startswith("file:") else file
        path = (parents[-1].parent / name if parents else Path(name)).absolute()
        try:
            text = "" if any(map(path.samefile, parents)) else path.read_text(encoding="utf-8-sig")
        except (OSError, UnicodeError):  # pip can fetch it, or will report the error
            yield f"-c {file if '://' in file else path.as_uri()}"
            continue
        for line in re.sub(r"(?m)(^|[ \t])#.*", "", text).replace("\\\n", "").splitlines():
            included = re.fullmatch(r"(?:-c|--constraint)[ =]*(.+)", line.strip())
            if included:
                yield from constraints_in([included[1].strip("'\"")], (*parents, path))
            elif line.strip():
                yield line.strip()


def name_in(requirement: str) -> str:
    """Return the normalized name of the package in a requirement."""
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement)[0]).lower()


def package_names(paths: Iterable[Path]) -> set[str]:
    """Return the normalized package names of wheels or `.dist-info` directories."""
    return {name_in(path.name.partition("-")[0]) for path in paths}


def _outdated_constraints(lines: list[str], here: Path, packages: Path) -> list[str]:
    """Return the constraints on packages that we have added, and pins that the image itself violates."""
    added = package_names(packages.glob("*.dist-info")) - {"torch"}
    needed = package_names((here / "wheels").glob("*.whl")) - {"pip"} | {"torch"}
    outdated = []
    for line in lines:
        name = name_in(line)
        pin = re.match(r"[\w.-]+ *(?:===?|@) *([^\s;*]+)(?:[\s;]|$)", line)
        if name in added or (name in needed and pin and pin[1] != installed_version(name)):
            outdated.append(line)
    return outdated


def _pins_of_torch() -> list[str]:
    from importlib.metadata import requires  # noqa: PLC0415

    exact = (re.match(r"([\w.-]+)(\[.*?\])? *\(?[=~]=", line) for line in requires("torch") or ())
    names = ["torch", *(match[1] for match in exact if match)]
    versions = {name: installed_version(name) for name in names}
    return [f"{name}=={version}" for name, version in versions.items() if version]


@contextmanager
def _torch_without_dependencies(packages: Path, version: str) -> Iterator[None]:
    """Within the block, make pip believe that the installed torch has no dependencies.

    Many images satisfy torch's requirements in their own way, for example with the system's CUDA libraries.
    pip would report a conflict, or download gigabytes to replace those.
    """
    metadata = packages / f"torch-{version}.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Metadata-Version: 2.1\nName: torch\nVersion: {version}\n", encoding="utf-8")
    yield
    metadata.unlink()
    metadata.parent.rmdir()


def _pip_command(here: Path) -> list[str]:
    return [str(here / "venv" / "bin" / "python3"), str(next((here / "wheels").glob("pip-*.whl")) / "pip")]


def _pip(here: Path, arguments: list[str], environment: dict[str, str]) -> str:
    """Run `pip install`. Return the end of its output if it fails, or log its warnings and return ""."""
    result = subprocess.run(  # noqa: S603
        [*_pip_command(here), *_PIP, *arguments],
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
        check=False,
    )
    output = hide_secrets(result.stdout)
    if result.returncode == 0 or len(output) > _ERROR_CHARACTERS:
        sys.stderr.write(output)
    if result.returncode == 0:
        return ""
    return output.strip()[-_ERROR_CHARACTERS:] or f"pip exited with code {result.returncode}"


def _describe_additions(packages: Path) -> str:
    described = []
    for folder in sorted(packages.glob("*.dist-info")):
        name, _, version = folder.stem.partition("-")
        shadowed = installed_version(name)
        described.append(f"{name} {version}" + (f" (instead of {shadowed})" if shadowed else ""))
    return ", ".join(described)


def _say(message: str) -> None:
    sys.stderr.write(f"backupsync: {message}\n")
    sys.stderr.flush()


def _fail(code: int, message: str) -> NoReturn:
    _say(message)
    path = Path(os.environ.get("BACKUPSYNC_TERMINATION_LOG") or "/dev/termination-log")
    if path.exists():
        with suppress(OSError):
            path.write_text(message, encoding="utf-8")
    sys.exit(code)


if __name__ == "__main__":
    main()
