"""The unit in which tests are ranked and scheduled."""

from dataclasses import dataclass
from enum import StrEnum


class Runner(StrEnum):
    """What runs a test. The value is its make target."""

    LOCAL = "test-integration"
    GPU = "test-gpu"
    CLUSTER = "e2e-full"


@dataclass(frozen=True)
class Group:
    """One test, or all tests that share a fixture of their module and therefore run together."""

    tests: tuple[str, ...]
    """pytest's node IDs, relative to the repository."""
    runner: Runner
    durations: tuple[float, ...]
    """The recorded seconds of each test. The first includes the time of the shared fixture."""
    side_by_side: int = 1
    """How many tests of this kind run at once."""
    missing_builds: tuple[str, ...] = ()
    """The controllers that the tests need, and that are not in the cache."""
    every_commit: bool = False
    """Whether the tests belong to CI's fixed part."""

    @property
    def file(self) -> str:
        """The tests' file, relative to the repository."""
        return file_of(self.tests[0])

    @property
    def seconds(self) -> float:
        """The recorded duration of all tests."""
        return sum(self.durations)

    @property
    def added_seconds(self) -> float:
        """How much longer the group makes a run."""
        return self.seconds / self.side_by_side


def file_of(test: str) -> str:
    """Return the file in a node ID."""
    return test.partition("::")[0]
