"""Runs every straggler rule on every scenario, with identical random numbers, and collects the results."""

from collections.abc import Sequence
from statistics import median
from typing import Final

import numpy as np
from msgspec import Struct, structs

from backupsync.inject import Profile, distributions
from backupsync_client.simulate.job_model import (
    JobRow,
    JobShape,
    JobSimulator,
    ProgressCallback,
    Window,
    ignore_progress,
    partial_progress,
)
from backupsync_client.simulate.scoring import STRAGGLER_FACTOR, Score, ScoreKeeper, total
from backupsync_client.simulate.step_times import Floats, ProcessId, StepTimes
from backupsync_client.simulate.straggler_rules import NEVER, Decision, Detector, JobState, Rule

TUNING_SEEDS: Final = range(1000)
"""Seeds for tuning thresholds. Reported results use other seeds."""
FIRST_SEED: Final = 1000
"""First of the seeds for evaluating rules."""
ALL = "all"
"""Scenario name of the totals."""


class Setting(Struct, frozen=True, kw_only=True):
    """The jobs of one scenario."""

    name: str
    profiles: tuple[Profile, ...]
    """One profile per job."""
    step_seconds: float = 2.0
    """Step time to use if a profile gives none."""
    heals_by_restart: bool = False
    lost_scrapes: float = 0.0
    """Fraction of windows that are hidden from all rules."""

    def step_times(self, workers: int) -> list[StepTimes]:
        """Return the step times of each job."""
        return [StepTimes(each, workers, self.step_seconds, self.heals_by_restart) for each in self.profiles]


def simulate(
    setting: Setting, rules: Sequence[Rule], shape: JobShape, tell: ProgressCallback = ignore_progress
) -> list[Score]:
    """Return each rule's score on the setting's jobs. Time saved is relative to never acting."""
    all_rules = [*rules] if NEVER in rules else [NEVER, *rules]
    step_times = setting.step_times(shape.workers)
    rows = [JobRow(job, rule) for rule in range(len(all_rules)) for job in range(len(step_times))]
    detectors = [all_rules[row.rule].begin() for row in rows]
    ledgers = [ScoreKeeper(row.job, step_times[row.job].onsets(STRAGGLER_FACTOR)) for row in rows]
    world = JobSimulator(shape, step_times, rows)
    unseen = np.zeros(shape.workers, dtype=bool)
    for closed in world.run(tell):
        for row, window in closed:
            if _is_lost(setting, rows[row].job, window.number):
                ledgers[row].window(world.iteration, world.slowdown(row), unseen)
            else:
                _evaluate(world, row, window, detectors[row], ledgers[row])
    scores = [_score(setting, rule.name, index, world, ledgers) for index, rule in enumerate(all_rules)]
    without = scores[all_rules.index(NEVER)].seconds
    result = [structs.replace(score, seconds_without=without) for score in scores]
    return [score for score, rule in zip(result, all_rules, strict=True) if rule in rules]


def _is_lost(setting: Setting, job: int, window: int) -> bool:
    """Whether the window's scrape is lost. All rules lose the same windows."""
    seed = setting.profiles[job].seed
    return setting.lost_scrapes > 0 and distributions.uniform(seed, "lost", window) < setting.lost_scrapes


def _evaluate(world: JobSimulator, row: int, window: Window, judge: Detector, ledger: ScoreKeeper) -> None:
    slowdown = world.slowdown(row)
    state = JobState(
        now=window.closed,
        processes=tuple(world.processes[row]),
        ready=world.ready(row),
        surging=world.surging(row),
        iterations_left=world.shape.iterations - world.iteration,
        slowdown=slowdown,
    )
    decision = judge.judge(window, state)
    ledger.window(world.iteration, slowdown, decision.flagged)
    _apply(world, row, decision, slowdown, ledger)


