"""The table of a job's workers in a terminal: the same for processes and pods. A column is an entry here."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

import msgspec
from rich.console import Console, ConsoleOptions, RenderableType
from rich.table import Table
from rich.text import Text

from backupsync_client.figures import count, seconds

_STATES: Final = {"Live": "green", "Candidate": "cyan", "Lost": "red", "Fenced": "dim"}
_PHASES: Final = {"Running": "green", "Pending": "yellow", "Exited": "red", "Absent": "dim"}
_GAP: Final = 2


class WorkerRow(msgspec.Struct, frozen=True, kw_only=True):
    """A worker's figures, under the names that `control.MemberStatus` and `cluster.Member` give them."""

    rank: int
    attempt: int
    state: str | None = None
    """None for a pod."""
    phase: str = ""
    node: str = ""
    accepted: int = 0
    dropped: int = 0
    refused: int = 0
    busy_p50_seconds: float | None = None
    crashes_total: int = 0
    losses: int = 0
    evictions: int = 0
    restarts: int = 0
    slow: bool = False
    busy_ratio: float | None = None

    @classmethod
    def of(cls, member: object) -> "WorkerRow":
        """Take those figures that `member` has."""
        return msgspec.convert(member, cls, from_attributes=True)


class _Column(NamedTuple):
    heading: str
    cell: Callable[[WorkerRow], RenderableType]
    news: Callable[[WorkerRow], object] = lambda _: True
    """The column is shown if this holds for any worker."""
    justify: Literal["left", "right"] = "right"
    room: int = 0
    """It gives way in a terminal that is narrower."""
    rare: bool = False
    """Few jobs have it, so `room` does not reckon with it."""
    shrinks: bool = False
    """It is cut before any other is."""


def _columns(width: int, *, active: bool) -> tuple[_Column, ...]:
    def at_work(row: WorkerRow) -> bool:
        return _is_process(row) and active  # what a worker did last is no news once all are gone

    return (
        _Column("rank", lambda row: str(row.rank)),
        _Column("attempt", _attempt, lambda row: row.attempt > 1, rare=True),
        _Column("state", lambda row: _word(row.state, _STATES), at_work, "left", room=68),
        _Column("doing", lambda row: Text(row.phase), at_work, "left", room=57),
        _Column("pod", lambda row: _word(row.phase, _PHASES), lambda row: not _is_process(row), "left"),
        _Column("node", _node, lambda row: row.node, "left", shrinks=True),
        _Column("accepted", lambda row: count(row.accepted), _is_process),
        _Column("", lambda row: _share(row, 16 if width >= 100 else 8), _is_process, "left", room=78),
        _Column("dropped", lambda row: _counted(row.dropped, "yellow"), _is_process),
        _mishaps("refused", lambda row: row.refused, "red"),
        _Column("busy p50", lambda row: seconds(row.busy_p50_seconds), _is_process),
        _mishaps("crashes", lambda row: row.crashes_total),
        _mishaps("losses", lambda row: row.losses),
        _mishaps("evictions", lambda row: row.evictions),
        _mishaps("restarts", lambda row: row.restarts),
        _Column("", _slowness, justify="left"),
    )


@dataclass(frozen=True)
class WorkerTable:
    """The first `rows` workers, in the columns that have something to say and fit into `width`."""

    workers: Sequence[WorkerRow]
    rows: int
    width: int | None = None
    """None: the terminal's."""
    active: bool = True

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        """Yield the table, and how many it leaves out."""
        shown, width = self.workers[: self.rows], self.width or options.max_width
        columns = [each for each in _columns(width, active=self.active) if any(map(each.news, self.workers))]
        left = width - sum(len(column.heading) + _GAP for column in columns if column.rare)
        columns = [column for column in columns if not column.room or column.room <= left]
        table = Table(box=None, padding=(0, _GAP, 0, 0), header_style="dim", show_edge=False)
        for column in columns:
            table.add_column(column.heading, justify=column.justify, no_wrap=not column.shrinks)
        for worker in shown:
            table.add_row(*(column.cell(worker) for column in columns))
        yield table
        if more := len(self.workers) - len(shown):
            yield Text(f"… and {more} more", style="dim")


def _is_process(row: WorkerRow) -> bool:
    """Whether an aggregator tells of it, and not an operator."""
    return row.state is not None


def _mishaps(heading: str, number: Callable[[WorkerRow], int], style: str = "yellow") -> _Column:
    return _Column(heading, lambda row: _counted(number(row), style), number, rare=True)


def _counted(number: int, style: str) -> Text:
    return Text(count(number), style=style if number else "dim")


def _attempt(row: WorkerRow) -> Text:
    return Text(str(row.attempt), style="yellow" if row.attempt > 1 else "dim")


def _node(row: WorkerRow) -> Text:
    return Text(row.node or "–", no_wrap=True, overflow="ellipsis")


def _word(word: str | None, styles: dict[str, str]) -> Text:
    return Text(word.lower(), style=styles.get(word, "")) if word else Text("–")


def _slowness(row: WorkerRow) -> Text:
    times = f" {row.busy_ratio:.1f}×" if row.busy_ratio else ""
    return Text(f"slow{times}" if row.slow else "", style="bold red")


def _share(row: WorkerRow, length: int) -> Text:
    whole = row.accepted + row.dropped
    if not whole:
        return Text("╶" * length, style="bright_black")
    taken = round(length * row.accepted / whole)
    return Text.assemble(("━" * taken, "green"), ("━" * (length - taken), "yellow"))
