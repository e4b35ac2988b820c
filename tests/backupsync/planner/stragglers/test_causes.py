"""The cause of a worker's slowness, derived from its metrics and those of its peers."""

import pytest
from message_facts import mentions

from backupsync.planner.stragglers.diagnosis import cause_of
from backupsync.planner.stragglers.samples import WorkerSample

USUAL = {
    "compute_p50": 0.16,
    "data_p50": 0.02,
    "push_p50": 0.02,
    "throttled_ratio": 0.0,
    "run_queue_ratio": 0.05,
}

CAUSES = {
    "it computes longer": ({"compute_p50": 0.36}, "compute", ["computing", "0.36 s", "0.16 s"]),
    "it waits for data": ({"data_p50": 0.2}, "data", ["loading a mini-batch", "0.2 s", "0.02 s"]),
    "its network is slow": ({"push_p50": 0.3}, "push", ["transferring", "0.3 s", "0.02 s"]),
    "its CPU limit stops it, and so it computes longer": (
        {"compute_p50": 0.36, "throttled_ratio": 0.4}, "throttling", ["CPU limit", "40%"]
    ),
    "others use its CPU, and so it computes longer": (
        {"compute_p50": 0.36, "run_queue_ratio": 0.5}, "contention", ["other processes", "50%"],
    ),
    "several of its threads wait": ({"run_queue_ratio": 1.4}, "contention", ["100%"]),
    "both: the greater one is named": (
        {"run_queue_ratio": 0.3, "throttled_ratio": 0.6}, "throttling", ["CPU limit", "60%"],
    ),
    "who is held back by a limit is in the run queue, too": (
        {"run_queue_ratio": 1.1, "throttled_ratio": 0.8}, "throttling", ["CPU limit", "80%"],
    ),
    "it waits for a CPU hardly more than its peers do": (
        {"compute_p50": 0.36, "run_queue_ratio": 0.12}, "compute", ["computing takes"],
    ),
    "no part is longer than its peers'": ({}, "", []),
    "it says nothing of its parts": (dict.fromkeys(USUAL), "", []),
    "what it says is not a number": (
        {"compute_p50": 0.36, "throttled_ratio": float("nan")}, "compute", ["computing takes"],
    ),
}  # fmt: skip


def sample(**metrics: float | None) -> WorkerSample:
    given = {"rank": 0, "attempt": 1, "window_id": 9, "samples": 9, "busy_p50": 0.4}
    return WorkerSample(**{**given, **USUAL, **metrics})  # type: ignore[arg-type]


@pytest.mark.parametrize(("metrics", "cause", "facts"), CAUSES.values(), ids=CAUSES)
def test_the_cause_is_identified(metrics, cause, facts):
    found, message = cause_of(sample(**metrics), [sample() for _ in range(4)])
    assert found == cause
    assert mentions(message, *facts) if facts else not message


def test_without_peer_metrics_no_phase_is_blamed():
    silent = sample(**dict.fromkeys(USUAL))
    assert cause_of(sample(compute_p50=0.4), [silent] * 4) == ("", "")
    assert cause_of(sample(compute_p50=0.4, throttled_ratio=0.5), [silent] * 4)[0] == "throttling"
