"""The status view that local and cluster jobs share: progress, metrics, workers, shards, conditions."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Generic, Literal, NamedTuple, Self, TypeVar

import msgspec
from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderableType
from rich.padding import Padding
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from backupsync import reasons
from backupsync.analysis.waiting.time_shares import describe_shares
from backupsync.analysis.waiting.totals import TimeBreakdown, finding_percent, hidden_note
from backupsync.protocol.control_api import AggregatorStatus, MemberStatus
from backupsync.protocol.status_fields import AppliedRule, JobTime, Member
from backupsync.report.comparison import label_metrics
from backupsync.runtime.formatting import format_ranks, format_size, percent, shorten
from backupsync.runtime.logs import printable
from backupsync_client import formatting
from backupsync_client.job_types import Condition
from backupsync_client.relevance import is_normal

_STATES: Final = {"Live": "green", "Candidate": "cyan", "Lost": "red", "Fenced": "dim"}
_SHARD_STATES: Final = {"Live": "green", "Waiting": "cyan", "Leaving": "yellow", "Lost": "red"}
_PHASES: Final = {"Running": "green", "Pending": "yellow", "Exited": "red", "Absent": "dim"}
_GAP: Final = 2
PHASE_STYLES: Final = {
    "Running": "bold green",
    "Training": "bold green",
    "Evaluating": "bold green",
    "Succeeded": "bold green",
    "Failed": "bold red",
    "Suspended": "bold yellow",
    "Interrupted": "bold yellow",
    "Stopping": "bold yellow",
    "Stopped": "bold yellow",
}
_FLOW_GAP: Final = 3
_BAD: Final = (("Failed", "True"), ("Accepted", "False"))
_LASTING_REASONS: Final = (reasons.COPIES_ON_ONE_NODE, reasons.NOT_CONFIGURED)
"""Even a healthy job keeps these, on a small cluster or without Prometheus, so they get one line."""
_LASTING_MESSAGE_LENGTH: Final = 40
"""Such a message then fits beside its condition in 80 columns."""
_NARROW_COLUMNS: Final = 80
"""With fewer columns, a condition's message goes below it, and "time lost" is omitted."""
_WIDE_COLUMNS: Final = 110
"""The terminal width from which a local job's worker table has room for the column "time lost"."""


class _ReplicaRow(msgspec.Struct, frozen=True, kw_only=True):
    attempt: int
    state: str | None = None
    """The state that the aggregator reports, such as Live; None or empty if the row describes a pod."""
    phase: str = ""
    """The pod's phase, or what a worker's process is doing at the moment."""
    node: str = ""
    slow: bool = False
    crashes_total: int = 0
    losses: int = 0
    evictions: int = 0

    @classmethod
    def of(cls, replica: object) -> Self:
        return msgspec.convert(replica, cls, from_attributes=True)


class WorkerRow(_ReplicaRow, frozen=True, kw_only=True):
    """One worker's statistics, with the field names of `control.MemberStatus` and `cluster.Member`."""

    rank: int
    accepted: int = 0
    dropped: int = 0
    refused: int = 0
    skipped_ratio: float | None = None
    """The fraction of backward passes that the worker has skipped; None unless it is a DDP job."""
    batch_size: int | None = None
    busy_p50_seconds: float | None = None
    restarts: int = 0
    busy_ratio: float | None = None
    lost_seconds: float | None = None


class ShardRow(_ReplicaRow, frozen=True, kw_only=True):
    """One shard's statistics, with the field names of `control.ShardStatus` and `cluster.Shard`."""

    index: int
    parameter_bytes: int = 0
    step_seconds: float | None = None
    delay_seconds: float | None = None
    served_by: int | None = None
    mirrored_by: int | None = None


_Row = TypeVar("_Row", WorkerRow, ShardRow)


