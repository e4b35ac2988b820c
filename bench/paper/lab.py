"""Runs of the examples in virtual time, side by side; the report of each is kept, and found again."""

import hashlib
import json
import math
import multiprocessing
import os
import tempfile
from collections.abc import Callable, Iterable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from backupsync.dividing import Advice, advise
from backupsync.inject import Profile, load_profile
from backupsync.report import Report, from_trace
from backupsync.report.model import lower_is_better
from backupsync.report.shown import seen_in
from backupsync.spec import BackupSyncJob, load_manifest
from backupsync.trace import read_trace
from backupsync.versions import versions
from backupsync_client.local.forking import begin_to_import_torch
from backupsync_client.local.home import JobDirectory
from backupsync_client.local.observer import Silent
from backupsync_client.local.run import RunOptions, prepare, start
from backupsync_client.local.trial import trial
from backupsync_client.local.virtual import remembers

T = TypeVar("T")
U = TypeVar("U")

EXAMPLES: Final = Path(__file__).resolve().parents[2] / "examples"
TAIL: Final = load_profile(EXAMPLES / "profiles" / "google-tail.yaml").model_copy(
    update={"step_seconds": 1.45}
)
"""The paper's data centre."""
TUNING_SEED: Final = 0
"""Settings are chosen on it; what is shown has the seeds from 1 on."""
_SLOW_IMPORTS: Final = ("sklearn.datasets", "gymnasium", "torch._dynamo")
_WALK: Final = 6


class Setup(NamedTuple):
    """An example with an `aggregation` and a `training` of its own, on a cluster."""

    example: str
    aggregation: dict[str, Any]
    training: dict[str, Any]
    profile: Profile = TAIL
    args: dict[str, Any] | None = None
    """Of the program, in place of the example's."""

    def trained(self, **training: Any) -> "Setup":
        """Return it with other fields of `training`."""
        return self._replace(training=self.training | training)

    def stepped(self, **optimizer: Any) -> "Setup":
        """Return it with other keywords of the optimizer."""
        return self.trained(optimizer=self.training["optimizer"] | optimizer)

    def split(self, workers: int, backups: int) -> "Setup":
        """Return it with this N and b."""
        return self._replace(aggregation={"workers": workers, "backupWorkers": backups})

    @property
    def rate(self) -> float:
        """The learning rate."""
        return float(self.training["optimizer"]["lr"])

    @property
    def manifest(self) -> Path:
        """The example's own."""
        return EXAMPLES / f"{self.example}.yaml"

    def job(self, seed: int) -> tuple[BackupSyncJob, RunOptions]:
        """Return what is run; the seed is that of the model, the data and the cluster."""
        document = load_manifest(self.manifest).model_dump(mode="json", by_alias=True)
        wire = self.aggregation.get("wire", {}) | {"timeoutSeconds": 300}  # the machine is busy
        document["spec"] = {
            "program": document["spec"]["program"] | ({"args": self.args} if self.args else {}),
            "aggregation": self.aggregation | {"wire": wire},
            "training": self.training | {"seed": seed},
            "checkpoint": {"everyIterations": 2**31},
        }
        job = BackupSyncJob.model_validate(document)
        profile = self.profile.model_copy(update={"seed": seed}).dump()
        return job, RunOptions(injection=profile, virtual=True, processes=None if remembers(job.spec) else 1)


class Lab:
    """One run at a time on each core."""

    def __init__(self, kept: Path, seeds: int, *, quick: bool) -> None:
        self.quick, self.seeds = quick, range(1, seeds + 1)
        self._kept = kept
        kept.mkdir(parents=True, exist_ok=True)
        context = multiprocessing.get_context("spawn")
        self._pool = ProcessPoolExecutor(
            os.cpu_count(), context, begin_to_import_torch, (None, _SLOW_IMPORTS)
        )

    def close(self) -> None:
        """Begin no further run."""
        self._pool.shutdown(cancel_futures=True)

    def run(self, setup: Setup, seed: int) -> Report:
        """Return the report of a run."""
        return self._made(_train, Report, setup, seed)

    def runs(self, setup: Setup) -> list[Report]:
        """Return those of all seeds."""
        return side_by_side(lambda seed: self.run(setup, seed), self.seeds)

    def plan(self, setup: Setup) -> Advice:
        """Return what `backupsync plan` says of the manifest."""
        return self._made(_plan, Advice, setup, TUNING_SEED)

    def tuned(self, metric: str, *variants: Setup) -> Setup:
        """Return the best variant at its best rate: doubled or halved until both neighbours end worse.

        The quick tier takes the first as it is.
        """

        def badness(setup: Setup) -> float:
            return final(self.run(setup, TUNING_SEED), metric) * (1 if lower_is_better(metric) else -1)

        def walk(setup: Setup) -> Setup:
            for _ in range(_WALK):
                tried = [setup.stepped(lr=setup.rate * factor) for factor in (0.5, 1, 2)]
                found = side_by_side(badness, tried)
                if found[1] == min(found) < math.inf:
                    break
                setup = tried[found.index(min(found))]
            return setup

        return variants[0] if self.quick else min(side_by_side(walk, variants), key=badness)

    def _made(self, make: Callable[[Setup, int], T], kind: type[T], setup: Setup, seed: int) -> T:
        job, options = setup.job(seed)
        program = setup.manifest.with_suffix(".py").read_text()
        said = json.dumps(
            [job.model_dump(mode="json", exclude_none=True), options.injection, program, versions()],
            sort_keys=True,
        )
        file = (
            self._kept
            / f"{setup.example}-{kind.__name__}-{hashlib.sha256(said.encode()).hexdigest()[:16]}.json"
        )
        if not file.exists():
            file.write_bytes(msgspec.json.encode(self._pool.submit(make, setup, seed).result()))
        return msgspec.json.decode(file.read_bytes(), type=kind)


def side_by_side(work: Callable[[T], U], each: Iterable[T]) -> list[U]:
    """Return the result for each, in order."""
    with ThreadPoolExecutor(32) as threads:
        return list(threads.map(work, each))


def final(report: Report, metric: str) -> float:
    """Return the last evaluation; the worst there is for a run that has diverged."""
    worst = math.inf if lower_is_better(metric) else 0.0
    return report.final.get(metric, worst) if report.outcome == "Succeeded" else worst


def _train(setup: Setup, seed: int) -> Report:
    job, options = setup.job(seed)
    with tempfile.TemporaryDirectory(prefix="backupsync-paper-") as scratch:
        directory = JobDirectory(Path(scratch), job.metadata.name)
        with directory.lock.held(job.metadata.name):
            status = start(prepare(job, setup.manifest, directory, options), Silent(), options).run()
        if not any(
            condition.reason in ("Completed", "StoppedEarly", "Diverged") for condition in status.conditions
        ):
            raise RuntimeError(f"{setup}, seed {seed}: {status.conditions}")
        return from_trace(read_trace(directory.trace_file))


def _plan(setup: Setup, seed: int) -> Advice:
    job, options = setup.job(seed)
    with tempfile.TemporaryDirectory(prefix="backupsync-paper-") as scratch:
        seen = seen_in(trial(job, setup.manifest, Path(scratch), options), setup.example)
    spec = job.spec
    assert seen.noise_scale is not None
    return advise(seen.shown, spec.aggregation.total, seen.noise_scale, spec.training, spec.reference_workers)
