"""Adds up the `Waiting` lines of a run, and selects the findings that are worth reporting."""

import math
from collections.abc import Collection, Iterator, Sequence
from itertools import groupby
from typing import Final

from msgspec import UNSET, Struct, UnsetType, field, structs

from backupsync.trace import Delay, Excess, Waiting
from backupsync.waiting.causes import CAUSES, FREEZE_OBJECTS, PERSISTENT_WORKERS, SLOW_MACHINE
from backupsync.waiting.slow_workers import SlowWorker, SlowWorkers
from backupsync.waiting.time_shares import describe_shares, time_shares

MIN_SHARE: Final = 0.02
"""The share of the training time that a cause must take to be reported."""
MIN_UNEXPLAINED: Final = 0.1
"""The same for waiting that nothing explains, of which every job has some."""
_MIN_UNEXPLAINED_SECONDS: Final = 2.0
"""A rank is not named for less unexplained waiting, because any process may be held up for a moment."""
_MIN_LOADER_START: Final = 0.1
"""The share that starting the data loaders must take. Every job with several epochs has some of it."""
_MIN_COMMON_GC: Final = 0.05
"""The share that collections in all ranks must take. Every Python program has some."""
_MIN_HIDDEN_SHARE: Final = 0.01
"""Less hidden loss is mentioned only if it is the larger part of a finding."""
_MIN_SECONDS: Final = 0.2
"""A cause with less time is not reported, however large its share of a very short run is."""
_MIN_OF_WORST: Final = 0.2
"""A rank is named if it has caused this share of the waiting that the worst rank has caused."""
_LASTING: Final = 3
"""A rank is also named if it has caused `_ONGOING_SHARE` in this many of the last lines. In a long run, a new
problem would otherwise take long to show. A machine must have been slow in as many lines, because a shared
CPU is often slower for a moment."""
_LASTING_SHARE: Final = 0.5
"""In a run that is too short for `_LASTING`, a machine must have been slow in this share of the lines."""
_DOMINANT_SHARE: Final = 0.5
"""A part with more than this share of a delay is reported as its source, because it outweighs all others."""
_ONGOING_SHARE: Final = 2 * MIN_SHARE
"""A few lines are noisier than a whole run, so they must show more."""
_MIN_OF_EXCESS: Final = 0.25
"""A time is mentioned among the facts about a rank if it makes up this share of the rank's delay."""
_MAX_NAMED: Final = 16
"""The longest list of ranks, nodes or workers that a job's status allows."""
_LISTED_RANGES: Final = 8
_LISTED_NODES: Final = 4
_MAX_NODE_NAME: Final = 100
"""These three leave room in a message for its cause."""
_MAX_MESSAGE: Final = 1024
"""The characters that a job's status allows."""


class Finding(Struct, frozen=True, kw_only=True, rename="camel"):
    """One cause of waiting."""

    cause: str = "unknown"
    """One of compute, contention, throttling, push, data, batches, gc, extra and unknown; or, for a delay
    that all workers have, communication, evaluation, checkpoints or missing."""
    ratio: float = 0.0
    """The fraction of the training time that was spent waiting because of it."""
    ranks: tuple[int, ...] = ()
    """Up to 16 of the ranks that were waited for. Empty if no rank stands out."""
    nodes: tuple[str, ...] = ()
    """The nodes of these ranks."""
    message: str = ""
    """The ranks and the cause, in words."""
    remedy: str = ""
    """What to do about it. Empty if the evidence fits several causes."""
    hidden_ratio: float = 0.0
    """The further fraction of the job's capacity that was lost behind a backup, a skip or a smaller batch."""


