"""Generates the reference pages of the CLI, the program API and the cluster client, for `make docs`."""

import ast
import inspect
import re
import sys
from collections.abc import Callable, Collection, Iterator
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from textwrap import dedent
from typing import Any, Final

import typer.main

from backupsync.protocol import status_fields
from backupsync.runtime.markdown import markdown_table
from backupsync_client import job_types
from backupsync_client.cli.app import app
from backupsync_client.cli.options import PANEL
from backupsync_client.cluster import client, errors, types
from backupsync_client.python_api import api
from reference_pages.formats import struct_sections

_SECTION: Final = re.compile(
    r"^(Args|Attributes|Returns|Yields|Raises|Examples?|Note):\n((?:(?: +.*)?\n)+)", re.MULTILINE
)
_GENERATED: Final = "<!-- Made by `python -m reference_pages.client`; do not edit. -->\n\n"
_JOB_ROW: Final = ("`JOB`", "Name of the job (metadata.name).")
_OUTPUT_ROW: Final = ("`-o, --output text|json`", "Output format. (default: `text`)")
_WITH_CLUSTER: Final = ("--context", "--kubeconfig", "-n", "--as", "--as-group", "--as-uid")
"""These rows and options are described once, under "Common options", and not for each command."""
_CLI: Final = """# The command line

## Where a command works

`run`, `validate`, `plot`, `compare` and `simulate` work on this machine. `submit`, `wait`, `files`,
`get-files` and `nodes` work on a cluster: the current kubeconfig context, unless `--context` or
`--kubeconfig` selects another.
All other commands support both backends. `plan` and `export` default to local jobs, and `get-model` and
`checkpoints` default to the cluster (they ignore `BACKUPSYNC_TARGET`).
For the rest, you must select a backend:

| option | selects |
|---|---|
| `--local`, optionally with `--state-dir DIRECTORY` | the jobs that `backupsync run` started here |
| `--cluster`, `--context CONTEXT`, `--kubeconfig FILE` or `-n NAMESPACE` | the jobs on that cluster |
| `BACKUPSYNC_TARGET=cluster` or `=local` in the environment | that backend, unless an option overrides it |

Local jobs need Linux, which on Windows means WSL. The cluster commands are also written for macOS and
Windows, but are tested only on Linux, with the functions removed that those systems lack.

## Common options

`JOB` is the name of a job, and `-o, --output` is `text`, the default, or [`json`](#json). A command that
takes `--cluster` also takes `--context`, `--kubeconfig`, `-n`, `--as`, `--as-group` and `--as-uid`.

## Cluster and identity

Commands use the same cluster, user and namespace as kubectl. Those that change something print the context
and the namespace on stderr.

| setting | rule |
|---|---|
| kubeconfig | `--kubeconfig`, then `$KUBECONFIG`, then `~/.kube/config`, then the pod's service account |
| several files in `$KUBECONFIG` | the first that sets the current context, or defines a name, wins |
| namespace | `-n`, then the context's, then the pod's, then `default` |
| credentials | certificate, token, password, exec plugin or `oidc` provider; sent only over HTTPS |
| impersonation | `--as USER`, `--as-group GROUP` and `--as-uid UID` override the kubeconfig |
| proxy | `proxy-url`, then `$HTTPS_PROXY` with `$NO_PROXY`; HTTP, HTTPS or SOCKS5, optionally with a login |

Any other auth provider, and any unknown field of the selected cluster or user, is an error. kubectl's
preferences (`kuberc`) apply only to kubectl. On macOS the keychain is not read, so a private certificate
authority must be in the kubeconfig.

## The state directory

One directory holds the state of all local jobs. It is the one given by `--state-dir`, or else the first of
`$BACKUPSYNC_HOME`, `$XDG_STATE_HOME/backupsync` and `~/.local/state/backupsync`.

| in `jobs/NAME/` | contents |
|---|---|
| `job.json` | the current manifest, which `scale`, `suspend` and `resume` change. To change a running job's \
`checkpoint.everySeconds` or `checkpoint.everyIterations`, edit them here |
| `status.json` | the job's state, written before any process is started or stopped |
| `events.jsonl`, `explanation.json` | the output of `events` and `explain` |
| `trace.jsonl`, `report.json` | the [trace](trace.md) and the [report](report.md) |
| `logs/` | one file per process, such as `worker-RANK-ATTEMPT-START.log` or `aggregator-ATTEMPT.log` |
| `key` | the job's secret, readable only by you |
| `checkpoints/` | checkpoints and models, unless the job has a `spec.checkpoint.path` or is a DDP job |

## Running a script again

When you repeat `backupsync run SCRIPT.py`, the earlier run decides what happens. A new run replaces the logs
and the trace, but never deletes the script's files.

| the earlier run | the command |
|---|---|
| was stopped, and had the same arguments | resumes it with `--script-resumes`, and else starts a new run |
| ended, or had other arguments | starts a new run; `--resume --script-resumes` continues the earlier one |
| never trained | starts a new run |
| is another script's stopped run, or not a DDP job | needs `--name` or `--replace` |

## Exit codes

| code | meaning |
|---|---|
| 0 | success; for `run`, `submit --follow` and `wait`, the job reached the expected state |
| 1 | the job failed, refuses `suspend` in DDP mode, or can no longer reach the state that `wait` waits for |
| 2 | invalid input, or the job cannot be reached; the message gives the cause and a remedy |
| 78 | a Python package is missing; the message says how to install it |
| 124 | `wait --timeout` expired |
| 130 | interrupted by Ctrl-C |

## JSON

`-o json` prints one document to stdout; messages go to stderr. On a cluster:

| command | prints |
|---|---|
| `submit`, `status`, `wait`, `scale`, `suspend`, `resume` | a [`Job`](python-client.md#job), in camelCase |
| `list` | a list of [`Job`](python-client.md#job) |
| `events` | a list of [`Event`](python-client.md#event), oldest first |
| `logs` | one [`LogLine`](python-client.md#logline) per line |
| `explain` | `{"job": NAME, "reasons": [LINE, …]}` |
| `get-model` | `{"job": NAME, "files": [PATH, …], "iteration": NUMBER}`, or `null` if it is unknown |
| `files`, `get-files` | a list of [`File`](python-client.md#file) |
| `checkpoints` | a list of [`Run`](python-client.md#run), oldest first |
| `nodes` | a list of [`Suspicion`](python-client.md#suspicion); with `--clear`, those that were cleared |
| `delete` | `{"job": NAME, "deleted": true}` |
| `metrics` | targets for Prometheus' `file_sd` |

`compare` prints `[{"job", "settings", "outcome", "iterations", "wallSeconds", "metrics"}, …]`.

With `--local`: `list` prints `[{"name", "state", "iteration", "pid"}, …]`, `events`
`[{"time", "kind", "reason", "message", "detail"}, …]`, and `status` the planner's state plus `job`, `uid`,
`pid` and `state`. `scale`, `suspend` and `resume` print the updated manifest. The rest is as above.
"""
_CLIENT: Final = """# The Python client

The client manages jobs on a cluster. It needs the package's `cluster` extra.

```python
from pathlib import Path

from backupsync.cluster import Client, Ended

with Client(namespace="team") as client:
    client.submit("examples/digits.yaml")
    try:
        job = client.wait("digits", timeout=1800)
    except Ended as error:
        print(error, *client.explain("digits"), sep="\\n")
        raise
    print(job.progress.evaluation if job.progress else {})
    client.get_model("digits", Path("out"), averaged=True)
```

The client is synchronous, typed and thread-safe. It finds the cluster in the same way as the
[command line](cli.md#where-a-command-works), which is built on it.
"""
_PROGRAM: Final = """# The program API

Import these names from `backupsync`; they are implemented in `backupsync_worker`.
[Write a program](../guide/write-a-program.md) shows how to use them.
"""
_CALLED: Final = (
    "attach", "__iter__", "batch", "push", "log", "finish", "args", "seed", "rank", "process", "processes",
    "device", "exit_code", "succeeded",
)  # fmt: skip
_STATUS_PATHS: Final = {
    status_fields.Workers: "status.workers",
    status_fields.Aggregator: "status.aggregator",
    status_fields.Member: "status.ranks[]",
    status_fields.Shard: "status.shards[]",
    status_fields.Progress: "status.progress",
    status_fields.Hang: "status.progress.hang",
    status_fields.JobTime: "status.jobTime",
    status_fields.AppliedRule: "status.stragglerRule",
}
_SIGNATURE_WIDTH: Final = 80
_HEADINGS: Final = ("argument or option", "description")


