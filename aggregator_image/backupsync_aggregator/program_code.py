"""Lets the aggregator or a shard import the module of a program's optimizer, but only the job's version."""

import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from backupsync.protocol.launch_config import ServerLaunch
from backupsync.runtime.import_path import prepend_import_path
from backupsync.runtime.program_digests import ProgramFiles
from backupsync.runtime.working_directory import OWN_DIRECTORY
from backupsync.upload.working_copy import copy_project


class EditedProgram(BaseException):
    """Raised before a process uses another version of a file than the job's.

    It is no Exception, so that a program's `try: import` cannot fall back on another optimizer.
    """

    def __init__(self, name: str) -> None:
        super().__init__(
            f"{name} has changed since the job started, and the program's optimizer comes from it or uses "
            "it; undo the change, or suspend and resume the job so that all its processes take it up"
        )


class OptimizerFiles(ProgramFiles):
    """The program's files that this process has run or read, each checked before its first use."""

    def __init__(self) -> None:
        super().__init__()
        self.used: dict[str, str] = {}
        """The hex digest of each, by name."""
        self._expected: Mapping[str, str] = {}

    @property
    def of_job(self) -> dict[str, str]:
        """The hex digest of each file whose version in the job is known, by name."""
        return {**self._expected, **self.used}

    def expect(self, digests: Mapping[str, str]) -> None:
        """Require `digests`, which may grow, of the files used so far and later. Raises EditedProgram."""
        self._expected = digests
        for name, digest in self.used.items():
            if digests.get(name, digest) != digest:
                raise EditedProgram(name)

    def _note_digest(self, path: Path, name: str, digest: bytes, *, is_code: bool) -> None:  # noqa: ARG002
        if self._expected.get(name, digest.hex()) != digest.hex():
            raise EditedProgram(name)
        self.used[name] = digest.hex()


OPTIMIZER_FILES: Final = OptimizerFiles()


def prepare_imports(launch: ServerLaunch) -> None:
    """Make imports find what they find in a worker, if the job has a program's optimizer."""
    if not launch.program_directory:
        return
    directory = Path(launch.program_directory).resolve()
    if launch.working_directory:
        directory = _enter_copy(directory, Path(launch.working_directory), launch.uid)
    program = launch.parsed_job.spec.program
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    # Most copies of Muon use `torch.compile`, which would block this process for each new shape.
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    sys.argv[1:] = program.argv or ()
    prepend_import_path(directory)
    OPTIMIZER_FILES.watch(str(directory), program.entrypoint)


def _enter_copy(project: Path, directory: Path, upload: str) -> Path:
    """Copy an uploaded `project` into `directory`, where its modules may write files, and change to it."""
    (directory / OWN_DIRECTORY).mkdir(parents=True, exist_ok=True)
    copy_project(project, directory / OWN_DIRECTORY, upload)
    os.chdir(directory)
    return directory.resolve()
