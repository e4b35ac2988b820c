"""A job whose workers are as fast as a test says: judged window by window, and every step carried out."""

import json
from collections.abc import Callable
from typing import Any

import msgspec
from msgspec import structs

from backupsync.spec import StragglerSpec
from backupsync.stragglers import (
    Assessment,
    MemberView,
    Notice,
    Remedy,
    Samples,
    Scene,
    StragglerHistory,
    Verdict,
    WorkerSample,
    assess,
)

NODES = ("node-a", "node-b", "node-c")
BUSY = 0.2
"""Seconds that a healthy worker is busy with a mini-batch."""


class JudgedJob:
    """N + b workers on three nodes, an aggregator that closes windows, an engine that does as it is told."""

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
        """Further fields of the scene."""
        self.factor: Callable[[MemberView], float] = lambda member: 1.0
        """How many times the usual a worker is busy."""
        self.late: dict[int, float | None] = {}
        """Share of late iterations, where it is not the one that follows from the speeds."""
        self.samples = 15
        """Mini-batches of each worker that run to their end in a window."""
        self.absent: set[int] = set()
        """Ranks that take no part in the next windows."""
        self.obedient, self.room = True, True
        """Workers restart when asked; a successor finds a place, and takes over one window later."""
        self.iteration = 0.21
        self.epoch, self.window, self.now = 1, 0, 10_000.0
        self.history = StragglerHistory()
        self.attempts = dict.fromkeys(range(total), 1)
        self.told: list[Notice] = []
        self.steps: list[Remedy] = []

    def slow(self, *ranks: int, factor: float = 2.0) -> "JudgedJob":
        """Make these ranks slow from now on, wherever they run, and every other one healthy."""
        self.factor = lambda member: factor if member.rank in ranks else 1.0
        return self

    def warm(self) -> "JudgedJob":
        """Let the windows pass that warm every worker up."""
        self.close(self.spec.warm_up_windows)
        return self

    def close(self, windows: int = 1) -> Assessment:
        """Close windows, judge by each, and do what is asked for."""
        for _ in range(windows):
            self.window += 1
            self.now += max(self.spec.window.seconds, self.spec.window.iterations * self.iteration)
            made = self.look()
        return made

    def look(self, samples: Samples | None = None) -> Assessment:
        """Judge by the newest window, or by other samples, and do what is asked for."""
        made = assess(self.spec, self.view(), samples or self.figures(), self.history, self.now)
        self.history = _stored(made.history)
        self.told += made.notices
        if self.candidate is not None and self.room and self.candidate.ready:
            self.members[self.candidate.rank] = structs.replace(self.candidate, candidate=False)
            self.candidate = None
        if made.remedy is not None:
            self.steps.append(made.remedy)
            if not made.remedy.dry:
                self._do(made.remedy)
        return made

    def view(self) -> Scene:
        """What the planner knows."""
        there = [*self.members.values(), *([self.candidate] if self.candidate else [])]
        return Scene(workers=self.workers, backups=self.backups, members=tuple(there), **self.scene)

    def figures(self) -> Samples:
        """What the aggregator exports of the newest window."""
        workers = [self._sample(m) for m in self.members.values() if m.rank not in self.absent]
        return Samples(
            at=self.now,
            window_id=self.window,
            window_iterations=self.spec.window.iterations,
            window_seconds=self.spec.window.seconds,
            iteration_p50=self.iteration,
            epoch=self.epoch,
            workers=tuple(workers),
        )

    def verdict(self, rank: int, made: Assessment | None = None) -> Verdict:
        """The verdict on a rank, looking again where none is given."""
        made = made or assess(self.spec, self.view(), self.figures(), self.history, self.now)
        return next(v for v in made.verdicts if v.rank == rank)

    def reasons(self) -> list[str]:
        """Reasons of all events so far."""
        return [notice.reason for notice in self.told]

    def did(self) -> list[str]:
        """All steps so far, as `Restart 3`."""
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
        """The b + 1 late places of an iteration go to the slow first, and are shared among equals."""
        slow = {m.rank for m in self.members.values() if self.factor(m) > 1.2}
        places, total = self.backups + 1, self.workers + self.backups
        if member.rank in slow:
            return min(1.0, places / len(slow))
        return max(0.0, places - len(slow)) / max(1, total - len(slow))

    def _do(self, remedy: Remedy) -> None:
        member = self.members[remedy.rank]
        match remedy.kind:
            case "Restart" if self.obedient:
                self.members[remedy.rank] = structs.replace(member, start=member.start + 1)
            case "Surge":
                self.attempts[remedy.rank] += 1
                node = next((n for n in NODES if n not in remedy.avoid), "") if member.node else ""
                self.candidate = MemberView(
                    rank=remedy.rank,
                    attempt=self.attempts[remedy.rank],
                    node=node,
                    ready=self.room,
                    candidate=True,
                )
            case "CancelSurge":
                self.candidate = None


def _stored(history: StragglerHistory) -> StragglerHistory:
    """The history as it comes back from a status: the next judgement has nothing else to go by."""
    return msgspec.json.decode(msgspec.json.encode(history), type=StragglerHistory)