def markdown(docstring: str) -> str:
    """Convert the Google-style sections of a dedented docstring to Markdown."""
    return _SECTION.sub(lambda match: _section(match[1], dedent(match[2]).strip()), docstring + "\n").strip()


def _section(title: str, body: str) -> str:
    if title.startswith("Example"):
        return f"**{title}:**\n\n```python\n{body}\n```\n\n"
    if title in ("Returns", "Yields", "Note"):
        return f"**{title}:** {' '.join(body.split())}\n\n"
    entries = (" ".join(entry.split()).partition(": ") for entry in re.split(r"\n(?=\S)", body))
    return f"**{title}:**\n\n" + "".join(f"- `{name}`: {text}\n" for name, _, text in entries) + "\n"


def method_sections(source: str, kind: str, names: Collection[str] | None = None) -> Iterator[str]:
    """Yield a Markdown section for each public method and property of the class named `kind`.

    `source` is the code of its module. If `names` is given, exactly those methods are documented instead.
    """
    for method in _class(source, kind).body:
        if not isinstance(method, ast.FunctionDef):
            continue
        if names is None:
            is_shown = not method.name.startswith("_") or method.name == "__init__"
        else:
            is_shown = method.name in names
        if is_shown:
            heading = "" if method.name == "__init__" else f"### `{kind}.{method.name}`\n\n"
            yield f"{heading}```py\n{_signature(method, kind)}\n```\n\n{_docstring(method)}\n"


