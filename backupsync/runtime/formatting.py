"""Formats fractions, durations, sizes, counts and ranks for messages."""

import unicodedata
from collections.abc import Collection, Iterable, Sequence


def percent(ratio: float) -> str:
    """Format a fraction as a percentage, with <1% and >99% for those that would round to 0% or 100%."""
    text = f"{ratio:.0%}"
    if text == "0%" and ratio > 0:
        return "<1%"
    if text == "100%" and ratio < 1:
        return ">99%"
    return text


def format_duration(seconds: float) -> str:
    """Format a duration as `0.35 s`, `12 s`, `2 min 5 s`, `14 min` or `1 h 20 min`."""
    if seconds < 60:
        return f"{seconds:.2g} s"
    minutes, rest = divmod(int(seconds), 60)
    text = f"{minutes} min {rest} s" if minutes < 60 else f"{minutes // 60} h {minutes % 60} min"
    return text.removesuffix(" 0 s").removesuffix(" 0 min")


def format_short_duration(seconds: float) -> str:
    """Format a duration for a table, in its two largest units like kubectl: `45s`, `5m16s` or `2d5h`."""
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days}d{hours}h"
    if hours:
        return f"{hours}h{minutes}m"
    return f"{minutes}m{rest}s" if minutes else f"{rest}s"


def format_size(size_bytes: float) -> str:
    """Format a number of bytes as `840 B` or `1.24 MB`."""
    for unit in ("B", "kB", "MB"):
        if size_bytes < 999.5:  # anything larger rounds to the next unit
            return f"{size_bytes:.3g} {unit}"
        size_bytes /= 1000
    return f"{size_bytes:.3g} GB"


def format_count(count: int, singular: str, plural: str = "") -> str:
    """Format a count with its noun: `1 gradient`, `1,200 gradients`, `2 crashes`."""
    if count == 1:
        return f"{count:,} {singular}"
    ending = "es" if singular.endswith("sh") else "s"
    return f"{count:,} {plural or singular + ending}"


def format_ranks(numbers: Iterable[int]) -> str:
    """Format ranks as ranges: `0-3, 7`."""
    runs: list[list[int]] = []
    for number in sorted(set(numbers)):
        if runs and number == runs[-1][-1] + 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    return ", ".join(str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs)


def name_workers(ranks: Collection[int]) -> str:
    """Name one worker or several: `worker 2`, `workers 0-3, 7`."""
    noun = "workers" if len(set(ranks)) > 1 else "worker"
    return f"{noun} {format_ranks(ranks)}"


def was_or_were(count: int) -> str:
    """Return "was" or "were" to agree with `count`."""
    return "was" if count == 1 else "were"


def join_clauses(*clauses: str) -> str:
    """Join the non-empty `clauses` of a message with semicolons."""
    return "; ".join(filter(None, clauses))


def list_names(noun: str, names: Sequence[str], limit: int = 3) -> str:
    """Name the first few objects of a kind: `pod a`, `pods a, b, c and 2 more`."""
    more = f" and {len(names) - limit} more" if len(names) > limit else ""
    return f"{noun}{'s' if len(names) > 1 else ''} {', '.join(names[:limit])}{more}"


def shorten(text: str, longest: int) -> str:
    """Cut `text` to `longest` characters, between two words unless the first one is too long."""
    if len(text) <= longest:
        return text
    words, _, _ = text[: longest - len("…")].rpartition(" ")
    return f"{words} …" if words else f"{text[: longest - len('…')]}…"


def first_and_last_line(message: str) -> str:
    """Shorten an error to its first line, which names the process, and its last, with the exception."""
    first, *rest = message.strip().splitlines() or [""]
    if not rest:
        return first
    error_type, _, error_text = rest[-1].strip().partition(": ")
    if error_text and error_type in first and first.rstrip().endswith(error_text):
        return first
    return (
        f"{first.removesuffix('Traceback (most recent call last):').rstrip()} … {rest[-1].strip()}".lstrip()
    )


def describe_character(character: str) -> str:
    """Name a character that may look like another, as in "U+00A0 (no-break space)"."""
    return f"U+{ord(character):04X} ({unicodedata.name(character, 'a control character').lower()})"
