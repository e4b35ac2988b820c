"""Adds up the `Waiting` lines of a run, and selects the findings that are worth reporting."""

import math
from collections.abc import Collection, Iterator, Sequence
from itertools import groupby
from typing import Final

from msgspec import UNSET, Struct, UnsetType, field, structs

from backupsync.analysis.waiting.causes import CAUSES, FREEZE_OBJECTS, PERSISTENT_WORKERS, SLOW_MACHINE
from backupsync.analysis.waiting.slow_workers import SlowWorker, SlowWorkers
from backupsync.analysis.waiting.time_shares import describe_shares, time_shares
from backupsync.runtime.formatting import format_count
from backupsync.trace import Delay, Excess, Waiting

MIN_SHARE: Final = 0.02
"""The share of the time from which a cause is reported. An ongoing one is reported even below it."""
MIN_UNEXPLAINED: Final = 0.1
"""The share of the training time that unexplained waiting must take to be reported. Every job has some."""
_MIN_UNEXPLAINED_SECONDS: Final = 2.0
"""The least unexplained waiting that names a rank, because any process may be held up for a moment."""
_MIN_LOADER_START: Final = 0.1
"""The share from which the start of loaders is reported. Every job with several epochs has some."""
_MIN_COMMON_GC: Final = 0.05
"""The share from which garbage collection in all ranks is reported. Every Python program has some."""
_MIN_HIDDEN_SHARE: Final = 0.01
"""The share of capacity from which hidden lost time is mentioned, unless it exceeds the waiting."""
_MIN_SECONDS: Final = 0.2
"""The least time for which a cause is reported, however large its share of a very short run is."""
_MIN_OF_WORST: Final = 0.2
"""A finding names each rank that has cost at least this fraction of what the worst rank has."""
_LASTING: Final = 3
"""The blocks in a row after which a rank is named, however small its part of the run, so that a new problem
shows soon. Fewer do not make a machine slow, because a shared CPU is often slower for a moment.
"""
_LASTING_SHARE: Final = 0.5
"""In a run with very few blocks, a machine is reported as slow if it was so in this fraction of them."""
_DOMINANT_SHARE: Final = 0.5
"""The fraction of a delay from which one rank or phase outweighs all others."""
_ONGOING_SHARE: Final = 2 * MIN_SHARE
"""The share of a block that shows an ongoing problem. A block is noisier than a run, so it must show more."""
_MIN_OF_EXCESS: Final = 0.25
"""The fraction of an unexplained delay from which a phase, such as forward, is mentioned."""
_MAX_NAMED: Final = 16
"""The most ranks, nodes or slow workers that a job's status allows in a list."""
_LISTED_RANGES: Final = 8
_LISTED_NODES: Final = 4
_MAX_NODE_NAME: Final = 100
"""Where a node's name is cut off in a message, so that there is room for the cause."""
_MAX_MESSAGE: Final = 1024
"""The maximum length of a message about a cause of waiting, which is what a job's status allows."""
WAITING_FOR: Final = "waiting for "
"""The start of a finding's message about ranks, which the client removes if the job has not waited."""


class Finding(Struct, frozen=True, kw_only=True, rename="camel"):
    """One cause of the time that a job's workers spent waiting, with its cost and a suggested fix."""

    cause: str = "unknown"
    """Why the workers waited. One of compute (a slow machine), contention (for CPUs), throttling, push
    (network), data, batches (of uneven size), gc, extra (work of only one rank) and unknown; or, for a delay
    that all workers have, communication, evaluation, checkpoints or missing (workers)."""
    ratio: float = 0.0
    """The fraction of the training time that was spent waiting because of this cause."""
    ranks: tuple[int, ...] = ()
    """Up to 16 of the ranks that were waited for. Empty if no rank stands out."""
    nodes: tuple[str, ...] = ()
    """Up to 16 nodes of the ranks that were waited for."""
    message: str = ""
    """Which ranks the job waited for, and why, in words."""
    remedy: str = ""
    """The suggested fix for this waiting. Empty if the evidence fits several causes."""
    hidden_ratio: float = 0.0
    """The fraction of the job's capacity that slow workers lost without making it wait, through dropped
    gradients, skipped backward passes or smaller batches."""


