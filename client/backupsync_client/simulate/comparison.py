"""Runs every straggler rule on every scenario, with identical random numbers, and collects the results."""

from collections.abc import Iterator, Sequence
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
from backupsync_client.simulate.step_times import Episode, Floats, ProcessId, StepTimes
from backupsync_client.simulate.straggler_rules import NEVER, BreakEvenDetector, Decision, JobState, Rule

FIRST_SEED: Final = 1000
"""The first seed on which rules are evaluated. The lower ones serve to tune their thresholds."""
ALL = "all"


class Setting(Struct, frozen=True, kw_only=True):
    """The jobs to simulate for one scenario: their step times, their slowdowns and how they are scored."""

    name: str
    description: str = ""
    profiles: tuple[Profile, ...]
    step_seconds: float = 2.0
    """The time of a step on a healthy worker, for a job whose entry in `profiles` does not set one."""
    heals_by_restart: bool = False
    lost_scrapes: float = 0.0
    """The fraction of windows whose metrics no rule sees, as if Prometheus had failed to scrape them."""
    episodes: tuple[tuple[Episode, ...], ...] = ()
    """Each job's episodes, in addition to its profile's slowdowns; empty if there are none."""
    restarts_all: bool = False
    """Whether replacing a worker stops the whole job, as in DDP mode."""
    straggler_factor: float = STRAGGLER_FACTOR

    def step_times(self, workers: int, *, healthy: bool = False) -> list[StepTimes]:
        """Return each job's step times; with `healthy`, those that it would have on healthy machines."""
        return [
            StepTimes(profile, workers, self.step_seconds, self.heals_by_restart, healthy=healthy)
            for profile in self.profiles
        ]


def simulate(
    setting: Setting, rules: Sequence[Rule], shape: JobShape, progress: ProgressCallback = ignore_progress
) -> list[Score]:
    """Simulate a scenario's jobs under each rule, and return the rules' scores in order."""
    all_rules = [*rules] if NEVER in rules else [NEVER, *rules]
    simulation = Simulation(setting, all_rules, shape)
    for _ in simulation.run(progress):
        pass
    scores = simulation.scores()
    seconds_without = scores[all_rules.index(NEVER)].seconds
    result = [structs.replace(score, seconds_without=seconds_without) for score in scores]
    return [score for score, rule in zip(result, all_rules, strict=True) if rule in rules]


class Simulation:
    """Runs one scenario's jobs under each straggler rule, and once more on healthy machines as a baseline."""

    def __init__(self, setting: Setting, rules: Sequence[Rule], shape: JobShape) -> None:
        self._setting = setting
        self._rules = rules
        step_times = setting.step_times(shape.workers)
        jobs = len(step_times)
        episodes = setting.episodes or [()] * jobs
        rows = [
            JobRow(job, rule, episodes=episodes[job]) for rule in range(len(rules)) for job in range(jobs)
        ]
        self.detectors = [rules[row.rule].new_detector() for row in rows]
        """The rule's instance for each row. The baseline jobs on healthy machines have none."""
        factor = setting.straggler_factor
        self._score_keepers = [
            ScoreKeeper(row.job, step_times[row.job].onsets(factor), factor) for row in rows
        ]
        step_times += setting.step_times(shape.workers, healthy=True)
        rows += [JobRow(jobs + job, len(rules)) for job in range(jobs)]
        self.world = JobSimulator(shape, step_times, rows)

    def run(self, progress: ProgressCallback = ignore_progress) -> Iterator[None]:
        """Run all jobs to the end under their rules, and yield after every iteration."""
        for closed in self.world.iterations(progress):
            windows = dict(closed)
            if windows or self.world.ended_blocks:
                for row in range(len(self.detectors)):
                    self._decide(row, windows.get(row))
            yield

    def scores(self) -> list[Score]:
        """Return the score of each straggler rule over the scenario's jobs, in the order of the rules."""
        return [self._score(index) for index in range(len(self._rules))]

    def _decide(self, row: int, window: Window | None) -> None:
        detector = self.detectors[row]
        if row in self.world.ended_blocks and isinstance(detector, BreakEvenDetector):
            state = self._state(row)
            detector.measure(self.world.block(row), state)
            if window is None and not self._is_lost(row, self.world.windows.open_number(row)):
                decision = detector.judge_losses(state)
                self._score_keepers[row].within_window(self.world.iteration, state.slowdown, decision.flagged)
                self._apply(row, decision, state.slowdown)
        if window is not None:
            self._judge_window(row, window)

    def _judge_window(self, row: int, window: Window) -> None:
        state = self._state(row)
        if self._is_lost(row, window.number):
            decision = Decision(np.zeros(self.world.shape.workers, dtype=bool))
        else:
            decision = self.detectors[row].judge(window, state)
        self._score_keepers[row].window(self.world.iteration, state.slowdown, decision.flagged)
        self._apply(row, decision, state.slowdown)

    def _is_lost(self, row: int, window: int) -> bool:
        """Whether the scrapes during a window and at its end fail. All rules miss the same windows."""
        seed = self._setting.profiles[self.world.rows[row].job].seed
        share = self._setting.lost_scrapes
        return share > 0 and distributions.uniform(seed, "lost", window) < share

    def _state(self, row: int) -> JobState:
        world = self.world
        return JobState(
            now=float(world.now[row]),
            processes=tuple(world.processes[row]),
            ready=world.ready(row),
            surging=world.surging(row),
            iterations_left=world.shape.iterations - world.iteration,
            slowdown=world.slowdown(row),
            straggler_factor=self._setting.straggler_factor,
            restarts_all=self._setting.restarts_all,
            stops=world.stops[row],
        )

    def _apply(self, row: int, decision: Decision, slowdown: Floats) -> None:
        world = self.world
        score_keeper = self._score_keepers[row]
        for rank in decision.restart:
            score_keeper.count_action(slowdown[rank], 0.0, replaces=False)
            world.restart(row, rank)
        for rank in decision.surge:
            after = world.slowdown_with(row, rank, ProcessId(world.processes[row][rank].attempt + 1))
            score_keeper.count_action(slowdown[rank], after, replaces=True)
        if decision.surge and self._setting.restarts_all:
            world.stop_and_replace(row, decision.surge)
        else:
            for rank in decision.surge:
                world.surge(row, rank)
        for rank in decision.cancel:
            world.cancel(row, rank)

    def _score(self, rule: int) -> Score:
        jobs = len(self._setting.profiles)
        rows = slice(rule * jobs, (rule + 1) * jobs)
        keepers = self._score_keepers[rows]
        return Score(
            scenario=self._setting.name,
            rule=self._rules[rule].name,
            jobs=jobs,
            iterations=jobs * self.world.iteration,
            workers=self.world.shape.workers,
            seconds=float(self.world.now[rows].sum()),
            false_positives=sum(keeper.false_positives for keeper in keepers),
            futile_actions=sum(keeper.futile_actions for keeper in keepers),
            actions=sum(keeper.actions for keeper in keepers),
            found=tuple(detection for keeper in keepers for detection in keeper.found()),
            seconds_healthy=float(self.world.now[-jobs:].sum()),
            job_seconds=tuple(self.world.now[rows].tolist()),
        )


