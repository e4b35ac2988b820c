"""How a command answers: text for people, JSON for programs."""

import json
from datetime import UTC, datetime
from typing import Any

import msgspec
import typer
from rich.console import Console

from backupsync_client.cli.jobs import CommandResult
from backupsync_client.cli.options import Output
from backupsync_client.local.events import Event


def print_json(value: Any) -> None:
    """Print plain data as indented JSON."""
    typer.echo(json.dumps(value, indent=2))


def print_structures(value: Any) -> None:
    """Print typed structures as indented JSON: camelCase, times by RFC 3339."""
    typer.echo(msgspec.json.format(msgspec.json.encode(value), indent=2).decode())


def print_line(value: Any) -> None:
    """Print a typed structure as one line of JSON."""
    typer.echo(msgspec.json.encode(value).decode())


def give(answer: CommandResult, output: Output) -> None:
    """Print what a command has to say, and exit with its code."""
    if output is Output.JSON:
        print_structures(answer.data)
    elif isinstance(answer.text, list):
        for line in answer.text:
            typer.echo(line)
    else:
        Console(highlight=False).print(answer.text)
    if answer.note and output is Output.TEXT:
        typer.echo(answer.note, err=True)
    if answer.code:
        raise typer.Exit(answer.code)


def local_event(event: Event) -> dict[str, Any]:
    """Return an event of a local job under the names that events of a cluster have."""
    moment = datetime.fromtimestamp(event.at, UTC).isoformat().replace("+00:00", "Z")
    return {
        "time": moment,
        "kind": event.kind,
        "reason": event.reason,
        "message": event.message,
        "detail": event.detail,
    }
