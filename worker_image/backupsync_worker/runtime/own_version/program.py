"""Runs the job's own version of the script and its modules, and refuses other files that have changed.

As for the parameter server, the first process that uses a file fixes its version until the job is resumed.
The files stay where they are, so `__file__` and the working directory are the usual ones.
"""

import hashlib
import linecache
import os
import sys
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from importlib.util import decode_source
from itertools import islice
from pathlib import Path
from typing import Any, Final, NoReturn

import msgspec

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import MAX_PROGRAM_FILES
from backupsync.reasons import Remark
from backupsync.runtime.exit_codes import OTHER_PROGRAM
from backupsync.runtime.file_status import is_dir, is_file
from backupsync.runtime.import_path import forget_shadowed_modules, resolve_links
from backupsync.runtime.program_digests import ProgramFiles, is_user_file
from backupsync_worker.runtime.own_version.copies import Copies
from backupsync_worker.runtime.own_version.imports import import_own_versions, run_own_script

_VARIABLE: Final = "BACKUPSYNC_OWN_VERSION"
"""Passes the `ProgramLocation` to a rank's child processes, in which `backupsync_startup` looks for it."""
_SOURCE: Final = "source"
"""The kind of copy for the script, and for a module that a process has imported."""
_SPARE: Final = "spare"
"""For a module as it was when the job started. It counts only once the job has trained, for a module that is
first imported later. Until then, another program may still generate the module anew."""
_DIGEST: Final = "digest"
"""For a file that the script opens itself. Its content cannot be restored, and may be a secret."""
_OUTPUT: Final = "output"
"""Marks a file or directory that the job has written, and that may therefore change."""
_TRAINED: Final = "trained"  # marks that the job has completed a step
_ARCHIVERS: Final = frozenset({"shutil", "tarfile", "zipfile", "wandb"})
"""The packages with which scripts save a copy of their project. An edit of a file that only they open, such
as another experiment's configuration, must not fail the job."""
_CHECK_SECONDS: Final = 1.0
"""The pause between two checks of a file for an edit, so that short steps do not wait for a volume."""


class ProgramLocation(msgspec.Struct, frozen=True):
    """Where a job's program and its copies are. A rank passes this on to its child processes."""

    copies: str
    directory: str
    script: str | None  # absolute; None if the job runs `module`
    module: str | None
    working_directory: str

    def import_directories(self) -> list[str]:
        """Return the directories in which the script or the module is, and its imports usually are."""
        first = resolve_links(self.script).parent if self.script else self.working_directory
        return [str(first), self.directory]