class _Column(NamedTuple, Generic[_Row]):
    heading: str
    cell: Callable[[_Row], RenderableType]
    shown_if: Callable[[_Row], object] = lambda _: True
    """A predicate on a row. The table shows this column only if it is true for at least one row."""
    justify: Literal["left", "right"] = "right"
    min_width: int = 0
    """The column is hidden in a terminal narrower than this."""
    rare: bool = False
    """Whether only some jobs have it. Its width is subtracted before the others' `min_width` is checked."""
    shrinks: bool = False
    """Whether this column is truncated first if the table is too wide."""


def _columns(width: int, *, active: bool) -> tuple[_Column[WorkerRow], ...]:
    def is_active(row: WorkerRow) -> bool:
        return _is_process(row) and active  # a stopped job's last activity is irrelevant

    def shows_loss(row: WorkerRow) -> bool:
        return bool(row.lost_seconds) and width >= (_WIDE_COLUMNS if _is_process(row) else _NARROW_COLUMNS)

    return (
        _Column("worker", lambda row: str(row.rank)),
        _Column("attempt", _attempt, lambda row: row.attempt > 1, rare=True),
        _Column("state", lambda row: _word(row.state, _STATES), is_active, "left", min_width=68),
        _Column(
            "activity",
            lambda row: Text(row.phase),
            lambda row: is_active(row) and row.phase,
            "left",
            min_width=57,
        ),
        _Column("pod", lambda row: _word(row.phase, _PHASES), lambda row: not _is_process(row), "left"),
        _Column("node", _node, lambda row: row.node, "left", shrinks=True),
        _Column("accepted", lambda row: formatting.count(row.accepted), _sends_gradients),
        _Column(
            "used", lambda row: _share(row, 16 if width >= 100 else 8), _is_process, "left", min_width=78
        ),
        _Column("dropped", lambda row: _counted(row.dropped, "yellow"), _sends_gradients),
        _Column("skipped", _skipped, lambda row: row.skipped_ratio is not None),
        _counter_column("refused", lambda row: row.refused, "red"),
        _Column("batch", lambda row: str(row.batch_size or "–"), lambda row: row.batch_size, rare=True),
        _Column("step p50", lambda row: formatting.seconds(row.busy_p50_seconds), _is_process),
        *_failure_columns(),
        _counter_column("restarts", lambda row: row.restarts),
        _Column("time lost", _time_lost, shows_loss, rare=True),
        _Column("", _slowness, justify="left"),
    )


def _shard_columns(*, active: bool) -> tuple[_Column[ShardRow], ...]:
    return (
        _Column("shard", lambda row: str(row.index)),
        _Column("attempt", _attempt, lambda row: row.attempt > 1, rare=True),
        _Column(
            "state", lambda row: _word(row.state, _SHARD_STATES), lambda row: active and row.state, "left"
        ),
        _Column("pod", lambda row: _word(row.phase, _PHASES), lambda row: row.phase, "left", rare=True),
        _Column("node", _node, lambda row: row.node, "left", shrinks=True, rare=True),
        _Column("served by", lambda row: _index(row.served_by), _is_taken_over, rare=True),
        _Column("mirror", lambda row: _index(row.mirrored_by), _is_mirrored, rare=True),
        _Column("parameters", _parameters, lambda row: row.parameter_bytes, min_width=57),
        _Column("step p50", lambda row: formatting.seconds(row.step_seconds), _is_timed, min_width=45),
        _Column("delay p50", lambda row: formatting.seconds(row.delay_seconds), _is_timed),
        *_failure_columns(),
        _Column("", lambda row: Text("slow" if row.slow else "", style="bold red"), justify="left"),
    )


def _failure_columns() -> tuple[_Column[Any], ...]:
    return (
        _counter_column("crashes", lambda row: row.crashes_total),
        _counter_column("disruptions", lambda row: row.losses),
        _counter_column("evictions", lambda row: row.evictions),
    )


