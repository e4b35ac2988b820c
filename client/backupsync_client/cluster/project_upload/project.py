"""The files that `submit` uploads for a job."""

from pathlib import Path
from typing import Final, NamedTuple

MAX_PROJECT_BYTES: Final = 256 * 1024 * 1024
"""The largest total size of the files that `submit` uploads for a job, before compression."""


class ProjectFile(NamedTuple):
    """A file to upload. A symbolic link is uploaded as a copy of its target."""

    source: Path
    path: str
    """The file's relative path in the job's working directory, with forward slashes."""
    size: int
    executable: bool


class Project(NamedTuple):
    """The files and empty directories that `submit` uploads as a job's working directory."""

    files: tuple[ProjectFile, ...]
    empty_directories: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    """Messages for the user about which files were left out of the upload, and why."""
    omissions: tuple[str, ...] = ()
    """Those of the notes that name files which the filter has left out, such as git-ignored ones."""

    @property
    def size(self) -> int:
        """The total size of the files, in bytes."""
        return sum(file.size for file in self.files)
