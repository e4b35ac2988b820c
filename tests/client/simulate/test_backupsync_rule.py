"""BackupSync's threshold rule in the simulator: the input of `assess`, and the effect of its remediations."""

import numpy as np
import pytest

from backupsync.planner.stragglers.types import Assessment, Remediation, StragglerHistory, WorkerHealth
from backupsync.spec import StragglerSpec
from backupsync_client.simulate import straggler_rules
from backupsync_client.simulate.comparison import FIRST_SEED, Setting, simulate
from backupsync_client.simulate.job_model import JobShape, Window
from backupsync_client.simulate.scenarios import SCENARIOS
from backupsync_client.simulate.step_times import ProcessId
from backupsync_client.simulate.straggler_rules import JobState, backupsync_rule

SHAPE = JobShape()
THRESHOLD = StragglerSpec(rule="Threshold")


def result(monkeypatch, **answer):
    """Evaluate one window with a stubbed `assess`; return its arguments and the decision."""
    asked = []

    def assess(*arguments):
        asked.append(arguments)
        return Assessment(verdicts=answer.pop("verdicts", ()), history=StragglerHistory(windows=7), **answer)

    monkeypatch.setattr(straggler_rules, "assess", assess)
    window = Window(
        number=3, iterations=60, seconds=121.0, iteration_p50=2.0,
        samples=np.array([15, 0, 9]), busy=np.array([2.0, np.nan, 4.0]),
        late_ratio=np.array([0.1, 1.0, 0.9]), accepted_ratio=np.array([1.0, 0.0, 0.2]),
        same_process=np.array([True, True, False]),
    )  # fmt: skip
    state = JobState(
        now=360.0, processes=(ProcessId(), ProcessId(2), ProcessId(1, start=1)),
        ready=np.array([True, False, True]),
        surging=np.array([False, False, True]), iterations_left=99, slowdown=np.ones(3),
    )  # fmt: skip
    detector = backupsync_rule(THRESHOLD, SHAPE).new_detector()
    return asked, detector, detector.judge(window, state)


def test_the_window_is_converted_like_the_aggregators_metrics(monkeypatch):
    asked, _, _ = result(monkeypatch)
    [(spec, state, samples, history, now)] = asked
    assert (spec.mode, history, now) == ("Enforce", StragglerHistory(), straggler_rules.START_TIME + 360.0)
    assert (samples.window_id, samples.window_iterations, samples.at) == (3, 60, now)
    first, gone, slow = samples.workers
    assert (first.busy_p50, first.samples, first.late_ratio) == (2.0, 15, 0.1)
    assert (gone.attempt, gone.busy_p50, gone.samples) == (2, 0.0, 0), "0 where its times are unknown"
    assert (slow.start, slow.busy_p50) == (1, 4.0)
    assert [(m.rank, m.attempt, m.node, m.ready, m.candidate) for m in state.members] == [
        (0, 1, "node-0", True, False),
        (1, 2, "node-1-2", False, False),
        (2, 1, "node-2", True, False),
        (2, 2, "node-2-2", False, True),
    ]
    assert (state.workers, state.backups, state.iterations_left) == (8, 2, 99)


@pytest.mark.parametrize(
    ("kind", "field"), [("Restart", "restart"), ("Surge", "surge"), ("CancelSurge", "cancel")]
)
def test_each_remediation_is_applied(monkeypatch, kind, field):
    verdicts = (
        WorkerHealth(rank=1, attempt=2, state="Slow", reason="x"),
        WorkerHealth(rank=2, attempt=1, state="Straggler", reason="x"),
    )
    remediation = Remediation(kind=kind, rank=2, attempt=1, reason="x")
    _, _, decision = result(monkeypatch, verdicts=verdicts, remedy=remediation)
    assert decision.flagged.tolist() == [False, False, True], "one slow window is not enough"
    done = {name: getattr(decision, name) for name in ("restart", "surge", "cancel")}
    assert done == {"restart": (), "surge": (), "cancel": (), field: (2,)}


def score(name, seeds, shape=SHAPE, spec=None, lost=0.0):
    [scenario] = [scenario for scenario in SCENARIOS if scenario.name == name]
    setting = Setting(
        name=name,
        profiles=tuple(scenario.profile(seed, shape, 2.0) for seed in seeds),
        heals_by_restart=scenario.heals_by_restart,
        lost_scrapes=lost,
    )
    [result] = simulate(setting, [backupsync_rule(spec or THRESHOLD, shape)], shape)
    return result


TWO = range(FIRST_SEED, FIRST_SEED + 2)
SHORT = JobShape(iterations=3600)


def test_a_worker_is_replaced_after_a_restart_has_not_helped():
    result = score("persistent", TWO)
    assert [found.windows for found in result.found] == [pytest.approx(6.5, abs=0.5)] * 2
    assert (result.actions, result.false_positives, result.futile_actions) == (4, 0, 0), (
        "a restart and a replacement each"
    )


def test_a_leak_is_cured_by_a_restart_alone():
    result = score("leak", TWO)
    assert (len(result.delays()), result.actions, result.false_positives) == (2, 2, 0)


def test_a_slowdown_that_follows_the_rank_is_eventually_left_alone():
    result = score("follows-rank", TWO)
    assert len(result.delays()) == 2
    assert result.futile_actions == 2, "one replacement each, and no more"


def test_more_stragglers_than_backups_are_handled_faster_which_saves_half_the_time():
    result = score("beyond", TWO, SHORT)
    assert len(result.delays()) == 6
    assert min(result.delays()) <= 4, "the patience K without spare backups, plus the window of the onset"
    assert result.saved > 0.25


@pytest.mark.parametrize(
    "name", ["healthy", "tail", "gumbel", "slightly-slow", "deaths", "job-wide", "bursts"]
)
def test_no_worker_is_replaced_without_a_permanent_slowdown(name):
    result = score(name, TWO, SHORT)
    assert (result.actions, result.found) == (0, ())


def test_lost_scrapes_delay_detection_without_false_positives():
    whole, lossy = score("double", TWO), score("double", TWO, lost=0.3)
    assert lossy.found_share == whole.found_share == 1.0
    assert sum(lossy.delays()) > sum(whole.delays())
    assert score("bursts", TWO, lost=0.3).actions == 0
    assert score("double", TWO, lost=0.99).actions == 0, "without metrics there is no remediation"
