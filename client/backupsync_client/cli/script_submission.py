"""Builds what `backupsync submit` sends from its options: the pod template, the volume and the files."""

import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import typer
from msgspec import structs

from backupsync.errors import BackupSyncError
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.planner.kube.template_validation import container_of, template_problems
from backupsync.runtime.file_status import is_dir, is_file
from backupsync.runtime.import_path import program_directory_of
from backupsync.spec.defaults import VOLUME_SIZE, defaults_of
from backupsync.spec.manifest import parse_manifest_file
from backupsync.spec.overrides import Override, Overrides
from backupsync_client.cli.job_source import JobSource
from backupsync_client.cli.requirements_file import Requirements
from backupsync_client.cli.validation import check_entrypoint, raise_problems
from backupsync_client.cli.worker_template import WorkerTemplate, parse_variables
from backupsync_client.cluster.project_upload.project_scan import absolute
from backupsync_client.cluster.project_upload.project_selection import (
    Selection,
    root_of_script,
    select_project,
)
from backupsync_client.cluster.references import Reference, references_in
from backupsync_client.cluster.submission import Submission, read_submission

_GPU: Final = "nvidia.com/gpu"
_STORAGE_FIELD: Final = ("spec", "checkpoint", "storage")
_TEMPLATE_FIELD: Final = ("spec", "checkpoint", "volumeClaimTemplate")
_pod_option: Final = partial(typer.Option, rich_help_panel="Pods that run your code")
_upload_option: Final = partial(typer.Option, rich_help_panel="Files to upload")


class PodOptions(NamedTuple):
    """The options of `submit` that describe a job's pods."""

    image: Annotated[
        str | None,
        _pod_option(
            "--image",
            metavar="IMAGE",
            help="With a script, the image in which it runs. Any image with Python 3.11 to 3.15 "
            "and torch 2.6 or newer works. (default: the operator's worker image)",
        ),
    ] = None
    packages: Annotated[
        list[str] | None,
        _pod_option(
            "--package",
            metavar="REQUIREMENT",
            help="A package that pip installs when a pod starts, such as 'peft>=0.15'; can be repeated.",
        ),
    ] = None
    requirements: Annotated[
        list[Path] | None,
        _pod_option(
            "--requirements",
            metavar="FILE",
            help="A requirements file whose packages pip installs when a pod starts; can be repeated. The "
            "image's torch is kept.",
        ),
    ] = None
    secrets: Annotated[
        list[str] | None,
        _pod_option(
            "--secret",
            metavar="NAME",
            help="Set an environment variable for each key of this Secret, or for one key with "
            "VARIABLE=NAME:KEY; can be repeated.",
        ),
    ] = None
    mounts: Annotated[
        list[str] | None,
        _pod_option(
            "--mount",
            metavar="CLAIM:/PATH",
            help="Mount an existing PersistentVolumeClaim; can be repeated. For shared data, write "
            "CLAIM:/PATH:ro, which is read-only.",
        ),
    ] = None
    cpus: Annotated[
        str | None,
        _pod_option(
            "--cpus",
            metavar="COUNT",
            help="Number of CPUs to request per worker, such as 4 or 0.5. It also sets torch's threads.",
        ),
    ] = None
    memory: Annotated[
        str | None,
        _pod_option("--memory", metavar="SIZE", help="Memory request and limit per worker, such as 16Gi."),
    ] = None
    gpus: Annotated[
        int | None,
        _pod_option(
            min=0,
            metavar="COUNT",
            help="With a script, the number of NVIDIA GPUs per worker, which runs one process for each.",
        ),
    ] = None
    processes: Annotated[
        int | None,
        _pod_option(
            min=1, metavar="COUNT", help="Number of processes per worker. (default: --gpus, or else 1)"
        ),
    ] = None
    storage: Annotated[
        str | None,
        _pod_option(
            metavar="SIZE",
            help="With a script, the size of the volume that holds its working directory. With "
            "--script-resumes, it is ReadWriteMany. (default: the operator's)",
        ),
    ] = None

    def sections(self, *, shared_volume: bool = False) -> dict[str, Any]:
        """Return the `worker` and `checkpoint` sections of a script's manifest."""
        for option, value in (("--image", self.image), ("--storage", self.storage)):
            if value is not None and not value.strip():  # such as an unset shell variable
                raise BackupSyncError(f"{option} {value!r}: is empty; give a value, or omit the option")
        requests = {"storage": self.storage or VOLUME_SIZE}
        mode = "ReadWriteMany" if shared_volume else "ReadWriteOnce"
        claim = {"spec": {"accessModes": [mode], "resources": {"requests": requests}}}
        sections: dict[str, Any] = {"checkpoint": {"volumeClaimTemplate": claim}}
        container: dict[str, Any] = {"image": self.image} if self.image else {}
        if self.gpus:
            container["resources"] = {"limits": {_GPU: self.gpus}}
        if container:
            template = {"spec": {"containers": [{"name": "worker"} | container]}}
            sections["worker"] = ({"processes": "Auto"} if self.gpus else {}) | {"template": template}
        if self.image:
            sections["worker"]["installBackupSync"] = True
        return sections

    def added_to(
        self, template: dict[str, Any] | None, env: Sequence[str], pip: Requirements
    ) -> dict[str, Any] | None:
        """Return the workers' template with these options and variables added; None if it is unchanged."""
        worker = WorkerTemplate(template)
        worker.add_variables("--env", parse_variables(env))
        worker.add_variables("--requirements", pip.variables)
        for secret in dict.fromkeys(self.secrets or ()):
            worker.add_secret(secret)
        for mount in dict.fromkeys(self.mounts or ()):
            worker.add_mount(mount)
        if self.cpus is not None:
            worker.set_cpus(self.cpus)
        if self.memory is not None:
            worker.set_memory(self.memory)
        # --set may have replaced the container of `sections`.
        if self.image:
            worker.container.setdefault("image", self.image)
        if self.gpus:
            worker.resources("limits").setdefault(_GPU, self.gpus)
        return None if worker.template == WorkerTemplate(template).template else worker.template

    @property
    def references(self) -> list[Reference]:
        """The Secrets and PersistentVolumeClaims that `--secret` and `--mount` name."""
        return list(references_in(self.added_to(None, (), Requirements(()))))

    def read_requirements(self) -> Requirements:
        """Return the pip requirements that `--requirements` and `--package` ask for."""
        pip = Requirements(self.requirements or ())
        for package in self.packages or ():
            if re.fullmatch(r"-r.*|[^:]*\.(txt|in|lock|toml)", package):
                file = package.removeprefix("-r").strip()
                raise BackupSyncError(f"--package {package}: names a file; pass --requirements {file}")
            pip.packages.append(pip.with_upload(package))
        return pip

    def reject_script_options(self, manifest: Path) -> None:
        """Raise BackupSyncError if a manifest is submitted with an option for scripts, such as `--gpus`."""
        fields = {
            "--image": (self.image, "spec.worker.template"),
            "--gpus": (self.gpus, "spec.worker.template"),
            "--storage": (self.storage, "spec.checkpoint.storage"),
        }
        for option, (value, field) in fields.items():
            if value is not None:
                raise BackupSyncError(
                    f"{option} {value}: applies only to a script (.py); set it in {field} of {manifest}"
                )


