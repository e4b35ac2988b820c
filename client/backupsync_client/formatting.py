"""Formats times, counts and metrics for display."""

import re
from collections.abc import Collection, Iterator, Mapping
from datetime import datetime
from typing import Final

from backupsync.analysis.waiting.time_shares import describe_shares
from backupsync.analysis.waiting.totals import Finding, TimeBreakdown
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.protocol.status_fields import AppliedRule, JobTime, TrainingMetrics
from backupsync.runtime.formatting import format_short_duration, percent
from backupsync.runtime.logs import printable

_MAX_EXACT = 1e12
"""The limit below which a whole-numbered metric is shown with all its digits, rather than with four."""
AGGREGATOR_SILENT_TEXT: Final = "the aggregator is not responding"
"""Replaces the iteration rate and the number of live workers, which are then out of date."""
_MIN_SHOWN_SECONDS = 1.0
"""The least lost or saved time that a job's summary mentions. Anything shorter would be printed as 0:00."""
_MAX_METRICS = 8
_MIN_REPEATED_LENGTH = 60
"""A shorter common ending is quicker to read again than to look up after "as above"."""
_WORD = re.compile(r" *(?:`[^`]*`|[^ ])+")
"""A word with the spaces before it. A command in backticks is one word, so that it can be copied."""
_CONTINUATION = " " * len("next: ")


def seconds(value: float | None) -> str:
    """Format a duration in seconds as 840 µs, 82 ms, 1.24 s or 3:07, and None as a dash."""
    if value is None:
        return "–"
    if value < 0.001:
        return f"{value * 1e6:.0f} µs"
    if value < 0.9995:  # anything larger rounds to 1 s
        return f"{value * 1e3:.3g} ms"
    return f"{value:.3g} s" if value < 60 else clock(value)


