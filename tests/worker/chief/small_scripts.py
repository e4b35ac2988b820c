"""Runs a few lines of a script alone, as a chief without an aggregator, or in a job."""

import runpy
import textwrap
from typing import Any, NamedTuple

import torch
from documents import job_document
from real_jobs.threaded_job import ThreadedJob, failed_with

from backupsync.launch_config import WorkerLaunch
from backupsync.spec import BackupSyncJob
from backupsync.trace import Noticed
from backupsync_client.local.child_process import run_role
from backupsync_client.local.forkserver import start_process

PRELUDE = """
import copy, os, sys
from pathlib import Path
import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import *
import backupsync
from backupsync import backward, is_chief, prepare

torch.manual_seed(0)
torch.set_num_threads(1)
model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
data = TensorDataset(torch.randn(32, 3), torch.randn(32, 1))
loader = DataLoader(data, batch_size=2, shuffle=True)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
"""


class Ended(NamedTuple):
    code: int
    output: str


class Scripts:
    """Each method appends its lines to `PRELUDE`. The script may save a result as result.pt."""

    def __init__(self, job: ThreadedJob) -> None:
        self.job, self._path = job, job.directory / "train.py"

    @property
    def result(self) -> Any:
        return torch.load(self.job.directory / "result.pt")

    @property
    def warnings(self) -> set[str]:
        return {line.reason for line in self.job.lines(Noticed)}

    def alone(self, lines: str) -> Any:
        """Run it as `python train.py` would, and return its result."""
        self._write(lines)
        (self.job.directory / "result.pt").unlink(missing_ok=True)
        assert self._wait(start_process(runpy.run_path, (str(self._path),), "alone")) == 0
        return self.result

    def as_chief(self, lines: str, *, has_chief: bool = True, resume: bool = False) -> Ended:
        """Run it as the chief of two workers, or else as a worker. It must end before its first exchange."""
        self._write(lines)
        directory = self.job.directory
        spec = {"program": {"script": "train.py", "chief": has_chief}} | (
            {"training": {}} if has_chief else {}
        )
        manifest = BackupSyncJob.model_validate(job_document({}, spec)).model_dump(mode="json", by_alias=True)
        (directory / "key").write_text("00" * 32)
        launch = WorkerLaunch(
            job="digits",
            uid="uid",
            manifest=manifest,
            key_file=str(directory / "key"),
            endpoint=f"ipc://{directory}/socket",
            program_directory=str(directory),
            rank=0,
            attempt=1,
            chief=has_chief,
            resume=resume,
        )
        log = directory / "chief.log"
        code = self._wait(start_process(run_role, ("chief", launch, str(log)), "chief"))
        return Ended(code, log.read_text())

    def train(self, lines: str, workers: int = 1, **training: Any) -> Any:
        """Run it in a job that must succeed, and return its result."""
        assert self._run(lines, workers, **training) == 0, self.job.explain()
        return self.result

    def failure(self, lines: str, workers: int = 1) -> str:
        """Run it in a job that must fail, and return the message."""
        assert self._run(lines, workers) == 1, self.job.explain()
        return failed_with(self.job)[1]

    def _run(self, lines: str, workers: int, **training: Any) -> int:
        self._write(lines)
        return self.job.write_with_chief("train.py", aggregation={"workers": workers}, **training).run()

    def _write(self, lines: str) -> None:
        self._path.write_text(PRELUDE + textwrap.dedent(lines))

    def _wait(self, process: Any) -> int:
        try:
            process.join(120)
            return process.exitcode
        finally:
            process.kill()
