"""Scenarios on a finite cluster, and their results."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from backupsync.inject import Profile
from backupsync_client.simulate.cluster.job import Job
from backupsync_client.simulate.cluster.scheduler import Cluster, CompetingPod, Node
from backupsync_client.simulate.cluster.simulation import JobResult, simulate_jobs
from backupsync_client.simulate.job_model import ProgressCallback, ignore_progress
from backupsync_client.simulate.scenarios import JITTER, UNEVEN


class ScenarioResult(Struct, frozen=True, kw_only=True, rename="camel"):
    """The results of one cluster scenario's simulated jobs, either in DDP mode or with a parameter server."""

    scenario: str
    description: str
    ddp: bool
    workers: int
    backup_workers: int
    iterations: int
    step_seconds: float
    start_seconds: float
    cluster: Cluster
    first_seed: int
    time_ratio: float | None
    """The finished jobs' time, divided by their time on healthy machines; None if all failed."""
    time_over_never_acting: float | None
    jobs: tuple[JobResult, ...]


class ClusterScenario(NamedTuple):
    """A named scenario to simulate: a job, and a cluster with given nodes, speeds and quota."""

    name: str
    description: str
    cluster: Cluster
    job: Job = Job()
    has_uneven_batches: bool = False

    def simulate(self, seeds: range, progress: ProgressCallback = ignore_progress) -> ScenarioResult:
        """Simulate one job for each seed. The results are deterministic."""
        rules = UNEVEN if self.has_uneven_batches else JITTER
        profiles = [Profile.model_validate({"seed": seed, "rules": rules}) for seed in seeds]
        jobs = simulate_jobs(self.job, self.cluster, profiles, progress)
        finished = [job for job in jobs if job.failure is None]
        seconds = sum(job.seconds for job in finished)
        seconds_healthy = sum(job.seconds_healthy for job in finished)
        seconds_without = sum(job.seconds_without for job in finished)
        return ScenarioResult(
            scenario=self.name,
            description=self.description,
            ddp=self.job.is_ddp,
            workers=self.job.workers,
            backup_workers=self.job.backups,
            iterations=self.job.iterations,
            step_seconds=self.job.step_seconds,
            start_seconds=self.job.start_seconds,
            cluster=self.cluster,
            first_seed=seeds.start,
            time_ratio=seconds / seconds_healthy if finished else None,
            time_over_never_acting=seconds / seconds_without if finished else None,
            jobs=tuple(jobs),
        )


def steady_nodes(*slowdowns: float) -> tuple[Node, ...]:
    """Return one simulated node for each factor in `slowdowns`, which always multiplies its step times."""
    return tuple(Node(float(slowdown)) for slowdown in slowdowns)


_NO_SPARE: Final = steady_nodes(1, 1.4, 1, 1)
_ONE_SPARE: Final = steady_nodes(1, 1.4, 1, 1, 1)
CLUSTER_SCENARIOS: Final = (
    ClusterScenario(
        "spare-node", "one node is 1.4 × slower, and a fast one is free", Cluster(nodes=_ONE_SPARE)
    ),
    ClusterScenario(
        "8-of-16",
        "8 of 16 workers share a node that is 1.4 × slower; steps take 4 s",
        Cluster(nodes=steady_nodes(1, 1.4, 1, 1), slots=8),
        Job(workers=16, step_seconds=4.0),
    ),
    ClusterScenario(
        "8-of-32",
        "8 of 32 workers share a node that is 1.15 × slower; steps take 8 s, and a start 3 min",
        Cluster(nodes=steady_nodes(1, 1.15, 1, 1, 1, 1), slots=8),
        Job(workers=32, step_seconds=8.0, start_seconds=180.0),
    ),
    ClusterScenario(
        "intermittent",
        "one node is 1.5 × slower for two minutes of every three",
        Cluster(nodes=(Node(1.0), Node(1.5, cycle=(120.0, 60.0)), *steady_nodes(1, 1, 1))),
    ),
    ClusterScenario(
        "long-start",
        "one node is 1.4 × slower, and a start takes 11 min",
        Cluster(nodes=_ONE_SPARE),
        Job(start_seconds=660.0),
    ),
    ClusterScenario(
        "long-steps",
        "one node is 1.4 × slower, and steps take 60 s",
        Cluster(nodes=_ONE_SPARE),
        Job(step_seconds=60.0),
    ),
    ClusterScenario(
        "first-spare-slow",
        "one node is 1.68 × slower, and so is the first of four spare nodes",
        Cluster(nodes=steady_nodes(1, 1, 1, 1.68, 1.68, 1, 1, 1)),
    ),
    ClusterScenario(
        "all-spares-slow",
        "one node is 1.4 × slower, and so are all four spare nodes",
        Cluster(nodes=_NO_SPARE + steady_nodes(1.4, 1.4, 1.4, 1.4)),
    ),
    ClusterScenario(
        "full-quota",
        "one node is 1.4 × slower and a fast one is free, but the job uses its whole quota",
        Cluster(nodes=_ONE_SPARE, quota=4),
    ),
    ClusterScenario(
        "full-quota-backup",
        "as in full-quota, but one of the four workers is a backup, and batches are uneven",
        Cluster(nodes=_ONE_SPARE, quota=4),
        Job(workers=3, backups=1),
        has_uneven_batches=True,
    ),
    ClusterScenario(
        "competing-pod",
        "one node is 1.15 × slower, none is free, and a pending pod would take a freed one for 2 h",
        Cluster(nodes=steady_nodes(1, 1.15, 1, 1), competing_pods=(CompetingPod(),)),
    ),
    ClusterScenario(
        "competing-pod-quota",
        "as in competing-pod, and the job uses its whole quota",
        Cluster(nodes=steady_nodes(1, 1.15, 1, 1), quota=4, competing_pods=(CompetingPod(),)),
    ),
    ClusterScenario(
        "autoscaler",
        "one node is 1.4 × slower and none is free; adding one takes 3 min, and pulling the image 15 min",
        Cluster(nodes=_NO_SPARE, add_node_seconds=180.0, pull_seconds=900.0),
    ),
    ClusterScenario(
        "healthy-nodes",
        "8 workers with uneven batches share two healthy nodes, and a third is free; steps take 4 s",
        Cluster(nodes=steady_nodes(1, 1, 1), slots=4),
        Job(workers=8, step_seconds=4.0),
        has_uneven_batches=True,
    ),
    ClusterScenario(
        "healthy-long-steps",
        "as in healthy-nodes, but steps take 60 s",
        Cluster(nodes=steady_nodes(1, 1, 1), slots=4),
        Job(workers=8, step_seconds=60.0),
        has_uneven_batches=True,
    ),
)
BY_NAME: Final[dict[str, Sequence[ClusterScenario]]] = {
    **{scenario.name: [scenario] for scenario in CLUSTER_SCENARIOS},
    "cluster": CLUSTER_SCENARIOS,
}