class TimeBreakdown(Struct, frozen=True, kw_only=True, rename="camel"):
    """Where the training time has gone."""

    seconds: float = 0.0
    """The training time that was analyzed."""
    waiting_ratio: float = 0.0
    """The fraction of the training time for which the other ranks waited for the last one, on average."""
    communication_ratio: float = 0.0
    """The fraction of the training time that communication took after the last rank was ready."""
    loading_ratio: float = 0.0
    """The fraction of the training time for which a typical rank waited for its own data."""
    gc_ratio: float = 0.0
    """The fraction of the training time in which all ranks collected garbage together."""
    checkpoint_ratio: float = 0.0
    """The fraction of the training time for which the workers waited for the aggregator's checkpoints."""
    evaluation_ratio: float = 0.0
    """The fraction of the training time for which training paused for evaluations."""
    missing_workers_ratio: float = 0.0
    """The fraction of the training time in which the live workers computed the mini-batches of missing
    ones."""
    findings: tuple[Finding, ...] = ()
    """The reasons why ranks waited for one another or were all delayed, the costliest first."""
    slow_workers: tuple[SlowWorker, ...] = ()
    """Up to 16 of the workers that are confirmed to be slow now, the costliest first."""
    slow_worker_seconds: float = 0.0
    """The time by which slow workers have lengthened the job."""
    hidden_seconds: float = 0.0
    """The work that slow workers have lost without making the job wait, as when their gradients were dropped.
    It is their lost time divided by the number of ranks."""

    def shares(self, restart_ratio: float = 0.0, repeated_ratio: float = 0.0) -> dict[str, float]:
        """Return each category's fraction of the job's total time, given those of restarts and repeats."""
        slow_causes = SLOW_MACHINE | {worker.cause for worker in self.slow_workers}
        slow_ratio = sum(
            finding.ratio for finding in self.findings if finding.ranks and finding.cause in slow_causes
        )
        measured = {
            "slow_workers": slow_ratio,
            "other_waiting": max(0.0, self.waiting_ratio - slow_ratio),
            "communication": self.communication_ratio,
            "data_loading": self.loading_ratio,
            "garbage_collection": self.gc_ratio,
            "checkpoints": self.checkpoint_ratio,
            "evaluation": self.evaluation_ratio,
            "missing_workers": self.missing_workers_ratio,
        }
        return time_shares(measured, restart_ratio, repeated_ratio)

    def scaled_findings(self, restart_ratio: float, repeated_ratio: float = 0.0) -> list[Finding]:
        """Rescale the findings to the job's total time, which includes restarts and repeated iterations."""
        scale = 1 - restart_ratio - repeated_ratio
        return [
            structs.replace(finding, ratio=scale * finding.ratio, hidden_ratio=scale * finding.hidden_ratio)
            for finding in self.findings
        ]

    def lines(
        self, restart_ratio: float = 0.0, repeated_ratio: float = 0.0, omit: Collection[Finding] = ()
    ) -> list[str]:
        """Return lines for a terminal: the job's time, and then each finding that is not in `omit`."""
        lines = [describe_shares(self.shares(restart_ratio, repeated_ratio))]
        listed = structs.replace(self, findings=tuple(f for f in self.findings if f not in omit))
        for finding in listed.scaled_findings(restart_ratio, repeated_ratio):
            lines.append(f"{finding_percent(finding.ratio):>5} {finding.message}")
            if note := hidden_note(finding):
                lines.append(f"      {note}")
            if finding.remedy:
                lines.append(f"      remedy: {finding.remedy}")
        return lines