@dataclass(frozen=True)
class _Table(Generic[_Row]):
    """A table with at most `limit` rows, and only the useful columns that fit."""

    columns: Callable[[int], Sequence[_Column[_Row]]]
    """Returns the columns to choose from, for a width."""
    rows: Sequence[_Row]
    limit: int
    width: int | None
    """None for the terminal's."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        width = self.width or options.max_width
        columns = [column for column in self.columns(width) if any(map(column.shown_if, self.rows))]
        free_width = width - sum(len(column.heading) + _GAP for column in columns if column.rare)
        columns = [column for column in columns if not column.min_width or column.min_width <= free_width]
        table = Table(box=None, padding=(0, _GAP, 0, 0), header_style="dim", show_edge=False)
        for column in columns:
            table.add_column(column.heading, justify=column.justify, no_wrap=not column.shrinks)
        for row in self.rows[: self.limit]:
            table.add_row(*(column.cell(row) for column in columns))
        yield table
        if len(self.rows) > self.limit:
            yield Text(f"… and {len(self.rows) - self.limit} more", style="dim")


def worker_table(rows: list[WorkerRow], limit: int, width: int | None, *, active: bool) -> RenderableType:
    """Render the table of a job's workers."""
    return _Table(partial(_columns, active=active), rows, limit, width)


def shard_table(rows: list[ShardRow], limit: int, width: int | None, *, active: bool) -> RenderableType:
    """Render the table of a job's shards. If not all fit, slow and lost ones come first."""
    if len(rows) > limit:
        rows = sorted(rows, key=lambda row: not (row.slow or row.state == "Lost" or _is_taken_over(row)))
    return _Table(lambda _width: _shard_columns(active=active), rows, limit, width)


def _is_taken_over(row: ShardRow) -> bool:
    return row.served_by not in (None, row.index)


def _is_mirrored(row: ShardRow) -> bool:
    return row.mirrored_by is not None


def _index(shard: int | None) -> Text:
    return Text("none", style="yellow") if shard is None else Text(str(shard))


def _is_timed(row: ShardRow) -> bool:
    return row.step_seconds is not None


def _parameters(row: ShardRow) -> str:
    return format_size(row.parameter_bytes) if row.parameter_bytes else "–"


def _is_process(row: WorkerRow) -> bool:
    """Whether a worker's row describes a local process, as the aggregator sees it, rather than a pod."""
    return row.state is not None


def _sends_gradients(row: WorkerRow) -> bool:
    return _is_process(row) and row.skipped_ratio is None


def _skipped(row: WorkerRow) -> Text:
    ratio = row.skipped_ratio
    return Text("–" if ratio is None else percent(ratio), style="yellow" if ratio else "dim")


def _counter_column(heading: str, number: Callable[[Any], int], style: str = "yellow") -> _Column[Any]:
    return _Column(heading, lambda row: _counted(number(row), style), number, rare=True)


def _counted(number: int, style: str) -> Text:
    return Text(formatting.count(number), style=style if number else "dim")


def _attempt(row: WorkerRow | ShardRow) -> Text:
    return Text(str(row.attempt), style="yellow" if row.attempt > 1 else "dim")


def _node(row: WorkerRow | ShardRow) -> Text:
    return Text(row.node or "–", no_wrap=True, overflow="ellipsis")


def _word(word: str | None, styles: dict[str, str]) -> Text:
    return Text(word.lower(), style=styles.get(word, "")) if word else Text("–")


def _slowness(row: WorkerRow) -> Text:
    times = f" {row.busy_ratio:.1f}×" if row.busy_ratio else ""
    return Text(f"slow{times}" if row.slow else "", style="bold red")


def _time_lost(row: WorkerRow) -> Text:
    return Text(f"{row.lost_seconds:,.0f} s", style="yellow") if row.lost_seconds else Text("–", style="dim")


def _share(row: WorkerRow, length: int) -> Text:
    total = row.accepted + row.dropped
    if not total:
        return Text("╶" * length, style="bright_black")
    used_ratio = row.accepted / total if row.skipped_ratio is None else 1 - row.skipped_ratio
    taken = round(length * used_ratio)
    return Text.assemble(("━" * taken, "green"), ("━" * (length - taken), "yellow"))