def function_section(source: str, name: str) -> str:
    """Return the Markdown section, with signature and docstring, of the function `name` in `source`."""
    *_overloads, node = [
        n for n in ast.parse(source).body if isinstance(n, ast.FunctionDef) and n.name == name
    ]
    return f"### `{name}`\n\n```py\n{_signature(node, name)}\n```\n\n{_docstring(node)}\n"


def field_table(source: str, kind: str) -> Iterator[str]:
    """Yield a Markdown table of the documented fields of class `kind`, in the module with code `source`."""
    rows = (
        (f"`{ast.unparse(field.target)}`", ast.unparse(field.annotation), ast.literal_eval(doc.value))
        for field, doc in pairwise(_class(source, kind).body)
        if isinstance(field, ast.AnnAssign) and isinstance(doc, ast.Expr)
    )
    yield markdown_table(("field", "type", "description"), rows) + "\n"


def class_docstring(source: str, kind: str) -> str:
    """Return, as Markdown, the docstring of class `kind` in the module with code `source`."""
    return _docstring(_class(source, kind))


def _docstring(node: ast.ClassDef | ast.FunctionDef) -> str:
    return markdown(ast.get_docstring(node) or "")


def _class(source: str, kind: str) -> ast.ClassDef:
    [node] = [n for n in ast.parse(source).body if isinstance(n, ast.ClassDef) and n.name == kind]
    return node


def _class_section(source: str, kind: str) -> str:
    return f"### `{kind}`\n\n{class_docstring(source, kind)}\n"


