"""Sources of step times: built-in scenarios, a custom profile and a trace."""

from collections import Counter

import numpy as np
import pytest

from backupsync.errors import BackupSyncError
from backupsync.spec import StragglerSpec
from backupsync.trace import Gradient, Header, TraceWriter
from backupsync_client.simulate.comparison import compare
from backupsync_client.simulate.job_model import JobShape
from backupsync_client.simulate.scenarios import (
    SCENARIOS,
    builtin_scenarios,
    profile_scenario,
    trace_scenario,
)
from backupsync_client.simulate.scoring import STRAGGLER_FACTOR
from backupsync_client.simulate.step_times import ProcessId, StepTimes
from backupsync_client.simulate.straggler_rules import backupsync_rule, other_backupsync_rule

SHAPE = JobShape()


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.name)
def test_scenarios_match_their_descriptions(scenario):
    slow = {
        "persistent": 1,
        "double": 1,
        "double-tail": 1,
        "crawl": 1,
        "leak": 1,
        "follows-rank": 1,
        "beyond": 3,
    }
    profiles = [scenario.profile(seed, SHAPE, 2.0) for seed in range(20)]
    onsets = [StepTimes(profile, SHAPE.workers, 2.0).onsets(STRAGGLER_FACTOR) for profile in profiles]
    assert {len(found) for found in onsets} == {slow.get(scenario.name, 0)}
    started = [at for found in onsets for at in found.values()]
    assert all(8 * 60 <= at < SHAPE.iterations / 3 for at in started), (
        "after the warm-up, with time to be found"
    )
    assert len({str(profile.rules) + str(profile.seed) for profile in profiles}) == 20
    assert profiles[0] == scenario.profile(0, SHAPE, 2.0)
    healthy = StepTimes(profiles[0], SHAPE.workers, 2.0).seconds(0, [ProcessId()] * SHAPE.workers)
    assert np.median(healthy) == pytest.approx(2.0, rel=0.05)


@pytest.mark.parametrize("names", [[], ["break-even"]], ids=["detection", "break-even"])
def test_a_scenario_fits_the_smallest_job(names):
    shape = JobShape(required=1, backups=0, iterations=600)
    rules = [backupsync_rule(StragglerSpec(), shape), other_backupsync_rule(StragglerSpec(), shape)]
    for asked in builtin_scenarios(names, shape, range(3), 2.0):
        assert compare([asked], rules, shape, 0).totals[0].worker_hours > 0


def test_the_error_for_an_unknown_scenario_lists_the_known_ones():
    with pytest.raises(BackupSyncError, match="unknown scenario helthy; choose from healthy, "):
        builtin_scenarios(["healthy", "helthy"], SHAPE, range(1), 2.0)


def test_a_custom_profile_gives_every_job_its_own_seed(tmp_path):
    path = tmp_path / "mine.yaml"
    path.write_text("seed: 7\nstepSeconds: 0.5\nrules: [{kind: Normal, deviation: 0.1}]")
    asked = profile_scenario(path, range(1000, 1003), 2.0)
    assert (asked.name, asked.step_seconds) == ("mine", 0.5)
    assert len({profile.seed for profile in asked.profiles}) == 3


def trace(path, rows, *, abandon=True, required=2, backups=1):
    aggregation = {"workers": required, "backupWorkers": backups, "abandonLate": abandon}
    header = Header(
        job="j",
        uid="u",
        manifest={"spec": {"aggregation": aggregation}},
        started=0.0,
        initial_digest="0",
        threads=1,
    )
    with TraceWriter(path) as writer:
        writer.write(header)
        for at, (rank, seconds, result) in enumerate(rows):
            line = {"outcome": "accepted", "to_the_end": True, "attempt": 1, **result}
            writer.write(
                Gradient(at=at, iteration=at // 3, rank=rank, ticket=at, busy_seconds=seconds, **line)
            )
    return path


def recorded(asked, rank):
    return [sorted(profile.recorded.times[rank]) for profile in asked.profiles]


def test_only_completed_batches_of_a_trace_are_used(tmp_path):
    rows = [(rank, 1.0 + rank + at / 100, {}) for at in range(10) for rank in range(3)]
    rows += [
        (0, 0.1, {"to_the_end": False}),
        (1, 0.1, {"outcome": "dropped", "reason": "abandoned"}),
        (2, None, {}),
    ]
    result = trace_scenario(trace(tmp_path / "t.jsonl", rows), range(2))
    assert result.sizes == (2, 1)
    for rank in range(3):
        assert recorded(result.setting, rank) == [[1.0 + rank + at / 100 for at in range(10)]] * 2
    first, second = (profile.recorded.times for profile in result.setting.profiles)
    assert first != second, "every job starts at its own offsets"
    assert result.setting.step_seconds == pytest.approx(2.04, abs=0.02)


def test_without_abandoning_every_batch_counts(tmp_path):
    rows = [(rank, 1.0, {"to_the_end": False}) for _ in range(10) for rank in range(3)]
    path = trace(tmp_path / "t.jsonl", rows, abandon=False)
    assert [len(row) for row in recorded(trace_scenario(path, range(1)).setting, 1)] == [10]


def test_a_rank_with_fewer_batches_repeats_them_more_often(tmp_path):
    rows = [(rank, 1.0 + at, {}) for rank in range(3) for at in range(8 if rank else 20)]
    [few] = recorded(trace_scenario(trace(tmp_path / "t.jsonl", rows), range(1)).setting, 1)
    assert len(few) == 20
    assert Counter(few) == {1.0 + at: 3 if at < 4 else 2 for at in range(8)}


def test_a_replaced_worker_keeps_its_original_step_times(tmp_path):
    rows = [(rank, 1.0, {}) for rank in range(2) for _ in range(9)]
    rows += [(2, 1.5, {})] * 5
    rows += [(2, 2.5, {"attempt": 2})] * 9 + [(2, 1.0, {"attempt": 3})] * 30
    [result] = recorded(trace_scenario(trace(tmp_path / "t.jsonl", rows), range(1)).setting, 2)
    assert set(result) == {2.5}, "the first attempt with enough samples"


def test_too_short_a_trace_is_refused_with_the_remedy(tmp_path):
    rows = [(rank, 1.0, {}) for rank in range(2) for _ in range(9)]
    with pytest.raises(BackupSyncError, match=r"rank 2.* 0 mini-batches.* 8 .*record"):
        trace_scenario(trace(tmp_path / "t.jsonl", rows), range(1))


@pytest.mark.parametrize("rule", ["Threshold", "BreakEven"])
def test_a_recorded_straggler_is_found_and_its_successor_is_not_slow(tmp_path, rule):
    rows = [
        (rank, (2.0 + at % 7 / 50) * (2.5 if rank == 3 else 1.0), {}) for rank in range(6) for at in range(40)
    ]
    result = trace_scenario(trace(tmp_path / "t.jsonl", rows, required=5), range(2))
    shape = JobShape(required=5, backups=1, iterations=3600)
    comparison = compare([result.setting], [backupsync_rule(StragglerSpec(rule=rule), shape)], shape, 0)
    assert [
        (line.found, line.stragglers, line.false_steps, line.futile_steps) for line in comparison.lines
    ] == [(2, 2, 0, 0)]
