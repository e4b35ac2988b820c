"""A long synthetic trace with stragglers, resizes, late and failed gradients, and aggregator restarts."""

import random

from backupsync.trace import Ended, Evaluation, Gradient, Header, Iteration, LeftOut, Line, Resized, Resumed
from sample_runs.trace_lines import header


def long_trace(seed: int, iterations: int, *, kills: int = 0, mode: str = "BackupSync") -> list[Line]:
    """N = 2, b = 1, mini-batches of 8, 40 of them in a pass."""
    draw = random.Random(seed)
    run = _Run(draw, header(mode, batches_per_epoch=40), mode == "Async")
    for stop in [*sorted(draw.randrange(1, iterations) for _ in range(kills)), iterations]:
        while run.iteration < stop:
            run.step()
        if stop < iterations:
            run.resume(draw.randrange(max(0, stop - 30), stop + 1))
    run.lines.append(
        Ended(at=run.now, iteration=iterations, outcome="Succeeded", reason="Completed", wall_seconds=run.now)
    )
    return run.lines


class _Run:
    def __init__(self, draw: random.Random, first: Header, stale: bool) -> None:
        self.lines: list[Line] = [first]
        self.now, self.iteration, self.ticket, self.epoch = 0.0, 0, 0, 1
        self._draw, self._stale = draw, stale
        self._saved = [0]
        """Next ticket of each iteration."""

    def step(self) -> None:
        """Make one update."""
        draw, number = self._draw, self.iteration
        loss = 3 / (1 + number / 50) + draw.random() / 10
        times = sorted((draw.gammavariate(3, 0.1), rank) for rank in range(3))
        for place, (seconds, rank) in enumerate(times):
            accepted = place < 2
            self.lines.append(
                Gradient(
                    at=self.now + seconds, iteration=number - (draw.randrange(3) if self._stale else 0),
                    rank=rank, attempt=self.epoch, ticket=self.ticket, examples=8, loss=loss + 0.01 * place,
                    outcome="accepted" if accepted else "dropped", place=place if accepted else None,
                    reason=None if accepted else draw.choice(("late", "late", "abandoned", "not-finite")),
                    applied_at=number if self._stale and accepted else None, arrival_seconds=seconds,
                    compute_seconds=seconds * 0.9, to_the_end=self.ticket % 4 == 0,
                )
            )  # fmt: skip
            self.ticket += 1
        seconds = times[1][0] + 0.01
        self.now += seconds
        self.lines.append(
            Iteration(
                at=self.now, iteration=number, required=2, accepted=2, live=3, seconds=seconds,
                examples=16 * (number + 1), loss=loss, logged={"reward": draw.random()},
            )
        )  # fmt: skip
        self.iteration += 1
        self._saved.append(self.ticket)
        self._seldom(draw.random())

    def _seldom(self, chance: float) -> None:
        at, number = self.now, self.iteration
        if chance < 0.05:
            self.lines.append(Evaluation(at=at, iteration=number, rank=0, metrics={"accuracy": chance}))
        elif chance < 0.06:
            self.lines.append(LeftOut(at=at, iteration=number, ticket=self.ticket))
        elif chance < 0.065:
            self.lines.append(Resized(at=at, iteration=number, required=2, backups=1))

    def resume(self, iteration: int) -> None:
        """Another aggregator takes over from an earlier checkpoint."""
        self.epoch += 1
        self.iteration, self.ticket = iteration, self._saved[iteration]
        del self._saved[iteration + 1 :]
        self.lines.append(
            Resumed(at=self.now, epoch=self.epoch, iteration=iteration, next_ticket=self.ticket)
        )
