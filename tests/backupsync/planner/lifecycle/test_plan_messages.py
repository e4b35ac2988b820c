"""Human-readable descriptions of plans."""

import pytest
from message_facts import mentions

from backupsync.planner.lifecycle.state.descriptions import explain, truncate_middle
from backupsync.planner.lifecycle.types.actions import SendDesired
from backupsync.protocol.control_api import Desired, DesiredMember

MEMBERS = tuple(DesiredMember(rank, 1) for rank in range(3))


@pytest.mark.parametrize(
    ("changes", "facts"),
    [
        ({}, ["train", "2 workers", "1 backup", "ranks 0-2"]),
        (
            {"members": (*MEMBERS, DesiredMember(1, 2, candidate=True))},
            ["ranks 0-2", "replacement", "worker 1"],
        ),
        ({"restart": ((2, 1),)}, ["train", "restart worker 2"]),
        ({"waiting": True}, ["train", "waiting", "cannot start"]),
        ({"suspend": True}, ["checkpoint", "exit", "suspended"]),
        ({"stop": True}, ["checkpoint", "exit", "end"]),
    ],
)
def test_the_desired_state_is_described_without_terms_and_generations(changes, facts):
    given = {"term": 1795532745, "generation": 7, "members": MEMBERS, "workers": 2, "backup_workers": 1}
    action = SendDesired(Desired(**{**given, **changes}), "it has applied (1795532745, 6)")
    (line,) = explain([action, action])
    assert mentions(line, "aggregator", *facts)
    assert "1795532745" not in line and not mentions(line, "7")


def test_a_long_message_is_shortened_in_the_middle():
    message = f"worker 3 crashed: {'frame ' * 500}ValueError: the cause"
    assert 1010 < len(truncate_middle(message, 1024)) <= 1024
    assert truncate_middle(message, 1024).startswith("worker 3 crashed: frame")
    assert truncate_middle(message, 1024).endswith("ValueError: the cause")
    assert truncate_middle("short", 5) == "short"


def test_a_quarter_of_a_shortened_line_is_its_start():
    assert truncate_middle("a" * 50 + "z" * 50, 20) == "a" * 5 + "…" + "z" * 14
