"""Reads recorded step times from CSV or JSONL files with the columns iteration, rank and seconds."""

import csv
import json
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, product
from pathlib import Path
from typing import Any, Final, NamedTuple

from backupsync.runtime.bounded_reading import read_bounded_text

_DELIMITERS: Final[tuple[str, ...]] = (",", ";", "\t", "|")
_HEADER_SEARCH_LINES: Final = 20
"""How many of a CSV file's first lines are searched for its header, since titles may precede it."""
_UNIT: Final = re.compile(r"(seconds)\s*[\[(]\s*(?:s|secs?|seconds)\s*[\])]")
_DECLARED: Final = re.compile(r'"?sep=(.)"?', re.IGNORECASE)
Times = dict[int, list[float | None]]
_Rows = dict[int, dict[int, float]]
"""The seconds in the rows of a file, by rank and iteration."""
RowProblem = tuple[str, str, str]
"""An error in a file of recorded step times: its location, the offending value, and what is wrong with it."""
COLUMNS: Final = ("iteration", "rank", "seconds")
_JSON: Final = (".jsonl", ".ndjson", ".json")
MAX_BYTES: Final = 64 * 1024 * 1024
MAX_ROWS: Final = 200_000
MAX_ITERATION: Final = 1_000_000
MAX_STEPS: Final = 10_000_000
"""The limit for ranks times iterations. Every step from iteration 0 takes memory, also one without a row."""
MAX_LINES: Final = 5 * MAX_ROWS
"""The limit for lines, which is checked before the text is split. It leaves room for blank ones."""
MAX_LINE_LENGTH: Final = 1_000_000
"""The limit for the characters of a line, which take many times their size once they are parsed."""
MAX_PROBLEMS: Final = 20
_SHORTEN: Final = "keep only some iterations, since the recording repeats"
_TOO_MANY_ROWS: Final = f"exceeds the limit of {MAX_ROWS:,} rows; {_SHORTEN}"
_ONE_ROW: Final = f"write one row with {', '.join(COLUMNS)} on each line"


class _TableRow(NamedTuple):
    """A non-empty row of a CSV file: its line number, and its cells in `COLUMNS` by name."""

    line: int
    cells: dict[str, str]
    surplus: int
    """The number of non-empty cells that the row has beyond the header's last column."""


def _header_candidates(lines: Sequence[str]) -> dict[tuple[int, str], list[str]]:
    """Return, for each possible header's line number and delimiter, the columns that it lacks or repeats."""
    filled = [
        (number, line) for number, line in enumerate(lines[:_HEADER_SEARCH_LINES], 1) if line.strip(" \t,;|")
    ]
    declared = _DECLARED.fullmatch(filled[0][1].strip(" ,;")) if filled else None
    delimiters = _DELIMITERS
    if declared:  # a first line such as `sep=;`
        delimiters = (declared[1],)
        filled = filled[1:]
    missing = {}
    for (number, line), delimiter in product(filled, delimiters):
        names = _names(line, delimiter)
        missing[number, delimiter] = [column for column in COLUMNS if names.count(column) != 1]
    return missing


def _names(line: str, delimiter: str) -> list[str]:
    cells = next(csv.reader([line.lstrip("# ")], delimiter=delimiter, skipinitialspace=True), [])
    names = [" ".join(cell.split()).strip("'\"").casefold() for cell in cells]
    return [_UNIT.sub(r"\1", name) for name in names]


def _rows(
    lines: Iterable[str], names: Sequence[str], lines_above: int, delimiter: str
) -> Iterator[_TableRow]:
    reader = csv.reader((f"{line}\n" for line in lines), delimiter=delimiter, skipinitialspace=True)
    for raw_cells in reader:
        cells = [cell.strip() for cell in raw_cells]
        if any(cells):
            surplus = sum(map(bool, cells[len(names) :]))
            wanted = {name: cell for name, cell in zip(names, cells, strict=False) if name in COLUMNS}
            yield _TableRow(lines_above + reader.line_num, wanted, surplus)


