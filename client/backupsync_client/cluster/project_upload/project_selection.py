"""Decides which files `submit` uploads, and explains what it leaves out.

That is the program's code and its packages, and the rest of the project if an option asks for it or the
program is in a git work tree. `Scan` filters all of them. A project beyond a limit is refused.
"""

import os
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from backupsync.errors import BackupSyncError
from backupsync.planner.kube.names import PROGRAM_DIRECTORY
from backupsync.runtime.file_status import exists, is_dir, is_file
from backupsync.runtime.formatting import format_size
from backupsync.runtime.import_path import program_directory_of
from backupsync.spec import BackupSyncJob, ProgramSpec
from backupsync.spec.pods import program_mount_in
from backupsync_client.cluster.project_upload import program_configmap
from backupsync_client.cluster.project_upload.project_archive import fits_manifest
from backupsync_client.cluster.project_upload.project_imports import is_local, named_paths, program_code
from backupsync_client.cluster.project_upload.project_scan import (
    MAX_PROJECT_BYTES,
    REMEDIES,
    Omission,
    Project,
    ProjectFile,
    Scan,
    absolute,
    project_file,
    work_tree_of,
)

_LISTED: Final = 8
_Files = dict[str, ProjectFile]


class Selection(NamedTuple):
    """The options of `submit` that select files."""

    project: Path | None = None
    program: Path | None = None
    include: Sequence[Path] = ()
    exclude: Sequence[str] = ()
    script_root: Path | None = None
    """For a script without a manifest, what its path is relative to; None if an option names that."""
    dry_run: bool = False
    work_tree: bool = True
    """Whether to upload the git work tree around the program by default, without `--project`."""
    requirement_files: Collection[str] = ()

    @property
    def root(self) -> Path | None:
        """The local directory that becomes the job's working directory; None for the manifest's directory."""
        if self.program is not None:
            return self.program if is_dir(self.program) else self.program.parent
        return self.project or self.script_root

    @property
    def option(self) -> str:
        """The first given of `--project`, `--program` and `--include`, with its path, for messages; or ""."""
        given = [
            ("--project", self.project),
            ("--program", self.program),
            *(("--include", p) for p in self.include),
        ]
        return next((f"{option} {path}" for option, path in given if path is not None), "")

    def check(self) -> None:
        """Raise BackupSyncError if an option names a path that does not exist."""
        if self.project is not None and not is_dir(self.project):
            raise BackupSyncError(f"--project {self.project}: no such directory in {Path.cwd()}")
        included = [("--include", path) for path in self.include]
        for option, path in (("--program", self.program), *included):
            if path is not None and not exists(path):
                raise BackupSyncError(f"{option} {path}: no such file or directory")


def root_of_script(script: Path, argv: Sequence[str], *, includes: bool) -> Path:
    """Return the local directory that becomes the working directory of a submitted script."""
    folder = absolute(script).parent
    # If only the script's code is uploaded, its own directory suffices.
    more = includes or work_tree_of(folder) or any(is_local(p) and is_file(p) for p in named_paths(argv))
    return Path.cwd() if more and folder.is_relative_to(Path.cwd()) else folder


def brings_its_program(job: BackupSyncJob) -> bool:
    """Whether the workers get the program from their image, a volume, or the manifest's ConfigMap."""
    worker = job.spec.worker
    program = job.spec.program
    if program.config_map or (program.archive and program.archive.config_map):
        return True
    if worker.install_backup_sync:  # an image that lacks even BackupSync is unlikely to contain the program
        return program_mount_in(worker.template) is not None
    return program_configmap.mounts_program(worker.template)


