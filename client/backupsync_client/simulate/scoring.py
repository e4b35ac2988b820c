"""Scoring of a straggler rule: false positives, detection delay and time saved."""

from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import Struct

from backupsync_client.simulate.step_times import Flags, Floats

STRAGGLER_FACTOR: Final = 1.5
"""The default factor from which a permanently slow worker is a true straggler."""
ANY_SLOWDOWN: Final = 1.001
"""With this factor, every permanently slow worker is a true straggler."""


class Detection(Struct, frozen=True, kw_only=True, rename="camel"):
    """A permanently slow worker of a simulated job, and how long a straggler rule took to detect it."""

    job: int
    rank: int
    windows: int | None = None
    """The windows until it was detected, counting the one in which it became slow; None if never."""
    iterations: int | None = None


class Score(Struct, frozen=True, kw_only=True, rename="camel"):
    """A straggler rule's result over all simulated jobs of one or more scenarios."""

    scenario: str
    rule: str
    jobs: int
    iterations: int
    workers: int
    seconds: float
    """The training time under this straggler rule, summed over all simulated jobs."""
    false_positives: int
    futile_actions: int
    """The number of replacements of true stragglers after which that rank was no faster."""
    actions: int
    """The restarts and replacements that the rule ordered, whether right or wrong."""
    found: tuple[Detection, ...]
    """One entry for each true straggler in the simulated jobs, whether the rule detected it or not."""
    seconds_without: float = 0.0
    """The total training time that the same jobs take if no worker is ever replaced."""
    seconds_healthy: float = 0.0
    """The total training time that the same jobs take on healthy machines."""
    job_seconds: tuple[float, ...] = ()

    @property
    def time_ratio(self) -> float:
        """The jobs' training time under this straggler rule, divided by their time on healthy machines."""
        return self.seconds / self.seconds_healthy if self.seconds_healthy else 1.0

    @property
    def false_per_10000(self) -> float:
        """The restarts and replacements of workers that were no stragglers, per 10,000 worker-iterations."""
        return 1e4 * self.false_positives / (self.iterations * self.workers)

    @property
    def worker_hours(self) -> float:
        """The simulated training time in hours, summed over all jobs and multiplied by their workers."""
        return self.seconds * self.workers / 3600

    @property
    def mean_iteration_seconds(self) -> float:
        """The mean time per iteration of the simulated jobs under this straggler rule."""
        return self.seconds / self.iterations

    @property
    def saved(self) -> float:
        """The fraction of time saved compared with replacing no worker, which may be negative."""
        return 1.0 - self.seconds / self.seconds_without if self.seconds_without else 0.0

    @property
    def found_share(self) -> float | None:
        """Fraction of the true stragglers that were detected; None if there are none."""
        detected = [straggler.windows is not None for straggler in self.found]
        return sum(detected) / len(detected) if detected else None

    def delays(self) -> list[int]:
        """Return how many measurement windows each detected straggler took to detect, in ascending order."""
        return sorted(straggler.windows for straggler in self.found if straggler.windows is not None)


class ScoreKeeper:
    """Counts a straggler rule's detections, actions and false positives in one simulated job."""

    def __init__(self, job: int, onsets: Mapping[int, int], factor: float = STRAGGLER_FACTOR) -> None:
        """`onsets` has the iteration from which each true straggler's rank is slower by `factor`."""
        self._factor = factor
        self.actions = 0
        self.false_positives = 0
        self.futile_actions = 0
        self._job = job
        self._onsets = dict(onsets)
        self._windows = dict.fromkeys(onsets, 0)
        self._found: dict[int, Detection] = {}

    def window(self, iteration: int, slowdown: Floats, flagged: Flags) -> None:
        """Like `within_window`, at the end of a window, which is added to the detection delays."""
        self.within_window(iteration, slowdown, flagged)
        for rank, onset in self._onsets.items():
            self._windows[rank] += iteration > onset

    def within_window(self, iteration: int, slowdown: Floats, flagged: Flags) -> None:
        """Record the first time that a rank with a true `slowdown` is `flagged`, before `iteration`.

        A rank that is replaced by mistake before it becomes slow never counts as a straggler.
        """
        for rank, onset in self._onsets.items():
            if iteration < onset:
                continue
            detection = self._found.get(rank)
            if detection is None and slowdown[rank] >= self._factor:
                detection = Detection(job=self._job, rank=rank)
                self._found[rank] = detection
            if detection is not None and detection.windows is None and flagged[rank]:
                windows = self._windows[rank] + (iteration > onset)
                self._found[rank] = Detection(
                    job=self._job, rank=rank, windows=windows, iterations=iteration - onset
                )

    def count_action(self, slowdown: float, after: float, *, replaces: bool) -> None:
        """Count a restart or replacement, given the worker's true `slowdown` before and `after` it."""
        self.actions += 1
        if slowdown < self._factor:
            self.false_positives += 1
        elif replaces and after >= slowdown:
            self.futile_actions += 1

    def found(self) -> tuple[Detection, ...]:
        """Return the job's true stragglers so far, each with its detection delay if it was detected."""
        return tuple(self._found[rank] for rank in sorted(self._found))


def total(scores: Iterable[Score], scenario: str) -> Score:
    """Add up one straggler rule's scores from several scenarios, and name the result `scenario`."""
    all_scores = list(scores)
    return Score(
        scenario=scenario,
        rule=all_scores[0].rule,
        jobs=sum(score.jobs for score in all_scores),
        iterations=sum(score.iterations for score in all_scores),
        workers=all_scores[0].workers,
        seconds=sum(score.seconds for score in all_scores),
        false_positives=sum(score.false_positives for score in all_scores),
        futile_actions=sum(score.futile_actions for score in all_scores),
        actions=sum(score.actions for score in all_scores),
        found=tuple(detection for score in all_scores for detection in score.found),
        seconds_without=sum(score.seconds_without for score in all_scores),
        seconds_healthy=sum(score.seconds_healthy for score in all_scores),
        job_seconds=tuple(seconds for score in all_scores for seconds in score.job_seconds),
    )
