"""The straggler benchmarks derive phases, ratio and delays from a trace and watched objects."""

import statistics

import msgspec
import pytest

from backupsync.planner.kube import names
from backupsync.trace import Gradient, Header, Iteration, Membership, TraceWriter
from backupsync_client.local.events import Event

STARTED = 1_000_000.0
HEALTHY, SLOW = 3.0, 6.0
PROMOTED = {2: 16.0, 0: 19.0}
"""Rank 2 is the first to be replaced."""


def update(number, at, seconds):
    data = {"live": 4, "required": 3, "accepted": 3, "examples": 8}
    return Iteration(at=at, iteration=number, seconds=seconds, **data)


def member(event, rank, attempt, at):
    return Membership(at=at, iteration=0, rank=rank, attempt=attempt, event=event)


def header():
    data = {"manifest": {}, "initial_digest": "", "threads": 1}
    return Header(job="slow", uid="u", started=STARTED, **data)


def trace():
    """Iterations of 0.1 s, of 1 s while both are slow, and of 0.102 s in the end."""
    lines = [header(), *(member("joined", rank, 1, 0.1) for rank in range(4))]
    at, number = 0.0, 0
    while at < 22.0:
        seconds = 1.0 if SLOW <= at < PROMOTED[2] else 0.102 if at >= PROMOTED[0] else 0.1
        at, number = at + seconds, number + 1
        lines.append(update(number - 1, at, seconds))
    for rank, promoted in PROMOTED.items():
        lines += [member("joined", rank, 2, promoted - 0.5), member("promoted", rank, 2, promoted)]
        lines += [member("fenced", rank, 1, promoted), member("joined", rank, 2, promoted + 1)]
    return lines


def timeline(analysis, lines):
    seen = {
        2: {"found": 12.0, "created": 12.5, "started": 14.0, "gone": 17.0},
        0: {"found": 12.0, "created": 17.5, "started": 18.75, "gone": 20.0},
    }
    followed = analysis.replacement_times(lines, attempt=2)
    steps = {rank: {step: STARTED + at for step, at in seen[rank].items()} | followed[rank] for rank in seen}
    return analysis.Timeline(STARTED + HEALTHY, STARTED + SLOW, steps)


@pytest.fixture
def analysis(bench):
    return bench("replacement_analysis")


@pytest.fixture
def trial(analysis):
    lines = trace()
    return analysis.measured(analysis.updates(lines), timeline(analysis, lines))


def test_a_replacement_joins_and_is_promoted_once_and_its_predecessor_is_ignored(analysis):
    found = analysis.replacement_times(trace(), attempt=2)
    assert found == {
        rank: {"joined": STARTED + at - 0.5, "promoted": STARTED + at} for rank, at in PROMOTED.items()
    }


def pod(role, rank, attempt, state="waiting", **meta):
    labels = {names.ROLE_LABEL: role, names.RANK_LABEL: str(rank), names.ATTEMPT_LABEL: str(attempt)}
    return {"metadata": {"labels": labels, **meta}, "status": {"containerStatuses": [{"state": {state: {}}}]}}


def test_cluster_steps_come_from_the_watched_objects(analysis):
    pods = [
        (1.0, pod("worker", 2, 1, "running")),
        (1.0, pod("aggregator", 2, 2, "running")),
        (2.0, pod("worker", 0, 2, "running")),
        (3.0, pod("worker", 2, 2)),
        (4.0, pod("worker", 2, 2, "running")),
        (5.0, pod("worker", 2, 1, "running", deletionTimestamp="now")),
        (6.0, pod("worker", 2, 1, "terminated", deletionTimestamp="now")),
        (7.0, pod("worker", 2, 2, "running")),
    ]
    named = [
        ("StragglerSurged", 2),
        ("StragglerDetected", 0),
        ("StragglerDetected", 2),
        ("StragglerDetected", 2),
    ]
    events = [
        (float(at), {"reason": reason, "message": f"worker {rank} (attempt 1): busy"})
        for at, (reason, rank) in enumerate(named)
    ]
    expected = {"found": 2.0, "created": 3.0, "started": 4.0, "gone": 6.0}
    assert analysis.watched(pods, events, rank=2) == expected
    with pytest.raises(AssertionError, match="worker 1"):
        analysis.watched(pods, events, rank=1)


