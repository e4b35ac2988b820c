"""Options that several commands share."""

from enum import StrEnum
from pathlib import Path
from typing import Annotated, Final

import typer

PANEL: Final = "Where the job runs"
"""Heading of the options that name the place a command works in."""


class Output(StrEnum):
    """How a command answers."""

    TEXT = "text"
    JSON = "json"


JobName = Annotated[str, typer.Argument(metavar="JOB", help="Name of the job (metadata.name).")]
Manifest = Annotated[Path, typer.Argument(metavar="JOB.yaml", help="The BackupSyncJob manifest.")]
SetOption = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="FIELD=VALUE",
        help="Another value for a field of the manifest's spec, as in --set training.optimizer.lr=0.01; may "
        "be repeated. null takes a field away.",
    ),
]
NameOption = Annotated[
    str | None,
    typer.Option(
        "--name",
        metavar="NAME",
        help="Another name for the job. A checkpoint.path of the manifest gets it as an ending, so that runs "
        "of one manifest stay apart.",
    ),
]
OutputOption = Annotated[Output, typer.Option("-o", "--output", help="text or json.")]
ReaderImage = Annotated[
    str | None,
    typer.Option(
        "--image",
        metavar="IMAGE",
        help="Image of the pod that reads the volume: any with python3. (default: the aggregator's)",
    ),
]
StateDir = Annotated[
    Path | None,
    typer.Option(
        "--state-dir",
        metavar="DIRECTORY",
        rich_help_panel=PANEL,
        help="Directory of local state. (default: $BACKUPSYNC_HOME, else $XDG_STATE_HOME/backupsync, "
        "else ~/.local/state/backupsync)",
        show_default=False,
    ),
]
