"""Identifies the user's source files and hashes them, so the aggregator can compare workers' versions.

A file is hashed when Python runs it, because it may be edited while the worker is still loading its data.
"""

import hashlib
import json
import os
import re
import sys
import sysconfig
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from backupsync.protocol.wire.messages import MAX_PROGRAM_FILES
from backupsync.runtime.file_status import is_file
from backupsync.runtime.patches import Patch

_CONFIGURATION: Final = re.compile(r"(\.(py|ya?ml|toml|ini|cfg|gin)|(conf|param|setting|opt)[^.]*\.json)$")
"""Matches source and configuration files. Other JSON files are often results, which keep changing."""
_LARGEST_BYTES: Final = 1 << 20
"""The largest configuration file that is hashed to compare workers; a larger file is treated as data."""
_INSTALLED: Final = frozenset({"site-packages", "dist-packages"})
_OURS: Final = tuple(
    Path(spec.origin).parent
    for spec in map(
        find_spec, ("backupsync", "backupsync_aggregator", "backupsync_worker", "backupsync_startup")
    )
    if spec and spec.origin
)
_STANDARD_LIBRARY: Final = Path(sysconfig.get_path("stdlib"))
_MAX_NAME_LENGTH: Final = 512
_SHARED_SLOTS: Final = MAX_PROGRAM_FILES // 2
"""Beyond this, only the program directory's files are added, so that a library cannot crowd them out."""


def is_user_file(path: Path) -> bool:
    """Return whether a file is the user's own: not installed, and not part of Python or BackupSync."""
    return _INSTALLED.isdisjoint(path.parts) and not any(
        map(path.is_relative_to, (*_OURS, _STANDARD_LIBRARY))
    )


def user_packages(entrypoint: str | None) -> set[str]:
    """Return the packages that are the user's code even in site-packages; see `ProgramFiles`."""
    module = (entrypoint or "").partition(":")[0]
    return {module.partition(".")[0], *_installed_from_source()}


def imported_user_files(folder: Path) -> Iterator[Path]:
    """Yield the user's modules under `folder` that this process has imported."""
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")  # a lazy module would import on getattr
        if isinstance(file, str) and file.startswith(str(folder)) and not name.startswith("backupsync"):
            path = Path(file)
            if is_user_file(path):
                yield path