class WaitingTotals(Struct, kw_only=True, omit_defaults=True):
    """Adds up a run's `Waiting` trace records, each of which analyzes one block of iterations."""

    seconds: float = 0.0
    communication_seconds: float = 0.0
    loading_seconds: float = 0.0
    delays: dict[str, Delay] = {}
    """The summed delays, one for each cause, rank and node."""
    streaks: dict[str, int] = {}
    """For each cause, rank and node, the latest blocks in a row with `_ONGOING_SHARE` of waiting. Hidden
    lost time sets it to `_LASTING` at once, while any worker is confirmed to be slow.
    """
    lines: int = 0
    slow_lines: dict[str, int] = {}
    """For each cause, rank and node, the blocks that have blamed a machine or measured a slowdown."""
    loader_start_seconds: float = 0.0
    worker_start_seconds: float = 0.0
    gc_seconds: float = 0.0
    checkpoint_seconds: float = 0.0
    evaluation_seconds: float = 0.0
    missing_workers_seconds: float = 0.0
    slow_workers: SlowWorkers = field(default_factory=SlowWorkers)

    def copy(self) -> "WaitingTotals":
        """Return a copy that another thread can read while more records are added to this one."""
        return structs.replace(
            self, delays=dict(self.delays), slow_workers=structs.replace(self.slow_workers)
        )

    def take(self, line: Waiting) -> None:
        """Add the times of one `Waiting` trace record to the totals."""
        self.seconds += line.seconds
        self.communication_seconds += line.communication_seconds
        self.loading_seconds += line.loading_seconds
        self.loader_start_seconds += line.loader_start_seconds
        self.worker_start_seconds += line.worker_start_seconds
        self.gc_seconds += line.gc_seconds or 0.0
        self.checkpoint_seconds += line.checkpoint_seconds or 0.0
        self.evaluation_seconds += line.evaluation_seconds or 0.0
        self.missing_workers_seconds += line.missing_workers_seconds or 0.0
        self.lines += 1
        scale = line.elapsed_seconds / line.seconds if line.elapsed_seconds and line.seconds > 0 else 1.0
        self.slow_workers.take(line.losses, line.seconds, scale)
        has_confirmed_worker = bool(self.slow_workers.confirmed())
        streaks = self.streaks
        self.streaks = {}
        for delay in line.delays:
            if delay.cause in SLOW_MACHINE or delay.slowdown > 1:
                self.slow_lines[_key(delay)] = self.slow_lines.get(_key(delay), 0) + 1
            if delay.rank is not None and delay.seconds >= _ONGOING_SHARE * line.seconds:
                self.streaks[_key(delay)] = streaks.get(_key(delay), 0) + 1
            if delay.hidden_seconds and has_confirmed_worker:  # it is named however little it costs
                self.streaks[_key(delay)] = _LASTING
            key = _key_with_cause(delay, delay.cause)
            self.delays[key] = merged(self.delays.get(key), delay)

    def breakdown(self, noun: str = "rank") -> TimeBreakdown | None:
        """Return where the time has gone, if any was analyzed. `noun` is the messages' word for a rank."""
        if self.seconds <= 0:
            return None
        findings = self._with_common_gc([*self._findings(noun), *self._loader_start()])
        return TimeBreakdown(
            seconds=round(self.seconds, 1),
            waiting_ratio=round(sum(delay.seconds for delay in self.delays.values()) / self.seconds, 3),
            communication_ratio=round(self.communication_seconds / self.seconds, 3),
            loading_ratio=round(self.loading_seconds / self.seconds, 3),
            gc_ratio=round(self.gc_seconds / self.seconds, 3),
            checkpoint_ratio=round(self.checkpoint_seconds / self.seconds, 3),
            evaluation_ratio=round(self.evaluation_seconds / self.seconds, 3),
            missing_workers_ratio=round(self.missing_workers_seconds / self.seconds, 3),
            findings=tuple(sorted(findings, key=lambda finding: -finding.ratio - finding.hidden_ratio)),
            slow_workers=tuple(map(_rounded, self.slow_workers.confirmed()[:_MAX_NAMED])),
            slow_worker_seconds=round(self.slow_workers.waiting_seconds, 1),
            hidden_seconds=round(self.slow_workers.hidden_seconds, 1),
        )

    def _findings(self, noun: str) -> Iterator[Finding]:
        combined: dict[str, Delay] = {}
        for delay in sorted(self._supported_delays(), key=lambda delay: -_cost(delay)):
            combined[_key(delay)] = merged(combined.get(_key(delay)), delay)
        ordered = sorted(combined.values(), key=lambda delay: (_kind(delay), -_cost(delay)))
        for (cause, has_no_rank, _), group in groupby(ordered, _kind):
            delays = list(group)
            ratio = sum(delay.seconds for delay in delays) / self.seconds
            hidden_ratio = sum(delay.hidden_seconds for delay in delays) / self.seconds
            min_ratio = MIN_UNEXPLAINED if has_no_rank and cause == "unknown" else MIN_SHARE
            matters = ratio + hidden_ratio >= max(min_ratio, _MIN_SECONDS / self.seconds)
            min_cost = _MIN_OF_WORST * _cost(delays[0]) if matters else math.inf
            named = [delay for delay in delays if _cost(delay) >= min_cost or self._is_ongoing(delay)]
            if named:
                yield _finding(cause, ratio, hidden_ratio, named, noun)

    def _supported_delays(self) -> Iterator[Delay]:
        """Yield the summed delays, with only the causes and ranks that have enough evidence."""
        doubtful: dict[str, Delay] = {}
        unexplained_seconds = 0.0
        for delay in self.delays.values():
            is_lasting = self.slow_lines.get(_key(delay), 0) >= min(_LASTING, _LASTING_SHARE * self.lines)
            if (delay.cause in SLOW_MACHINE or _is_unexplained(delay)) and not is_lasting:
                unknown = structs.replace(
                    delay, cause="unknown", slowdown=1.0, excess=delay.excess or Excess(), hidden_seconds=0.0
                )
                doubtful[_key(unknown)] = merged(doubtful.get(_key(unknown)), unknown)
                unexplained_seconds += delay.seconds
            else:
                yield delay
                if delay.cause == "unknown" and delay.rank is None:
                    unexplained_seconds += delay.seconds
        large_seconds = MIN_UNEXPLAINED * self.seconds
        for delay in doubtful.values():
            is_dominant = delay.seconds > _DOMINANT_SHARE * unexplained_seconds
            has_most = unexplained_seconds >= large_seconds and is_dominant
            stands_out = delay.seconds >= large_seconds or has_most or self._is_ongoing(delay)
            if stands_out and delay.seconds >= _MIN_UNEXPLAINED_SECONDS:
                yield delay
            else:
                yield Delay(cause="unknown", seconds=delay.seconds)

    def _is_ongoing(self, delay: Delay) -> bool:
        return self.streaks.get(_key(delay), 0) >= _LASTING

    def _with_common_gc(self, findings: list[Finding]) -> list[Finding]:
        """Add a finding for garbage collection in all ranks at once, if that takes enough time to report."""
        if self.gc_seconds < max(_MIN_COMMON_GC * self.seconds, _MIN_SECONDS):
            return findings
        common = Finding(
            cause="gc",
            ratio=round(self.gc_seconds / self.seconds, 3),
            message="garbage collection in all ranks at once",
            remedy=FREEZE_OBJECTS,
        )
        # The advice to collect in the same step would not help.
        others = (
            structs.replace(finding, remedy="") if finding.cause == "gc" else finding for finding in findings
        )
        return [common, *others]

    def _loader_start(self) -> Iterator[Finding]:
        if self.loader_start_seconds >= max(_MIN_LOADER_START * self.seconds, _MIN_SECONDS):
            yield Finding(
                cause="data",
                ratio=round(self.loader_start_seconds / self.seconds, 3),
                message="starting the data loader and waiting for its first batch, in all ranks",
                remedy=_loader_start_remedy(self.loader_start_seconds, self.worker_start_seconds),
            )


