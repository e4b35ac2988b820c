"""Finds and runs the user's script, as `python SCRIPT` would."""

import os
import runpy
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path

from backupsync.errors import ProgramError
from backupsync.protocol.launch_config import WorkerLaunch, to_environment
from backupsync.runtime.file_status import is_file
from backupsync.runtime.import_path import prepend_import_path, resolve_links
from backupsync.spec import ProgramSpec


def prepare_script(launch: WorkerLaunch, program: ProgramSpec) -> Path:
    """Export `launch`, set `sys.path`, and return the script's file, or raise ProgramError."""
    directory = resolve_links(launch.program_directory)
    os.environ.update(to_environment(launch))
    assert program.script is not None
    path = directory / program.script
    if not is_file(path):
        raise ProgramError(f"spec.program.script = {program.script!r}: there is no file {path}")
    prepend_import_path(resolve_links(path).parent)
    return path


def run_as_main(path: Path) -> None:
    """Run the user's script as `__main__`."""
    try:
        runpy.run_path(str(path), run_name="__main__")
    except SystemExit as error:
        if error.code not in (None, 0):
            raise  # a zero exit is the same as reaching the last line


@contextmanager
def advising_module(path: Path) -> Iterator[None]:
    """If a relative import fails in the block, add a note that the script `path` must be run with `-m`."""
    try:
        yield
    except ImportError as error:
        if "no known parent package" in str(error):
            packages = [path.parent, *takewhile(_is_package, path.parent.parents)]
            module = ".".join([*(folder.name for folder in reversed(packages)), path.stem])
            module = module if _is_package(path.parent) else f"PACKAGE.{path.stem}"
            error.add_note(
                f"{path.name} uses a relative import, so it must run as a module; in the directory above its "
                f"package, pass `-m {module}` instead of its path (in a manifest, spec.program.module)"
            )
        raise


def _is_package(folder: Path) -> bool:
    return is_file(folder / "__init__.py")
