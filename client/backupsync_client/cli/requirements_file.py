"""Translates pip's requirements files into `spec.program.requirements` and pip's environment variables."""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from pydantic import ValidationError

from backupsync.errors import BackupSyncError
from backupsync.runtime.bounded_reading import read_bounded_text
from backupsync.runtime.file_status import exists, is_dir
from backupsync.spec import ProgramSpec
from backupsync.spec.yaml_limits import MAX_BYTES
from backupsync_client.cluster.project_upload.project_imports import is_local
from backupsync_client.cluster.project_upload.project_scan import Project
from backupsync_client.cluster.secret_values import PIP_VARIABLE, has_password, hide_passwords

_SHORT_OPTIONS: Final = {
    "r": "requirement",
    "c": "constraint",
    "e": "editable",
    "i": "index-url",
    "f": "find-links",
}
_FLAGS: Final = ("pre", "no-index", "prefer-binary")
_SEPARATORS: Final = {
    "extra-index-url": " ",
    "find-links": " ",
    "trusted-host": " ",
    "no-binary": ",",
    "only-binary": ",",
}
"""pip's repeatable options, each with the separator of its values in the PIP_* variable."""
_DISTRIBUTIONS: Final = (".whl", ".tar.gz", ".zip")
_OPTION: Final = re.compile(r"(?:--([\w-]+)=?|-(\w))\s*(.*)")
_HASH: Final = re.compile(r"\s+--hash[= ]\S+|^--require-hashes$")


class Requirements:
    """The packages, pip settings and local files that the files given to `--requirements` ask for."""

    def __init__(self, files: Sequence[Path]) -> None:
        """Read pip requirements files, and the files that they include. Raises BackupSyncError."""
        self.packages: list[str] = []
        self.variables: dict[str, str] = {}
        self.uploads: list[Path] = []
        """Local wheels and other distributions, which pip needs in the pod."""
        self.directories: list[Path] = []
        """Local packages that pip builds, such as `-e .`."""
        self.notes: list[str] = []
        self.file_names: set[str] = set()
        self._constraints: list[str] = []
        self._read_already: set[tuple[Path, bool]] = set()
        for file in files:
            self._read(file, constrains=False)
        listed = set(map(_package_name, self.packages))
        self.packages += [line for line in self._constraints if _package_name(line) in listed]

    @property
    def secret_variables(self) -> list[str]:
        """The names of those `variables` that contain a password."""
        return [name for name, value in self.variables.items() if has_password(value)]

    def check_variables(self, container: Mapping[str, Any]) -> None:
        """Raise BackupSyncError if the worker's `container` cannot have a variable that `${NAME}` names."""
        if container.get("envFrom"):
            return
        defined = {entry.get("name") for entry in container.get("env") or ()}
        for line in (*self.packages, *self.variables.values()):
            for name in PIP_VARIABLE.findall(line):
                if name not in defined:
                    raise BackupSyncError(
                        f"the requirement {hide_passwords(line)!r} needs the variable {name} in the pods; "
                        f"pass --env {name}, or --secret with a Secret that has it"
                    )

    def with_upload(self, package: str) -> str:
        """Return a requirement with the pod's path for a local wheel or archive, which is uploaded."""
        return self._upload(Path(package), package) if package.endswith(_DISTRIBUTIONS) else package

    def check_uploaded(self, project: Project) -> None:
        """Raise BackupSyncError if a local package would have no pyproject.toml or setup.py in the pod."""
        uploaded = {file.path for file in project.files}
        for path in self.directories:
            if uploaded.isdisjoint((path / name).as_posix() for name in ("pyproject.toml", "setup.py")):
                raise BackupSyncError(
                    f"--requirements: lists the directory {path.as_posix()}/, whose pyproject.toml is not "
                    "uploaded; pass --project . in a directory that contains it, remove any password from "
                    "it, or remove that line"
                )

    def _read(self, file: Path, *, constrains: bool) -> None:
        key = (file.resolve(), constrains)
        if key in self._read_already:
            return
        self._read_already.add(key)
        self.file_names.add(file.name)
        for written in _lines(file):
            line, hashes = _HASH.subn("", written)
            if hashes:
                self.notes.append(f"{file}: its hashes are not checked; build an image if you need that")
            if option := _OPTION.fullmatch(line):
                self._option(
                    file, line, option[1] or _SHORT_OPTIONS.get(option[2], ""), option[3].strip("'\"")
                )
            elif constrains:
                self._constraints.append(line)
            elif line:
                self._package(file, line)

    def _option(self, file: Path, line: str, name: str, value: str) -> None:
        variable = f"PIP_{name.upper().replace('-', '_')}"
        needs_value = name not in _FLAGS
        has_second_option = re.search(r"\s-", value)
        if bool(value) != needs_value or has_second_option:
            raise _bad_line(file, line, "is not one option with its value; put each option on its own line")
        if name in ("requirement", "constraint"):
            if "://" in value:
                raise _bad_line(file, line, "names an address; download that file, and name it instead")
            self._read(file.parent / value, constrains=name == "constraint")
            if name == "constraint":
                self.notes.append(
                    f"{file}: {value} constrains the listed packages, but not their dependencies"
                )
        elif name == "editable":
            self._package(file, value if "/" in value else f"./{value}")
        elif name in _SEPARATORS:
            if name == "find-links":
                value = self._upload(file.parent / value, value)
            self.variables[variable] = _SEPARATORS[name].join(
                filter(None, (self.variables.get(variable), value))
            )
        elif name not in (*_FLAGS, "index-url"):
            raise _bad_line(file, line, f"is not supported; remove it, and pass --env {variable}=VALUE")
        else:
            value = value or "1"  # a flag has no value of its own
            if self.variables.setdefault(variable, value) != value:
                raise _bad_line(file, line, "contradicts an earlier --index-url; use --extra-index-url")

    def _package(self, file: Path, line: str) -> None:
        path = Path(line.partition("[")[0])
        if _package_name(line) == "backupsync":  # the pods get the operator's version
            return
        if line.startswith(".") and is_dir(path):
            self.directories.append(path)
            line = line if "/" in line else f"./{line}"
        line = self.with_upload(line)
        try:
            ProgramSpec(script="train.py", requirements=[line])
        except ValidationError:
            raise _bad_line(
                file, line, "is not a requirement such as peft>=0.15; correct or remove it"
            ) from None
        self.packages.append(line)

    def _upload(self, path: Path, written: str) -> str:
        """Upload a local file or a directory's distributions, and return the pod's path; else `written`."""
        if "://" in written or not is_local(path) or not exists(path):
            return written
        if is_dir(path):
            self.uploads += [file for file in sorted(path.iterdir()) if file.name.endswith(_DISTRIBUTIONS)]
        else:
            self.uploads.append(path)
        return f"./{path.as_posix()}"


def _lines(file: Path) -> Iterator[str]:
    try:
        text = read_bounded_text(file, MAX_BYTES, "list only packages in it")
    except OSError as error:
        remedy = "; name a local file" if isinstance(error, FileNotFoundError | IsADirectoryError) else ""
        raise BackupSyncError(f"--requirements {file}: cannot be read: {error.strerror}{remedy}") from error
    lines = (re.sub(r"(^|\s)#.*", "", line) for line in text.splitlines())
    continued = "\n".join(lines).replace("\\\n", "")
    return filter(None, (" ".join(line.split()) for line in continued.split("\n")))


def _package_name(line: str) -> str:
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", line)[0]).lower()


def _bad_line(file: Path, line: str, problem: str) -> BackupSyncError:
    return BackupSyncError(f"--requirements {file}: {hide_passwords(line)!r} {problem}")