def select_project(manifest: Path, job: BackupSyncJob, selection: Selection) -> Project | None:
    """Return the files to upload; None if the code is expected in the image, a volume or a ConfigMap."""
    selection.check()
    program = job.spec.program
    main = selection.program
    script = program.script if selection.script_root else None  # of a job without a manifest
    requested_by = selection.option or script
    if requested_by and program.config_map:
        raise BackupSyncError(
            f"{requested_by}: spec.program.configMap = {program.config_map!r} already provides the code; to "
            "upload these files instead, pass --set program.configMap=null"
        )
    if requested_by and program_mount_in(job.spec.worker.template) is not None:
        raise BackupSyncError(
            f"{requested_by}: the manifest's worker template already mounts {PROGRAM_DIRECTORY}; remove that "
            "mount, or upload nothing with --no-program"
        )
    root = absolute(selection.root or program_directory_of(manifest))
    if main is None and selection.project is None:
        main = root / script if script else program_configmap.find_program(manifest, program)
    if not requested_by and (main is None or brings_its_program(job)):
        return None
    try:
        project = _Selector(root, absolute(manifest), program, selection).select(main and absolute(main))
    except OSError as error:
        raise BackupSyncError(
            f"{error.filename}: cannot be read: {error.strerror}; change its permissions, or pass --exclude"
        ) from error
    if not project.files:
        raise BackupSyncError(f"{requested_by or main}: contains no files")
    return project


