"""Metric windows with slow workers, for the simulated backend of the planner tests."""

from collections.abc import Callable
from typing import Any

from msgspec import structs

from backupsync.planner.lifecycle.types.actions import EmitEvent, Plan, Stop
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.stragglers.samples import Samples, WorkerSample
from simulations.simulated_backend import World

SECONDS = 10.0
RULE: dict[str, Any] = {
    "mode": "Enforce",
    "window": {"iterations": 20, "seconds": SECONDS, "samples": 2},
    "patience": {"withSlack": 2, "withoutSlack": 1},
    "warmUpWindows": 1,
    "minimumPeers": 2,
    "cooldown": {"seconds": 1, "factor": 1},
    "surge": {"pendingSeconds": 100},
}
"""Small thresholds, to keep the scenarios short."""


_ABOUT = ("Straggler", "Surge", "Candidate", "TooShort", "CPU", "WorkerRe", "WorkerCrashed")


class SlowWorkers:
    """Closes windows of a world's aggregator; `factor` gives the slowdown of a rank and attempt."""

    def __init__(self, world: World, factor: Callable[[int, int], float] = lambda rank, attempt: 1.0) -> None:
        self.world, self.factor = world, factor
        self.run_queue: float | None = 0.0
        self.window_id = 0
        self.epoch = 0
        self.restarts = True
        """Whether workers that are asked to restart in place do so."""
        self.surges: list[set[int]] = []
        """Ranks with a candidate, after each reconcile."""

    def window(self) -> Plan:
        """Train for one window, then reconcile."""
        world = self.world
        self.obey()
        world.train(20)
        world.now += SECONDS
        world.samples = self.samples()
        return self.reconcile()

    def reconcile(self) -> Plan:
        made = self.world.reconcile()
        self.surges.append({m.rank for m in self.world.status.members if m.candidate})
        return made

    def until(self, done: Callable[[], bool], windows: int = 30) -> int:
        """Run windows until `done`; return their number."""
        for count in range(1, windows + 1):
            self.window()
            if done():
                return count
        raise AssertionError(f"not within {windows} windows: {self.world.announced()}\n{self.world.status}")

    def obey(self) -> None:
        """Perform requested in-place restarts, boot started replicas and end stopped ones."""
        world = self.world
        reported = world.aggregator
        for pair in reported.desired.restart if reported is not None and self.restarts else ():
            id_ = ReplicaId("worker", *pair)
            if id_ in world.replicas and world.replicas[id_].phase == "Running":
                self._restart(id_)
        world.reap()
        world.boot()
        for id_, replica in world.replicas.items():
            if world.pods and not replica.node and replica.phase == "Running":
                world.replicas[id_] = structs.replace(replica, node=f"n-{id_.rank}-{id_.attempt}")

    def _restart(self, id_: ReplicaId) -> None:
        world = self.world
        if world.pods:  # by exec, in the same container, so only the aggregator notices
            starts = world.replicas[id_].starts + 1
            world.replicas[id_] = structs.replace(world.replicas[id_], starts=starts)
        else:
            world.exit(id_, 75)
            world.reconcile()

    def samples(self) -> Samples:
        reported = self.world.aggregator
        assert reported is not None
        if reported.epoch != self.epoch:
            self.window_id, self.epoch = 0, reported.epoch
        self.window_id += 1
        live = [m for m in reported.members.values() if m.state == "Live"]
        busy = {(m.rank, m.attempt): self.factor(m.rank, m.attempt) for m in live}
        slow = sum(f > 1.4 for f in busy.values())
        workers = tuple(
            WorkerSample(
                rank=m.rank,
                attempt=m.attempt,
                start=m.start,
                window_id=self.window_id,
                samples=5,
                busy_p50=busy[m.rank, m.attempt],
                late_ratio=1.0 if busy[m.rank, m.attempt] > 1.4 else 0.1,
                accepted_ratio=0.9,
                run_queue_ratio=self.run_queue,
            )
            for m in live
        )
        stretched = slow > reported.desired.backup_workers
        return Samples(
            at=self.world.now,
            window_id=self.window_id,
            window_iterations=20,
            window_seconds=SECONDS,
            iteration_p50=max(busy.values(), default=1.0) if stretched else 1.0,
            epoch=reported.epoch,
            workers=workers,
        )


def straggler_events(world: World) -> list[str]:
    """The events about stragglers, and the workers they concern."""
    return [reason for reason in world.announced() if reason.startswith(_ABOUT)]


def message(world: World, reason: str) -> str:
    return next(a.message for a in reversed(world.log) if isinstance(a, EmitEvent) and a.reason == reason)


def members(world: World) -> list[tuple[int, int, bool]]:
    return [(m.rank, m.attempt, m.candidate) for m in world.status.members]


def stopped(world: World) -> list[ReplicaId]:
    return [a.replica for a in world.log if isinstance(a, Stop)]


def begin(make_world: Any, slow: dict[int, int], *, pods: bool = True, **rule: Any) -> SlowWorkers:
    """A job of N = 4, b = 1 in training; `slow` maps a rank to the last of its attempts that is slow."""
    world = make_world(workers=4, backups=1)
    world.pods, world.durable = pods, True
    world.stragglers = {**RULE, **rule}
    windows = SlowWorkers(world, lambda rank, attempt: 3.0 if attempt <= slow.get(rank, 0) else 1.0)
    world.reconcile()
    windows.obey()
    return windows


def surged(make_world: Any, *, pods: bool = True) -> SlowWorkers:
    """The same with rank 2 slow, just as its replacement is created."""
    windows = begin(make_world, {2: 1}, pods=pods, restartFirst=False)
    windows.until(lambda: (2, 2, True) in members(windows.world))
    return windows
