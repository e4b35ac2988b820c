"""A pytest plugin that selects the end-to-end tests of a run, and records their durations."""

from pathlib import Path
from typing import Final

import pytest

from support.durations import ESTIMATED_SECONDS, add_recording_option, read_durations, record_if_requested
from support.shards import outside_shard

E2E: Final = Path(__file__).parents[1]
DURATIONS: Final = E2E / "durations.json"
UNKNOWN_SECONDS: Final = 60.0
"""The assumed duration of a test that has not been recorded."""
SIDE_BY_SIDE: Final = 2
"""How many tests run at once if they need only their own namespace.

Three saturate two cores, and the examples then take up to five times as long, close to their timeouts.
"""
EXCLUSIVE_FIXTURES: Final = frozenset({"faults", "operator"})
"""With these, a test can break a node or restart the operator, which every other test would notice."""


def runs_alone(item: pytest.Item) -> bool:
    """Whether a test needs more than its own namespace."""
    fixtures = getattr(item, "fixturenames", ())
    return bool(item.get_closest_marker("exclusive") or EXCLUSIVE_FIXTURES.intersection(fixtures))


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options of this plugin."""
    parser.addoption("--shard", metavar="NUMBER", help="run only one shard of the tests marked full")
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
    """Deselect the tests outside the shard, and those of the other part of the run."""
    recorded = read_durations(DURATIONS)
    for item in items:
        item.stash[ESTIMATED_SECONDS] = recorded.get(item.nodeid, UNKNOWN_SECONDS)
    left_out: set[pytest.Item] = set()
    if seed := config.getoption("--shard"):
        left_out = outside_shard([item for item in items if item.get_closest_marker("full")], seed)
    if part := config.getoption("--only"):
        left_out |= {item for item in items if runs_alone(item) != (part == "exclusive")}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]
