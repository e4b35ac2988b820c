"""Scenarios on spot machines, and their results."""

import random
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from backupsync.spec import BelowQuorum, RunPolicy
from backupsync_client.simulate.cluster.job import Job
from backupsync_client.simulate.cluster.spot_simulation import (
    G4DN,
    P3,
    SpotJobResult,
    SpotMarket,
    simulate_spot_job,
)

PULL_SECONDS: Final = 120.0
"""The time from when a new machine is paid for until a worker's process starts on it."""
_JOB: Final = Job(
    hours=11.0,
    checkpoint_seconds=300.0,
    run_policy=RunPolicy(pending_deadline_seconds=86_400.0),
)
"""It is as long as Bamboo's traces, and writes checkpoints as often as the project template. With the default
deadline for pending pods, most jobs that wait for machines would fail, and so stop paying.
"""
WAITING_JOB: Final = _JOB._replace(workers=7, backups=1)
REDISTRIBUTING_JOB: Final = _JOB._replace(workers=8, below_quorum=BelowQuorum.REDISTRIBUTE)


class SpotResult(Struct, frozen=True, kw_only=True, rename="camel"):
    """The results of one spot scenario's jobs, under one policy for missing workers."""

    scenario: str
    description: str
    policy: BelowQuorum
    workers: int
    backup_workers: int
    hours: float
    market: SpotMarket
    first_seed: int
    trained_share: float
    """The fraction of the paid time whose steps were kept, if a pass's time is proportional to its batch."""
    trained_share_fixed_pass: float
    """The same if workers take whole mini-batches, or if a smaller batch saves no time."""
    jobs: tuple[SpotJobResult, ...]


class SpotScenario(NamedTuple):
    """A job whose machines come from a spot market."""

    name: str
    description: str
    market: SpotMarket
    job: Job

    def simulate(self, seeds: range) -> SpotResult:
        """Simulate one job for each seed. Jobs of the same size and seed gain and lose the same machines."""
        jobs = []
        for seed in seeds:
            choose = random.Random(seed)
            changes = list(self.market.draw(self.job.pods, self.job.hours * 3600, choose))
            jobs.append(simulate_spot_job(self.job, changes, PULL_SECONDS, choose))
        paid_seconds = sum(job.paid_seconds for job in jobs)
        return SpotResult(
            scenario=self.name,
            description=self.description,
            policy=self.job.below_quorum,
            workers=self.job.workers,
            backup_workers=self.job.backups,
            hours=self.job.hours,
            market=self.market,
            first_seed=seeds.start,
            trained_share=sum(job.trained_seconds for job in jobs) / paid_seconds,
            trained_share_fixed_pass=sum(job.trained_seconds_fixed_pass for job in jobs) / paid_seconds,
            jobs=tuple(jobs),
        )


_MARKETS: Final = (
    (
        "spot-p3",
        "a machine lasts 1.6 h, and is replaced after 0.6 h, as in Bamboo's trace of p3 machines",
        P3,
    ),
    (
        "spot-g4dn",
        "a machine lasts 1.8 h, and is replaced after 2.1 h, as in its trace of g4dn machines",
        G4DN,
    ),
)
SPOT_SCENARIOS: Final = tuple(
    SpotScenario(name, what, market, job)
    for name, what, market in _MARKETS
    for job in (WAITING_JOB, REDISTRIBUTING_JOB)
)
SPOT_BY_NAME: Final[dict[str, Sequence[SpotScenario]]] = {
    **{name: [scenario for scenario in SPOT_SCENARIOS if scenario.name == name] for name, _, _ in _MARKETS},
    "spot": SPOT_SCENARIOS,
}
