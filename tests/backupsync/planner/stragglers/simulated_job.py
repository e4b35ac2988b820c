"""Simulated jobs with scripted worker speeds, which are assessed and remediated as they train."""

import json
from collections.abc import Callable
from typing import Any

import msgspec
from msgspec import structs

from backupsync.analysis.waiting.slow_workers import SlowWorkers
from backupsync.planner.stragglers.assess import assess
from backupsync.planner.stragglers.samples import Samples, WorkerSample
from backupsync.planner.stragglers.types import (
    Assessment,
    Event,
    JobView,
    MemberView,
    Remediation,
    StragglerHistory,
    WorkerHealth,
)
from backupsync.spec import StragglerRule, StragglerSpec
from backupsync.trace import LostTime

NODES = ("node-a", "node-b", "node-c")
BLOCK_SECONDS = 20.0
BUSY = 0.2
"""Seconds that a healthy worker is busy with a mini-batch."""


class SimulatedJob:
    """N + b workers on three nodes, with a simulated aggregator and backend."""

    def __init__(
        self, workers: int = 4, backups: int = 2, mode: str = "Enforce", pods: bool = True, **settings: Any
    ) -> None:
        self.spec = StragglerSpec.model_validate_json(json.dumps({"mode": mode, **settings}), strict=True)
        self.workers, self.backups = workers, backups
        total = workers + backups
        self.members = {
            rank: MemberView(rank=rank, attempt=1, node=NODES[rank % 3] if pods else "")
            for rank in range(total)
        }
        self.candidate: MemberView | None = None
        self.scene: dict[str, Any] = {"nodes_known": pods}
        """Further fields of the job view."""
        self.factor: Callable[[MemberView], float] = lambda member: 1.0
        """Each rank's slowdown factor."""
        self.late: dict[int, float | None] = {}
        """Overrides the share of late iterations that follows from the speeds."""
        self.samples = 15
        """Completed mini-batches per worker and window."""
        self.absent: set[int] = set()
        """Ranks that take no part in the next windows."""
        self.restarts_on_request, self.has_capacity = True, True
        """Workers restart on request, and a surge replica is scheduled and takes over one window later."""
        self.iteration = 0.21
        self.pause_per_iteration = 0.0
        """What rare long iterations add to the mean iteration time, but not to the median."""
        self.epoch, self.window, self.now = 1, 0, 10_000.0
        self.history = StragglerHistory()
        self.attempts = dict.fromkeys(range(total), 1)
        self.events: list[Event] = []
        self.steps: list[Remediation] = []

    def slow(self, *ranks: int, factor: float = 2.0) -> "SimulatedJob":
        """Make these ranks slow from now on, wherever they run, and every other one healthy."""
        self.factor = lambda member: factor if member.rank in ranks else 1.0
        return self

    def warm(self) -> "SimulatedJob":
        """Let the windows pass that warm every worker up."""
        self.close(self.spec.warm_up_windows)
        return self

    def close(self, windows: int = 1) -> Assessment:
        """Complete windows, assess each, and apply the remediations."""
        for _ in range(windows):
            self.window += 1
            self.now += max(self.spec.window.seconds, self.spec.window.iterations * self.iteration)
            result = self.assess()
        return result

    def assess(self, samples: Samples | None = None) -> Assessment:
        """Assess the latest window or the given samples, and apply the remediation."""
        result = assess(self.spec, self.view(), samples or self.window_samples(), self.history, self.now)
        self.history = _stored(result.history)
        self.events += result.notices
        if self.candidate is not None and self.has_capacity and self.candidate.ready:
            self.members[self.candidate.rank] = structs.replace(self.candidate, candidate=False)
            self.candidate = None
        if result.remedy is not None:
            self.steps.append(result.remedy)
            if not result.remedy.dry:
                self._do(result.remedy)
        return result

    def view(self) -> JobView:
        """Return the job as the planner sees it."""
        there = [*self.members.values(), *([self.candidate] if self.candidate else [])]
        return JobView(workers=self.workers, backups=self.backups, members=tuple(there), **self.scene)

    def window_samples(self) -> Samples:
        """Return the aggregator's samples for the latest window."""
        workers = [self._sample(m) for m in self.members.values() if m.rank not in self.absent]
        mean_seconds = self.iteration + self.pause_per_iteration
        iterations = max(self.spec.window.iterations, round(self.spec.window.seconds / mean_seconds))
        return Samples(
            at=self.now,
            window_id=self.window,
            window_iterations=iterations,
            window_seconds=iterations * mean_seconds,
            iteration_p50=self.iteration,
            epoch=self.epoch,
            workers=tuple(workers),
        )

    def verdict(self, rank: int, result: Assessment | None = None) -> WorkerHealth:
        """Return a rank's health, from a new assessment if none is given."""
        result = result or assess(self.spec, self.view(), self.window_samples(), self.history, self.now)
        return next(v for v in result.verdicts if v.rank == rank)

    def reasons(self) -> list[str]:
        """Reasons of all events so far."""
        return [notice.reason for notice in self.events]

    def remediations(self) -> list[str]:
        """All remediations so far, in the form `Restart 3`."""
        return [f"{'would ' if r.dry else ''}{r.kind} {r.rank}" for r in self.steps]

    def _sample(self, member: MemberView) -> WorkerSample:
        factor = self.factor(member)
        return WorkerSample(
            rank=member.rank,
            attempt=member.attempt,
            start=member.start,
            window_id=self.window,
            samples=self.samples,
            busy_p50=BUSY * factor,
            compute_p50=BUSY * 0.8 * factor,
            data_p50=BUSY * 0.1,
            push_p50=BUSY * 0.1,
            late_ratio=self.late.get(member.rank, self._late(member)),
        )

    def _late(self, member: MemberView) -> float:
        """Return the share of late iterations. The b + 1 late slots go to the slowest; ties share them."""
        slow = {m.rank for m in self.members.values() if self.factor(m) > 1.2}
        places, total = self.backups + 1, self.workers + self.backups
        if member.rank in slow:
            return min(1.0, places / len(slow))
        return max(0.0, places - len(slow)) / max(1, total - len(slow))

    def _do(self, remedy: Remediation) -> None:
        member = self.members[remedy.rank]
        match remedy.kind:
            case "Restart" if self.restarts_on_request:
                self.members[remedy.rank] = structs.replace(member, start=member.start + 1)
            case "Surge":
                self.attempts[remedy.rank] += 1
                node = next((n for n in NODES if n not in remedy.avoid), "") if member.node else ""
                self.candidate = MemberView(
                    rank=remedy.rank,
                    attempt=self.attempts[remedy.rank],
                    node=node,
                    ready=self.has_capacity,
                    candidate=True,
                )
            case "CancelSurge":
                self.candidate = None