class _Selector:
    def __init__(self, root: Path, manifest: Path, program: ProgramSpec, selection: Selection) -> None:
        self._manifest = manifest
        self._root = root
        self._program = program
        self._selection = selection
        self._named = named_paths(program.argv or ())
        self._job_files = set(selection.requirement_files)
        if manifest.suffix != ".py":  # a script without a manifest stands in for it
            self._job_files.add(manifest.name)
        self._included = Scan(selection.exclude, self._job_files)
        for path in selection.include:
            self._include(path)

    def select(self, main: Path | None) -> Project:
        """Choose the files to upload. `main` is the program's own file or directory, if it is known."""
        named_files: _Files = {}
        if main is not None and is_file(main):
            name = main.relative_to(self._root).as_posix()
            named_files[name] = project_file(main, name)
        named_files |= self._included.files
        if self._selection.program is not None and is_file(self._selection.program):
            return self._project(named_files, self._included)
        code, packages = program_code(self._root, self._program)
        script = self._program.script
        if script is not None and script in code:  # --exclude cannot remove the script
            named_files.setdefault(script, project_file(code[script], script))
        whole = self._whole_project()
        scan = self._scan(whole, packages, code)
        files = named_files | scan.files
        if whole is not None:
            return self._project(files, scan, *self._rest_of_work_tree())
        rest = _listed(self._rest(files, scan))
        option = f"--project {_shown(self._root)}"
        notes = [f"left out (not in a git work tree; upload them with {option}): {rest}"] if rest else []
        return self._project(files, scan, *notes)

    def _include(self, given: Path) -> None:
        path = absolute(given)
        base = next(
            directory for directory in (self._root, Path.cwd(), path.parent) if path.is_relative_to(directory)
        )
        name = path.relative_to(base).as_posix()
        other = self._root / name
        if exists(other) and not other.samefile(path):
            raise BackupSyncError(
                f"--include {given}: would replace {other} in the upload; rename one of them"
            )
        self._included.include(path, name)

    def _whole_project(self) -> Path | None:
        """Return the directory that an option names, or the git work tree; None for only the program."""
        if self._selection.project or self._selection.program:
            return self._root
        if not self._selection.work_tree:
            return None
        script = self._program.script
        script_directory = absolute(self._root / script).parent if script else self._root
        for tree in filter(None, map(work_tree_of, (self._root, script_directory))):
            directory = tree if tree.is_relative_to(self._root) else self._root
            if directory != Path(os.path.expanduser("~")):  # noqa: PTH111 -- a repository of dotfiles
                return directory
        return None

    def _rest_of_work_tree(self) -> Iterator[str]:
        tree = work_tree_of(self._root)
        if tree not in (None, self._root) and not (self._selection.project or self._selection.program):
            yield (
                f"left out: the git work tree outside {self._root.name}/; to upload all of it, and run the "
                f"job at its top, pass --project {tree}"
            )

    def _scan(self, whole: Path | None, packages: Iterable[Path], code: Mapping[str, Path]) -> Scan:
        scan = Scan(self._selection.exclude, self._job_files)
        if whole is not None:
            scan.add_directory(whole, whole.relative_to(self._root).as_posix())
        for package in sorted(packages):
            if whole is None or not package.is_relative_to(whole):
                scan.add_package(package, package.relative_to(self._root).as_posix())
        for name, path in code.items():  # code that git ignores was generated, and is needed
            scan.add_file(path, name)
        for path in self._named:
            if is_local(path) and is_file(path):
                inner = self._root / path
                scan.add_file(inner if exists(inner) else absolute(path), path.as_posix())
        return scan

    def _check_size(self, project: Project) -> None:
        remedies = REMEDIES
        if project.size > MAX_PROJECT_BYTES:
            limit = f"the limit is {MAX_PROJECT_BYTES // 2**20} MiB"
        elif self._selection.dry_run and not fits_manifest(project):
            limit = "--dry-run can print only a small project"
            remedies = f"omit --dry-run, {remedies}"
        else:
            return
        by_size = sorted(project.files, key=lambda file: -file.size)
        largest = ", ".join(f"{file.path} ({format_size(file.size)})" for file in by_size[:3])
        raise BackupSyncError(
            f"{self._selection.option or self._root}: the project is too large: it has "
            f"{format_size(project.size)} in {len(project.files):,} files, but {limit}; "
            f"largest files: {largest}; {remedies}"
        )

    def _project(self, files: _Files, scan: Scan, *notes: str) -> Project:
        left_out = {
            name: why
            for name, why in scan.left_out.items()
            if name not in self._included.files and name.rstrip("/") not in self._included.directories
        }
        left_out |= self._included.left_out
        parents = _parents(files)
        empty = tuple(sorted({*scan.directories, *self._included.directories} - parents))
        omissions, exceptions = _filter_notes(left_out, files)
        notes += (*omissions, *exceptions)
        notes += tuple(self._argument_notes({*files, *parents, *empty}))
        project = Project(tuple(files.values()), empty, notes, tuple(omissions))
        self._check_size(project)
        return project

    def _rest(self, files: _Files, scan: Scan) -> Iterator[str]:
        """Yield the paths next to the uploaded `files` that are left out without a rule, for a note."""
        parents = _parents(files)
        mentioned = {*files, *parents, *scan.directories, *(name.rstrip("/") for name in scan.left_out)}
        for parent in sorted(parents):
            for entry in sorted((self._root / parent).glob("[!.]*")):
                name = entry.relative_to(self._root).as_posix()
                slash = "/" if os.path.isdir(entry) else ""  # noqa: PTH112 -- never raises
                if (
                    name not in mentioned
                    and entry != self._manifest
                    and not scan.omission(entry, name, slash)
                ):
                    yield name + slash

    def _argument_notes(self, present: set[str]) -> Iterator[str]:
        for path in self._named:
            if not is_local(path):
                yield (
                    f"an argument names {path}, which is not uploaded under that path; unless the pods have "
                    "it too, name it by a relative path inside the project"
                )
            elif path.as_posix() not in present:
                yield (
                    f"an argument names {path}, which is not uploaded; if the script reads it, pass "
                    f"--include {shlex.quote(str(path))}"
                )


def _filter_notes(left_out: Mapping[str, Omission], files: _Files) -> tuple[list[str], list[str]]:
    """Return the notes on what each reason has left out, and on what is uploaded in spite of it."""
    omissions = []
    exceptions = []
    for reason in Omission:
        if reason is Omission.CACHE:  # nobody misses a cache
            continue
        names = {name for name, why in left_out.items() if why is reason}
        if absent := sorted(names - files.keys()):
            omissions.append(f"left out ({reason}): {_listed(absent)}")
        directories = tuple(name for name in names if name.endswith("/"))
        if kept := [name for name in files if name in names or name.startswith(directories)]:
            exceptions.append(f"uploaded anyway, as part of the program ({reason}): {_listed(kept)}")
    return omissions, exceptions


def _parents(names: Iterable[str]) -> set[str]:
    return {str(parent) for name in names for parent in PurePosixPath(name).parents}


def _listed(names: Iterable[str]) -> str:
    shown = [name if name.isprintable() else ascii(name) for name in names]
    more = f" and {len(shown) - _LISTED:,} more" if len(shown) > _LISTED else ""
    return ", ".join(shown[:_LISTED]) + more


def _shown(directory: Path) -> str:
    return "." if directory == Path.cwd() else str(directory)
