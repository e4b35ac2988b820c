"""The forms in which earlier commits stored parts of a job's status are migrated when it is read."""

from backupsync.planner.lifecycle.types.status import Relocation
from backupsync_operator.status.planner_state import dump_state, load_state


def test_conditions_under_several_keys_become_one_list():
    keys = {
        "slow_aggregator_conditions": ("SlowAggregator", "AggregatorSlow"),
        "key_conditions": ("KeyMismatch", "OperatorLockedOut"),
        "later_conditions": ("CrashLooping", "NotLooping"),
        "conditions": ("Ready", "Training"),
    }
    stored = {key: [{"type": kind, "status": "True", "reason": why}] for key, (kind, why) in keys.items()}
    written = dump_state(load_state(stored))
    assert written == {"conditions": [stored[key][0] for key in reversed(keys)]}


def test_a_move_of_the_aggregator_keeps_its_placeholder():
    move = {"attempt": 2, "stage": "Reserving", "since": 5.0, "nodes": ["n2"], "tries": 3}
    of_workers = move | {"role": "worker", "placeholders": [8, 9]}
    stored = {"relocations": [move | {"role": "aggregator", "placeholders": [7]}, of_workers]}
    expected = Relocation(attempt=2, stage="Reserving", since=5.0, nodes=("n2",), placeholder=7, tries=3)
    assert load_state(stored).relocation == expected
    in_backoff = load_state({"relocations": [move | {"role": "aggregator", "stage": "Backoff"}]})
    assert in_backoff.relocation.placeholder == 0


def test_the_aggregator_is_stored_in_flat_fields():
    names = "attempt crashes crashes_total evictions iteration losses losses_total retry_at silent_since"
    stored = {f"aggregator_{name}": value for value, name in enumerate(names.split(), 1)}
    stored |= {"aggregator_trained_since": 0.5, "aggregator_seen": True, "aggregator_durable": False}
    memory = load_state(stored)
    assert (memory.aggregator.attempt, memory.aggregator.history.lost_since) == (1, 9)
    assert dump_state(memory) == stored