def _decimal_mark(numbers: Iterable[tuple[int, str]], delimiter: str) -> str:
    """Return the decimal mark of a column's (line, text) cells. Raises ValueError if it is ambiguous."""
    clear_marks: dict[str, tuple[int, str]] = {}
    ambiguous: tuple[int, str] | None = None
    for line, number in numbers:
        marks = [character for character in number if character in ".,"]
        if not marks:
            continue
        if len(marks) == 1 and re.fullmatch(r"[1-9]\d{0,2}[.,]\d{3}", number):
            ambiguous = ambiguous or (line, number)
        elif len(marks) > 1 and len(set(marks)) == 1:  # a repeated mark separates thousands
            clear_marks.setdefault("," if marks[0] == "." else ".", (line, number))
        else:
            clear_marks.setdefault(marks[-1], (line, number))
    if len(clear_marks) > 1:
        (first_line, first), (second_line, second) = clear_marks.values()
        raise ValueError(
            f"{first} in line {first_line} and {second} in line {second_line} have different decimal marks"
        )
    if clear_marks or ambiguous is None:
        return next(iter(clear_marks), ".")
    line, number = ambiguous
    if "." in number and delimiter != ";":
        return "."
    whole, fraction = re.split("[.,]", number)
    raise ValueError(
        f"{number} in line {line} is ambiguous, as it can mean {whole}.{fraction} or {whole}{fraction}; "
        "separate columns with commas, and use a decimal point"
    )


def _plain_number(number: str, mark: str) -> str:
    """Rewrite `number` with a decimal point and no thousands separators, unless those are misplaced."""
    other = "," if mark == "." else "."
    if other in number and not re.fullmatch(rf"[-+]?\d{{1,3}}(\{other}\d{{3}})+(\{mark}\d*)?", number):
        return number
    return number.replace(other, "").replace(mark, ".")


class _Unusable(Exception):  # noqa: N818 -- becomes a problem of the file
    """The file cannot be read row by row. The arguments are those of a `RowProblem`."""


def read_recorded(path: Path) -> tuple[Times, list[RowProblem]]:
    """Read a CSV or JSONL file of step times; return the seconds by rank and iteration, and its errors."""
    rows: _Rows = {}
    problems: list[RowProblem] = []
    try:
        for count, (line, row) in enumerate(_read_rows(path)):
            if count == MAX_ROWS:
                problems.append((f"line {line}", "", _TOO_MANY_ROWS))
                break
            problems.extend((f"line {line}", *parts) for parts in _add_row(row, rows))
            if len(problems) >= MAX_PROBLEMS:
                break
    except _Unusable as error:
        problems.append(error.args)
    except (OSError, csv.Error) as error:
        problems.append(("recorded.path", str(path), f"cannot be read: {error}"))
    if not rows and not problems:
        problems.append(("recorded.path", str(path), f"has no rows; each row must give {', '.join(COLUMNS)}"))
    iterations = max((max(steps) + 1 for steps in rows.values()), default=0)
    if len(rows) * iterations > MAX_STEPS:
        why = (
            f"has {len(rows):,} ranks up to iteration {iterations - 1:,}, which exceeds the limit of "
            f"{MAX_STEPS:,} steps; number the iterations from 0, without gaps"
        )
        return {}, [*problems, ("recorded.path", str(path), why)]
    return {rank: list(map(steps.get, range(max(steps) + 1))) for rank, steps in rows.items()}, problems


def _read_rows(path: Path) -> Iterator[tuple[int, Any]]:
    text = read_bounded_text(path, MAX_BYTES, _SHORTEN)
    _check_lines(text, path)
    if text.lstrip().startswith("```"):
        raise _Unusable("recorded.path", str(path), "is Markdown: remove the lines with ```")
    if re.match(r"\s*\[\s*\{", text):
        raise _Unusable("recorded.path", str(path), f"is a JSON array: remove its brackets, and {_ONE_ROW}")
    if path.suffix.lower() in _JSON or text.lstrip().startswith("{"):
        return _jsonl(text)
    return _table(text)