def _apply(world: JobSimulator, row: int, decision: Decision, slowdown: Floats, ledger: ScoreKeeper) -> None:
    for rank in decision.restart:
        ledger.step(slowdown[rank], 0.0, replaces=False)
        world.restart(row, rank)
    for rank in decision.surge:
        after = world.slowdown_with(row, rank, ProcessId(world.processes[row][rank].attempt + 1))
        ledger.step(slowdown[rank], after, replaces=True)
        world.surge(row, rank)
    for rank in decision.cancel:
        world.cancel(row, rank)


def _score(
    setting: Setting, rule: str, index: int, world: JobSimulator, ledgers: Sequence[ScoreKeeper]
) -> Score:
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


class RuleResult(Struct, frozen=True, kw_only=True, rename="camel"):
    """The result of one rule in one scenario."""

    scenario: str
    rule: str
    worker_hours: float
    steps: int
    """Restarts and replacements."""
    false_steps: int
    """Restarts and replacements of workers that were not permanently slow."""
    futile_steps: int
    """Replacements that did not speed up the rank."""
    false_per_10000: float
    stragglers: int
    found: int
    found_share: float | None
    """None if there are no stragglers."""
    delay_windows_median: float | None
    """Windows from onset to detection, including the onset's; None if no straggler was found."""
    delay_windows_max: int | None
    delay_iterations_median: float | None
    iteration_seconds: float
    """Mean iteration time."""
    saved: float
    """Fraction of training time saved, compared with never replacing a worker."""


class Comparison(Struct, frozen=True, kw_only=True, rename="camel"):
    """The settings and results of a simulation."""

    workers: int
    backup_workers: int
    iterations: int
    """Iterations per job."""
    step_seconds: float
    jobs: int
    """Jobs per scenario."""
    first_seed: int
    window_iterations: int
    window_seconds: float
    lost_scrapes: float
    """Fraction of windows that are hidden from all rules."""
    worker_hours: float
    """Simulated worker-hours, summed over all rules."""
    rules: dict[str, str]
    """Description of each rule, by name."""
    scenarios: dict[str, str]
    """Description of each scenario, by name."""
    totals: tuple[RuleResult, ...]
    """Each rule's result over all scenarios."""
    lines: tuple[RuleResult, ...]


class NamedSetting(Struct, frozen=True, kw_only=True):
    """A setting and its description."""

    setting: Setting
    what: str


def compare(
    asked: Sequence[NamedSetting],
    rules: Sequence[Rule],
    shape: JobShape,
    first_seed: int,
    tell: ProgressCallback = ignore_progress,
) -> Comparison:
    """Simulate every setting under every rule. The result is deterministic."""
    scores = [
        score
        for done, one in enumerate(asked)
        for score in simulate(one.setting, rules, shape, partial_progress(tell, done, len(asked)))
    ]
    totals = [total([score for score in scores if score.rule == rule.name], ALL) for rule in rules]
    return Comparison(
        workers=shape.required,
        backup_workers=shape.backups,
        iterations=shape.iterations,
        step_seconds=asked[0].setting.step_seconds,
        jobs=max(len(one.setting.profiles) for one in asked),
        first_seed=first_seed,
        window_iterations=shape.window_iterations,
        window_seconds=shape.window_seconds,
        lost_scrapes=asked[0].setting.lost_scrapes,
        worker_hours=sum(score.worker_hours for score in totals),
        rules={rule.name: rule.what for rule in rules},
        scenarios={one.setting.name: one.what for one in asked},
        totals=tuple(map(_line, totals)),
        lines=tuple(map(_line, scores)),
    )


def _line(score: Score) -> RuleResult:
    windows, iterations = score.delays(), [f.iterations for f in score.found if f.iterations is not None]
    return RuleResult(
        scenario=score.scenario,
        rule=score.rule,
        worker_hours=score.worker_hours,
        steps=score.steps,
        false_steps=score.false_steps,
        futile_steps=score.futile_steps,
        false_per_10000=score.false_per_10000,
        stragglers=len(score.found),
        found=len(windows),
        found_share=score.found_share,
        delay_windows_median=median(windows) if windows else None,
        delay_windows_max=max(windows, default=None),
        delay_iterations_median=median(iterations) if iterations else None,
        iteration_seconds=score.mean_iteration_seconds,
        saved=score.saved,
    )