def hidden_note(finding: Finding) -> str:
    """Return a sentence on the work that slow ranks have lost without waiting; empty if it is negligible."""
    if finding.hidden_ratio < _MIN_HIDDEN_SHARE and finding.hidden_ratio <= finding.ratio:
        return ""
    return (
        f"apart from the waiting, {finding_percent(finding.hidden_ratio)} of the job's capacity is lost "
        "behind a backup worker, a skip or a smaller batch"
    )


def _cost(delay: Delay) -> float:
    return delay.seconds + delay.hidden_seconds


def _rounded(worker: SlowWorker) -> SlowWorker:
    return structs.replace(
        worker,
        slowdown=round(worker.slowdown, 2),
        seconds=round(worker.seconds, 1),
        lost_seconds=round(worker.lost_seconds, 1),
    )


def finding_percent(ratio: float) -> str:
    """Format a fraction of the time as a whole percentage, or as `<1%` if it is below 0.01."""
    return f"{ratio:.0%}" if ratio >= 0.01 else "<1%"


def _is_unexplained(delay: Delay) -> bool:
    """Whether a rank is late for no known reason. Without `excess`, the time may be data loading."""
    return delay.cause == "unknown" and delay.excess is not UNSET


def _key(delay: Delay) -> str:
    """Return the key that combines delays of one cause, rank and node. Slow machines share one cause."""
    cause = "compute" if delay.cause in SLOW_MACHINE else delay.cause
    return _key_with_cause(delay, cause)