def test_every_iteration_since_the_baseline_belongs_to_one_phase(trial):
    counts = {name: metrics["iterations"] for name, metrics in trial["phases"].items()}
    assert counts["two slow"] == pytest.approx(10, abs=1)
    assert counts["one slow"] == pytest.approx(30, abs=1)
    assert counts["before"] == pytest.approx(30, abs=1)
    assert sum(counts.values()) == len(trial["iteration_ms"].split())


def test_the_ratio_is_that_of_the_medians_after_and_before(trial):
    medians = {name: metrics["median_seconds"] for name, metrics in trial["phases"].items()}
    assert medians == pytest.approx({"before": 0.1, "two slow": 1.0, "one slow": 0.1, "after": 0.102})
    assert trial["ratio"] == pytest.approx(1.02)
    assert trial["ratio_slow"] == pytest.approx(10)
    assert trial["ratio_hidden"] == pytest.approx(1)


def test_delays_are_reported_per_replacement_and_step(trial):
    first, second = trial["delays"]["first"], trial["delays"]["second"]
    assert (first["rank"], second["rank"]) == (2, 0)
    assert first["seconds"] == pytest.approx(
        {
            "found": 6,
            "created": 0.5,
            "started": 1.5,
            "joined": 1.5,
            "promoted": 0.5,
            "replaced": 10,
            "gone": 1,
        }
    )
    # It had joined before its container was seen to run: that step took no time of its own.
    assert second["seconds"]["created"] == pytest.approx(5.5)
    assert second["seconds"]["started"] == pytest.approx(1.25)
    assert second["seconds"]["joined"] == 0
    assert second["seconds"]["replaced"] == pytest.approx(13)
    assert first["iterations"]["replaced"] == trial["phases"]["two slow"]["iterations"]
    both = first["iterations"]["replaced"] + trial["phases"]["one slow"]["iterations"]
    assert second["iterations"]["replaced"] == both


def test_marks_are_placed_at_iterations_of_the_plot(trial):
    assert trial["slow_at"] == trial["phases"]["before"]["iterations"]
    after = trial["phases"]["after"]["iterations"]
    assert trial["marks"]["0"]["promoted"] == len(trial["iteration_ms"].split()) - after
    assert trial["marks"]["2"]["found"] < trial["marks"]["2"]["started"] < trial["marks"]["2"]["gone"]


def test_a_phase_without_iterations_is_an_error(analysis):
    lines = trace()
    made = [u for u in analysis.updates(lines) if u.at < STARTED + PROMOTED[0]]
    with pytest.raises(AssertionError, match="'after': 0"):
        analysis.measured(made, timeline(analysis, lines))


def test_a_trial_is_plotted(bench, trial, tmp_path):
    bench("replacement_plot").draw(trial, tmp_path / "turn.png", "two slow")
    assert (tmp_path / "turn.png").read_bytes().startswith(b"\x89PNG")


def happened(reason, at, message=""):
    return Event(at=STARTED + at, reason=reason, message=message)


def test_the_demo_run_becomes_one_row_of_make_bench(bench, tmp_path):
    replacement = bench("figures.straggler_replacement")
    home = tmp_path / "state" / "jobs" / "stragglers"
    home.mkdir(parents=True)
    data = {"ticket": 0, "outcome": "accepted", "busy_seconds": 0.1, "to_the_end": True}
    with TraceWriter(home / "trace.jsonl") as file:
        for line in (*trace(), *(Gradient(at=5.0, iteration=1, rank=r, attempt=1, **data) for r in range(4))):
            file.write(line)
    events = [
        happened("MachinesGoBad", SLOW),
        happened("StragglerDetected", 12.0, "worker 2 (attempt 1): slow"),
    ]
    events += [happened("StragglerReplaced", at, f"worker {r}: replaced") for r, at in PROMOTED.items()]
    (tmp_path / "story.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(events))

    phases = replacement.phases_of(tmp_path)
    slower = {
        name: [1.1 * s for s in seconds] if name == "after" else seconds for name, seconds in phases.items()
    }
    row = replacement.row([phases, slower, phases])

    assert {name: statistics.median(seconds) for name, seconds in phases.items()} == pytest.approx(
        {"before": 0.1, "both slow": 1.0, "one slow, and hidden": 0.1, "after": 0.102}
    )
    assert (row.median, row.low, row.high) == pytest.approx((1.02, 1.02, 1.122))
    assert (tmp_path / "iteration-time.png").read_bytes().startswith(b"\x89PNG")
