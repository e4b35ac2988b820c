"""A pytest plugin that selects the end-to-end tests of a run, and records their durations."""

from pathlib import Path
from typing import Final

import pytest

from support.durations import add_recording_option, read_durations, record_if_requested
from support.shards import Sampling, is_shard_number

E2E: Final = Path(__file__).parents[1]
DURATIONS: Final = E2E / "durations.json"
SAMPLING: Final = Sampling(shards=64, extra_seconds=60)
"""For the tests marked `full`."""
UNKNOWN_SECONDS: Final = 60.0
"""The assumed duration of a test that has not been recorded."""
SIDE_BY_SIDE: Final = 2
"""How many tests run at once if they need only their own namespace.

Three saturate two cores, and the examples then take up to five times as long, close to their timeouts.
"""
EXCLUSIVE_FIXTURES: Final = frozenset({"faults", "operator"})
"""With these, a test can break a node or restart the operator, which every other test would notice."""
CONTROLLER_FIXTURES: Final = frozenset({"jobset", "kueue"})
"""These build another project's controller, which takes longer than a commit's whole share of the tests."""
LONGEST_SAMPLED_SECONDS: Final = 240.0
"""A commit's share takes about this long. A single test that adds more could make CI exceed its time."""


def runs_alone(item: pytest.Item) -> bool:
    """Whether a test needs more than its own namespace."""
    return bool(item.get_closest_marker("exclusive") or EXCLUSIVE_FIXTURES & _fixtures_of(item))


def _fixtures_of(item: pytest.Item) -> set[str]:
    return set(getattr(item, "fixturenames", ()))


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options of this plugin."""
    parser.addoption("--shard", metavar="COMMIT", help="run only a share of the tests marked full")
    parser.addoption(
        "--only",
        choices=["namespaced", "exclusive"],
        help="run only the tests that can run side by side, or only those that must run alone",
    )
    add_recording_option(parser)


def pytest_configure(config: pytest.Config) -> None:
    """Start recording, if that is requested."""
    record_if_requested(config, DURATIONS)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests outside the commit's share, and those of the other part of the run."""
    left_out: set[pytest.Item] = set()
    if seed := config.getoption("--shard"):
        recorded = read_durations(DURATIONS)
        full = {item: _added_seconds(item, recorded) for item in items if item.get_closest_marker("full")}
        if not is_shard_number(seed):
            left_out = {item for item in full if _is_too_long_for_a_commit(item, full[item])}
        sampled = {item: seconds for item, seconds in full.items() if item not in left_out}
        left_out |= SAMPLING.outside_share(sampled, seed, E2E)
    if part := config.getoption("--only"):
        left_out |= {item for item in items if runs_alone(item) != (part == "exclusive")}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]


def _added_seconds(item: pytest.Item, recorded: dict[str, float]) -> float:
    """Return how much longer a test makes the run."""
    seconds = recorded.get(item.nodeid, UNKNOWN_SECONDS)
    return seconds if runs_alone(item) else seconds / SIDE_BY_SIDE


def _is_too_long_for_a_commit(item: pytest.Item, added_seconds: float) -> bool:
    return added_seconds > LONGEST_SAMPLED_SECONDS or bool(CONTROLLER_FIXTURES & _fixtures_of(item))
