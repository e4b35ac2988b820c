"""Tests for files that do not mistake "cannot be read" for "does not exist".

Since Python 3.14, `Path.exists` and its siblings return False on any error, and `Path.glob` skips a directory
that it cannot list. A job would then start over, or overwrite its results, when a volume fails for a moment.
"""

import errno
import stat
from pathlib import Path
from typing import Final

_MISSING_ERRNOS: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def exists(path: Path) -> bool:
    """Whether a path leads to a file of any type. Raises OSError if that cannot be found out."""
    return _mode(path) is not None


def is_file(path: Path) -> bool:
    """Whether a path leads to a regular file. Raises OSError if that cannot be found out."""
    return stat.S_ISREG(_mode(path) or 0)


def is_dir(path: Path) -> bool:
    """Whether a path leads to a directory. Raises OSError if that cannot be found out."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_symlink(path: Path) -> bool:
    """Whether a path is a symbolic link. Raises OSError if that cannot be found out."""
    return stat.S_ISLNK(_mode(path, follow_symlinks=False) or 0)


def names_in(directory: Path) -> list[str]:
    """Return the names in a directory; none if it does not exist. Raises OSError if it cannot be listed."""
    try:
        return [entry.name for entry in directory.iterdir()]
    except OSError as error:
        if error.errno in _MISSING_ERRNOS:
            return []
        raise


def _mode(path: Path, *, follow_symlinks: bool = True) -> int | None:
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
    except ValueError:  # no file has such a name, for example with a NUL
        return None
    except OSError as error:
        if error.errno in _MISSING_ERRNOS:
            return None
        raise
