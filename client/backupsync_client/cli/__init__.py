"""The command line."""

import os
import sys

from backupsync.imports import standard_library_first
from backupsync.streams import answer_readers, open_what_is_closed


def main() -> None:
    """Entry point of `backupsync`."""
    standard_library_first()
    open_what_is_closed()
    try:
        os.getcwd()  # noqa: PTH109
    except FileNotFoundError:
        sys.stderr.write("backupsync: the working directory does not exist any more: change to another\n")
        sys.exit(2)
    trains = sys.argv[1:2] == ["run"]
    answer_readers(outlast_them=trains)  # a training is worth more than its progress on a terminal
    if trains:
        _begin_to_import_torch()
    try:
        # Here, so that the package can be imported without its commands, and Ctrl-C meets no traceback.
        from backupsync_client.cli.app import app  # noqa: PLC0415

        app()
    except KeyboardInterrupt:
        sys.exit(130)
    except ModuleNotFoundError as error:
        if error.name is None or error.name.partition(".")[0] in ("backupsync", "backupsync_client"):
            raise
        print(  # noqa: T201
            f"backupsync: the command line needs the module {error.name}, which is not installed: "
            "install backupsync with its extra: pip install '.[local]' in a clone of it",
            file=sys.stderr,
        )
        sys.exit(78)  # Exit.CONFIGURATION


def _begin_to_import_torch() -> None:
    """On another processor, while this one gets as far as the manifest."""
    from backupsync_client.local.forking import begin_to_import_torch  # noqa: PLC0415 -- late

    begin_to_import_torch()
