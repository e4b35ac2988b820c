"""The comparison of rules over scenarios, as plain data: what the command prints and the plot draws."""

from collections.abc import Iterable, Sequence
from statistics import median

from msgspec import Struct

from backupsync_client.simulate.contenders import Rule
from backupsync_client.simulate.run import Setting, simulate
from backupsync_client.simulate.score import Score, total
from backupsync_client.simulate.world import Shape, Tell, part, silent

ALL = "all"
"""Scenario of the totals."""


class Line(Struct, frozen=True, kw_only=True, rename="camel"):
    """A rule in a scenario."""

    scenario: str
    rule: str
    worker_hours: float
    steps: int
    """Restarts and replacements."""
    false_steps: int
    """Of workers that were not slow for good."""
    futile_steps: int
    """Replacements that left the rank as slow."""
    false_per_10000: float
    """False steps per 10,000 worker-iterations."""
    stragglers: int
    found: int
    found_share: float | None
    """None where there are no stragglers."""
    delay_windows_median: float | None
    """From onset to detection, the window of the onset included; None where none was found."""
    delay_windows_max: int | None
    delay_iterations_median: float | None
    iteration_seconds: float
    """Mean."""
    saved: float
    """Share of the iterations' time saved, against nobody ever being replaced."""


class Comparison(Struct, frozen=True, kw_only=True, rename="camel"):
    """Everything that was simulated, and what came of it."""

    workers: int
    backup_workers: int
    iterations: int
    """Of each job."""
    step_seconds: float
    jobs: int
    """Of each scenario."""
    first_seed: int
    window_iterations: int
    window_seconds: float
    lost_scrapes: float
    """Share of windows that no rule got to see."""
    worker_hours: float
    """Simulated, of all rules together."""
    rules: dict[str, str]
    """What each rule acts on."""
    scenarios: dict[str, str]
    """What each scenario is."""
    totals: tuple[Line, ...]
    """Each rule over all scenarios."""
    lines: tuple[Line, ...]


class Asked(Struct, frozen=True, kw_only=True):
    """A setting, and what it is in words."""

    setting: Setting
    what: str


def compare(
    asked: Sequence[Asked], rules: Sequence[Rule], shape: Shape, first_seed: int, tell: Tell = silent
) -> Comparison:
    """Simulate every setting under every rule. Deterministic: equal arguments give an equal comparison."""
    scores = [
        score
        for done, one in enumerate(asked)
        for score in simulate(one.setting, rules, shape, part(tell, done, len(asked)))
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
        totals=_lines(totals),
        lines=_lines(scores),
    )


def _lines(scores: Iterable[Score]) -> tuple[Line, ...]:
    return tuple(map(_line, scores))


def _line(score: Score) -> Line:
    windows, iterations = score.delays(), [f.iterations for f in score.found if f.iterations is not None]
    return Line(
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
