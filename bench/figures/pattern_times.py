"""Benchmarks `patterns`, `template`, `shortest`, `ddp-accumulate`, `ddp-changing`: time per trained example.

An example is weighted by its cost, so that leaving out costly mini-batches is no gain. A trial is a block of
consecutive iterations. A row's value covers all its blocks, because a median would hide a cost that occurs
in only one of them.
"""

import statistics
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

from harness import network_namespaces as network
from harness import pattern_sides
from harness.measurement import Config, Row, write
from harness.pattern_sides import ALL_SIDES, BASELINE, BOTH, DDP_MODE, SHORTEST, SIDES, TEMPLATE, History
from programs.pattern_script import Workload
from programs.slowness_patterns import ALL_PATTERNS, PATTERNS, SERVER_PATTERNS, Pattern, Setup

from backupsync.runtime.markdown import markdown_table
from figures.shard_links import BUCKETS, FAST, FAST_ONE, MTU

TRIALS: Final = 3
COSTLY: Final = 1.25
"""A mini-batch is costly from this many steps on, which about one in five of the uneven ones takes."""
TEMPLATE_GOAL: Final = "<= 1.10"
"""For the template's time per trained example, under every pattern."""
PER_EXAMPLE: Final = "time per trained example"
PER_ITERATION: Final = "time per iteration"
LEFT_OUT: Final = "work left out"
COSTLY_TRAINED: Final = "costly batches trained"
OVER_UNBALANCED: Final = "time per trained example over that without balancing"
SHORTEST_GOALS: Final = {"equal": "<= 1.25", "one-2.36": "<= 0.57"}
"""For the shortest manifest's time per trained example, by pattern."""

Results = dict[str, dict[str, Row]]
"""The rows of one pattern, by side and measure."""


def side_rows(
    pattern: Pattern, side: str, ours: History, plain: History, blocks: list[range]
) -> dict[str, Row]:
    """Compare one side with plain DDP in the same iterations. Returns the rows by measure."""
    whole = range(blocks[0].start, blocks[-1].stop)

    def per_iteration(span: range) -> float:
        return ours.seconds(span) / plain.seconds(span)

    def per_example(span: range) -> float:
        return per_iteration(span) * plain.trained(span) / ours.trained(span)

    def left_out(span: range) -> float:
        return 100 * (1 - ours.trained(span) / sum(batch.cost for batch in ours.batches_in(span)))

    def costly_trained(span: range) -> float:
        return 100 * statistics.fmean(one.trained for one in ours.batches_in(span) if one.cost >= COSTLY)

    measures: list[tuple[str, Callable[[range], float], str, str]] = [
        (PER_EXAMPLE, per_example, "ratio", pattern.goal),
        (PER_ITERATION, per_iteration, "ratio", pattern.iteration_goal),
        (LEFT_OUT, left_out, "%", ""),
    ]
    if pattern.setup.uneven:
        measures.append((COSTLY_TRAINED, costly_trained, "%", ">= 95"))
    rows = {}
    for what, value, unit, goal in measures:
        name, trials = f"{side}: {what}, {pattern.title}", [value(block) for block in blocks]
        peer, own_goal = BASELINE if unit == "ratio" else "", goal if side == DDP_MODE else ""
        if (side, what) == (BOTH, PER_EXAMPLE):
            own_goal = pattern.server_goal
        elif (side, what) == (TEMPLATE, PER_EXAMPLE):
            own_goal = TEMPLATE_GOAL
        elif ALL_SIDES[side].balances and what == PER_EXAMPLE:
            own_goal = pattern.balanced_goal
        rows[what] = Row(name, unit, own_goal, value(whole), min(trials), max(trials), peer)
    return rows


def pattern_rows(name: str, histories: Mapping[str, History], work: Workload) -> Results:
    """Compare every side with plain DDP, and a balanced side also with its counterpart."""
    pattern, blocks, results = ALL_PATTERNS[name], work.schedule.blocks(name), Results()
    for side in (side for side in histories if side != BASELINE):
        own = pattern_sides.workload(ALL_SIDES[side], work).schedule.blocks(name)
        ours = histories[side].since(own[0].start - blocks[0].start)
        results[side] = side_rows(pattern, side, ours, histories[BASELINE], blocks)
        if pattern.has_equal_machines and (other := ALL_SIDES[side].balances) in histories:
            row = side_rows(pattern, side, ours, histories[other], blocks)[PER_EXAMPLE]
            title = f"{side}: {OVER_UNBALANCED}, {pattern.title}"
            results[side][OVER_UNBALANCED] = row._replace(name=title, goal="<= 1.02", peer=other)
        if side == SHORTEST:
            results[side][PER_EXAMPLE] = results[side][PER_EXAMPLE]._replace(goal=SHORTEST_GOALS[name])
    return results