class TimeBreakdown(Struct, frozen=True, kw_only=True, rename="camel"):
    """Where the training time has gone."""

    seconds: float = 0.0
    """The training time that was analyzed."""
    waiting_ratio: float = 0.0
    """The fraction of that time for which the other ranks waited for the last one, on average."""
    communication_ratio: float = 0.0
    """The fraction that communication took after the last rank was ready."""
    loading_ratio: float = 0.0
    """The fraction for which a typical rank waited for its own data."""
    gc_ratio: float = 0.0
    """The fraction in which all ranks collected garbage together."""
    checkpoint_ratio: float = 0.0
    """The fraction for which the workers waited for the aggregator's checkpoints."""
    evaluation_ratio: float = 0.0
    """The fraction for which training paused for evaluations."""
    missing_workers_ratio: float = 0.0
    """The fraction in which the live workers computed the mini-batches of missing ones."""
    findings: tuple[Finding, ...] = ()
    """The causes of the waiting, and of delays that all ranks have, the largest first."""
    slow_workers: tuple[SlowWorker, ...] = ()
    """Up to 16 of the workers that are confirmed to be slow now, the costliest first."""
    slow_worker_seconds: float = 0.0
    """The time by which slow workers have lengthened the job."""
    hidden_seconds: float = 0.0
    """The capacity that they have cost besides, as seconds of the whole job."""

    def shares(self, restart_ratio: float = 0.0, repeated_ratio: float = 0.0) -> dict[str, float]:
        """Return the account of a job that has lost these fractions to restarts and repeated iterations."""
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
        """Return the findings as fractions of the same time as `shares`."""
        scale = 1 - restart_ratio - repeated_ratio
        return [
            structs.replace(finding, ratio=scale * finding.ratio, hidden_ratio=scale * finding.hidden_ratio)
            for finding in self.findings
        ]

    def lines(
        self, restart_ratio: float = 0.0, repeated_ratio: float = 0.0, omit: Collection[Finding] = ()
    ) -> list[str]:
        """Return the account and the findings, for a terminal. Those in `omit` count, but are not listed."""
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
    """The sums of a run's `Waiting` lines."""

    seconds: float = 0.0
    communication_seconds: float = 0.0
    loading_seconds: float = 0.0
    delays: dict[str, Delay] = {}
    """One for each cause, rank and node."""
    streaks: dict[str, int] = {}
    """In how many of the last lines in a row each of them mattered."""
    lines: int = 0
    slow_lines: dict[str, int] = {}
    """In how many of them each rank that keeps computing slowly has caused waiting."""
    loader_start_seconds: float = 0.0
    worker_start_seconds: float = 0.0
    gc_seconds: float = 0.0
    checkpoint_seconds: float = 0.0
    evaluation_seconds: float = 0.0
    missing_workers_seconds: float = 0.0
    slow_workers: SlowWorkers = field(default_factory=SlowWorkers)

    def copy(self) -> "WaitingTotals":
        """Return a copy that another thread can read while this one takes more lines."""
        return structs.replace(
            self, delays=dict(self.delays), slow_workers=structs.replace(self.slow_workers)
        )

    def take(self, line: Waiting) -> None:
        """Add a line."""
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
        """Return what to report, or None if nothing has been analyzed. Messages call a rank `noun`."""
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
        """Yield the delays, without the causes and ranks for which the whole run has too little evidence."""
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
        """Add the collections that all ranks run together, for which collecting in step is no remedy."""
        if self.gc_seconds < max(_MIN_COMMON_GC * self.seconds, _MIN_SECONDS):
            return findings
        common = Finding(
            cause="gc",
            ratio=round(self.gc_seconds / self.seconds, 3),
            message="garbage collection in all ranks at once",
            remedy=FREEZE_OBJECTS,
        )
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
    """Describe the capacity that a finding has cost without any waiting; empty if that is negligible."""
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
    """Format a finding's share. It has been rounded, so that 0 does not mean none."""
    return f"{ratio:.0%}" if ratio >= 0.01 else "<1%"


def _is_unexplained(delay: Delay) -> bool:
    """Whether a rank was late for no known reason. The other unknown cause is time between two steps."""
    return delay.cause == "unknown" and delay.excess is not UNSET


def _key(delay: Delay) -> str:
    """A slow machine is one finding, even if the reason for its slowness has varied."""
    cause = "compute" if delay.cause in SLOW_MACHINE else delay.cause
    return _key_with_cause(delay, cause)


def _key_with_cause(delay: Delay, cause: str) -> str:
    key = f"{cause} {delay.rank} {delay.node}"
    return f"{key} unexplained" if _is_unexplained(delay) else key


def _kind(delay: Delay) -> tuple[str, bool, bool]:
    """Delays of one kind make one finding."""
    return delay.cause, delay.rank is None, _is_unexplained(delay)


def merged(total: Delay | None, new: Delay) -> Delay:
    """Add two delays that have the same cause and rank."""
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
    """Persistent workers do not make a sampler faster, or a first batch that is slow to read."""
    return PERSISTENT_WORKERS if worker_start_seconds > _DOMINANT_SHARE * loader_start_seconds else ""


def _facts(delay: Delay, excess: Excess, noun: str) -> str:
    """Continue a message with where a rank has lost its time, and the counts in which it differs."""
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
        f"in {_counted(excess.iterations, 'iteration')}, {noun} {delay.rank} took a total of "
        + " and ".join(times)
        + (f" ({delay.line})" if delay.line else "")
    ]
    if excess.cpu_wait_seconds >= min_seconds:
        facts.append(f"it waited {excess.cpu_wait_seconds:,.1f} s longer for a CPU")
    if excess.compilations > 0:
        facts.append(f"it compiled {_counted(excess.compilations, 'more graph')} with torch.compile")
    if excess.hooks > 0:
        facts.append(f"its model has {_counted(excess.hooks, 'more hook')}")
    if excess.modules > 0:
        facts.append(f"its model has {_counted(excess.modules, 'more module')}")
    if excess.threads > 0:
        where = f" ({excess.thread_line})" if excess.thread_line else ""
        facts.append(f"it has {_counted(excess.threads, 'more busy thread')}{where}")
    return "".join(f"; {fact}" for fact in facts)


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def waiting_for(ranks: Sequence[int], nodes: Sequence[str] = (), noun: str = "rank") -> str:
    """Return the words of a finding that precede its cause."""
    return f"waiting for {name_ranks(ranks, nodes, noun) if ranks else f'varying {noun}s'}: "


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
