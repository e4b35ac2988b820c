"""What became of a rule in a job: whom it struck, whom it found and when, how long the job took."""

from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import Struct

from backupsync_client.simulate.pace import Flags, Floats

REAL: Final = 1.5
"""From this factor on, for good, a worker is a real straggler: what ends by itself, or is less, is none."""


class Found(Struct, frozen=True, kw_only=True, rename="camel"):
    """A real straggler and what the rule made of it."""

    job: int
    rank: int
    windows: int | None = None
    """Closed windows from its onset to its detection, the window it began in included; None: never found."""
    iterations: int | None = None
    """Iterations from its onset to its detection."""


class Score(Struct, frozen=True, kw_only=True, rename="camel"):
    """A rule in all jobs of a scenario, or of several."""

    scenario: str
    rule: str
    jobs: int
    iterations: int
    """Of all the jobs together."""
    workers: int
    """N + b."""
    seconds: float
    """Time of all the jobs' iterations together."""
    false_steps: int
    """Restarts and replacements of workers that were not slow for good."""
    futile_steps: int
    """Replacements of real stragglers after which the rank was as slow as before."""
    steps: int
    """All restarts and replacements."""
    found: tuple[Found, ...]
    """The real stragglers."""
    seconds_without: float = 0.0
    """Time of the same iterations, were nobody ever replaced."""

    @property
    def false_per_10000(self) -> float:
        """False steps per 10,000 worker-iterations."""
        return 1e4 * self.false_steps / (self.iterations * self.workers)

    @property
    def worker_hours(self) -> float:
        """Hours of one worker."""
        return self.seconds * self.workers / 3600

    @property
    def mean_iteration_seconds(self) -> float:
        """Mean time of an iteration."""
        return self.seconds / self.iterations

    @property
    def saved(self) -> float:
        """Share of the time without any rule that was saved; below 0 where the rule cost time."""
        return 1.0 - self.seconds / self.seconds_without if self.seconds_without else 0.0

    @property
    def found_share(self) -> float | None:
        """Share of the real stragglers that were found; None where there are none."""
        known = [straggler.windows is not None for straggler in self.found]
        return sum(known) / len(known) if known else None

    def delays(self) -> list[int]:
        """Windows to detection of those that were found, ascending."""
        return sorted(straggler.windows for straggler in self.found if straggler.windows is not None)


class Ledger:
    """The account of one row, kept window by window."""

    def __init__(self, job: int, onsets: Mapping[int, int]) -> None:
        """`onsets`: the iteration from which each straggler-to-be is one, by rank."""
        self.false_steps = self.futile_steps = self.steps = 0
        self._job = job
        self._onsets = dict(onsets)
        self._windows = dict.fromkeys(onsets, 0)
        self._found: dict[int, Found] = {}

    def window(self, iteration: int, lasting: Floats, flagged: Flags) -> None:
        """Take in the window that closes before `iteration`: who is slow for good, and who is flagged.

        Only a rank's first detection counts: what the rule makes of it afterwards is in the steps. A rank
        replaced by mistake before its time came never becomes a straggler, and is none to be found.
        """
        for rank, onset in self._onsets.items():
            if iteration < onset:
                continue
            self._windows[rank] += iteration > onset
            known = self._found.get(rank)
            if known is None and lasting[rank] >= REAL:
                known = self._found[rank] = Found(job=self._job, rank=rank)
            if known is not None and known.windows is None and flagged[rank]:
                self._found[rank] = Found(
                    job=self._job, rank=rank, windows=self._windows[rank], iterations=iteration - onset
                )

    def step(self, lasting: float, after: float, *, replaces: bool) -> None:
        """Take in a restart or a replacement of a worker slowed by `lasting`, and by `after` thereafter."""
        self.steps += 1
        if lasting < REAL:
            self.false_steps += 1
        elif replaces and after >= lasting:
            self.futile_steps += 1

    def found(self) -> tuple[Found, ...]:
        """The real stragglers so far."""
        return tuple(self._found[rank] for rank in sorted(self._found))


def total(scores: Iterable[Score], scenario: str) -> Score:
    """Add up the scores of one rule over several scenarios."""
    known = list(scores)
    return Score(
        scenario=scenario,
        rule=known[0].rule,
        jobs=sum(score.jobs for score in known),
        iterations=sum(score.iterations for score in known),
        workers=known[0].workers,
        seconds=sum(score.seconds for score in known),
        false_steps=sum(score.false_steps for score in known),
        futile_steps=sum(score.futile_steps for score in known),
        steps=sum(score.steps for score in known),
        found=tuple(found for score in known for found in score.found),
        seconds_without=sum(score.seconds_without for score in known),
    )
