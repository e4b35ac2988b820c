"""Runs the examples in virtual time, in parallel, and caches their reports."""

import hashlib
import json
import math
import multiprocessing
import os
import tempfile
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from backupsync.analysis.backup_advisor import Advice, advise
from backupsync.inject import Profile, load_profile
from backupsync.report import Report, from_trace
from backupsync.report.advisor_inputs import read_trace_stats
from backupsync.report.model import lower_is_better
from backupsync.runtime.library_versions import versions
from backupsync.spec import BackupSyncJob, load_manifest
from backupsync.trace import read_trace
from backupsync_client.local.events import Observer
from backupsync_client.local.forkserver import start_forkserver
from backupsync_client.local.job_setup import RunOptions, prepare, start
from backupsync_client.local.state_directory import JobDirectory
from backupsync_client.local.trial_run import run_trial
from backupsync_client.local.virtual_time import workers_keep_state
from paper.arrivals import Arrivals, arrivals_of
from paper.batched import Curve, train
from paper.batched_tasks import task_of

T = TypeVar("T")
U = TypeVar("U")

EXAMPLES: Final = Path(__file__).resolve().parents[2] / "examples"
TAIL: Final = load_profile(EXAMPLES / "profiles" / "google-tail.yaml").model_copy(
    update={"step_seconds": 1.45}
)
"""The step times of the paper's data centre."""
TUNING_SEED: Final = 0
"""Hyperparameters are tuned on this seed; reported results use seeds from 1."""
_SLOW_IMPORTS: Final = ("sklearn.datasets", "gymnasium", "torch._dynamo")
_WALK: Final = 6


class Setup(NamedTuple):
    """An example with custom `aggregation` and `training` settings and an injection profile."""

    example: str
    aggregation: dict[str, Any]
    training: dict[str, Any]
    profile: Profile = TAIL
    args: dict[str, Any] | None = None
    """Replaces the example's program arguments."""

    def with_training(self, **training: Any) -> "Setup":
        """Return a copy with these `training` fields."""
        return self._replace(training=self.training | training)

    def with_optimizer(self, **optimizer: Any) -> "Setup":
        """Return a copy with these optimizer arguments."""
        return self.with_training(optimizer=self.training["optimizer"] | optimizer)

    def split(self, workers: int, backups: int) -> "Setup":
        """Return a copy with this N and b."""
        return self._replace(aggregation={"workers": workers, "backupWorkers": backups})

    @property
    def rate(self) -> float:
        """The learning rate."""
        return float(self.training["optimizer"]["lr"])

    @property
    def manifest(self) -> Path:
        """Path of the example's manifest."""
        return EXAMPLES / f"{self.example}.yaml"

    def job(self, seed: int) -> tuple[BackupSyncJob, RunOptions]:
        """Return the job and its options; `seed` applies to the model, the data and the step times."""
        document = load_manifest(self.manifest).model_dump(mode="json", by_alias=True)
        wire = self.aggregation.get("wire", {}) | {"timeoutSeconds": 300}  # the machine is busy
        # Chen et al. never train on a late mini-batch. Only an epoch needs all of them.
        dropped_batches = "Requeue" if "epochs" in self.training else "Discard"
        policies: dict[str, Any] = {"droppedBatches": dropped_batches, "belowQuorum": {"policy": "Wait"}}
        document["spec"] = {
            "program": document["spec"]["program"] | ({"args": self.args} if self.args else {}),
            "aggregation": policies | self.aggregation | {"wire": wire},
            "training": self.training | {"seed": seed},
            "checkpoint": {"everyIterations": 2**31},
        }
        job = BackupSyncJob.model_validate(document)
        profile = self.profile.model_copy(update={"seed": seed}).dump()
        return job, RunOptions(
            injection=profile, virtual=True, processes=None if workers_keep_state(job.spec) else 1
        )