def clock(value: float) -> str:
    """Format a duration in seconds as 0:07, 3:07 or 1:02:03."""
    minutes, rest = divmod(int(value), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def live_workers_text(live: int, total: int, mini_batches: int = 0) -> str:
    """Format "3 of 4 workers live", with their load if they share an update's `mini_batches`."""
    text = f"{live} of {total} workers live"
    return f"{text}, doing {mini_batches / live:.3g}× the usual work" if 0 < live < mini_batches else text


def format_metric(value: float, iteration: int | None) -> str:
    """Format a metric's value, followed by the `iteration` at which it was measured unless that is None."""
    return number(value) + ("" if iteration is None else f" (iteration {count(iteration)})")


def number(value: float | None) -> str:
    """Format a number with four significant digits, a whole number in full, and None as a dash."""
    if value is None:
        return "–"
    return f"{value:,.0f}" if float(value).is_integer() and abs(value) < _MAX_EXACT else f"{value:.4g}"


def count(value: int | None) -> str:
    """Format a count with thousands separators, and None as a dash."""
    return "–" if value is None else f"{value:,}"


def metrics_text(values: Mapping[str, float]) -> str:
    """Format metrics as one line, truncating a long list."""
    parts = [f"{printable(name)} {number(value)}" for name, value in sorted(values.items())]
    more = [f"and {len(parts) - _MAX_METRICS} more"] if len(parts) > _MAX_METRICS else []
    return "  ".join([*parts[:_MAX_METRICS], *more])


def evaluation_text(metrics: Mapping[str, float], evaluated: int | None, iteration: int) -> str:
    """Format metrics as one line, with the iteration that was `evaluated` if that is an older one."""
    is_older = metrics and evaluated not in (None, iteration)
    return metrics_text(metrics) + (f" (iteration {count(evaluated)})" if is_older else "")


def hang_text(progress: TrainingMetrics) -> str:
    """Return one line on why training is not advancing, such as a hang or workers that catch up; or ""."""
    if progress.hang:
        return f"training stands still: {printable(progress.hang.message)}"
    return printable(progress.standstill_note or progress.catching_up or "")


def lost_ratios(time: JobTime | None) -> tuple[float, float]:
    """Return the fractions of a job's time spent on restarts, and on repeated iterations."""
    return (0.0, 0.0) if time is None else (time.restart_ratio, time.repeated_ratio)


def job_time_lines(
    time: JobTime | None,
    breakdown: TimeBreakdown | None,
    rule: AppliedRule | None,
    omit: Collection[Finding] = (),
) -> Iterator[str]:
    """Yield lines on where a job's time went, what slowed it, and what replacing slow workers would save."""
    if breakdown is not None:
        yield from map(printable, breakdown.lines(*lost_ratios(time), omit=omit))
    elif (
        time is not None
        and time.slow_worker_seconds + time.restart_seconds + time.repeated_seconds >= _MIN_SHOWN_SECONDS
    ):
        yield describe_shares(time.shares(None), is_analyzed=False)
    yield from missed_saving_lines(rule)


def missed_saving_lines(rule: AppliedRule | None) -> Iterator[str]:
    """Yield a line on the time that `stragglers.mode: Enforce` would have saved, if any."""
    saving = rule.missed_saving_seconds if rule is not None else None
    if saving is not None and saving >= _MIN_SHOWN_SECONDS:
        yield f"stragglers.mode Enforce would have saved about {clock(round(saving))}"


def skipping_fields(progress: TrainingMetrics, backups: int) -> dict[str, str]:
    """Return by label a DDP job's skipped backward passes, and the time that it has or would have saved."""
    if progress.skipped_ratio is None or progress.saved_seconds is None:
        return {}
    saved = f"about {clock(progress.saved_seconds)}" if progress.saved_seconds >= 1 else "under 1 s"
    if not backups:
        return {"one backup worker would have saved": saved} if progress.saved_seconds else {}
    return {"backward passes skipped": percent(progress.skipped_ratio), "time saved": saved}


def skipping_text(progress: TrainingMetrics, backups: int) -> str:
    """Format the `skipping_fields` for a progress line."""
    return "  ".join(f"{label} {text}" for label, text in skipping_fields(progress, backups).items())


def fraction_done(status: AggregatorStatus) -> float | None:
    """Return the completed fraction of the run, or None if its length is unknown."""
    if status.examples_total:
        return min(1.0, status.examples / status.examples_total)
    if status.iterations_total:
        return min(1.0, status.iteration / status.iterations_total)
    return 1.0 if status.phase == "Succeeded" else None


def with_option(arguments: str, option: str) -> str:
    """Add `option` to the `arguments` of `run` or `submit`, but before a script, which would get it."""
    script = re.search(r"\.py'?( |$)|(^| )-m ", arguments)
    return f"{option} {arguments}" if script else f"{arguments} {option}"


def wrap_lines(text: str, width: int) -> Iterator[str]:
    """Break lines longer than `width` characters between words, and indent their continuations."""
    for line in text.splitlines():
        row = ""
        for word in _WORD.findall(line):
            if row and len(row + word) > width:
                yield row
                row = _CONTINUATION + word.lstrip()
            else:
                row += word
        yield row


def age(since: datetime | None, now: datetime) -> str:
    """Format the time from `since` to `now` for a table; a dash if `since` is None."""
    return "–" if since is None else format_short_duration(max(0, (now - since).total_seconds()))


def without_repeated_ending(message: str, earlier: str, reference: str = "the rest is as above") -> str:
    """Return `message`, with `reference` in place of the last clauses if `earlier` ends with them too."""
    clauses = message.split("; ")
    for kept in range(1, len(clauses)):
        ending = "; ".join(clauses[kept:])
        if len(ending) >= _MIN_REPEATED_LENGTH and earlier.endswith(ending):
            return "; ".join([*clauses[:kept], reference])
    return message


def defaults_text(values: Mapping[str, object]) -> str:
    """Format the values of unset fields as `--set` takes them."""
    return ", ".join(f"{path}={_yaml_scalar(value)}" for path, value in values.items())


def _yaml_scalar(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:g}" if isinstance(value, float) else str(value)
