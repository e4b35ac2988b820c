"""Says what became of a ranked list, and how to run the affected tests that were left out."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from math import ceil

from testplan.groups import Group, file_of
from testplan.results import Outcome, Result

_COMPLETED = (Outcome.PASSED, Outcome.FAILED, Outcome.SKIPPED)


def tests_left_out(groups: Iterable[Group], results: Mapping[str, Result]) -> list[str]:
    """Return the tests that did not start, or did not finish."""
    tests = [test for group in groups for test in group.tests]
    return [test for test in tests if test not in results or results[test].outcome not in _COMPLETED]


def describe_size(groups: Sequence[Group]) -> str:
    """Return the number of tests, and their recorded duration."""
    count = sum(len(group.tests) for group in groups)
    minutes = ceil(sum(group.added_seconds for group in groups) / 60)
    return f"{count} {'test' if count == 1 else 'tests'}, about {minutes} min"


def describe_left_out(affected: Sequence[Group], results: Mapping[str, Result], base: str) -> list[str]:
    """List the files of the affected tests that were left out, and give the command that runs those tests.

    `affected` must be all affected tests outside the fixed part, since the command names their positions.
    """
    left_out = tests_left_out(affected, results)
    if not left_out:
        return ["All affected tests have run."]
    positions = [number for number, group in enumerate(affected, 1) if tests_left_out([group], results)]
    return [
        "These affected tests were left out:",
        *(f"{count:6}  {file}" for file, count in sorted(Counter(map(file_of, left_out)).items())),
        f"To run them ({describe_size([affected[number - 1] for number in positions])}):",
        f"  make test-affected BASE={base} ONLY={format_ranges(positions)}",
    ]


def describe_outcomes(results: Mapping[str, Result]) -> list[str]:
    """Name the failed and the unfinished tests, and count all outcomes."""
    lines = [
        f"{result.outcome.upper()} {test}"
        for test, result in results.items()
        if result.outcome in (Outcome.FAILED, Outcome.UNFINISHED)
    ]
    counts = Counter(result.outcome for result in results.values())
    return [*lines, ", ".join(f"{counts[outcome]} {outcome}" for outcome in _COMPLETED)]


def format_ranges(numbers: Sequence[int]) -> str:
    """Write ascending numbers as in `3,7-9`."""
    ranges = []
    for _, pairs in groupby(enumerate(numbers), key=lambda pair: pair[1] - pair[0]):
        first, *others = [number for _, number in pairs]
        ranges.append(f"{first}-{others[-1]}" if others else f"{first}")
    return ",".join(ranges)


def parse_ranges(text: str) -> set[int]:
    """Read what `format_ranges` writes. Raises ValueError."""
    numbers: set[int] = set()
    for part in text.split(","):
        first, dash, last = part.partition("-")
        in_range = range(int(first), int(last if dash else first) + 1)
        if not in_range:
            raise ValueError(f"{part} is an empty range")
        numbers.update(in_range)
    return numbers