class ProgramFiles:
    """Records digests of the user's modules and of the configuration files in the program directory.

    An installed package counts only if it contains the entrypoint or was installed from a source tree.
    """

    def __init__(self) -> None:
        self.digests: list[tuple[str, bytes | None]] = []
        """The names and SHA-256 of the program's files (at most `MAX_PROGRAM_FILES`), in order of first use,
        and of a few other things that must agree between workers, such as the examples' lengths. A file that
        the program writes has None. Entries are only appended, and a later one for a name applies."""
        self.records_configuration = True
        """It is turned off when training starts: a file that the loop reads may be meant to change."""
        self._hashed: set[str] = set()
        self._written: set[str] = set()
        self._directory = Path()
        self._packages: set[str] = set()

    def watch(self, directory: str, entrypoint: str | None) -> None:
        """Install an audit hook, for the life of the process, that hashes the files as they are used."""
        self._directory = Path(directory).resolve()
        self._packages = user_packages(entrypoint)
        handlers = self._handlers()

        def audit(event: str, arguments: tuple[Any, ...]) -> None:
            if event in handlers:
                handlers[event](*arguments)

        Patch.PROGRAM_FILES.add_hook(sys.addaudithook, audit)

    def _handlers(self) -> dict[str, Callable[..., None]]:
        return {"exec": self._on_exec, "open": self._on_open, "os.rename": self._on_rename}

    def _on_rename(self, _source: Any, target: Any, *_: Any) -> None:
        self._on_write(target)

    def _on_exec(self, code: Any) -> None:
        file = getattr(code, "co_filename", "")
        if file.endswith(".py"):
            with suppress(OSError, ValueError):
                self._record(Path(file).absolute(), is_code=True)

    def _on_open(self, file: Any, _mode: Any, flags: int) -> None:
        if flags & (os.O_WRONLY | os.O_RDWR):
            self._on_write(file)
        elif self.records_configuration and _is_configuration(file):
            with suppress(OSError, ValueError):
                self._record(Path(file).absolute(), is_code=False)

    def _on_write(self, file: Any) -> None:
        if not _is_configuration(file):
            return
        is_code = str(file).endswith(".py")
        with suppress(OSError, ValueError):
            if (name := self._name_of(Path(file).absolute(), is_code=is_code)) is not None:
                self._note_output(name, is_code=is_code)

    def _note_output(self, name: str, *, is_code: bool) -> None:
        """Report a file as an output, which may differ between workers. Changing used code is an edit."""
        if name in self._written or (is_code and name in self._hashed):
            return
        if name in self._hashed or len(self.digests) < _SHARED_SLOTS:
            self._written.add(name)
            self._append(name, None)

    def _record(self, path: Path, *, is_code: bool) -> None:
        name = self._name_of(path, is_code=is_code)
        if name is None or name in self._hashed or name in self._written:
            return
        limit = MAX_PROGRAM_FILES if path.is_relative_to(self._directory) else _SHARED_SLOTS
        if len(self.digests) >= limit:
            return
        if is_file(path) and (is_code or path.stat().st_size <= _LARGEST_BYTES):
            self._hashed.add(name)
            self._note_digest(path, name, hashlib.sha256(path.read_bytes()).digest(), is_code=is_code)

    def _note_digest(self, path: Path, name: str, digest: bytes, *, is_code: bool) -> None:  # noqa: ARG002
        self._append(name, digest)

    def _append(self, name: str, digest: bytes | None) -> None:
        self.digests.append((name.encode(errors="replace").decode()[-_MAX_NAME_LENGTH:], digest))

    def _name_of(self, path: Path, *, is_code: bool) -> str | None:
        """Return a file's name, which is the same in every worker; None if it is not the program's."""
        if not is_user_file(path):
            installed = [index for index, part in enumerate(path.parts) if part in _INSTALLED]
            if not is_code or not installed or any(map(path.is_relative_to, _OURS)):
                return None
            inside = path.parts[installed[-1] + 1 :]
            return "/".join(inside) if inside[0].removesuffix(".py") in self._packages else None
        # The kubelet keeps each version of a ConfigMap in a folder such as `..2026_01_31_12_00_00.123`.
        path = Path(*(part for part in Path(os.path.normpath(path)).parts if not part.startswith("..")))
        if path.is_relative_to(self._directory):
            return path.relative_to(self._directory).as_posix()
        return str(path) if is_code and "torchinductor" not in str(path) else None  # compiled kernels


def _is_configuration(file: Any) -> bool:
    """Whether the argument of a call that opens or renames a file names source code or configuration."""
    return isinstance(file, str | Path) and _CONFIGURATION.search(str(file)) is not None


def _installed_from_source() -> Iterator[str]:
    """Yield the top-level modules that came from `pip install .` or from Git, as PEP 610 records it."""
    for folder in (Path(place) for place in sys.path if Path(place).name in _INSTALLED):
        for record in folder.glob("*.dist-info/direct_url.json"):
            with suppress(OSError, ValueError, TypeError):
                by_conda = record.with_name("INSTALLER").read_text(encoding="utf-8").startswith("conda")
                if not by_conda and {"dir_info", "vcs_info"} & set(json.loads(record.read_bytes())):
                    files = record.with_name("RECORD").read_text(encoding="utf-8").splitlines()
                    yield from (
                        line.partition(",")[0].partition("/")[0].removesuffix(".py") for line in files
                    )


PROGRAM_FILES: Final = ProgramFiles()
