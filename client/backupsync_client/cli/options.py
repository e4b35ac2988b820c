"""Options that several commands share."""

import inspect
from collections.abc import Callable, Sequence
from enum import StrEnum
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import Annotated, Any, Final, TypeVar, get_origin

import typer

from backupsync.spec.overrides import Override, Overrides
from backupsync_client.console import print_text

PANEL: Final = "Backend options"
backend_option: Final = partial(typer.Option, rich_help_panel=PANEL)
_Result = TypeVar("_Result")


class Output(StrEnum):
    """The format in which a command prints its result, chosen with `--output`."""

    TEXT = "text"
    JSON = "json"


JobName = Annotated[str, typer.Argument(metavar="JOB", help="Name of the job (metadata.name).")]
Manifest = Annotated[Path, typer.Argument(metavar="JOB.yaml", help="Path to the BackupSyncJob manifest.")]
SetOption = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="FIELD=VALUE",
        help="Override a field under spec, such as training.batchSize=64; can be repeated. The value null "
        "removes the field.",
    ),
]
NameOption = Annotated[
    str | None,
    typer.Option(
        "--name",
        metavar="NAME",
        help="Override the job's name. The name is also appended to spec.checkpoint.path, so that jobs "
        "with different names do not share checkpoints.",
    ),
]
OutputOption = Annotated[Output, typer.Option("-o", "--output", metavar="text|json", help="Output format.")]
PlotOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="Also save a plot of the results to this PNG, SVG or PDF file."),
]
Overwrite = Annotated[
    bool,
    typer.Option("--overwrite", help="Also replace existing files that are not from this job's run."),
]
ReaderImage = Annotated[
    str | None,
    typer.Option(
        "--image",
        metavar="IMAGE",
        help="Image for the temporary pod that reads the checkpoint volume; it must have python3. "
        "(default: the image of the job's parameter server)",
    ),
]
StateDir = Annotated[
    Path | None,
    backend_option(
        "--state-dir",
        metavar="DIRECTORY",
        help="Directory that stores the state of local jobs. (default: $BACKUPSYNC_HOME, then "
        "$XDG_STATE_HOME/backupsync, then ~/.local/state/backupsync)",
    ),
]


def parse_overrides(
    settings: list[str] | None, name: str | None, implied: Sequence[Override] = ()
) -> Overrides:
    """Parse `--set` and `--name`, after the `implied` overrides, and warn if one replaces another."""
    overrides = (*implied, *Overrides.parse(settings, name).settings)
    for earlier, later in combinations(overrides, 2):
        if earlier.path[: len(later.path)] == later.path and earlier.value not in (None, later.value):
            dropped = earlier.option or f"--set {earlier.argument}"
            print_text(f"warning: {dropped} is replaced by --set {later.argument}", err=True)
    return Overrides(overrides, name)


def options_of(build: Callable[..., object]) -> dict[str, inspect.Parameter]:
    """Return the parameters of a function or class that are annotated as options or arguments."""
    parameters = inspect.signature(build).parameters
    return {
        name: parameter
        for name, parameter in parameters.items()
        if get_origin(parameter.annotation) is Annotated
    }


def option_group(
    name: str, build: Callable[..., object]
) -> Callable[[Callable[..., _Result]], Callable[..., _Result]]:
    """Replace a command's parameter `name` by the options of `build`, whose result it then receives."""
    options = options_of(build)

    def decorate(command: Callable[..., _Result]) -> Callable[..., _Result]:
        def call(**given: Any) -> _Result:
            given[name] = build(**{option: given.pop(option) for option in options})
            return command(**given)

        parameters: list[inspect.Parameter] = []
        for parameter in inspect.signature(command).parameters.values():
            parameters += options.values() if parameter.name == name else [parameter]
        parameters = [parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY) for parameter in parameters]
        call.__doc__ = command.__doc__
        call.__name__ = command.__name__
        call.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        call.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
        return call

    return decorate
