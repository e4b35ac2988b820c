"""Decides which tests fit into CI's time. All times are seconds since the start of `.ci/run`."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from testplan.groups import Group, Runner

LAST_START: Final = 75 * 60
"""No test starts later."""
LAST_END: Final = 80 * 60
"""No test starts if its estimate says that it would end later."""
STOP: Final = 85 * 60
"""A test that still runs is stopped. That leaves time to clean up and report within CI's 90 minutes."""
OVERDUE_FACTOR: Final = 3
"""A stopped test has failed after this many times its estimate, which a busy machine does not explain."""
BATCH_SECONDS: Final = 7 * 60
"""Within a batch, the tests of each runner run together, whatever their ranks.

Shorter batches would follow the list more closely, but spend much of their time on starting the runners.
"""
FIRST_BATCH_SECONDS: Final = 4 * 60
"""The first batch is shorter, so that the first test of each affected file waits for few others."""
START_SECONDS: Final = {Runner.LOCAL: 20, Runner.GPU: 30, Runner.CLUSTER: 90}
"""How long a runner takes before its first test and after its last: for imports, or to check the cluster."""
BUILD_SECONDS: Final = {"jobset": 400, "kueue": 400}
"""How long Go takes to build a controller on two cores. Kueue needs 750 s of CPU time, and is the larger."""


@dataclass
class Schedule:
    """Estimates durations on this machine, and chooses the next tests of a ranked list."""

    slowdown: float = 1.0
    """How much longer tests take here than their recorded durations."""
    built: set[str] = field(default_factory=set)
    """The controllers that earlier batches have built."""
    batch_seconds: float = BATCH_SECONDS
    """A batch is full once it takes this long."""

    def latest_start(self, group: Group, index: int = 0) -> float:
        """Return the time after which a test may not start, as it and the rest of its group end too late."""
        return min(LAST_START, LAST_END - sum(group.durations[index:]) * self.slowdown)

    def is_overdue(self, recorded_seconds: float, elapsed_seconds: float) -> bool:
        """Whether something with this recorded duration has failed, if it is stopped after this time."""
        return elapsed_seconds >= OVERDUE_FACTOR * recorded_seconds * self.slowdown

    def preparation_seconds(self, runner: Runner, groups: Iterable[Group]) -> float:
        """Return the recorded time that a runner needs for these groups, apart from their tests."""
        builds = {name for group in groups for name in group.missing_builds} - self.built
        return START_SECONDS[runner] + sum(BUILD_SECONDS[name] for name in builds)

    def next_batch(self, ranked: Sequence[Group], now: float | None) -> dict[Runner, list[Group]]:
        """Return the first tests that fit, by runner. If `now` is None, there is no deadline."""
        batch: dict[Runner, list[Group]] = {}
        batch_seconds = 0.0
        for group in ranked:
            if batch_seconds >= self.batch_seconds:
                break
            chosen = batch.get(group.runner, [])
            preparation_seconds = self.preparation_seconds(group.runner, [*chosen, group])
            if chosen:
                preparation_seconds -= self.preparation_seconds(group.runner, chosen)
            start_in_batch = batch_seconds + preparation_seconds * self.slowdown
            if now is not None and now + start_in_batch > self.latest_start(group):
                continue
            batch.setdefault(group.runner, []).append(group)
            batch_seconds = start_in_batch + group.added_seconds * self.slowdown
        return batch


def measure_slowdown(groups: Iterable[Group], passed_seconds: Mapping[str, float]) -> float:
    """Compare the durations of the tests that have passed with the recorded ones.

    The result is at least 1, because many tests wait for timers, and are no shorter on a fast machine.
    """
    passed = [group for group in groups if all(test in passed_seconds for test in group.tests)]
    recorded = sum(group.seconds for group in passed)
    measured = sum(passed_seconds[test] for group in passed for test in group.tests)
    return max(1.0, measured / recorded) if recorded else 1.0