class Runner:
    """Runs one job at a time on each core."""

    def __init__(self, cache: Path, seeds: int, *, quick: bool) -> None:
        self.quick, self.seeds = quick, range(1, seeds + 1)
        self._cache = cache
        self._locks: dict[Path, threading.Lock] = {}
        cache.mkdir(parents=True, exist_ok=True)
        context = multiprocessing.get_context("spawn")
        self._pool = ProcessPoolExecutor(os.cpu_count(), context, start_forkserver, (None, _SLOW_IMPORTS))

    def close(self) -> None:
        """Cancel the pending runs."""
        self._pool.shutdown(cancel_futures=True)

    def run(self, setup: Setup, seed: int) -> Report:
        """Return the report of a run."""
        return self._cached(_train, Report, setup, seed)

    def runs(self, setup: Setup) -> list[Report]:
        """Return the reports of all seeds."""
        return parallel_map(lambda seed: self.run(setup, seed), self.seeds)

    def batched(self, setup: Setup, seed: int) -> Curve:
        """Return the evaluations of a run whose gradients are computed in batches; see `paper.batched`."""
        return self._cached(_train_batched, Curve, setup, seed, lambda: self.arrivals(setup, seed))

    def arrivals(self, setup: Setup, seed: int) -> Arrivals:
        """Return the updates of a run, which all models with the same number of gradients share."""
        gradients = setup.training["examples"] // setup.training["batchSize"]
        training = {"examples": gradients, "batchSize": 1, "optimizer": {"lr": 1.0}}
        shared = Setup("digits", setup.aggregation, training, setup.profile)
        return self._cached(_arrive, Arrivals, shared, seed)

    def plan(self, setup: Setup) -> Advice:
        """Return the advice of `backupsync plan` for the setup."""
        return self._cached(_plan, Advice, setup, TUNING_SEED)

    def tuned(self, metric: str, *variants: Setup) -> Setup:
        """Return the best variant at its best learning rate, found by doubling and halving.

        In quick mode, return the first variant unchanged.
        """

        def badness(setup: Setup) -> float:
            return final(self.run(setup, TUNING_SEED), metric) * (1 if lower_is_better(metric) else -1)

        return variants[0] if self.quick else best_variant(badness, variants)

    def _cached(
        self, make: Callable[..., T], kind: type[T], setup: Setup, seed: int, *more: Callable[[], object]
    ) -> T:
        """Return `make(setup, seed, ...)`; `more` gives its further arguments if it has to run."""
        job, options = setup.job(seed)
        program = setup.manifest.with_suffix(".py").read_text()
        text = json.dumps(
            [job.model_dump(mode="json", exclude_none=True), options.injection, program, versions()],
            sort_keys=True,
        )
        file = (
            self._cache
            / f"{setup.example}-{kind.__name__}-{hashlib.sha256(text.encode()).hexdigest()[:16]}.json"
        )
        with self._locks.setdefault(file, threading.Lock()):
            if not file.exists():
                result = self._pool.submit(make, setup, seed, *(each() for each in more)).result()
                file.write_bytes(msgspec.json.encode(result))
        return msgspec.json.decode(file.read_bytes(), type=kind)


def best_variant(badness: Callable[[Setup], float], variants: Iterable[Setup]) -> Setup:
    """Halve or double each variant's rate until both neighbours are worse, and return the best variant."""

    def walk(setup: Setup) -> Setup:
        for _ in range(_WALK):
            tried = [setup.with_optimizer(lr=setup.rate * factor) for factor in (0.5, 1, 2)]
            found = parallel_map(badness, tried)
            if found[1] == min(found) < math.inf:
                break
            setup = tried[found.index(min(found))]
        return setup

    return min(parallel_map(walk, variants), key=badness)


def parallel_map(work: Callable[[T], U], each: Iterable[T]) -> list[U]:
    """Apply `work` in threads and return the results in order."""
    with ThreadPoolExecutor(32) as threads:
        return list(threads.map(work, each))


def final(report: Report, metric: str) -> float:
    """Return the final evaluation, or the worst possible value if the run diverged."""
    worst = math.inf if lower_is_better(metric) else 0.0
    return report.final.get(metric, worst) if report.outcome == "Succeeded" else worst


def _train(setup: Setup, seed: int) -> Report:
    job, options = setup.job(seed)
    with tempfile.TemporaryDirectory(prefix="backupsync-paper-") as scratch:
        directory = JobDirectory(Path(scratch), job.metadata.name)
        with directory.lock.held(job.metadata.name):
            status = start(prepare(job, setup.manifest, directory, options), Observer(), options).run()
        if not any(
            condition.reason in ("Completed", "StoppedEarly", "Diverged") for condition in status.conditions
        ):
            raise RuntimeError(f"{setup}, seed {seed}: {status.conditions}")
        return from_trace(read_trace(directory.trace_file))


def _arrive(setup: Setup, seed: int) -> Arrivals:
    return arrivals_of(setup.job(seed)[0].spec, setup.profile.model_copy(update={"seed": seed}))


def _train_batched(setup: Setup, seed: int, arrivals: Arrivals) -> Curve:
    spec = setup.job(seed)[0].spec
    return train(task_of(spec, EXAMPLES), spec, arrivals.updates)


def _plan(setup: Setup, seed: int) -> Advice:
    job, options = setup.job(seed)
    with tempfile.TemporaryDirectory(prefix="backupsync-paper-") as scratch:
        seen = read_trace_stats(run_trial(job, setup.manifest, Path(scratch), options), setup.example)
    spec = job.spec
    assert seen.noise_scale is not None
    return advise(seen.shown, spec.aggregation.total, seen.noise_scale, spec.training, spec.reference_workers)
