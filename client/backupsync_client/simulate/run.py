"""The simulation: every rule in every job of a scenario, all of them in lockstep and on one fate."""

from collections.abc import Sequence
from typing import Final

import numpy as np
from msgspec import Struct, structs

from backupsync.inject import Profile, draws
from backupsync_client.simulate.contenders import NEVER, Judge, Judgement, Rule, RuleScene
from backupsync_client.simulate.pace import Floats, StepTimes, Who
from backupsync_client.simulate.score import REAL, Ledger, Score
from backupsync_client.simulate.windows import SimulatedWindow
from backupsync_client.simulate.world import JobRow, Shape, Tell, World, silent

TUNING_SEEDS: Final = range(1000)
"""Seeds that thresholds may be tuned on; what is told of a rule comes from others."""
FIRST_SEED: Final = 1000
"""First of the seeds that rules are judged on."""


class Setting(Struct, frozen=True, kw_only=True):
    """What is simulated."""

    name: str
    profiles: tuple[Profile, ...]
    """One per job."""
    step_seconds: float = 2.0
    """Step time where a profile gives none."""
    heals_by_restart: bool = False
    lost_scrapes: float = 0.0
    """Share of windows that no rule gets to see."""


def simulate(setting: Setting, rules: Sequence[Rule], shape: Shape, tell: Tell = silent) -> list[Score]:
    """Return each rule's score in the setting's jobs; what a rule saves is told against nobody's acting."""
    asked = [*rules] if NEVER in rules else [NEVER, *rules]
    paces = [
        StepTimes(profile, shape.workers, setting.step_seconds, setting.heals_by_restart)
        for profile in setting.profiles
    ]
    rows = [JobRow(job, rule) for rule in range(len(asked)) for job in range(len(paces))]
    judges = [asked[row.rule].begin() for row in rows]
    ledgers = [Ledger(row.job, paces[row.job].onsets(REAL)) for row in rows]
    world = World(shape, paces, rows)
    unseen = np.zeros(shape.workers, dtype=bool)
    for closed in world.run(tell):
        for row, window in closed:
            if _is_lost(setting, rows[row].job, window.number):
                ledgers[row].window(world.iteration, world.lasting(row), unseen)
            else:
                _judge(world, row, window, judges[row], ledgers[row])
    scores = [_score(setting, rule.name, index, world, ledgers) for index, rule in enumerate(asked)]
    without = scores[asked.index(NEVER)].seconds
    told = [structs.replace(score, seconds_without=without) for score in scores]
    return [score for score, rule in zip(told, asked, strict=True) if rule in rules]


def _is_lost(setting: Setting, job: int, window: int) -> bool:
    """Whether nobody scraped a window of a job in time: the same one for every rule."""
    seed = setting.profiles[job].seed
    return setting.lost_scrapes > 0 and draws.uniform(seed, "lost", window) < setting.lost_scrapes


def _judge(world: World, row: int, window: SimulatedWindow, judge: Judge, ledger: Ledger) -> None:
    lasting = world.lasting(row)
    scene = RuleScene(
        now=window.closed,
        crew=tuple(world.crews[row]),
        ready=world.ready(row),
        surging=world.surging(row),
        iterations_left=world.shape.iterations - world.iteration,
        lasting=lasting,
    )
    judgement = judge.judge(window, scene)
    ledger.window(world.iteration, lasting, judgement.flagged)
    _apply(world, row, judgement, lasting, ledger)


def _apply(world: World, row: int, judgement: Judgement, lasting: Floats, ledger: Ledger) -> None:
    for rank in judgement.restart:
        ledger.step(lasting[rank], 0.0, replaces=False)
        world.restart(row, rank)
    for rank in judgement.surge:
        after = world.lasting_were(row, rank, Who(world.crews[row][rank].attempt + 1))
        ledger.step(lasting[rank], after, replaces=True)
        world.surge(row, rank)
    for rank in judgement.cancel:
        world.cancel(row, rank)


def _score(setting: Setting, rule: str, index: int, world: World, ledgers: Sequence[Ledger]) -> Score:
    own = [(row, ledger) for row, ledger in enumerate(ledgers) if world.rows[row].rule == index]
    seconds = float(np.sum([world.now[row] for row, _ in own]))
    return Score(
        scenario=setting.name,
        rule=rule,
        jobs=len(own),
        iterations=len(own) * world.iteration,
        workers=world.shape.workers,
        seconds=seconds,
        false_steps=sum(ledger.false_steps for _, ledger in own),
        futile_steps=sum(ledger.futile_steps for _, ledger in own),
        steps=sum(ledger.steps for _, ledger in own),
        found=tuple(found for _, ledger in own for found in ledger.found()),
    )
