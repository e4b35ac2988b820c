"""For any sequence of events, the windows equal those of a naive recomputation."""

import math
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from monitoring.reference_windows import Evaluates, Happened, flat, recompute

from backupsync.analysis.metrics.window_builder import WindowBuilder
from backupsync.analysis.metrics.window_stats import Window
from backupsync.trace import Evaluation, Gradient, Iteration, Membership
from backupsync_aggregator.round.events import MemberId

pairs = st.builds(MemberId, st.integers(0, 2), st.integers(0, 1))
seconds = st.floats(0, 10)
timings = st.one_of(st.none(), seconds, st.just(-1.0), st.just(math.nan), st.just(math.inf))
departures = st.sampled_from(["lost", "fenced", "released", "restart", "exhausted", "promoted"])
drops = st.sampled_from(["late", "late", "abandoned", "not-live", "stale", "duplicate-rank", "ended"])
KINDS = ("accept", "accept", "drop", "drop", "join", "away", "evaluates", "evaluated", "update", "update")


class HistoryBuilder:
    """Draws the next event, in nearly any order; time advances and updates are consecutive."""

    def __init__(self, draw: st.DrawFn) -> None:
        self.draw = draw
        self.now = self.began = 0.0
        self.iteration = 0
        self.ranks: set[int] = set()
        """Workers with an accepted gradient in the current iteration, at most one per rank."""
        self.happened: list[Happened] = []

    def add_event(self, kind: str) -> None:
        self.now += self.draw(st.floats(0, 3))
        getattr(self, kind)(self.draw(pairs))

    def accept(self, member: MemberId) -> None:
        if member.rank not in self.ranks:
            self._gradient(member, self.iteration, "accepted", place=len(self.ranks))
            self.ranks.add(member.rank)

    def drop(self, member: MemberId) -> None:
        of = max(0, self.iteration - self.draw(st.integers(0, 3)))
        self._gradient(member, of, "dropped", reason=self.draw(drops))

    def join(self, member: MemberId) -> None:
        self._membership(member, "joined", self.draw(st.integers(0, 2)))

    def away(self, member: MemberId) -> None:
        self._membership(member, self.draw(departures), 0)

    def evaluates(self, member: MemberId) -> None:
        self.happened.append(Evaluates(member))

    def evaluated(self, member: MemberId) -> None:
        self.happened.append(Evaluation(at=self.now, iteration=self.iteration, rank=member.rank))

    def update(self, _: MemberId) -> None:
        accepted = max(1, len(self.ranks))
        self.happened.append(
            Iteration(
                at=self.now, iteration=self.iteration, required=accepted, accepted=accepted, live=3,
                seconds=self.now - self.began, examples=0,
            )
        )  # fmt: skip
        self.iteration, self.began = self.iteration + 1, self.now
        self.ranks.clear()

    def _gradient(self, member: MemberId, of: int, outcome: str, **more: Any) -> None:
        draw = self.draw
        self.happened.append(
            Gradient(
                at=self.now, iteration=of, rank=member.rank, attempt=member.attempt, ticket=0,
                outcome=outcome,
                arrival_seconds=draw(seconds), busy_seconds=draw(st.one_of(st.none(), seconds)),
                compute_seconds=draw(timings), data_seconds=draw(timings), push_seconds=draw(timings),
                cpu_seconds=draw(timings), run_queue_seconds=draw(timings), throttled_seconds=draw(timings),
                to_the_end=draw(st.booleans()), **more,
            )
        )  # fmt: skip

    def _membership(self, member: MemberId, event: str, start: int) -> None:
        rank, attempt = member
        self.happened.append(
            Membership(
                at=self.now, iteration=self.iteration, rank=rank, attempt=attempt, start=start, event=event
            )
        )


@st.composite
def histories(draw: st.DrawFn) -> list[Happened]:
    builder = HistoryBuilder(draw)
    for _ in range(draw(st.integers(1, 4))):
        builder.add_event("join")
    builder.began = builder.now = builder.now + draw(seconds)
    for kind in draw(st.lists(st.sampled_from(KINDS), min_size=8, max_size=50)):
        builder.add_event(kind)
    return builder.happened


def build_windows(maker: WindowBuilder, happened: list[Happened]) -> list[Window]:
    windows = []
    for line in happened:
        if isinstance(line, Evaluates):
            maker.evaluates(line.member)
        elif (window := maker.on(line)) is not None:
            windows.append(window)
    return windows


@settings(max_examples=200, deadline=None)
@given(histories(), st.integers(1, 5), st.sampled_from([0.0, 2.0, 6.0]), st.booleans())
def test_windows_are_those_of_a_naive_recomputation(happened, iterations, length, is_async):
    found = build_windows(WindowBuilder(iterations, length, is_async=is_async), happened)
    naive = recompute(happened, iterations, length, is_async=is_async)
    assert flat(found) == pytest.approx(flat(naive), rel=1e-9, abs=1e-12)
