"""`backupsync init`: writes a working example and its manifest from the templates in the package."""

import json
import os
import shlex
import string
import sys
from contextlib import ExitStack
from enum import StrEnum
from importlib.resources import files
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Final

import typer

from backupsync.errors import BackupSyncError
from backupsync.spec import ManifestError, parse_manifest
from backupsync_client.cli.job_source import job_name_of
from backupsync_client.console import print_text

_SCRIPT: Final = "train.py"
_MANIFEST: Final = "job.yaml"


class Template(StrEnum):
    """The examples of training code that `backupsync init` can write."""

    LOOP = "loop"
    DDP = "ddp"
    TRAINER = "trainer"
    LIGHTNING = "lightning"
    PROGRAM = "program"


_DESCRIPTIONS: Final = {
    Template.PROGRAM: "a model, a dataset and a loss; BackupSync runs the loop",
    Template.DDP: "a torchrun script that does not import BackupSync",
    Template.LOOP: "your own loop, with the optimizer in the manifest",
    Template.TRAINER: "a script with Hugging Face's Trainer, in DDP mode",
    Template.LIGHTNING: "a Lightning script, in DDP mode",
}
_MANIFESTS: Final = {
    Template.PROGRAM: "program.yaml",
    Template.DDP: "ddp.yaml",
    Template.LOOP: "script.yaml",
    Template.TRAINER: "framework.yaml",
    Template.LIGHTNING: "framework.yaml",
}
_REQUIREMENTS: Final = {
    Template.TRAINER: {"transformers": ">=4.57.1,<6", "accelerate": ">=1.3,<2"},
    Template.LIGHTNING: {
        "lightning": ">=2.4,<3",
        "pytorch-lightning": ">=2.4,<3",
        "torchmetrics": ">=0.10,<2",
    },
}
"""What each template needs besides torch. Its first package is also the name of its pip extra."""


def init(
    directory: Annotated[
        Path | None,
        typer.Argument(
            metavar="DIRECTORY",
            help="Directory for the files, which is created if necessary. (default: the current directory)",
        ),
    ] = None,
    template: Annotated[
        Template | None,
        typer.Option(
            "--template",
            "-t",
            metavar="TEMPLATE",
            help="program: a model, a dataset and a loss, with the optimizer in the manifest. loop: a plain "
            "PyTorch loop that calls join(), also with the optimizer in the manifest. ddp, trainer and "
            "lightning: a torchrun script, a script with Hugging Face's Trainer, and a Lightning script. "
            "These three run in DDP mode, and do not import BackupSync. (default: ask on a terminal, and "
            "loop elsewhere)",
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option("--name", metavar="NAME", help="Name of the job. (default: the directory's name)"),
    ] = None,
) -> None:
    """Write a working example to start from: train.py and job.yaml.

    For a new model, use the template `program`. To try DDP mode, use `ddp`. On a terminal, the command asks
    which one you want, unless you pass `--template`.

    The example trains on a CPU and downloads nothing. Start it with `backupsync run job.yaml`, and then
    replace its model and data with your own. Existing files are never overwritten.
    """
    directory = directory or Path()
    if name is None:
        name = job_name_of(Path(f"{directory.resolve().name}.py"))
    _refuse_to_overwrite(directory)
    if template is None:
        is_terminal = all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stdout))
        template = _ask_for_template() if is_terminal else Template.LOOP
    _write(directory, _render(template, name))
    print_text(f"Wrote {directory / _SCRIPT} and {directory / _MANIFEST} for the job {name}.")
    print_text(_next_steps(directory, template))


def _refuse_to_overwrite(directory: Path) -> None:
    if taken := [str(directory / name) for name in (_SCRIPT, _MANIFEST) if os.path.lexists(directory / name)]:
        raise BackupSyncError(
            f"{' and '.join(taken)} would be overwritten; name another directory, as in "
            "`backupsync init my-job`"
        )


def _ask_for_template() -> Template:
    answers = {"": Template.PROGRAM}
    print_text("Which example do you want to start from?\n")
    for number, (template, description) in enumerate(_DESCRIPTIONS.items(), start=1):
        print_text(f"  {number}  {template:<9}  {description}")
        answers[str(number)] = template
        answers[template.value] = template
    while True:
        try:
            answer = input(f"\nTemplate [{Template.PROGRAM}]: ").strip()
        except EOFError:
            typer.echo()
            raise BackupSyncError(
                "no template was chosen, so nothing was written; answer the question, or pass --template"
            ) from None
        except KeyboardInterrupt:
            typer.echo()  # so that the shell's prompt begins on a new line
            raise
        if answer.lower() in answers:
            return answers[answer.lower()]
        print_text(f"{answer!r} is not a template; enter a name from the list, or its number.")


def _render(template: Template, name: str) -> dict[str, str]:
    """Return a template's train.py and job.yaml by name. Raises BackupSyncError for an invalid `name`."""
    folder = files("backupsync_client") / "templates"
    source = folder / _MANIFESTS[template]
    packages = [package + versions for package, versions in _REQUIREMENTS.get(template, {}).items()]
    # The name is quoted, because YAML reads 2024 or no as a number or a boolean.
    values = {"name": json.dumps(name), "requirements": json.dumps(packages)}
    manifest = string.Template(source.read_text(encoding="utf-8")).substitute(values)
    try:
        parse_manifest(manifest)
    except ManifestError as error:
        raise ManifestError("--name", error.problems) from error
    return {_SCRIPT: (folder / f"train_{template}.py").read_text(encoding="utf-8"), _MANIFEST: manifest}


def _write(directory: Path, texts: dict[str, str]) -> None:
    """Create a file in `directory` for each name in `texts`: all, or none. Raises BackupSyncError."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with ExitStack() as undo:
            for name, text in texts.items():
                with (directory / name).open("x", encoding="utf-8") as file:
                    undo.callback((directory / name).unlink)
                    file.write(text)
            undo.pop_all()
    except OSError as error:
        raise BackupSyncError(
            f"cannot write to {directory}: {error.strerror}; name another directory"
        ) from error


def _next_steps(directory: Path, template: Template) -> str:
    packages = [name.replace("-", "_") for name in _REQUIREMENTS.get(template, ())]
    place = shlex.quote(f"./{directory}" if str(directory).startswith("-") else str(directory))
    run_options = " --standalone" if template is Template.DDP else ""
    sections = {
        "Train it on this machine": [
            *([] if directory.resolve() == Path.cwd() else [f"cd {place}"]),
            *_install_command(["local", *packages[:1]], "torch", "zmq", "cloudpickle", *packages),
            f"backupsync run {_MANIFEST}{run_options}",
        ],
        "Or train it on a Kubernetes cluster that has the BackupSync operator": [
            *_install_command(["cluster"], "kubernetes"),
            f"backupsync submit {_MANIFEST} --follow",
        ],
    }
    return "\n".join("\n  ".join([f"\n{title}:", *commands]) for title, commands in sections.items())


def _install_command(extras: list[str], *modules: str) -> list[str]:
    return [] if all(map(find_spec, modules)) else [f"pip install '/path/to/backupsync[{','.join(extras)}]'"]
