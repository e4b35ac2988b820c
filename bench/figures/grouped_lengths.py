"""Benchmark `lengths`: the time per example with `groupByLength`, if the lengths are like those of chats.

Padding takes time, but is not work, and an example counts only once it is trained. The steps of a grouped
order run from long to short and back, so a trial is as many trained examples as an epoch has.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import psutil
from harness import network_namespaces as network
from harness import pattern_sides
from harness.local_runs import WARM_UP
from harness.measurement import Config, Row, row, write
from harness.pattern_sides import ALL_SIDES, BASELINE, TEMPLATE, History, Training, Variant
from programs.pattern_script import BATCH, CHAT_EXAMPLES, Workload
from programs.slowness_patterns import CHATS

from backupsync.trace import Line, Noticed, Waiting, read_trace
from figures.shard_links import BUCKETS, FAST, MACHINES, MTU

WORK: Final = Workload(FAST.parameters, FAST.step_seconds, 4 * FAST.parameters // BUCKETS, [CHATS], trials=1)
GROUPED_EPOCHS: Final = 2
"""They take about as long as the one epoch of a shuffled side, which runs at the same time."""
POLL_ITERATIONS: Final = 5

SAMPLER: Final = "DDP with SimilarLengthSampler"
NO_BACKUP: Final = "groupByLength, b = 0"
GROUPED_TEMPLATE: Final = "groupByLength, the template"
_TEMPLATE_FIELDS: Final = dict(ALL_SIDES[TEMPLATE].aggregation or {})
ROUNDS: Final = (
    {
        BASELINE: ALL_SIDES[BASELINE],
        SAMPLER: ALL_SIDES[BASELINE]._replace(grouped=True),
        NO_BACKUP: Variant(
            ddp=False, aggregation=_TEMPLATE_FIELDS | {"workers": MACHINES, "backupWorkers": 0}, grouped=True
        ),
    },
    {TEMPLATE: ALL_SIDES[TEMPLATE], GROUPED_TEMPLATE: ALL_SIDES[TEMPLATE]._replace(grouped=True)},
)
"""The sides that run at the same time. All five together would compete for the host's CPUs."""
COMPARISONS: Final = (
    (NO_BACKUP, BASELINE, "<= 0.60"),
    (GROUPED_TEMPLATE, BASELINE, "<= 0.70"),
    (NO_BACKUP, SAMPLER, "<= 1.15"),
    (SAMPLER, BASELINE, ""),
    (TEMPLATE, BASELINE, ""),
)
"""Each row's side, baseline and goal."""


class Epoch(NamedTuple):
    """Consecutive iterations that have trained as many examples as the dataset has, or a few more."""

    iterations: int
    seconds: float
    examples: int
    cost: float
    """The padded size of the trained mini-batches, in steps. It would fall if long ones were left out."""


def epochs_of(history: History, epoch_examples: int = CHAT_EXAMPLES) -> list[Epoch]:
    """Cut the iterations after the warm-up into complete epochs."""
    trained = Counter(batch.iteration for batch in history.batches if batch.trained)
    epochs = []
    first = WARM_UP
    for last in range(WARM_UP, len(history.ends)):
        span = range(first, last + 1)
        examples = BATCH * sum(trained[iteration] for iteration in span)
        if examples >= epoch_examples:
            epochs.append(Epoch(len(span), history.seconds(span), examples, history.trained(span)))
            first = last + 1
    return epochs


def seconds_per_example(epochs: Sequence[Epoch]) -> float:
    """Return the time per trained example over all these epochs."""
    return sum(epoch.seconds for epoch in epochs) / sum(epoch.examples for epoch in epochs)


def time_rows(epochs: Mapping[str, Sequence[Epoch]]) -> list[Row]:
    """Compare the sides. A value covers all epochs, and its range is that of our side's epochs."""
    rows = []
    for side, baseline, goal in COMPARISONS:
        theirs = seconds_per_example(epochs[baseline])
        trials = [seconds_per_example([epoch]) / theirs for epoch in epochs[side]]
        whole = seconds_per_example(epochs[side]) / theirs
        name = f"{side}: time per trained example, over {baseline}"
        rows.append(Row(name, "ratio", goal, whole, min(trials), max(trials), baseline))
    return rows


def slow_ranks(trace: Sequence[Line]) -> set[int]:
    """Return the workers that a job has reported as slow at any time, however briefly."""
    return {loss.rank for line in trace if isinstance(line, Waiting) for loss in line.losses}


def _wait_for_epochs(training: Training, count: int) -> None:
    while len(epochs_of(history := training.history())) < count:
        training.wait(len(history.ends) + POLL_ITERATIONS)


def _run_round(sides: Mapping[str, Variant], config: Config) -> dict[str, dict[str, Any]]:
    """Run these sides at the same time. Returns the measurements by side."""
    counts = {
        name: min(GROUPED_EPOCHS, config.repeats) if side.grouped else 1 for name, side in sides.items()
    }
    results = {}
    with (
        network.machines(len(sides) * MACHINES, FAST.gigabits, MTU, config.congestion),
        pattern_sides.train_together(sides, WORK) as running,
    ):
        psutil.cpu_percent()
        for name, training in running.items():
            _wait_for_epochs(training, counts[name])
        load = psutil.cpu_percent()
        for name, training in running.items():
            history = training.history()
            trace = list(read_trace(training.trace)) if training.trace.exists() else []
            results[name] = {
                "epochs": epochs_of(history)[: counts[name]],
                "slow ranks": sorted(slow_ranks(trace)),
                "warnings": [f"{line.reason}: {line.fact}" for line in trace if isinstance(line, Noticed)],
                "CPU load": load,
                "history": history._asdict(),
            }
    print(f"{', '.join(sides)}: the host's CPUs were {load:.0f} % busy", flush=True)
    return results


def measure(config: Config) -> list[Row]:
    """Measure all sides. Raises RuntimeError without network namespaces."""
    network.require()
    results = {name: result for sides in ROUNDS for name, result in _run_round(sides, config).items()}
    rows = time_rows({name: result["epochs"] for name, result in results.items()})
    for side in (NO_BACKUP, GROUPED_TEMPLATE):
        count = len(results[side]["slow ranks"])
        rows.append(row(f"{side}: workers reported as slow", [count], "", "0", "workers"))
    write(config, "lengths", rows, {"workload": WORK._asdict(), "sides": results})
    return rows