class OwnVersion(ProgramFiles):
    """Keeps a process on the job's version of the program, and calls `refuse` before it uses another."""

    def __init__(self, program: ProgramLocation, refuse: Callable[[str], NoReturn]) -> None:
        super().__init__()
        self._program = program
        self._refuse = refuse
        self._copies = Copies(Path(program.copies))
        self._has_trained = self._copies.has(_TRAINED, "")
        self._pid = os.getpid()
        self._opened: deque[tuple[Path, str, bytes]] = deque()
        self._read_sources: dict[Path, list[bytes] | None] = {}
        """The lines of each source file that the script has only read so far, as for its log."""
        self._checked_at = 0.0
        self._known_places: set[str] = set()
        self._directory = Path(program.directory).resolve()  # spares get their names before `watch`

    def start_rank(self, *, is_first: bool) -> None:
        """Begin in a rank, before its script runs. The job's first rank also keeps spares. Raises OSError."""
        Path(self._program.copies).mkdir(parents=True, exist_ok=True)
        if is_first and not self._has_trained:
            self._copies.remove_earlier()
            self._keep_spares()
        os.environ[_VARIABLE] = msgspec.json.encode(self._program).decode()
        self.start()

    def start(self) -> None:
        """Begin to watch this process's imports, and the files that it opens."""
        self.watch(self._program.directory, self._program.module)
        for directory in self._program.import_directories():
            import_own_versions(directory, self.own_source)

    def own_source(self, file: Path, *, uses_spare: bool = True) -> bytes | None:
        """Return the job's version of a source file that was edited or deleted; else None.

        Without `uses_spare`, a file that no process has used yet counts as it is now.
        """
        name = self._name_of(file, is_code=True)
        if name is None:
            return None
        self._hashed.add(name)
        current = _read(file)
        first = self._copies.read(_SPARE, name) if uses_spare and self._has_trained else None
        if first is None:
            first = current
        own = self._copies.read(_SOURCE, name) if first is None else self._copies.keep(_SOURCE, name, first)
        if own is None or own == current or self._is_output(name):
            return None
        # Tracebacks, TorchScript and Triton read the source from there. An entry without a time stays valid.
        lines = decode_source(own).splitlines(keepends=True)
        linecache.cache[str(file)] = (len(own), None, lines, str(file))
        return own

    def end_step(self) -> None:
        """Stop comparing configuration files, because one that the loop reads may be meant to change."""
        if self.records_configuration:
            self.records_configuration = False
            self._has_trained = True
            self._copies.keep(_TRAINED, "")

    def find_edit(self) -> Remark | None:
        """Check the next file that the script has opened itself, and return a warning if it has changed."""
        if not self._opened or time.monotonic() < self._checked_at + _CHECK_SECONDS:
            return None
        self._checked_at = time.monotonic()
        path, name, digest = self._opened.popleft()
        content = _read(path)
        if content is None or hashlib.sha256(content).digest() == digest:
            self._opened.append((path, name, digest))
            return None
        if self._is_output(name):
            return None
        return Remark(
            reasons.PROGRAM_EDITED,
            f"{name}, which the script has read, has changed while the job trains, so the job fails if its "
            "ranks restart, and no longer restarts them to replace a straggler",
            "undo the change, or suspend and resume the job if it should train with the new version",
        )

    def _handlers(self) -> dict[str, Callable[..., None]]:
        return super()._handlers() | {"import": self._on_import, "compile": self._on_compile}

    def _on_compile(self, source: object, _filename: object) -> None:
        """Count a source file as code once the script passes its text to `exec`."""
        if not self._read_sources or not isinstance(source, bytes):
            return
        lines = source.splitlines()
        for path in [path for path, read in self._read_sources.copy().items() if read == lines]:
            with suppress(OSError, ValueError):
                self._record(path, is_code=True)

    def _on_import(self, *_: object) -> None:
        """Cover the directories that the script has added to `sys.path`."""
        for place in sys.path:
            if not isinstance(place, str):
                continue
            # `importlib.invalidate_caches` drops the finders of relative paths.
            if place not in self._known_places or place not in sys.path_importer_cache:
                self._known_places.add(place)
                with suppress(OSError, ValueError):
                    if is_user_file(Path(place).absolute()) and is_dir(Path(place)):
                        import_own_versions(place or str(Path.cwd()), self.own_source)

    def _on_rename(self, source: Any, target: Any, *rest: Any) -> None:
        super()._on_rename(source, target, *rest)
        with suppress(OSError, ValueError, TypeError):
            if is_dir(Path(source)) and (name := self._name_of(Path(target).absolute(), is_code=False)):
                self._copies.keep(_OUTPUT, name)  # such as a checkpoint that is now complete

    def _note_output(self, name: str, *, is_code: bool) -> None:  # noqa: ARG002
        self._copies.keep(_OUTPUT, name)

    def _is_output(self, name: str) -> bool:
        return any(self._copies.has(_OUTPUT, str(path)) for path in (Path(name), *Path(name).parents))

    def _record(self, path: Path, *, is_code: bool) -> None:
        if is_code and path.name == "__init__.py" and self._name_of(path, is_code=True):
            import_own_versions(str(path.parent), self.own_source)  # an installed package of the user
        is_data = os.getpid() != self._pid  # as a loader process opens it
        if not is_code and (is_data or _is_archiving()):
            return
        if is_code or path.suffix != ".py":
            super()._record(path, is_code=is_code)
        else:
            self._note_read_source(path)

    def _note_read_source(self, path: Path) -> None:
        name = self._name_of(path, is_code=True)
        if name is None or name in self._hashed or path in self._read_sources:
            return
        self._read_sources[path] = None  # reading it calls this method again
        self._read_sources[path] = path.read_bytes().splitlines()

    def _note_digest(self, path: Path, name: str, digest: bytes, *, is_code: bool) -> None:
        """Refuse a changed file that the script has opened or run by its path, instead of importing it."""
        super()._note_digest(path, name, digest, is_code=is_code)
        if is_code:
            has_changed = self.own_source(path, uses_spare=False) is not None
        elif self._has_trained and not self._copies.has(_DIGEST, name):
            return  # the script reads it only to resume, so it belongs to a checkpoint
        else:
            has_changed = self._copies.keep(_DIGEST, name, digest) != digest and not self._is_output(name)
        self._opened.append((path, name, digest))
        if has_changed:
            self._refuse(
                f"{OTHER_PROGRAM}: {name} has changed since the job started, and only the script and the "
                "modules that it imports can be restored; undo the change if it was not meant for this job, "
                "and continue the job with --resume"
            )

    def _name_of(self, path: Path, *, is_code: bool) -> str | None:
        # A pod's working directory has links to the program's files, and a script may link its checkpoint.
        return super()._name_of(path if is_code else resolve_links(path), is_code=is_code)

    def _keep_spares(self) -> None:
        directories = map(Path, dict.fromkeys(self._program.import_directories()))
        files = (file for directory in directories for file in _modules_in(directory))
        for file in islice(files, MAX_PROGRAM_FILES):
            name = self._name_of(file, is_code=True)
            if name is not None and (content := _read(file)) is not None:
                self._copies.keep(_SPARE, name, content)


@cache  # Python may read a .pth file twice
def start_in_child() -> None:
    """Run the job's version in a process that multiprocessing starts for a rank, as for a DataLoader."""
    program = msgspec.json.decode(os.environ[_VARIABLE], type=ProgramLocation)
    forget_shadowed_modules(program.import_directories())
    version = OwnVersion(program, _raise_error)
    version.records_configuration = False
    version.start()
    if program.script and (source := version.own_source(Path(program.script))) is not None:
        run_own_script(Path(program.script), source)


def _raise_error(message: str) -> NoReturn:
    raise ProgramError(message)


def _is_archiving() -> bool:
    """Whether the file that is being opened is only copied, as when a script saves its project's code."""
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))
    packages = (module.partition(".")[0] for module in modules)
    callers = (name for name in packages if name not in ("backupsync", "backupsync_worker", "pathlib"))
    return next(callers, "") in _ARCHIVERS


def _read(file: Path) -> bytes | None:
    try:
        return file.read_bytes()
    except OSError:
        return None


def _modules_in(directory: Path) -> Iterator[Path]:
    """Yield the source files in `directory` and in its packages. Other directories may be large datasets."""
    with suppress(OSError):
        for entry in sorted(directory.iterdir()):
            with suppress(OSError):
                if entry.suffix == ".py":
                    yield entry
                elif entry.name.isidentifier() and is_file(entry / "__init__.py"):
                    yield from _modules_in(entry)
