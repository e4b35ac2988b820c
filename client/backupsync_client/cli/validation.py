"""Validates a manifest and its program's entrypoint, without running the program."""

import ast
import difflib
import tokenize
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from backupsync.errors import BackupSyncError
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.planner.kube.shared_claims import permission_warnings
from backupsync.planner.kube.template_validation import (
    check_fields,
    gpu_warnings,
    template_problems,
    template_warnings,
)
from backupsync.runtime.file_status import is_dir, is_file
from backupsync.runtime.import_path import program_directory_of
from backupsync.spec import BackupSyncJob, ManifestError, Problem
from backupsync.spec.manifest import NO_OVERRIDES, parse_manifest_file
from backupsync.spec.overrides import Overrides
from backupsync.spec.stragglers import StragglerMode
from backupsync.spec.validation import read_text
from backupsync_client.cli.job_source import is_script
from backupsync_client.local.validation import torch_problems

_FIELD: Final = "spec.program.entrypoint"
_DYNAMIC_BINDERS: Final = {"__getattr__", "exec", "globals", "locals", "setattr", "vars"}
"""A module that uses one of these can define a class that parsing cannot see."""


class _InvalidError(Exception):
    """Raised when `spec.program.entrypoint` is certainly wrong, for example if its class does not exist."""


class _UncheckedError(Exception):
    """Raised when `spec.program.entrypoint` cannot be checked, as when its module is not on this machine."""


def check_entrypoint(
    entrypoint: str, directory: Path, *, needs_optimizer: bool = False
) -> tuple[list[Problem], list[str]]:
    """Return the errors and warnings about the entrypoint `module:Class` in `directory`.

    The module is parsed, not imported. To avoid false errors, it is enough that it binds that name.
    """
    module, _, name = entrypoint.partition(":")
    try:
        file = _file_of(module, name, directory)
        if file is not None:
            _check_class(name, file, needs_optimizer=needs_optimizer)
    except _InvalidError as error:
        return [Problem(_FIELD, repr(entrypoint), str(error))], []
    except _UncheckedError as error:
        return [], [f"{_FIELD} = {entrypoint!r}: the program was not checked: {error}"]
    return [], []


def _file_of(module: str, name: str, directory: Path) -> Path | None:
    """Return the source file in `directory` that `import module` would run; None if it has no source."""
    folder = directory
    file = None
    parts = module.split(".")
    for index, part in enumerate(parts, 1):
        package = folder / part
        plain = folder / f"{part}.py"
        if is_file(package / "__init__.py"):
            folder = package
            file = package / "__init__.py"
        elif is_file(plain):
            if index < len(parts):
                meant = f"{'.'.join(parts[:index])}:{name}"
                raise _InvalidError(f"{plain} is a module, not a package; did you mean {meant}?")
            return plain
        elif is_dir(package):
            folder = package
            file = None
        elif any(folder.glob(f"{part}.*")):
            return None
        else:
            modules = sorted(path.stem for path in folder.glob("*.py") if path.stem != "__init__")
            missing = f"there is no module {part!r} in {folder}; {_suggest(part, modules, 'modules there')}"
            raise _UncheckedError(missing) if file is None else _InvalidError(missing)
    return file


def _check_class(name: str, file: Path, *, needs_optimizer: bool) -> None:
    tree = _parsed(file)
    bound = set(_bound(tree))
    if bound & {"*", *_DYNAMIC_BINDERS}:
        return
    classes = {node.name: node for node in tree.body if isinstance(node, ast.ClassDef)}
    if name not in bound:
        raise _InvalidError(f"{file} has no class {name}; {_suggest(name, classes, 'classes there')}")
    if needs_optimizer and name in classes and _lacks_optimizer(classes[name], tree):
        raise _InvalidError(
            "has no method optimizer(self, model), and spec.training.optimizer is not set; define the "
            "method, or set the field, as in {name: AdamW, lr: 0.001}"
        )