class PricedJob(SimulatedJob):
    """A job under the break-even rule, for which a replacement costs a minute."""

    def __init__(self, workers=3, backups=0, **settings):
        super().__init__(workers, backups, **{"replacementSeconds": 60, **settings})
        self.scene |= {"rule": StragglerRule.BREAK_EVEN}
        self.totals = SlowWorkers()
        self.cause = "compute"
        self.examples = 0.0
        self.began = self.now

    def slow_first(self, *ranks, factor=1.4):
        """Make only the first pod of these ranks slow."""
        self.factor = lambda member: factor if member.rank in ranks and member.attempt == 1 else 1.0
        return self

    def on_nodes(self, workers_per_node):
        for rank, member in self.members.items():
            self.members[rank] = structs.replace(member, node=f"node-{rank // workers_per_node}")
        return self

    def run(self, seconds):
        for _ in range(round(seconds / BLOCK_SECONDS)):
            self._train_block()
            result = self.assess()
        return result

    def run_until_action(self, limit=7200):
        """Return the seconds until the next remediation."""
        count = len(self.steps)
        began = self.now
        while len(self.steps) == count:
            assert self.now - began < limit
            self.run(BLOCK_SECONDS)
        return self.now - began

    def _train_block(self):
        slow = [member for member in self.members.values() if self.factor(member) > 1]
        worst = max(map(self.factor, slow), default=1.0)
        is_hidden = len(slow) <= self.backups
        losses = []
        for member in slow:
            lost = BLOCK_SECONDS * (1 - 1 / self.factor(member))
            loss = LostTime(
                rank=member.rank,
                attempt=member.attempt,
                cause=self.cause,
                slowdown=self.factor(member),
                seconds=0.0 if is_hidden else lost / len(slow),
                hidden_seconds=lost / len(self.members) if is_hidden else 0.0,
            )
            losses.append(loss)
        self.totals.take(losses, BLOCK_SECONDS)
        self.examples += 100 * BLOCK_SECONDS / (1.0 if is_hidden else worst)
        self.now += BLOCK_SECONDS
        self.window = int((self.now - self.began) // self.spec.window.seconds)

    def window_samples(self):
        samples = super().window_samples()
        return structs.replace(
            samples,
            workers=samples.workers if self.window else (),
            blocks=self.totals.blocks if "rule" in self.scene else 0,
            slow_workers=self.totals.current(),
            examples=self.examples,
        )

    def _do(self, remedy):
        if not self.scene.get("restarts_all"):
            super()._do(remedy)
            return
        for rank, member in self.members.items():
            node = f"new-{rank}-{member.attempt}" if rank in (remedy.rank, *remedy.others) else member.node
            self.members[rank] = structs.replace(member, attempt=member.attempt + 1, node=node)

    def message(self, reason):
        (message,) = [event.message for event in self.events if event.reason == reason]
        return message

    def stragglers(self):
        return [record.rank for record in self.history.ranks if record.straggler]


def _stored(history: StragglerHistory) -> StragglerHistory:
    """Return the history after a round trip through the status."""
    return msgspec.json.decode(msgspec.json.encode(history), type=StragglerHistory)