class UploadOptions(NamedTuple):
    """The options of `submit` that select the files to upload."""

    project: Annotated[
        Path | None,
        _upload_option(
            "--project",
            metavar="DIRECTORY",
            help="Upload this directory as the job's working directory, up to 256 MiB. Files in "
            ".gitignore, environments and files that usually hold secrets are left out, and links are "
            "uploaded as copies. (default: in a git work tree, the current directory or the "
            "manifest's)",
        ),
    ] = None
    exclude: Annotated[
        list[str] | None,
        _upload_option(
            "--exclude",
            metavar="PATTERN",
            help="Leave out what matches this .gitignore pattern, such as data/ or '*.pt'; can be repeated.",
        ),
    ] = None
    include: Annotated[
        list[Path] | None,
        _upload_option(
            "--include",
            metavar="PATH",
            help="Also upload this file or directory, even if it is in .gitignore. A file that may hold "
            "secrets must be named itself. Can be repeated.",
        ),
    ] = None
    programs: Annotated[
        list[Path] | None,
        _upload_option(
            "--program",
            metavar="PATH",
            help="Upload only this file, or this directory as with --project; can be repeated.",
        ),
    ] = None
    no_program: Annotated[
        bool,
        _upload_option(
            "--no-program",
            help="Do not upload the training code. Use this if the worker image already contains it.",
        ),
    ] = False

    def selection(self, source: JobSource, *, dry_run: bool) -> Selection | None:
        """Return which files to upload, or None for `--no-program`."""
        # The last --program that contains the script is the program, and the others are included.
        programs = sorted(self.programs or (), key=lambda path: _inside(path, source.file) is not None)
        program = programs.pop() if programs and self.project is None else None
        include = (*programs, *(self.include or ()))
        selection = Selection(self.project, program, include, self.exclude or (), dry_run=dry_run)
        option = selection.option or ("--exclude" if self.exclude else "")
        if self.no_program and option:
            raise BackupSyncError(f"{option} and --no-program are mutually exclusive; pass only one")
        selection.check()
        return None if self.no_program else selection