def _lacks_optimizer(definition: ast.ClassDef, tree: ast.Module) -> bool:
    """Whether a class gets that method neither from its module, nor from a base class or a decorator."""
    attributes = {node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    if "optimizer" in {*_bound(tree), *attributes} or definition.keywords or definition.decorator_list:
        return False
    return {ast.unparse(base) for base in definition.bases} <= {"Program", "backupsync.Program"}


def _parsed(file: Path) -> ast.Module:
    try:
        with tokenize.open(file) as source:
            return ast.parse(source.read(), str(file))
    except (SyntaxError, ValueError) as error:
        raise _InvalidError(f"{file} is not valid Python: {error}") from None
    except OSError as error:
        raise _UncheckedError(str(error)) from None


def _bound(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                yield name
            case ast.alias(name=name, asname=other):
                yield other or name.partition(".")[0]
            case ast.Name(id=name, ctx=ast.Store()):
                yield name
            case ast.Name(id=name) if name in _DYNAMIC_BINDERS:
                yield name


def _suggest(name: str, candidates: Iterable[str], what: str) -> str:
    candidates = list(candidates)
    if near := difflib.get_close_matches(name, candidates, n=1):
        return f"did you mean {near[0]}?"
    return f"{what}: {', '.join(candidates) or 'none'}"


def read_job(manifest: Path, changes: Overrides = NO_OVERRIDES, text: str | None = None) -> BackupSyncJob:
    """Parse a manifest or its `text` with `changes`. Raises ManifestError with every problem."""
    if text is None and is_script(manifest):
        raise BackupSyncError(
            f"{manifest}: is a script, but this command takes a manifest; `backupsync run --dry-run "
            f"{manifest}` prints one"
        )
    text = read_text(manifest, ManifestError) if text is None else text
    try:
        job = parse_manifest_file(text, str(manifest), changes).job
    except ManifestError as error:
        if not isinstance(error.rest, BackupSyncJob):
            raise
        further = [*_script_problems(manifest, error.rest), *check_job(manifest, error.rest)[0]]
        raise ManifestError(error.source, [*error.problems, *further]) from error
    raise_problems(manifest, _script_problems(manifest, job))
    return job


def check_job(manifest: Path, job: BackupSyncJob) -> tuple[list[Problem], list[str]]:
    """Check a job's entrypoint, pod templates and optimizer. Returns errors and warnings."""
    entrypoint = job.spec.program.entrypoint
    errors: list[Problem] = []
    unchecked: list[str] = []
    if entrypoint is not None:
        errors, unchecked = check_entrypoint(
            entrypoint, program_directory_of(manifest), needs_optimizer=job.spec.has_program_optimizer
        )
    invalid, warnings = check_fields(job)
    warnings += [*gpu_warnings(job), *(warning.message for warning in template_warnings(job))]
    if not any(template_problems(job)):
        warnings += [warning.message for warning in permission_warnings(expected_job(job))]
    mode = job.spec.stragglers.mode
    if job.spec.aggregation.total == 1 and mode is not StragglerMode.OBSERVE:
        warnings.append(
            f"spec.stragglers.mode = {mode}: has no effect with only one worker; add workers, or set it to "
            "Observe"
        )
    return [*errors, *template_problems(job), *invalid, *torch_problems(job)], [*unchecked, *warnings]


def _script_problems(manifest: Path, job: BackupSyncJob) -> list[Problem]:
    script = job.spec.program.script
    if script is None or is_file(program_directory_of(manifest) / script):
        return []
    remedy = f"no such file in {program_directory_of(manifest)}; paths are relative to the manifest"
    return [Problem("spec.program.script", repr(script), remedy)]


def raise_problems(manifest: Path, problems: list[Problem]) -> None:
    """Raise a ManifestError that lists the `problems` of a manifest, unless there are none."""
    if problems:
        raise ManifestError(str(manifest), problems)