def _key_with_cause(delay: Delay, cause: str) -> str:
    key = f"{cause} {delay.rank} {delay.node}"
    return f"{key} unexplained" if _is_unexplained(delay) else key


def _kind(delay: Delay) -> tuple[str, bool, bool]:
    return delay.cause, delay.rank is None, _is_unexplained(delay)


def merged(total: Delay | None, new: Delay) -> Delay:
    """Return the sum of two delays that have the same cause and rank, or `new` if `total` is None."""
    if total is None:
        return new
    cost = _cost(total) + _cost(new)
    if not cost:
        return new
    slowdown = (total.slowdown * _cost(total) + new.slowdown * _cost(new)) / cost
    longer, shorter = (new, total) if new.seconds > total.seconds else (total, new)
    excess = _merged_excess(total.excess, new.excess)
    return structs.replace(
        total,
        seconds=total.seconds + new.seconds,
        hidden_seconds=total.hidden_seconds + new.hidden_seconds,
        slowdown=slowdown,
        line=longer.line or shorter.line,
        excess=excess,
    )


def _merged_excess(total: Excess | UnsetType, new: Excess | UnsetType) -> Excess | UnsetType:
    if total is UNSET or new is UNSET:
        return total or new
    sums = {name: getattr(total, name) + getattr(new, name) for name in Excess.__struct_fields__}
    sums["hooks"] = max(total.hooks, new.hooks)
    sums["modules"] = max(total.modules, new.modules)
    sums["threads"] = max(total.threads, new.threads)
    sums["thread_line"] = total.thread_line or new.thread_line
    return Excess(**sums)


def _finding(cause: str, ratio: float, hidden_ratio: float, named: list[Delay], noun: str) -> Finding:
    worst = named[0]
    title, remedy = CAUSES.get(cause, CAUSES["unknown"])
    ranks = sorted({delay.rank for delay in named if delay.rank is not None})
    nodes = sorted({delay.node for delay in named if delay.node})
    excess = worst.excess or Excess()
    message = waiting_for(ranks, nodes, noun) + title
    if worst.slowdown > 1:
        message += f", {'up to ' if len(ranks) > 1 else ''}{worst.slowdown:.2f} times slower"
    if _is_unexplained(worst):
        message += _facts(worst, excess, noun)
    elif ranks and cause == "unknown":
        message += ", either data loading or other work between steps"
    elif cause == "data" and excess.loader_start_seconds > max(0.0, _DOMINANT_SHARE * excess.other_seconds):
        message += ", mostly from the start of the loader to its first batch"
        remedy = _loader_start_remedy(excess.loader_start_seconds, excess.worker_start_seconds)
    if worst.line and not _is_unexplained(worst):
        message += f" ({worst.line})"
    return Finding(
        cause=cause,
        ratio=round(ratio, 3),
        ranks=tuple(ranks[:_MAX_NAMED]),
        nodes=tuple(nodes[:_MAX_NAMED]),
        message=message[:_MAX_MESSAGE],
        remedy=remedy,
        hidden_ratio=round(hidden_ratio, 3),
    )


