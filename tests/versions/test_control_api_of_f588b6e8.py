"""A running job keeps its aggregator through an upgrade, so today's operator talks to that of f588b6e8."""

import json
from pathlib import Path

import msgspec
import pytest
from msgspec import NODEFAULT, structs

from backupsync.protocol import control_api
from backupsync.protocol.control_api import AggregatorStatus, Desired, DesiredMember

REQUIRED = NODEFAULT
FIELDS = {
    "Desired": {
        **dict.fromkeys(("term", "generation", "members", "workers", "backup_workers"), REQUIRED),
        **dict.fromkeys(("suspend", "stop", "waiting", "hand_over"), False),
        **dict.fromkeys(("outcome", "settings", "group")),
        "restart": (),
        "notice": "",
        "shards": (),
        "continues_from": (0, 0),
    },
    "DesiredMember": {"rank": REQUIRED, "attempt": REQUIRED, "candidate": False},
    "DesiredShard": {"index": REQUIRED, "attempt": REQUIRED},
    "JobOutcome": {"phase": REQUIRED, "reason": REQUIRED, "message": ""},
    "DesiredGroup": {"pods": REQUIRED, "may_start": REQUIRED, "grace_seconds": REQUIRED, "stop_request": 0},
    "CheckpointIntervals": {"iterations": None, "seconds": None},
    "LiveSettings": {
        **dict.fromkeys(("window_iterations", "window_seconds", "suspend_grace_seconds"), REQUIRED),
        "checkpoint_intervals": None,
    },
}
"""The fields of the desired state in f588b6e8, with their defaults."""


@pytest.mark.parametrize("name", FIELDS)
def test_the_desired_state_keeps_its_defaults_and_omits_new_fields(name):
    kind = getattr(control_api, name)
    defaults = {field.encode_name: field.default for field in structs.fields(kind)}
    assert FIELDS[name].items() <= defaults.items()
    assert REQUIRED not in [defaults[new] for new in defaults.keys() - FIELDS[name].keys()]
    assert kind.__struct_config__.omit_defaults


def test_fields_at_their_default_are_not_sent():
    desired = Desired(term=1, generation=2, members=(DesiredMember(0, 1),), workers=1, backup_workers=0)
    assert json.loads(msgspec.json.encode(desired)) == {
        "term": 1,
        "generation": 2,
        "members": [{"rank": 0, "attempt": 1}],
        "workers": 1,
        "backup_workers": 0,
    }


def test_its_status_is_read_also_with_unknown_fields_reasons_and_causes():
    stored = Path(__file__).parent / "data" / "f588b6e8" / "local" / "jobs" / "rollback" / "status.json"
    reported = json.loads(stored.read_text())["progress"]
    reported["members"][0]["unknown"] = 1
    seconds = {"iteration_seconds": 2, "exchange_seconds": 1, "usual_exchange_seconds": 0.5}
    reported |= {"unknown": {}, "reason": "Unknown", "timing": {**seconds, "cause": "unknown"}}
    status = msgspec.json.decode(json.dumps(reported), type=AggregatorStatus)
    assert (status.iteration, status.members[0].state, status.timing.cause) == (4, "Live", "unknown")
