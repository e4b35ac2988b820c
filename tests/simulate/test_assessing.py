"""Our rule in the simulator: what reaches `assess`, and that its remedies reach the world."""

import numpy as np
import pytest

from backupsync.spec import StragglerSpec
from backupsync.stragglers import Assessment, Remedy, StragglerHistory, Verdict
from backupsync_client.simulate import FIRST_SEED, SCENARIOS, Setting, Shape, assessing, ours, simulate
from backupsync_client.simulate.contenders import RuleScene
from backupsync_client.simulate.pace import Who
from backupsync_client.simulate.windows import SimulatedWindow

SHAPE = Shape()


def told(monkeypatch, **answer):
    """Judge one window with an `assess` that answers so; return what it was asked, and the judgement."""
    asked = []

    def assess(*arguments):
        asked.append(arguments)
        return Assessment(verdicts=answer.pop("verdicts", ()), history=StragglerHistory(windows=7), **answer)

    monkeypatch.setattr(assessing, "assess", assess)
    window = SimulatedWindow(
        number=3, closed=360.0, iterations=60, seconds=121.0, iteration_p50=2.0,
        samples=np.array([15, 0, 9]), busy=np.array([2.0, np.nan, 4.0]), late=np.array([0.1, 1.0, 0.9]),
        accepted=np.array([1.0, 0.0, 0.2]), whole=np.array([True, True, False]),
    )  # fmt: skip
    scene = RuleScene(
        now=360.0, crew=(Who(), Who(2), Who(1, start=1)), ready=np.array([True, False, True]),
        surging=np.array([False, False, True]), iterations_left=99, lasting=np.ones(3),
    )  # fmt: skip
    judge = ours(StragglerSpec(), SHAPE).begin()
    return asked, judge, judge.judge(window, scene)


def test_the_window_is_told_as_the_aggregator_tells_it(monkeypatch):
    asked, _, _ = told(monkeypatch)
    [(spec, scene, samples, history, now)] = asked
    assert (spec.mode, history, now) == ("Enforce", StragglerHistory(), assessing.BEGAN + 360.0)
    assert (samples.window_id, samples.window_iterations, samples.at) == (3, 60, now)
    first, gone, slow = samples.workers
    assert (first.busy_p50, first.samples, first.late_ratio) == (2.0, 15, 0.1)
    assert (gone.attempt, gone.busy_p50, gone.samples) == (2, 0.0, 0), "0 where its times are unknown"
    assert (slow.start, slow.busy_p50) == (1, 4.0)
    assert [(m.rank, m.attempt, m.node, m.ready, m.candidate) for m in scene.members] == [
        (0, 1, "node-0", True, False),
        (1, 2, "node-1-2", False, False),
        (2, 1, "node-2", True, False),
        (2, 2, "node-2-2", False, True),
    ]
    assert (scene.workers, scene.backups, scene.iterations_left) == (8, 2, 99)


@pytest.mark.parametrize(
    ("kind", "field"), [("Restart", "restart"), ("Surge", "surge"), ("CancelSurge", "cancel")]
)
def test_each_remedy_reaches_the_world(monkeypatch, kind, field):
    verdicts = (
        Verdict(rank=1, attempt=2, state="Slow", reason="x"),
        Verdict(rank=2, attempt=1, state="Straggler", reason="x"),
    )
    remedy = Remedy(kind=kind, rank=2, attempt=1, reason="x")
    _, _, judgement = told(monkeypatch, verdicts=verdicts, remedy=remedy)
    assert judgement.flagged.tolist() == [False, False, True], "slow once is no verdict yet"
    done = {name: getattr(judgement, name) for name in ("restart", "surge", "cancel")}
    assert done == {"restart": (), "surge": (), "cancel": (), field: (2,)}


def score(name, seeds, shape=SHAPE, spec=None, lost=0.0):
    [scenario] = [scenario for scenario in SCENARIOS if scenario.name == name]
    setting = Setting(
        name=name,
        profiles=tuple(scenario.profile(seed, shape, 2.0) for seed in seeds),
        heals_by_restart=scenario.heals_by_restart,
        lost_scrapes=lost,
    )
    [told] = simulate(setting, [ours(spec or StragglerSpec(), shape)], shape)
    return told


TWO = range(FIRST_SEED, FIRST_SEED + 2)
SHORT = Shape(iterations=3600)


def test_a_machine_is_left_after_a_restart_has_not_helped():
    told = score("persistent", TWO)
    assert [found.windows for found in told.found] == [pytest.approx(6.5, abs=0.5)] * 2
    assert (told.steps, told.false_steps, told.futile_steps) == (4, 0, 0), "a restart and a replacement each"


def test_a_leak_is_cured_by_a_restart_alone():
    told = score("leak", TWO)
    assert (len(told.delays()), told.steps, told.false_steps) == (2, 2, 0)


def test_what_follows_the_rank_is_left_alone_in_the_end():
    told = score("follows-rank", TWO)
    assert len(told.delays()) == 2
    assert told.futile_steps == 2, "one replacement each, and no more"


def test_beyond_the_backups_it_hurries_and_saves_half():
    told = score("beyond", TWO, SHORT)
    assert len(told.delays()) == 6
    assert min(told.delays()) <= 4, "K without slack, and the window of the onset"
    assert told.saved > 0.25


@pytest.mark.parametrize(
    "name", ["healthy", "tail", "gumbel", "slightly-slow", "deaths", "job-wide", "bursts"]
)
def test_nobody_is_struck_where_nobody_is_slow_for_good(name):
    told = score(name, TWO, SHORT)
    assert (told.steps, told.found) == (0, ())


def test_lost_scrapes_cost_time_and_no_mistakes():
    whole, lossy = score("double", TWO), score("double", TWO, lost=0.3)
    assert lossy.found_share == whole.found_share == 1.0
    assert sum(lossy.delays()) > sum(whole.delays())
    assert score("bursts", TWO, lost=0.3).steps == 0
    assert score("double", TWO, lost=0.99).steps == 0, "who sees nothing does nothing"