def _signature(function: ast.FunctionDef, kind: str) -> str:
    """Return a function's signature for a reference page, with one parameter per line if it is long.

    `__init__` is shown under the name of its class, `kind`.
    """
    result = ast.unparse(function.returns).strip("'") if function.returns else "None"
    if "property" in map(ast.unparse, function.decorator_list):
        return f"{function.name}: {result}"
    name = kind if function.name == "__init__" else function.name
    returns = "" if result == "None" else f" -> {result}"
    parameters = [text for text in _parameters(function.args) if text != "self"]
    line = f"{name}({', '.join(parameters)}){returns}"
    if len(line) <= _SIGNATURE_WIDTH:
        return line
    return "\n".join([f"{name}(", *(f"    {text}," for text in parameters), f"){returns}"])


def _parameters(arguments: ast.arguments) -> Iterator[str]:
    def spelled(argument: ast.arg, default: ast.expr | None) -> str:
        return ast.unparse(argument) + (f" = {ast.unparse(default)}" if default else "")

    positional = [*arguments.posonlyargs, *arguments.args]
    required: list[ast.expr | None] = [None] * (len(positional) - len(arguments.defaults))
    yield from map(spelled, positional, [*required, *arguments.defaults])
    if arguments.vararg or arguments.kwonlyargs:
        yield "*" + (ast.unparse(arguments.vararg) if arguments.vararg else "")
    yield from map(spelled, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        yield f"**{ast.unparse(arguments.kwarg)}"


def pages() -> dict[str, str]:
    """Return the generated reference pages of the CLI and the Python APIs, by file name in docs/reference."""
    source = inspect.getsource(client)
    methods = method_sections(source, "Client")
    python = "\n".join(
        [
            _CLIENT,
            f"## `Client`\n\n{class_docstring(source, 'Client')}\n",
            *methods,
            *_errors(),
            *struct_sections(job_types, defaults=False),
            *struct_sections(types, defaults=False),
            *_status_types(),
        ]
    )
    return {
        "cli.md": _GENERATED + "\n".join([_CLI, *_commands()]),
        "program.md": _GENERATED + "\n".join([_PROGRAM, *_program(), *_running()]),
        "python-client.md": _GENERATED + python,
    }


def _status_types() -> Iterator[str]:
    yield "## The parts of a job's status\n\nThe Kubernetes API describes these attributes, in camelCase.\n"
    rows = (
        (
            f"`{kind.__name__}`",
            f"[`{path}`](api.md#{re.sub('[^a-z]', '', path.lower())})",
            ", ".join(f"`{name}`" for name in kind.__struct_fields__),
        )
        for kind, path in _STATUS_PATHS.items()
    )
    yield markdown_table(("type", "field", "attributes"), rows) + "\n"


def _running() -> Iterator[str]:
    source = inspect.getsource(api)
    yield "## Running a job\n"
    yield function_section(source, "run")
    yield _class_section(source, "JobFailed")


def _commands() -> Iterator[str]:
    group: Any = typer.main.get_command(app)
    rows_of_run = [_row(p) for p in group.commands["run"].params]
    for name, command in group.commands.items():
        arguments = [p for p in command.params if p.param_type_name == "argument"]
        usage = " ".join(["backupsync", name, "[OPTIONS]", *map(_spelling, arguments)])
        options = [p for p in command.params if p.param_type_name == "option"]
        backend_options = [p for p in options if p.rich_help_panel == PANEL]
        rows = [_row(p) for p in [*arguments, *options] if p not in backend_options]
        common = ["-o"] if _OUTPUT_ROW in rows else []
        common += [p.opts[-1] for p in backend_options if p.opts[-1] not in _WITH_CLUSTER]
        rows = [row for row in rows if row not in (_JOB_ROW, _OUTPUT_ROW)]
        repeated = [row for row in rows if name == "submit" and row in rows_of_run]
        rows = [row for row in rows if row not in repeated]
        table = f"\n{markdown_table(_HEADINGS, rows)}\n" if rows else ""
        if repeated:
            table += (
                f"\nThese are as for [`run`](#backupsync-run): {', '.join(row[0] for row in repeated)}.\n"
            )
        spellings = ", ".join(f"`{option}`" for option in common)
        common_line = f"\n[Common options](#common-options): {spellings}.\n" if common else ""
        text = _flags_as_code(inspect.cleandoc(command.help))
        yield f"## `backupsync {name}`\n\n```text\n{usage}\n```\n\n{text}\n{table}{common_line}"


def _row(parameter: Any) -> tuple[str, str]:
    value = parameter.default
    has_default = isinstance(value, str | int | float | Path) and not isinstance(value, bool) and value != ""
    default = f" (default: `{value}`)" if has_default else ""
    return f"`{_spelling(parameter)}`", _flags_as_code(parameter.help) + default


def _spelling(parameter: Any) -> str:
    """Return an option as in `-n, --namespace NAMESPACE`, or an argument as in `[PATH]...`."""
    if parameter.param_type_name == "option":
        return f"{', '.join(sorted(parameter.opts, key=len))} {parameter.metavar or ''}".strip()
    name = parameter.metavar if parameter.required else f"[{parameter.metavar}]"
    return name if parameter.nargs == 1 else f"{name}..."


def _flags_as_code(text: str) -> str:
    """Mark the flags in a help text as code, unless they are in code already."""
    return re.sub(
        r"`[^`]*`|(--[a-z][a-z0-9-]*)", lambda match: f"`{match[1]}`" if match[1] else match[0], text
    )


def _program() -> Iterator[str]:
    """Yield the Markdown sections of the reference page for the API that training code uses.

    The modules are parsed rather than imported, because importing them needs torch.
    """
    yield "## DDP scripts\n\nImport these functions from `backupsync.ddp`.\n"
    yield from (function_section(_source("backupsync.ddp"), name) for name in ("enable", "balance"))
    program, session = (_source(f"backupsync_worker.{name}") for name in ("program", "session"))
    yield "## Programs\n"
    yield _class_section(program, "Program")
    yield from method_sections(program, "Program")
    yield function_section(_source("backupsync_worker.model_loading"), "load_model")
    yield "## Sessions\n"
    yield function_section(session, "join")
    yield _class_section(session, "Session")
    yield from method_sections(session, "Session", _CALLED)
    iteration = _source("backupsync_worker.training.iteration")
    yield _class_section(iteration, "Iteration")
    yield from field_table(iteration, "_Fields")
    yield from method_sections(iteration, "Iteration")
    yield _class_section(iteration, "Step")
    yield from field_table(iteration, "Step")
    yield from method_sections(iteration, "Step")
    yield "## Utilities\n"
    yield from (function_section(session, name) for name in ("log", "current_iteration", "finish"))
    yield function_section(_source("backupsync_worker.tensors.device_selection"), "device")
    yield _class_section(_source("backupsync.errors"), "ProgramError")


def _source(module: str) -> str:
    module_spec = find_spec(module)
    assert module_spec is not None
    assert module_spec.origin is not None
    return Path(module_spec.origin).read_text(encoding="utf-8")


def _errors() -> Iterator[str]:
    yield "## Errors\n\nAll derive from `ClusterError`, a `backupsync.errors.BackupSyncError`.\n"
    rows = (
        (f"`{name}`", kind.__doc__ or "")
        for name, kind in vars(errors).items()
        if isinstance(kind, type) and issubclass(kind, errors.ClusterError)
    )
    yield markdown_table(("error", "meaning"), rows) + "\n"


def main(directory: Path, write: Callable[[str], object] = sys.stdout.write) -> None:
    """Generate the reference pages of the CLI and the Python APIs into `directory`, and print their paths."""
    for name, text in pages().items():
        (directory / name).write_text(text, encoding="utf-8")
        write(f"{directory / name}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]) if len(sys.argv) > 1 else Path("docs/reference"))
