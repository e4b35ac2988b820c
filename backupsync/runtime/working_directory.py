"""Gives a script in a pod a writable working directory, in which it still finds the program's files.

An uploaded project is copied, and runs from the copy. A program in an image or on a volume can have any size,
so only its subdirectories are recreated, and its files become symbolic links. The workers of a DDP job may
prepare the same directory at the same time.
"""

import logging
import os
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec import UNSET, structs

from backupsync.errors import BackupSyncError
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.runtime.file_status import exists, is_dir, is_file, is_symlink
from backupsync.upload.working_copy import copy_project, written_files

OWN_DIRECTORY: Final = ".backupsync"
"""BackupSync's own subdirectory, by which a script's working directory is also recognized."""
MAX_LINKS: Final = 2000
"""A subdirectory that would exceed this many links, such as a dataset, is linked as a whole."""
NEW_ATTEMPT: Final = "this worker starts the ranks of attempt %d"
"""The log line that separates the output of a restart in place from that before it."""
FILES_WAIT_SECONDS: Final = 600.0
"""How long a pod, with its GPUs, stays for `get-files` if its files could not be copied to worker 0."""

_log = logging.getLogger(__name__)


def _require_earlier_files(directory: Path) -> None:
    """Raise BackupSyncError if a DDP job that resumes an earlier one would start in an empty directory."""
    if not is_dir(directory) or all(entry.name == OWN_DIRECTORY for entry in directory.iterdir()):
        raise BackupSyncError(
            f"spec.checkpoint.resumeFrom: the working directory {directory} has no files of an earlier job, "
            "so the script would start over; use a UID that `backupsync checkpoints` lists, or remove the "
            "field"
        )


def has_own_version(launch: WorkerLaunch) -> bool:
    """Whether the ranks of a DDP job have fixed the version of its program, so that edits must not count."""
    return bool(launch.program_copies) and is_dir(Path(str(launch.program_copies)))


def enter_working_directory(launch: WorkerLaunch) -> WorkerLaunch:
    """Put the program into the working directory, if any, enter it, and return the new launch.

    Raises BackupSyncError if the directory cannot be prepared, or is empty although a DDP job resumes in it.
    """
    if not launch.working_directory:
        return launch
    program = Path(launch.program_directory).resolve()
    directory = Path(launch.working_directory)
    try:
        if launch.resume:
            _require_earlier_files(directory)
        (directory / OWN_DIRECTORY).mkdir(parents=True, exist_ok=True)
        if launch.upload:
            if not has_own_version(launch):
                copy_project(program, directory / OWN_DIRECTORY, launch.upload)
            program = directory.resolve()
        else:
            link_program(program, directory.resolve())
        os.chdir(directory)
    except OSError as error:
        raise BackupSyncError(
            f"cannot prepare the script's working directory {directory}: {error}; its volume must have free "
            f"space and be writable for user {os.getuid()}"
        ) from error
    os.environ["PWD"] = str(directory)
    return structs.replace(launch, program_directory=str(program), upload=UNSET)


def saved_output_paths(directory: str, uid: str, rank: int, attempt: int) -> tuple[str, str]:
    """Return the paths of the rotated and the current log file of a DDP worker in its working directory."""
    path = f"{directory}/{OWN_DIRECTORY}/logs/{uid}/worker-{rank}-{attempt}.log"
    return f"{path}.1", path


def collision_directory(worker: int) -> str:
    """Return the subdirectory for those files of a DDP worker whose names an earlier worker's files have."""
    return f"from-worker-{worker}"


def warn_of_lost_files(launch: WorkerLaunch) -> None:
    """Warn that the files which a worker wrote into its copy of the project are deleted with its pod."""
    if not launch.working_directory:
        return
    with suppress(OSError):
        if written := written_files(Path(launch.working_directory, OWN_DIRECTORY)):
            _log.warning(
                "files in this worker's working directory, such as %s, are deleted with its pod; to keep "
                "them, write them to a volume of spec.worker.template",
                ", ".join(written[:3]),
            )


def link_program(program: Path, directory: Path) -> None:
    """Symlink the files of the directory `program` into `directory`. Files that the script wrote stay."""
    if program == directory:
        return
    links_left = MAX_LINKS
    queue = deque([(program, directory, _entries(program))])
    while queue:
        source, target, entries = queue.popleft()
        _remove_dangling_links(source, target)
        for entry in entries:
            link = target / entry.name
            is_own_link = is_symlink(link) and link.readlink() == entry
            if entry == directory or (not is_own_link and (is_symlink(link) or is_file(link))):
                continue
            inner = _entries(entry) if _is_own_directory(entry) else None
            if inner is not None and (len(inner) <= links_left or (is_dir(link) and not is_own_link)):
                links_left -= len(inner)
                if is_own_link:  # an earlier version of the program had a file or a large directory here
                    with suppress(FileNotFoundError, IsADirectoryError):  # another worker was faster
                        link.unlink()
                link.mkdir(exist_ok=True)
                queue.append((entry, link, inner))
            elif not exists(link):
                with suppress(FileExistsError):
                    link.symlink_to(entry)


def _entries(directory: Path) -> list[Path]:
    """List a directory, without the kubelet's `..data` of a ConfigMap."""
    return sorted(entry for entry in directory.iterdir() if not entry.name.startswith(".."))


def _is_own_directory(entry: Path) -> bool:
    """Whether an entry is a readable directory that is neither another volume nor a link to elsewhere."""
    if not os.access(entry, os.R_OK | os.X_OK) or not is_dir(entry) or os.path.ismount(entry):
        return False
    return entry.parent.resolve() in entry.resolve().parents


def _remove_dangling_links(source: Path, target: Path) -> None:
    """Remove the links to files that `source` no longer has. Other workers may be using the rest."""
    for link in target.iterdir():
        with suppress(FileNotFoundError):
            if is_symlink(link) and link.readlink() == source / link.name and not exists(link):
                link.unlink()
