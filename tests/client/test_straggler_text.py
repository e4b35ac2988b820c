"""The description of straggler detection matches the job's settings."""

import pytest
from message_facts import mentions

from backupsync.planner.stragglers.detection import detection_latency
from backupsync.protocol.status_fields import Member
from backupsync.runtime.formatting import format_duration
from backupsync.spec.stragglers import StragglerSpec
from backupsync_client.straggler_text import describe_detection, describe_health


def describe(
    rule: dict, backups: int = 1, rate: float = 2.0, paused: bool = False, workers: int = 8
) -> list[str]:
    spec = StragglerSpec.model_validate(rule)
    return list(describe_detection(spec, workers, backups, rate, paused=paused))


def test_the_default_detection_latency_is_described():
    first, second = describe({})
    assert mentions(first, "Observe", "2 min", "0.5 s", "60 iterations", "2 min")
    assert mentions(second, "14 min", "6", "at most 1", "8 min", "3", "3 windows", "18 min")
    assert detection_latency(StragglerSpec(), 0.5, slack=True) == 14 * 60
    assert detection_latency(StragglerSpec(), 0.5, slack=False) == 8 * 60


def test_slow_iterations_make_long_windows():
    assert mentions(describe({}, rate=0.1)[0], "10 min", "10 s")


@pytest.mark.parametrize("rate", [0.0, float("nan"), float("inf"), -1.0])
def test_without_a_rate_the_minimum_windows_are_described(rate):
    (line,) = describe({"mode": "Enforce"}, rate=rate)
    assert mentions(line, "Enforce", "60 iterations", "2 min") and "per iteration" not in line


def test_a_pause_and_a_job_without_backups_are_described():
    first, second = describe({}, backups=0, paused=True)
    assert mentions(first, "Observe", "paused", "annotation")
    assert "if no worker is slow" in second


def test_too_few_workers_are_reported():
    (line,) = describe({"minimumPeers": 4}, 1, workers=3)[1:]
    assert mentions(line, "off", "4 workers", "stragglers.minimumPeers", "4")


def test_a_job_with_exactly_enough_workers_is_warned():
    (warning,) = describe({"minimumPeers": 4}, backups=1, workers=4)[2:]
    assert mentions(warning, "5 workers", "minimumPeers 4", "pauses", "3")
    assert not describe({"minimumPeers": 3}, backups=1, workers=4)[2:]
    assert not describe({"minimumPeers": 4}, backups=2, workers=4)[2:]


@pytest.mark.parametrize(
    ("iterations", "seconds", "samples", "whole"),
    [
        (20, 1, 5, "5"),  # the most that is not refused
        (60, 1, 8, "15"),
        (4, 1, 1, "1"),
        (60, 1, 7, ""),
        (20, 20, 5, ""),  # in 20 s there are 40 iterations
        (8, 1, 1, ""),
    ],
)
def test_requiring_more_samples_than_a_window_holds_is_reported(iterations, seconds, samples, whole):
    window = {"iterations": iterations, "seconds": seconds, "samples": samples}
    lines = describe({"window": window})[2:]
    assert len(lines) == bool(whole)
    assert not whole or mentions(lines, whole, "window.samples", str(samples), f"iterations to {8 * samples}")


def test_ranks_with_the_same_result_share_a_line():
    found = [
        Member(rank=0, attempt=1, verdict="Healthy", reason="busy for 0.1 s"),
        Member(rank=1, attempt=1, verdict="Straggler", reason="busy for 0.3 s"),
        Member(rank=2, attempt=1, verdict="Healthy", reason="busy for 0.2 s"),
        Member(rank=3, attempt=1, verdict="Healthy", reason="busy for 0.2 s"),
        Member(rank=4, attempt=2, verdict="WarmingUp", reason="1 of 3"),
    ]
    assert list(describe_health(found)) == [
        "workers 0, 2-3: Healthy",
        "worker 1 (attempt 1): Straggler: busy for 0.3 s",
        "worker 4 (attempt 2): WarmingUp: 1 of 3",
    ]


@pytest.mark.parametrize(
    ("seconds", "message"),
    [(0.25, "0.25 s"), (119, "1 min 59 s"), (120, "2 min"), (7200, "2 h"), (9000, "2 h 30 min")],
)
def test_durations_use_a_suitable_unit(seconds, message):
    assert format_duration(seconds) == message
