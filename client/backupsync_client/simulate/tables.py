"""A comparison in words: tables that read well in a terminal and stand as they are in Markdown."""

from collections.abc import Callable, Iterator, Sequence

from backupsync_client.simulate.backups import Choices
from backupsync_client.simulate.compare import Comparison, Line

NONE = "-"


def render(comparison: Comparison) -> str:
    """Return the whole comparison as text."""
    return "\n".join(_render(comparison)) + "\n"


def _render(told: Comparison) -> Iterator[str]:
    jobs = f"{told.jobs} job{'s' * (told.jobs > 1)}"
    yield (
        f"N = {told.workers}, b = {told.backup_workers}, {told.step_seconds:g} s a step. {jobs} of "
        f"{told.iterations} iterations a scenario, from seed {told.first_seed} on; windows of at least "
        f"{told.window_iterations} iterations and {told.window_seconds:g} s."
    )
    yield ""
    yield from table(HEADINGS, [_total(line) for line in told.totals])
    yield ""
    if len(told.scenarios) > 1:
        yield "False steps per 10,000 worker-iterations:"
        yield ""
        yield from _matrix(told, _false)
        yield ""
        yield "Stragglers found, windows until then (median), time saved:"
        yield ""
        yield from _matrix(told, _found)
        yield ""
    width = max(map(len, told.scenarios))
    yield from (f"{name:{width}}  {what}" for name, what in told.scenarios.items())
    yield ""
    width = max(map(len, told.rules))
    yield from (f"{name:{width}}  {what}" for name, what in told.rules.items())


def render_choices(swept: Sequence[Choices]) -> str:
    """Return what each number of backups gives, as text."""
    lines = [line for told in swept for line in _choices(told)]
    return "\n".join([*lines, *SWEEP, ""])


def _choices(told: Choices) -> Iterator[str]:
    yield f"{told.source}, {told.machines} machines:"
    yield ""
    gains = ("iterations_gain", "equal_gain", "fourfold_gain", "gradients_gain")
    best = [told.best(gain) for gain in gains]
    rows = []
    for choice in told.choices:
        b = choice.backup_workers
        marked = [
            f"{getattr(choice, g):.3f}{'*' if b == at else ' '}" for g, at in zip(gains, best, strict=True)
        ]
        rows.append((str(b), str(choice.workers), f"{choice.iteration_seconds:.3g}", *marked))
    yield from table(("b", "N", "seconds", "iterations / s", "n = P", "n = 4 P", "gradients / s"), rows)
    yield ""


SWEEP = (
    "Seconds an iteration takes, and four gains over b = 0, * the highest. Training to a given quality takes",
    "a number of iterations that grows as 1 + n / N, n being the gradient noise scale in batches of one",
    "worker: look at the column whose n is nearest yours. iterations / s is n = 0, gradients / s is an n",
    "without bound.",
)
HEADINGS = (
    "rule",
    "false / 10,000",
    "found",
    "windows to find: median",
    "longest",
    "iterations",
    "steps",
    "futile",
    "time saved",
)


def _total(line: Line) -> tuple[str, ...]:
    return (
        line.rule,
        f"{line.false_per_10000:.2f}",
        f"{line.found} of {line.stragglers}",
        _number(line.delay_windows_median),
        _number(line.delay_windows_max),
        _number(line.delay_iterations_median),
        str(line.steps),
        str(line.futile_steps),
        f"{line.saved:.1%}",
    )


def _false(line: Line) -> str:
    return f"{line.false_per_10000:.2f}" if line.false_steps else NONE


def _found(line: Line) -> str:
    if not line.stragglers:
        return NONE
    delay = "" if line.delay_windows_median is None else f" in {line.delay_windows_median:g}"
    return f"{line.found}/{line.stragglers}{delay}, {line.saved:.1%}"


def _matrix(told: Comparison, cell: Callable[[Line], str]) -> Iterator[str]:
    """Scenarios down, rules across; scenarios about which no rule has anything to say are left out."""
    cells = {(line.scenario, line.rule): cell(line) for line in told.lines}
    rows = [(name, *(cells[name, rule] for rule in told.rules)) for name in told.scenarios]
    yield from table(("scenario", *told.rules), [row for row in rows if set(row[1:]) != {NONE}])


def table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield the lines of an aligned Markdown table: the first column to the left, others to the right."""
    widths = [max(map(len, column)) for column in zip(headings, *rows, strict=True)]
    yield _line(headings, widths)
    yield "|" + "|".join(f"{'-' * (w + 1)}{'-' if at == 0 else ':'}" for at, w in enumerate(widths)) + "|"
    for row in rows:
        yield _line(row, widths)


def _line(cells: Sequence[str], widths: Sequence[int]) -> str:
    padded = [
        f"{c:<{w}}" if at == 0 else f"{c:>{w}}" for at, (c, w) in enumerate(zip(cells, widths, strict=True))
    ]
    return "| " + " | ".join(padded) + " |"


def _number(value: float | None) -> str:
    return NONE if value is None else f"{value:g}"