def submission_of(
    source: JobSource,
    pods: PodOptions,
    selection: Selection | None,
    namespace: str | None,
    default_namespace: str,
) -> Submission:
    """Validate the job that `submit` was given, and pack any `selection`. Raises BackupSyncError."""
    pip = pods.read_requirements()
    if not source.is_script:
        pods.reject_script_options(source.file)
    if selection is not None:
        include = (*selection.include, *pip.uploads)
        selection = selection._replace(include=include, requirement_files=pip.file_names)
        if source.is_script and not source.is_module:
            source, selection = _locate_script(source, selection, pods.image)
    sections = pods.sections(shared_volume=source.enables("resumes"))
    if any(setting.path == _STORAGE_FIELD and setting.value for setting in source.changes.settings):
        if pods.storage is not None:
            raise BackupSyncError(
                "--storage and --set checkpoint.storage both size the volume; pass only one"
            )
        del sections["checkpoint"]  # the long form of that field
    elif _takes_default_volume(source, pods):
        del sections["checkpoint"]
    text = source.text(**sections)
    changes = _with_options(source, text, pods, pip, selection)
    job = parse_manifest_file(text, str(source.manifest), changes).job
    pip.check_variables(container_of(job, "worker"))
    project = select_project(source.manifest, job, selection) if selection else None
    if selection and project:
        pip.check_uploaded(project)
        if entrypoint := job.spec.program.entrypoint:
            root = selection.root or program_directory_of(source.manifest)
            raise_problems(source.manifest, check_entrypoint(entrypoint, root)[0])
    submission = read_submission(
        source.manifest,
        namespace,
        default_namespace,
        None,
        selection is not None,
        changes,
        text,
        project=project,
        secret_variables=(*parse_variables(source.env), *pip.secret_variables),
    )
    notes = (*dict.fromkeys(pip.notes), *(project.notes if project else ()))
    return structs.replace(submission, remarks=notes)


def _with_options(
    source: JobSource, text: str, pods: PodOptions, pip: Requirements, selection: Selection | None
) -> Overrides:
    job = parse_manifest_file(text, str(source.manifest), source.changes).job
    raise_problems(source.manifest, list(template_problems(job)))
    program = job.spec.program
    fields: dict[str, Any] = {
        "worker.template": pods.added_to(job.spec.worker.template, source.env, pip),
        "program.requirements": list(dict.fromkeys([*(program.requirements or ()), *pip.packages])),
    }
    adds_writable_claim = any(not mount.endswith(":ro") for mount in pods.mounts or ())
    if job.spec.is_ddp and adds_writable_claim:
        # With that claim it would get no default volume, although it may write to its working directory.
        fields["checkpoint.storage"] = defaults_of(expected_job(job)).get("checkpoint.storage")
    if selection and selection.project and not source.is_script and program.script:
        script = _inside(selection.project, program_directory_of(source.manifest) / program.script)
        fields["program.script"] = script and script.as_posix()
    added = (Override.of(field, value) for field, value in fields.items() if value)
    return source.changes._replace(settings=(*source.changes.settings, *added))


def _takes_default_volume(source: JobSource, pods: PodOptions) -> bool:
    paths = (setting.path for setting in source.changes.settings)
    edits_template = any(path[: len(_TEMPLATE_FIELD)] == _TEMPLATE_FIELD for path in paths)
    return not (pods.storage or edits_template)


def _locate_script(source: JobSource, selection: Selection, image: str | None) -> tuple[JobSource, Selection]:
    """Return `source` with the script's path in the upload, and `selection` with that path's root."""
    if uploaded := selection.program or selection.project:
        if (script := _inside(uploaded, source.file)) is None:
            raise BackupSyncError(
                f"{selection.option}: does not contain {source.file}; name the script's directory, or add "
                "files with --include"
            )
        return source._replace(file=script), selection
    if is_file(source.file):
        root = root_of_script(source.file, source.argv, includes=bool(selection.include))
        script = absolute(source.file).relative_to(root)
        return source._replace(file=script), selection._replace(script_root=root)
    if image is None:
        raise BackupSyncError(
            f"{source.file}: no such script in {Path.cwd()}; if an image contains it, name that with --image"
        )
    return source, selection


def _inside(uploaded: Path, script: Path) -> Path | None:
    """Return a script's path within an uploaded file or directory; None if it is not there."""
    root = uploaded if is_dir(uploaded) else uploaded.parent
    script = script if is_file(script) else root / script
    for full in (Path.resolve, absolute):
        if (
            is_file(script)
            and full(script).is_relative_to(full(uploaded))
            and full(script).is_relative_to(full(root))
        ):
            return full(script).relative_to(full(root))
    return None
