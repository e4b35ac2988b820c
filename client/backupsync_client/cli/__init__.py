"""The `backupsync` command line."""

import atexit
import gc
import os
import sys
from typing import Final

from backupsync.runtime.import_path import standard_library_first
from backupsync.runtime.operating_system import supports_local_jobs
from backupsync.runtime.stdio import handle_broken_pipes, reopen_closed_streams
from backupsync_client.cli.program_exception import ProgramRaised, raise_uncaught

_READING_COMMANDS: Final = frozenset(
    {
        "-h",
        "--help",
        "--version",
        "list",
        "status",
        "events",
        "explain",
        "logs",
        "nodes",
        "checkpoints",
        "files",
    }
)
"""The first arguments with which the process only reads, and runs none of the user's code."""
_OBJECTS_PER_COLLECTION: Final = 500_000
"""More objects than the imports of such a command create, so that it usually ends without a collection."""


def main() -> None:
    """Entry point of `backupsync`."""
    try:
        _run_command()
    except ProgramRaised as raised:
        error = raised.error
    else:
        return
    raise_uncaught(error)  # outside the handler, which would become the error's context


def _run_command() -> None:
    standard_library_first()
    reopen_closed_streams()
    try:
        os.getcwd()  # noqa: PTH109
    except FileNotFoundError:
        sys.stderr.write("backupsync: the working directory no longer exists; change to another directory\n")
        sys.exit(2)
    trains = sys.argv[1:2] == ["run"] and supports_local_jobs()
    handle_broken_pipes(keep_running=trains)  # training must survive a closed output pipe
    # torch reads some variables when it is imported, so --env must be applied first. --debug forks nothing.
    if trains and not any(word.partition("=")[0] in ("--env", "--debug") for word in sys.argv):
        _begin_to_import_torch()
    if _READING_COMMANDS.issuperset(sys.argv[1:2]):
        _shorten_startup()
    try:
        # Imported late, so that the package loads without typer and an early Ctrl-C shows no traceback.
        from backupsync_client.cli.app import app  # noqa: PLC0415

        app(windows_expand_args=False)  # patterns and variables in arguments are meant for the job
    except KeyboardInterrupt:
        sys.exit(130)
    except ModuleNotFoundError as error:
        if error.name is None or error.name.partition(".")[0] in ("backupsync", "backupsync_client"):
            raise
        print(  # noqa: T201
            f"backupsync: the command line needs the module {error.name}, which is not installed: run pip "
            "install '.[local]' in a checkout of BackupSync",
            file=sys.stderr,
        )
        sys.exit(78)  # Exit.CONFIGURATION


def _shorten_startup() -> None:
    """Skip the work that takes most of a short command's time: unused imports and garbage collection."""
    if sys.version_info >= (3, 15):
        # Other libraries may rely on the side effects of their imports.
        sys.set_lazy_imports_filter(lambda importer, *_: str(importer).startswith("backupsync"))
        sys.set_lazy_imports("all")
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")  # it reads the metadata of every installed package
    gc.set_threshold(_OBJECTS_PER_COLLECTION)
    atexit.register(gc.freeze)


def _begin_to_import_torch() -> None:
    """Start the forkserver, which imports torch while this process reads the manifest."""
    from backupsync_client.local.forkserver import start_forkserver  # noqa: PLC0415 -- late

    start_forkserver()