def device_line(workers: Iterable[MemberStatus | Member]) -> list[Text]:
    """Return a list with one line that says which device, such as a GPU, each worker uses; [] if unknown."""
    latest = {w.rank: w.device for w in sorted(workers, key=lambda w: w.attempt) if w.device}
    ranks: dict[str, list[int]] = {}
    for rank, device in sorted(latest.items()):
        ranks.setdefault(device, []).append(rank)
    if not ranks:
        return []
    parts = []
    for device, device_ranks in ranks.items():
        noun = "workers" if len(device_ranks) > 1 else "worker"
        parts.append(f"{device} in {noun} {format_ranks(device_ranks)}")
    return [Text.assemble((f"{'device':<12}", "dim"), "; ".join(parts), overflow="fold")]


def heading(name: str, phase: str) -> Text:
    """Render a job's name and phase."""
    return Text.assemble((name, "bold"), "  ", (phase, PHASE_STYLES.get(phase, "bold cyan")))


def progress_bar(status: AggregatorStatus, *, is_rate_known: bool) -> RenderableType:
    """Render the progress bar with the iteration and, if they are known, the rate and remaining time."""
    share = formatting.fraction_done(status)
    bar = Table.grid(padding=(0, 1), expand=True)
    bar.add_column(ratio=1)
    bar.add_column(justify="right", no_wrap=True)
    total = f"/{formatting.count(status.iterations_total)}" if status.iterations_total else ""
    words = Text.assemble("iteration ", (f"{formatting.count(status.iteration)}{total}", "bold"))
    if status.data_epochs is not None:
        words.append(f"  epoch {status.data_epochs:,.2f}")
    if is_rate_known and status.phase not in ("Suspended", "Succeeded", "Failed"):
        words.append(f"  {status.rate:.3g}/s")
        if status.eta_seconds is not None:
            words.append(f"  {formatting.clock(status.eta_seconds)} left", "dim")
    line = ProgressBar(total=None if share is None else 1.0, completed=share or 0.0, pulse=share is None)
    bar.add_row(line, words)
    return bar


def metrics_line(status: AggregatorStatus) -> RenderableType:
    """Render the loss, learning rate, metrics and evaluation results side by side."""
    flow = WrappedFields()
    values = {"loss": status.loss, "lr": status.learning_rate, "gradient norm": status.gradient_norm}
    pairs = {name: formatting.number(value) for name, value in values.items() if value is not None}
    if skipping := formatting.skipping_fields(status, status.backups):
        pairs |= skipping
    else:
        pairs["examples"] = formatting.count(status.examples)
    if status.virtual is not None:
        pairs["virtual time"] = formatting.clock(status.virtual.seconds)
    if status.noise_scale is not None:
        pairs["noise scale"] = str(status.noise_scale)
    logged, evaluated = label_metrics(status.metrics, status.evaluation)
    pairs |= {key: formatting.number(figure) for key, figure in sorted(logged.items())}
    for name, text in pairs.items():
        flow.add(name, text)
    for name, value in sorted(evaluated.items()):
        flow.add(name, formatting.number(value), "bold green")
    if status.evaluation and status.older_evaluation is not None:
        flow.add("evaluated at iteration", formatting.count(status.older_evaluation))
    if status.best is not None:
        flow.add("best", str(status.best), "bold green")
    return flow


def hang_lines(status: AggregatorStatus, *, active: bool) -> list[Text]:
    """Render why an `active` job is not advancing, such as a hang and its remedy."""
    text = formatting.hang_text(status) if active else ""
    if not text:
        return []
    if status.hang is None:
        return [Text(text)]
    return [Text(text, "bold yellow"), *_remedy_line(status.hang.remedy)]


