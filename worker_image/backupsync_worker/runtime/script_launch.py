"""Finds and runs the user's script or module, as `python SCRIPT` or `python -m MODULE` would."""

import os
import runpy
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from itertools import takewhile
from pathlib import Path

from backupsync.errors import ProgramError
from backupsync.launch_config import WorkerLaunch, to_environment
from backupsync.runtime.import_path import module_name_conflict, prepend_import_path, resolve_links
from backupsync.spec import ProgramSpec


def prepare_script(launch: WorkerLaunch, program: ProgramSpec) -> Path:
    """Set up the environment and `sys.path` for the user's script or module, and return its file.

    `launch`, the worker's configuration, names the program's directory and is exported to the environment.
    Raises ProgramError if the script or the top-level module is missing, or if the module's name conflicts
    with another.
    """
    directory = resolve_links(launch.program_directory)
    os.environ.update(to_environment(launch))
    if program.module is not None:
        prepend_import_path(directory)
        return _module_file(program.module, directory)
    assert program.script is not None
    path = directory / program.script
    if not path.is_file():
        raise ProgramError(f"spec.program.script = {program.script!r}: there is no file {path}")
    prepend_import_path(resolve_links(path).parent)
    return path


def run_as_main(path: Path, module: str | None = None) -> None:
    """Run the user's script as `__main__`: like `python -m module` if that is given, else the file `path`."""
    try:
        if module is None:
            runpy.run_path(str(path), run_name="__main__")
        else:
            runpy.run_module(module, run_name="__main__", alter_sys=True)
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
    return (folder / "__init__.py").is_file()


def _module_file(module: str, directory: Path) -> Path:
    """Return the file that `python -m module` would run, without importing anything.

    For a missing submodule, it returns the top-level module's file, or else `directory`. A package's
    `__init__` must run only later, with the job's seed and patches. Raises ProgramError if the top-level
    module is missing or its name conflicts with another.
    """
    if conflict := module_name_conflict(module, directory):
        raise ProgramError(f"spec.program.module = {module!r}: {conflict}")
    top, *rest = module.split(".")
    module_spec = find_spec(top)
    if module_spec is None:
        raise ProgramError(
            f"spec.program.module = {module!r}: there is no module {top} in {directory}; correct the name, "
            "or install its package"
        )
    places = [Path(folder, *rest) for folder in module_spec.submodule_search_locations or ()]
    files = [file for place in places for file in (place / "__main__.py", Path(f"{place}.py"))]
    return next(
        filter(Path.is_file, files), Path(module_spec.origin or directory)
    )  # runpy reports a missing one