def _check_lines(text: str, path: Path) -> None:
    if text.count("\n") > MAX_LINES:
        raise _Unusable("recorded.path", str(path), f"has over {MAX_LINES:,} lines, so it {_TOO_MANY_ROWS}")
    for line, entry in enumerate(text.split("\n"), 1):
        if len(entry) > MAX_LINE_LENGTH:
            raise _Unusable(f"line {line}", "", f"is longer than {MAX_LINE_LENGTH:,} characters; {_ONE_ROW}")


def _table(text: str) -> Iterator[tuple[int, Any]]:
    lines = text.split("\n")
    candidates = _header_candidates(lines)
    if not candidates:
        return
    header, delimiter = min(candidates, key=lambda candidate: len(candidates[candidate]))
    heading = lines[header - 1]
    if missing := candidates[header, delimiter]:
        why = (
            f"the header must name each of the columns {', '.join(COLUMNS)} once, but it lacks "
            f"{', '.join(missing)}"
        )
        raise _Unusable(f"line {header}", repr(heading.strip()[:60]), why)
    rows = list(islice(_rows(lines[header:], _names(heading, delimiter), header, delimiter), MAX_ROWS + 1))
    try:
        mark = _decimal_mark(((row.line, row.cells.get("seconds", "")) for row in rows), delimiter)
    except ValueError as error:
        raise _Unusable("column seconds", "", str(error)) from error
    for row in rows:
        if row.surplus:
            why = "has more values than columns; a number with a decimal comma must be quoted"
            raise _Unusable(f"line {row.line}", "", why)
        yield row.line, row.cells | {"seconds": _plain_number(row.cells.get("seconds", ""), mark)}


def _jsonl(text: str) -> Iterator[tuple[int, Any]]:
    for line, entry in enumerate(text.split("\n"), 1):
        if entry.strip():
            try:
                yield line, json.loads(entry)
            except ValueError:
                yield line, entry.strip()
            except RecursionError as error:
                raise _Unusable(f"line {line}", "", f"is nested too deeply; {_ONE_ROW}") from error


def _add_row(row: Any, times: _Rows) -> Iterator[tuple[str, str]]:
    if not isinstance(row, dict):
        yield repr(row)[:60], f"must be an object with {', '.join(COLUMNS)}"
        return
    missing = [column for column in COLUMNS if row.get(column) in (None, "")]
    if missing:
        yield "", f"lacks {', '.join(missing)}"
        return
    iteration = _parse_index(row["iteration"])
    rank = _parse_index(row["rank"])
    seconds = _positive(row["seconds"])
    if iteration is None or iteration >= MAX_ITERATION:
        yield f"iteration {row['iteration']!r}", f"must be a whole number from 0 to {MAX_ITERATION - 1}"
    if rank is None:
        yield f"rank {row['rank']!r}", "must be a whole number, 0 or more"
    if seconds is None:
        yield f"seconds {row['seconds']!r}", "must be a finite number above 0"
    if iteration is None or rank is None or seconds is None or iteration >= MAX_ITERATION:
        return
    steps = times.setdefault(rank, {})
    if iteration in steps:
        yield f"iteration {iteration}, rank {rank}", "is recorded twice"
    steps[iteration] = seconds


def _parse_index(value: object) -> int | None:
    """Parse an iteration or rank, accepting the "1.0" that some tools write for 1; None if invalid."""
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    try:
        number = int(re.sub(r"[.,]0$", "", value)) if isinstance(value, str) else value
    except ValueError:
        return None
    return number if isinstance(number, int) and not isinstance(number, bool) and number >= 0 else None


def _positive(value: object) -> float | None:
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        return None
    try:
        number = float(value)
    except (ValueError, OverflowError):
        return None
    return number if math.isfinite(number) and number > 0 else None