def render_job_time(
    time: JobTime | None, breakdown: TimeBreakdown | None, rule: AppliedRule | None, remedy: str = ""
) -> list[RenderableType]:
    """Render where a job's time has gone, and the findings with their remedies.

    `remedy` is for a large cause of lost time that has no finding, such as restarts.
    """
    if breakdown is None or not breakdown.findings:
        lines = [Text(line) for line in formatting.job_time_lines(time, breakdown, rule)]
        return [lines[0], *_remedy_line(remedy), *lines[1:]] if lines else []
    table = Table.grid(padding=(0, 1, 0, 0))
    table.add_column(justify="right", width=5)
    table.add_column(overflow="fold", max_width=120)
    for finding in breakdown.scaled_findings(*formatting.lost_ratios(time)):
        table.add_row(
            finding_percent(finding.ratio),
            Text(printable(finding.message)),
            style="yellow" if finding.ranks else "",
        )
        if note := hidden_note(finding):
            table.add_row("", Text(note))
        if finding.remedy:
            table.add_row("", Text(f"remedy: {finding.remedy}", "dim"))
    account = Text(describe_shares(breakdown.shares(*formatting.lost_ratios(time))))
    return [account, *_remedy_line(remedy), table, *map(Text, formatting.missed_saving_lines(rule))]


def _remedy_line(remedy: str) -> list[Text]:
    return [Text(f"remedy: {remedy}", "dim")] if remedy else []


class WrappedFields:
    """A Rich renderable that lays out labelled values side by side, and wraps only between them."""

    def __init__(self) -> None:
        self._parts: list[Text] = []

    def add(self, name: str, value: str, style: str = "") -> None:
        """Append a value, labelled with `name`, to those that are shown side by side."""
        self._parts.append(Text.assemble((f"{printable(name)} ", "dim"), (printable(value), style)))

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[Text]:
        line = Text(overflow="fold")
        free = 0
        for part in self._parts:
            width = cell_len(part.plain)
            if line and width > free:
                yield line
                line = Text(overflow="fold")
            if line:
                line.append(" " * _FLOW_GAP)
            else:
                free = options.max_width
            line.append_text(part)
            free -= width + _FLOW_GAP
        yield line


@dataclass(frozen=True)
class ConditionLines:
    """Renders a job's abnormal conditions, and Ready unless all workers train."""

    conditions: Sequence[Condition]
    suspending: bool = False
    """Whether a suspension was requested. The condition Suspended is then shown even while False."""
    is_local: bool = False
    all_train: bool = False
    """Whether all workers are live and training, which the status's first line already says."""

    def _is_shown(self, condition: Condition) -> bool:
        if condition.reason == reasons.TRAINING:
            return not self.all_train
        if self.suspending and condition.type == "Suspended":
            return True
        return not is_normal(condition, is_local=self.is_local)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        rows = [_cells(condition) for condition in self.conditions if self._is_shown(condition)]
        if options.max_width < _NARROW_COLUMNS:
            for head, reason, message in rows:
                yield Text("  ").join((head, reason))
                if message:
                    yield Padding(message, (0, 0, 0, 2), expand=False)
            return
        table = Table.grid(padding=(0, 2, 0, 0))
        for overflow in ("ellipsis", "ellipsis", "fold"):
            table.add_column(overflow=overflow, no_wrap=overflow == "ellipsis")
        for row in rows:
            table.add_row(*row)
        yield table


def _cells(condition: Condition) -> tuple[Text, Text, Text]:
    key = condition.type, condition.status
    message = Text(condition.message, style="" if key in _BAD else "dim")
    if condition.reason == reasons.REDISTRIBUTED:
        message.style = "yellow"
    if key == ("Accepted", "True") or condition.reason in _LASTING_REASONS:  # `explain` has the full message
        message = Text(shorten(condition.message, _LASTING_MESSAGE_LENGTH), style="dim")
    return Text("=".join(key), style="bold red" if key in _BAD else "bold"), Text(condition.reason), message
