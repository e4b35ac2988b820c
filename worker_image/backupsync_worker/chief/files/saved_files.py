"""Remembers where the job's chiefs have saved, because a restarted script may choose another directory."""

import json
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

from backupsync_worker.chief.process import job_uid

DIRECTORY: Final = ".backupsync-checkpoints"
_CHECKPOINT: Final = re.compile(r"\.(pth?|safetensors|bin|tar|pkl|npz)$|ckpt|checkpoint")

Kind = Literal["prepared", "saved", "time"]
"""The kind of an entry in the log of the files written by the chief, the copy of the script that saves.
`prepared` is a path written before the first step, `saved` one written later, and `time` the start time that
Hydra puts into directory names."""


class SavedFiles:
    """A log file of the paths that the script has written in the chief, across the chief's restarts.

    The chief is the copy of the script that runs the optimizer and saves. The log tells workers which files
    are the chief's, and a restarted chief where its checkpoints are. It is removed when the job succeeds.
    """

    def __init__(self) -> None:
        self.root = Path()
        """The working directory in which the script started. The log of the files that the script has saved
        is kept under it."""
        self._added: set[tuple[Kind, str]] = set()
        self._written: set[Path] = set()
        """A cache of the paths that the chief (the copy of the script that saves) has written, and of their
        parent directories, as read from the first `_size` bytes of the log file."""
        self._size = 0

    @property
    def _path(self) -> Path:
        return self.root / DIRECTORY / f"{job_uid()}.jsonl"

    def add(self, kind: Kind, value: str) -> None:
        """Append an entry to the log of the files that the script has written, unless that is read-only.

        `value` is a path, or the script's start time for the kind `time`. An entry that this process has
        already added is ignored, and so is a path in the log's own directory.
        """
        if (kind, value) not in self._added and DIRECTORY not in value:
            self._added.add((kind, value))
            with suppress(OSError):
                self._path.parent.mkdir(exist_ok=True)
                with self._path.open("a", encoding="utf-8") as file:
                    file.write(f"\n{json.dumps([kind, value])}")

    def read(self, *kinds: Kind) -> list[str]:
        """Return the entries of these `kinds` in the log of the script's written files, the oldest first."""
        with suppress(OSError):
            return _values(self._path.read_bytes(), kinds)
        return []

    def __contains__(self, path: Path) -> bool:
        """Return whether the log says that the chief has written `path` or, for a directory, anything in it.

        The chief is the copy of the script that runs the optimizer and saves.
        """
        with suppress(OSError), self._path.open("rb") as file:
            start = file.seek(self._size)
            new_lines = file.read()
            for written in map(Path, _values(new_lines, ("prepared", "saved"))):
                self._written.update((written, *written.parents))
            self._size = start + max(0, new_lines.rfind(b"\n"))  # the last line may be incomplete
        return path in self._written

    def checkpoints(self) -> list[Path]:
        """Return the existing files that were saved during training and are named like checkpoints."""
        paths = map(Path, self.read("saved"))
        return [path for path in paths if _CHECKPOINT.search(path.name) and path.is_file()]

    def where_saved(self) -> str:
        """Say which file the script last saved before its restart; empty if it saved none.

        The text goes into the error that is raised if the restarted script does not resume from a checkpoint.
        """
        if checkpoints := self.checkpoints():
            newest = max(checkpoints, key=os.path.getmtime)
            return (
                f"the earlier chief saved {newest}; if that path changes with each start, build it from "
                "backupsync.job_uid() instead of the time; "
            )
        saved = self.read("saved")
        deleted = [path for path in saved if _CHECKPOINT.search(Path(path).name) and not Path(path).exists()]
        if deleted:
            return f"the earlier chief saved {deleted[-1]}, which has been deleted; "
        return f"the earlier chief's last new file was {saved[-1]}; " if saved else ""

    def remove(self) -> None:
        """Delete the log of the paths that the script has written, but not the files that it lists."""
        with suppress(OSError):
            self._path.unlink()
            self._path.parent.rmdir()


SAVED_FILES: Final = SavedFiles()


class CheckpointList:
    """The paths of the complete checkpoints of Transformers or Lightning in this job, oldest first."""

    def __init__(self) -> None:
        name = Path(DIRECTORY, f"{job_uid()}.json")
        self._file = (SAVED_FILES.root / name).absolute()
        # Earlier versions kept the list in the directory that the script had changed to.
        existing = next(filter(Path.exists, (self._file, name)), None)
        self.paths: list[str] = [] if existing is None else json.loads(existing.read_bytes())

    def add(self, path: str) -> None:
        """Record `path` as the job's newest complete checkpoint."""
        self._write([*self._without(path), _absolute(path)])

    def forget(self, path: str) -> None:
        """Remove a deleted checkpoint from the list of this job's complete checkpoints."""
        self._write(self._without(path))

    def is_outdated(self, path: str) -> bool:
        """Return whether `path` is one of this job's complete checkpoints, but not the newest."""
        return _absolute(path) in self.paths[:-1]

    def _without(self, path: str) -> list[str]:
        return [listed for listed in self.paths if listed != _absolute(path)]

    def _write(self, paths: list[str]) -> None:
        self.paths = paths
        if not os.access(SAVED_FILES.root, os.W_OK):
            self._file = Path(DIRECTORY, self._file.name).absolute()
        self._file.parent.mkdir(exist_ok=True)
        partial = self._file.with_suffix(".partial")
        with partial.open("w", encoding="utf-8") as file:
            json.dump(paths, file)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(self._file)


def _values(lines: bytes, kinds: tuple[Kind, ...]) -> list[str]:
    values = []
    for line in lines.splitlines():
        with suppress(ValueError):  # a killed chief may leave half a line
            kind, value = json.loads(line)
            if kind in kinds:
                values.append(value)
    return values


def _absolute(path: str) -> str:
    return path if "://" in path else str(Path(path).absolute())