def _cell(row: Row | None) -> str:
    if row is None:
        return ""
    if row.unit == "ratio":
        return f"{row.median:.2f} ({row.low:.2f}-{row.high:.2f})"
    return f"{row.median:.1f} % ({row.low:.0f}-{row.high:.0f})"


def markdown(results: Mapping[str, Results]) -> str:
    """Return a Markdown table with a line per pattern, and the costly batches below it."""
    sides = dict.fromkeys(side for found in results.values() for side in found)
    columns = [(side, what) for side in sides for what in (PER_EXAMPLE, PER_ITERATION, LEFT_OUT)]
    headings = ["Relative to plain DDP", *(f"{side}: {what}" for side, what in columns)]
    lines, notes = [], []
    for name, found in results.items():
        title = ALL_PATTERNS[name].title
        lines.append([title, *(_cell(found.get(side, {}).get(what)) for side, what in columns)])
        if ALL_PATTERNS[name].setup.uneven:
            shares = [f"{_cell(rows[COSTLY_TRAINED])} with {side}" for side, rows in found.items()]
            notes.append(f"The share of the costly batches that are trained is {' and '.join(shares)}.")
        notes += [
            f"{row.name}: {_cell(row)}." for rows in found.values() if (row := rows.get(OVER_UNBALANCED))
        ]
    return "\n\n".join([markdown_table(headings, lines, right=range(1, len(headings))), *notes]) + "\n"


def _measure_job(
    setup: Setup, names: list[str], side_names: Collection[str], config: Config
) -> tuple[dict[str, Results], dict[str, Any]]:
    """Run the patterns of one setup. Returns the results by pattern, and the raw measurements."""
    # With micro-batches, steps and links are four times as fast, so that an iteration takes as long.
    scale = FAST if setup.micro_batches == 1 else FAST_ONE
    bucket_bytes, trials = 4 * scale.parameters // BUCKETS, min(TRIALS, config.repeats)
    work = Workload(scale.parameters, scale.step_seconds, bucket_bytes, names, trials)
    sides = {name: ALL_SIDES[name] for name in side_names}
    if setup.ddp_only:
        sides = {name: side for name, side in sides.items() if side.ddp and not side.balances}
    with network.machines(len(sides) * setup.machines, scale.gigabits, MTU, config.congestion):
        histories, load = pattern_sides.run(sides, work)
    results = {name: pattern_rows(name, histories, work) for name in names}
    print(f"{', '.join(names)}: the host's CPUs were {statistics.median(load):.0f} % busy", flush=True)
    raw = {side: history._asdict() for side, history in histories.items()}
    return results, {"workload": work._asdict(), "CPU load": load, "sides": raw}


def measure_patterns(
    benchmark: str, names: Sequence[str], config: Config, side_names: Collection[str] = SIDES
) -> list[Row]:
    """Measure these patterns, and write their table. Raises RuntimeError without network namespaces."""
    network.require()
    jobs = dict[Setup, list[str]]()
    for name in names:
        jobs.setdefault(ALL_PATTERNS[name].setup, []).append(name)
    results, details, found = dict[str, Results](), list[dict[str, Any]](), list[Row]()
    for setup, together in jobs.items():
        measured, raw = _measure_job(setup, together, side_names, config)
        results |= measured
        details.append(raw)
        ordered = {name: results[name] for name in names if name in results}
        found = [row for sides in ordered.values() for rows in sides.values() for row in rows.values()]
        write(config, benchmark, found, details)
        (config.out / f"{benchmark}.md").write_text(markdown(ordered))
    return found


def measure(config: Config) -> list[Row]:
    """Measure the chosen rows of `patterns`. Raises RuntimeError without network namespaces."""
    return measure_patterns("patterns", config.chosen_rows(PATTERNS), config)


def measure_template(config: Config) -> list[Row]:
    """Measure the chosen rows of `template`. Raises RuntimeError without network namespaces.

    Only plain DDP runs beside it, because further sides would compete with it for the host's CPUs.
    """
    return measure_patterns("template", config.chosen_rows(SERVER_PATTERNS), config, (BASELINE, TEMPLATE))


def measure_shortest(config: Config) -> list[Row]:
    """Measure the shortest manifest beside plain DDP. Raises RuntimeError without network namespaces."""
    return measure_patterns("shortest", list(SHORTEST_GOALS), config, (BASELINE, SHORTEST))
