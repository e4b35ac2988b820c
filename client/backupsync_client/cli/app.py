"""The Typer application and its commands."""

from collections.abc import Callable
from typing import Annotated

import typer

from backupsync import __version__
from backupsync_client.cli.commands import (
    checkpoints,
    compare,
    export,
    files,
    init,
    manage,
    nodes,
    plan,
    run,
    simulate,
    status,
    submit,
)
from backupsync_client.cli.help import HelpCommand
from backupsync_client.cli.job_source import ScriptCommand
from backupsync_client.cli.output import CommandGroup

app = typer.Typer(
    name="backupsync",
    cls=CommandGroup,
    help="Train PyTorch models with synchronous SGD and backup workers. A job runs N workers plus b backup "
    "workers. In each iteration, its aggregator (a parameter server) averages the first N gradients that "
    "arrive and drops the rest. To begin, run `backupsync init --template program`.",
    no_args_is_help=True,
    rich_markup_mode=None,  # the boxes show Python types, and leave little room for the descriptions
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)


def _show_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"backupsync {__version__}")
        raise typer.Exit


@app.callback()
def _options(
    version: Annotated[
        bool,
        typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version and exit."),
    ] = False,
) -> None:
    pass


def _register(section: str, *commands: Callable[..., None]) -> None:
    for command in commands:
        name = command.__name__.removesuffix("_jobs").replace("_", "-")
        kind = ScriptCommand if command in (run.run, submit.submit) else HelpCommand
        app.command(name, cls=kind, rich_help_panel=section)(command)


_register("Run jobs", init.init, run.run, submit.submit, run.validate, submit.wait)
_register("Inspect jobs", status.list_jobs, status.status, status.events, status.explain)
_register("Monitor jobs", status.logs, export.metrics, export.export, nodes.nodes)
_register("Manage jobs", manage.scale, manage.suspend, manage.resume, manage.delete)
_register("Get results", checkpoints.get_model, files.files, files.get_files, checkpoints.checkpoints)
_register("Get results", compare.compare_jobs, compare.plot)
_register("Tune settings", plan.plan, simulate.simulate)