class RuleResult(Struct, frozen=True, kw_only=True, rename="camel"):
    """How one straggler rule did in one simulated scenario: its actions, detections and time saved."""

    scenario: str
    rule: str
    worker_hours: float
    steps: int
    """The number of restarts and replacements of workers that the rule ordered, over all jobs."""
    false_steps: int
    """The number of false positives."""
    futile_steps: int
    """The number of replacements of permanently slow workers after which that rank was no faster."""
    false_per_10000: float
    stragglers: int
    found: int
    found_share: float | None
    """The fraction of the true stragglers that were detected; None if there are none."""
    delay_windows_median: float | None
    """The median of `Detection.windows`; None if no straggler was detected."""
    delay_windows_max: int | None
    delay_iterations_median: float | None
    iteration_seconds: float
    saved: float
    """The fraction of training time that the straggler rule saved, compared with never replacing a worker."""
    time_ratio: float = 1.0
    """The jobs' training time under this straggler rule, divided by their time on healthy machines."""
    job_seconds: tuple[float, ...] = ()
    """The training time of each simulated job. The jobs are in the same order under every straggler rule."""


class Comparison(Struct, frozen=True, kw_only=True, rename="camel"):
    """The parameters and results of a simulation that compares straggler rules on several scenarios."""

    workers: int
    backup_workers: int
    iterations: int
    step_seconds: float
    jobs: int
    """The number of jobs for each scenario and rule; the largest, if the scenarios differ."""
    first_seed: int
    window_iterations: int
    window_seconds: float
    lost_scrapes: float
    worker_hours: float
    """The simulated training hours of all workers, summed over all jobs, scenarios and straggler rules."""
    rules: dict[str, str]
    scenarios: dict[str, str]
    totals: tuple[RuleResult, ...]
    """Each straggler rule's result, added up over all scenarios."""
    lines: tuple[RuleResult, ...]


def compare(
    settings: Sequence[Setting],
    rules: Sequence[Rule],
    shape: JobShape,
    first_seed: int,
    progress: ProgressCallback = ignore_progress,
) -> Comparison:
    """Simulate every scenario under every rule, deterministically. `first_seed` is only recorded."""
    scores = []
    for done, setting in enumerate(settings):
        scores += simulate(setting, rules, shape, partial_progress(progress, done, len(settings)))
    totals = [total([score for score in scores if score.rule == rule.name], ALL) for rule in rules]
    return Comparison(
        workers=shape.required,
        backup_workers=shape.backups,
        iterations=shape.iterations,
        step_seconds=settings[0].step_seconds,
        jobs=max(len(setting.profiles) for setting in settings),
        first_seed=first_seed,
        window_iterations=shape.window_iterations,
        window_seconds=shape.window_seconds,
        lost_scrapes=settings[0].lost_scrapes,
        worker_hours=sum(score.worker_hours for score in totals),
        rules={rule.name: rule.description for rule in rules},
        scenarios={setting.name: setting.description for setting in settings},
        totals=tuple(map(_line, totals)),
        lines=tuple(map(_line, scores)),
    )


def _line(score: Score) -> RuleResult:
    windows = score.delays()
    iterations = [detection.iterations for detection in score.found if detection.iterations is not None]
    return RuleResult(
        scenario=score.scenario,
        rule=score.rule,
        worker_hours=score.worker_hours,
        steps=score.actions,
        false_steps=score.false_positives,
        futile_steps=score.futile_actions,
        false_per_10000=score.false_per_10000,
        stragglers=len(score.found),
        found=len(windows),
        found_share=score.found_share,
        delay_windows_median=median(windows) if windows else None,
        delay_windows_max=max(windows, default=None),
        delay_iterations_median=median(iterations) if iterations else None,
        iteration_seconds=score.mean_iteration_seconds,
        saved=score.saved,
        time_ratio=score.time_ratio,
        job_seconds=score.job_seconds,
    )
