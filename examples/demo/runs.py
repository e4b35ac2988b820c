"""The four runs of `make demo`: their manifests, and their results."""

from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import yaml
from background_job import JobFiles
from sklearn.datasets import load_digits

from backupsync import reasons
from backupsync.report import Report, read_report
from backupsync.trace import Header, Iteration, Line
from backupsync_client.local.events import Event, read_events

MANIFEST: Final = Path(__file__).resolve().with_name("digits.yaml")
PROFILE: Final = MANIFEST.with_name("profile.yaml")
DATA: Final = "digits.npy"
MACHINES: Final = 6
SLOW_RANK: Final = 5
EVALUATE_EXAMPLES: Final = 1920
"""About this many examples lie between two evaluations, in every run."""
ASYNC_TRAINING: Final = {"optimizer": {"name": "SGD", "lr": 0.2}, "scaling": "None"}
"""The best optimizer of a small sweep. With the momentum of the other runs, Async barely trains."""


class Run(NamedTuple):
    """One way to deal with the slow machine."""

    name: str
    title: str
    description: str


SYNC: Final = Run("sync", "Waiting (Sync)", "every update needs all six gradients, as with DDP")
BACKUP: Final = Run("backup", "Backup worker", "an update needs only the first five gradients")
REPLACED: Final = Run(
    "demo-replaced", "Backup and replacement", "the job also finds and replaces the slow worker"
)
ASYNC: Final = Run("async", "Async", "every gradient is applied alone, even if it is stale")
RUNS: Final = (SYNC, BACKUP, REPLACED, ASYNC)


def save_digits(out: Path) -> None:
    """Write the file that the workers read."""
    np.save(out / DATA, np.column_stack(load_digits(return_X_y=True)))


def manifest_of(run: Run, out: Path) -> dict[str, Any]:
    """Return a run's manifest, which keeps its data and checkpoints in `out`."""
    job: dict[str, Any] = yaml.safe_load(MANIFEST.read_text())
    job["metadata"]["name"] = run.name
    spec = job["spec"]
    spec["program"]["args"]["file"] = str(out / DATA)
    if run is not REPLACED:
        del spec["stragglers"]
    if run is SYNC:
        spec["aggregation"] = {"mode": "Sync", "workers": MACHINES, "belowQuorum": {"policy": "Wait"}}
    if run is ASYNC:
        spec["aggregation"] = {"mode": "Async", "workers": MACHINES}
        spec["training"].update(ASYNC_TRAINING)
    gradients_per_update = 1 if run is ASYNC else spec["aggregation"]["workers"]
    examples_per_update = gradients_per_update * spec["training"]["batchSize"]
    spec["training"]["evaluation"] = {"everyIterations": EVALUATE_EXAMPLES // examples_per_update}
    spec["checkpoint"] = {"path": str(out / run.name / "checkpoints"), "everyIterations": 100}
    return job


class Result(NamedTuple):
    """What a finished run has written."""

    run: Run
    report: Report
    trace: list[Line]
    events: list[Event]

    @property
    def iterations(self) -> list[Iteration]:
        """Its updates."""
        return [line for line in self.trace if isinstance(line, Iteration)]

    @property
    def began_at(self) -> float:
        """The start of its first iteration on the trace's clock. Its training time counts from there."""
        first = self.iterations[0]
        return first.at - first.seconds

    @property
    def replaced_after(self) -> float | None:
        """The seconds of training after which the slow worker was replaced; None if it was not."""
        return self.seconds_until(reasons.STRAGGLER_REPLACED)

    def seconds_until(self, reason: str) -> float | None:
        """Return the seconds of training before the first such event about the slow worker, or None."""
        started = next(line.started for line in self.trace if isinstance(line, Header))
        for event in self.events:
            if event.reason == reason and f"worker {SLOW_RANK}" in event.message:
                return event.at - started - self.began_at
        return None


def read_result(run: Run, out: Path) -> Result:
    """Read the files of a run that has ended."""
    files = JobFiles(out, run.name)
    return Result(run, read_report(files.report), files.trace_lines(), list(read_events(files.events)))
