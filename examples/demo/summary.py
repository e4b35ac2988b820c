"""The table and the sentences with which `make demo` ends. They name no winner, as the host decides that."""

from collections.abc import Sequence

from rich import box
from rich.table import Table
from runs import Result

from backupsync import reasons


def table(results: Sequence[Result]) -> Table:
    """Return a table with a row for each run."""
    rows = Table("", box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, collapse_padding=True)
    for heading in ("training\ntime", "trained\nexamples", "time per\nexample", "dropped\ngradients"):
        rows.add_column(heading, justify="right")
    rows.add_column("test\naccuracy", justify="right")
    for result in results:
        report = result.report
        rows.add_row(
            result.run.title,
            f"{report.wall_seconds:.1f} s",
            f"{report.examples:,}",
            f"{1e3 * report.wall_seconds / report.examples:.2f} ms",
            f"{report.dropped_ratio:.0%}",
            f"{report.final['accuracy']:.1%}",
        )
    return rows


def about_replacement(result: Result) -> str:
    """Say what the replacement has changed, or why there was none."""
    text = _replacement(result)
    if any(event.reason == reasons.CPU_OVERSUBSCRIBED for event in result.events):
        text += (
            " The workers had to wait for this host's CPUs, which distorts the times and holds back a "
            "replacement. Run the demo again when the host is idle."
        )
    return text


def _replacement(result: Result) -> str:
    if result.replaced_after is None:
        return "The slow worker was not replaced before training ended."
    sentence = f"The slow worker was replaced after {result.replaced_after:.1f} s."
    replaced_at = result.began_at + result.replaced_after
    before = [iteration for iteration in result.iterations if iteration.at <= replaced_at]
    last = result.iterations[-1]
    if not before or before[-1] is last:
        return sentence
    seconds_before = (before[-1].at - result.began_at) / before[-1].examples
    seconds_after = (last.at - before[-1].at) / (last.examples - before[-1].examples)
    return (
        f"{sentence} An example took {1e3 * seconds_before:.2f} ms until then, and "
        f"{1e3 * seconds_after:.2f} ms afterwards."
    )


def about_async(result: Result) -> str:
    """Say what Async pays for never waiting."""
    assert result.report.staleness is not None
    return (
        f"Async never waits, but its gradients were {result.report.staleness.mean:.0f} updates old on "
        "average, and it needed its own optimizer settings. Gradients get staler with more machines: on 100 "
        "simulated ones, backup workers reach the same quality sooner (bench/paper/results.md)."
    )