def _loader_start_remedy(loader_start_seconds: float, worker_start_seconds: float) -> str:
    """Advise persistent workers if starting them takes most of the time until the first batch."""
    return PERSISTENT_WORKERS if worker_start_seconds > _DOMINANT_SHARE * loader_start_seconds else ""


def _facts(delay: Delay, excess: Excess, noun: str) -> str:
    """Say in which phases a rank lost its unexplained time, and in what else it differs from the others."""
    phases = {"in forward": excess.forward_seconds, "in backward": excess.backward_seconds}
    if not any(phases.values()):
        phases = {"in forward and backward": excess.compute_seconds}
    phases["between passes"] = excess.other_seconds
    min_seconds = _MIN_OF_EXCESS * sum(max(0.0, seconds) for seconds in phases.values())
    if not min_seconds:
        return ""
    times = [
        f"{seconds:,.1f} s longer {phase}" for phase, seconds in phases.items() if seconds >= min_seconds
    ]
    facts = [
        f"in {format_count(excess.iterations, 'iteration')}, {noun} {delay.rank} took a total of "
        + " and ".join(times)
        + (f" ({delay.line})" if delay.line else "")
    ]
    if excess.cpu_wait_seconds >= min_seconds:
        facts.append(f"it waited {excess.cpu_wait_seconds:,.1f} s longer for a CPU")
    if excess.compilations > 0:
        facts.append(f"it compiled {format_count(excess.compilations, 'more graph')} with torch.compile")
    if excess.hooks > 0:
        facts.append(f"its model has {format_count(excess.hooks, 'more hook')}")
    if excess.modules > 0:
        facts.append(f"its model has {format_count(excess.modules, 'more module')}")
    if excess.threads > 0:
        where = f" ({excess.thread_line})" if excess.thread_line else ""
        facts.append(f"it has {format_count(excess.threads, 'more busy thread')}{where}")
    return "".join(f"; {fact}" for fact in facts)


def waiting_for(ranks: Sequence[int], nodes: Sequence[str] = (), noun: str = "rank") -> str:
    """Return the start of a message about waiting, such as `waiting for rank 3 on node a: `."""
    return f"{WAITING_FOR}{name_ranks(ranks, nodes, noun) if ranks else f'varying {noun}s'}: "


def name_ranks(ranks: Sequence[int], nodes: Sequence[str] = (), noun: str = "rank") -> str:
    """Name sorted ranks, as in `rank 3 on node a` and `ranks 0-2, 5 on nodes a, b`."""
    runs: list[list[int]] = []
    for rank in ranks:
        if runs and rank == runs[-1][-1] + 1:
            runs[-1].append(rank)
        else:
            runs.append([rank])
    ranges = [f"{run[0]}-{run[-1]}" if len(run) > 2 else ", ".join(map(str, run)) for run in runs]
    text = f"{noun}{'s' if len(ranks) > 1 else ''} {_listed(ranges, _LISTED_RANGES)}"
    if not nodes:
        return text
    names = [node if len(node) <= _MAX_NODE_NAME else f"{node[:_MAX_NODE_NAME]}…" for node in nodes]
    return f"{text} on {'nodes' if len(nodes) > 1 else 'node'} {_listed(names, _LISTED_NODES)}"


def _listed(names: Sequence[str], limit: int) -> str:
    return ", ".join(names[:limit]) + (" and others" if len(names) > limit else "")
