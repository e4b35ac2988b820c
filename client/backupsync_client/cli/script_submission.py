"""Builds what `backupsync submit SCRIPT.py` sends: the pod templates, the volume and the files to upload."""

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import typer

from backupsync.errors import BackupSyncError
from backupsync_client.cli.job_source import JobSource
from backupsync_client.cluster.submission import Submission, read_submission

DEFAULT_STORAGE: Final = "10Gi"
_GPU: Final = "nvidia.com/gpu"


class PodOptions(NamedTuple):
    """The options of `submit` that describe a job's pods and the code that is uploaded for them."""

    image: Annotated[
        str | None,
        typer.Option(
            "--image",
            metavar="IMAGE",
            help="With a script, the image of the workers and the chief. Any image with Python 3.11 to 3.13 "
            "and torch 2.6 or newer works. (default: the operator's worker image)",
        ),
    ] = None
    packages: Annotated[
        list[str] | None,
        typer.Option(
            "--package",
            metavar="REQUIREMENT",
            help="With a script, a package that pip installs when a pod starts, such as 'peft>=0.15'; can be "
            "repeated.",
        ),
    ] = None
    gpus: Annotated[
        int | None,
        typer.Option(
            min=0,
            metavar="COUNT",
            help="With a script, the number of NVIDIA GPUs per worker, which runs one process for each. A "
            "chief then gets one GPU too.",
        ),
    ] = None
    processes: Annotated[
        int | None,
        typer.Option(
            min=1, metavar="COUNT", help="Number of processes per worker. (default: --gpus, or else 1)"
        ),
    ] = None
    storage: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="With a script, the size of the volume that holds its working directory. With "
            f"--script-resumes, it is ReadWriteMany. (default: {DEFAULT_STORAGE})",
        ),
    ] = None
    program: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH",
            help="File or directory with your training code. It is uploaded in a ConfigMap and mounted at "
            "/program. (default: a script with the modules beside it that it imports; for a manifest, the "
            "code that spec.program names, unless the worker template has a custom image or mounts /program)",
        ),
    ] = None
    no_program: Annotated[
        bool,
        typer.Option(
            "--no-program",
            help="Do not upload the training code. Use this if the worker image already contains it.",
        ),
    ] = False

    def sections(self, *, shared_volume: bool = False) -> dict[str, Any]:
        """Return the sections of `spec` that these options stand for. Raises BackupSyncError."""
        for option, value in (("--image", self.image), ("--storage", self.storage)):
            if value is not None and not value.strip():  # such as an unset shell variable
                raise BackupSyncError(f"{option} {value!r}: is empty; give a value, or omit the option")
        requests = {"storage": self.storage or DEFAULT_STORAGE}
        mode = "ReadWriteMany" if shared_volume else "ReadWriteOnce"
        claim = {"spec": {"accessModes": [mode], "resources": {"requests": requests}}}
        sections: dict[str, Any] = {"checkpoint": {"volumeClaimTemplate": claim}}
        container: dict[str, Any] = {"image": self.image} if self.image else {}
        if self.gpus:
            container["resources"] = {"limits": {_GPU: self.gpus}}
        if container:  # the chief inherits this template
            template = {"spec": {"containers": [{"name": "worker"} | container]}}
            sections["worker"] = ({"processes": "Auto"} if self.gpus else {}) | {"template": template}
        if self.image:
            sections["worker"]["installBackupSync"] = True
        if self.packages:
            sections["program"] = {"requirements": self.packages}
        return sections

    def reject_script_options(self, manifest: Path) -> None:
        """Raise BackupSyncError if an option for scripts was given for a manifest."""
        fields = {
            "--image": (self.image, "spec.worker.template"),
            "--gpus": (self.gpus, "spec.worker.template"),
            "--storage": (self.storage, "spec.checkpoint.volumeClaimTemplate"),
            "--package": (self.packages[0] if self.packages else None, "spec.program.requirements"),
        }
        for option, (value, field) in fields.items():
            if value is not None:
                raise BackupSyncError(
                    f"{option} {value}: applies only to a script (.py); set it in {field} of {manifest}"
                )


def submission_of(
    source: JobSource, pods: PodOptions, namespace: str | None, default_namespace: str
) -> Submission:
    """Validate the job of a manifest or a script, and pack its program. Raises BackupSyncError."""
    program, pack = pods.program, not pods.no_program
    modules: list[Path] = []
    if not source.is_script:
        pods.reject_script_options(source.file)
    elif source.is_module:
        modules = _files_of_module(str(source.file)) if pack and program is None else []
    elif program is not None:
        source = source._replace(file=_inside(program, source.file))
    elif pack and source.file.is_file():
        program, modules = source.file, imported_modules(source.file)
        source = source._replace(file=Path(source.file.name))
    elif pack and pods.image is None:
        raise BackupSyncError(
            f"{source.file}: no such script in {Path.cwd()}; if an image contains it, name that with --image"
        )
    text = source.text(**pods.sections(shared_volume=source.enables("resumes")))
    return read_submission(
        source.manifest, namespace, default_namespace, program, pack, source.changes, text, modules
    )


def _inside(program: Path, script: Path) -> Path:
    """Return the script's path within the uploaded file or directory. Raises BackupSyncError."""
    root, found = (program if program.is_dir() else program.parent).resolve(), script.resolve()
    if not found.is_file():
        found = (root / script).resolve()
    if not found.is_file() or not found.is_relative_to(program.resolve()):
        raise BackupSyncError(
            f"--program {program}: does not contain {script}; name the script's directory, or omit the option"
        )
    return found.relative_to(root)


def imported_modules(script: Path) -> list[Path]:
    """Return the Python files beside a script that it imports, directly or through each other."""
    return _with_imports([script], script.parent)[1:]


def _files_of_module(module: str) -> list[Path]:
    """Return the Python files in the working directory that `python -m` needs for a module."""
    return _with_imports(_sources_of(module.partition(".")[0], Path.cwd()), Path.cwd())


def _with_imports(files: list[Path], root: Path) -> list[Path]:
    for file in files:  # the list grows
        for name in _imported_names(file):
            files += [each for each in _sources_of(name, root) if each not in files]
    return files


def _sources_of(name: str, root: Path) -> list[Path]:
    found = (root / f"{name}.py", *sorted((root / name).glob("**/*.py")))
    return [each for each in found if each.is_file()]


def _imported_names(file: Path) -> Iterator[str]:
    """Yield the top-level name of each absolute import. Raises BackupSyncError."""
    try:
        tree = ast.parse(file.read_bytes(), str(file))
    except OSError as error:
        raise BackupSyncError(f"{file}: cannot be read: {error.strerror}") from error
    except (SyntaxError, ValueError):  # the image may have a newer Python
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module.partition(".")[0]
