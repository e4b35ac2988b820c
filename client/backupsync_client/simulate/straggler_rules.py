"""The straggler rules that are compared: BackupSync's two, those of other systems, and two baselines.

A third-party rule is only its published threshold: every worker that it flags in a window is replaced. All
rules replace a worker in the same way (the originals kill and restart, which costs more than a surge), so
only their decisions differ.
"""

import math
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

import numpy as np
from msgspec import structs
from typing_extensions import override

from backupsync.analysis.waiting.lost_time import LostTimeMeter
from backupsync.analysis.waiting.occupied_backups import Arrivals
from backupsync.analysis.waiting.slow_workers import SlowWorkers
from backupsync.analysis.waiting.steps import Step, Steps
from backupsync.planner.stragglers.assess import assess
from backupsync.planner.stragglers.samples import Samples, WorkerSample
from backupsync.planner.stragglers.types import JobView, MemberView, StragglerHistory
from backupsync.spec.stragglers import StragglerMode, StragglerRule, StragglerSpec
from backupsync_client.simulate.job_model import NO_PROCESS, Block, JobShape, Window
from backupsync_client.simulate.scoring import STRAGGLER_FACTOR
from backupsync_client.simulate.step_times import Flags, Floats, ProcessId

MAD_TO_SIGMA: Final = 1.4826
"""Ratio of the standard deviation to the median absolute deviation of a normal distribution."""
START_TIME: Final = 1_700_000_000.0
EPOCH: Final = 1
FEWEST_PEERS: Final = 2
"""The lowest value that `spec.stragglers.minimumPeers` accepts."""


class JobState(NamedTuple):
    """The state of a simulated job that a straggler rule can see, apart from the measured step times."""

    now: float
    """The simulated time in seconds since the job started."""
    processes: tuple[ProcessId, ...]
    ready: Flags
    surging: Flags
    iterations_left: int
    slowdown: Floats
    """The true permanent slowdown of each rank, which only the oracle may read."""
    straggler_factor: float = STRAGGLER_FACTOR
    """The permanent slowdown factor from which the scenario counts a worker as a true straggler."""
    restarts_all: bool = False
    stops: int = 0

    @property
    def reported_processes(self) -> list[ProcessId]:
        """The processes as the aggregator would report them. A stop of the job raises all attempts."""
        if self.restarts_all:
            return [process._replace(attempt=1 + self.stops) for process in self.processes]
        return list(self.processes)


class Decision(NamedTuple):
    """What a straggler rule has decided: the ranks that it flags as slow, and what to do with them."""

    flagged: Flags
    restart: tuple[int, ...] = ()
    surge: tuple[int, ...] = ()
    cancel: tuple[int, ...] = ()


class Detector(Protocol):
    """A straggler rule's instance for one simulated job, which may keep state between its decisions."""

    def judge(self, window: Window, state: JobState) -> Decision:
        """Decide which workers to flag and replace, from the measurement window that has just closed."""


class Rule(NamedTuple):
    """A named rule that decides which slow workers of a simulated job to replace."""

    name: str
    description: str
    new_detector: Callable[[], Detector]
    """Each simulated job needs its own, because a detector keeps state."""


def _replacing(flagged: Flags, state: JobState) -> Decision:
    return Decision(flagged, surge=tuple(np.flatnonzero(flagged & ~state.surging).tolist()))


class _NoAction:
    def judge(self, window: Window, _state: JobState) -> Decision:
        return Decision(np.zeros(len(window.samples), dtype=bool))


class _Oracle:
    """The baseline straggler rule that knows the true slowdowns, which shows how much time can be saved."""

    def judge(self, _window: Window, state: JobState) -> Decision:
        """Flag the true stragglers from their known slowdowns, and replace each rank at most once."""
        flagged: Flags = state.slowdown >= state.straggler_factor
        due = flagged & ~state.surging & np.array([process.attempt == 1 for process in state.processes])
        return Decision(flagged, surge=tuple(np.flatnonzero(due).tolist()))


class Threshold:
    """Another system's straggler rule, which replaces a worker as soon as it meets a condition."""

    def __init__(self, condition: Callable[[Window, Flags], Flags]) -> None:
        """`condition` takes a window and the ranks that ran throughout it, and masks those to replace."""
        self._condition = condition

    def judge(self, window: Window, state: JobState) -> Decision:
        """Flag and replace the workers that meet this rule's condition in the measurement `window`."""
        measured = window.same_process & state.ready & ~np.isnan(window.busy)
        flagged = self._condition(window, measured) & measured if measured.any() else measured
        return _replacing(flagged, state)


class _DlRover:
    """DLRover's straggler rule, which needs four workers or more."""

    def __init__(self) -> None:
        self._busy_before: Floats | None = None
        self._processes_before: tuple[ProcessId, ...] = ()

    def judge(self, window: Window, state: JobState) -> Decision:
        """Replace the workers whose step time is over twice the median, even in the faster of two windows.

        This window and the previous one stand for DLRover's two rounds of measurement.
        """
        before = self._busy_before
        processes = self._processes_before
        self._busy_before = window.busy
        self._processes_before = state.processes
        flagged = np.zeros(len(window.busy), dtype=bool)
        if before is None:
            return Decision(flagged)
        same = np.array(
            [earlier == current for earlier, current in zip(processes, state.processes, strict=True)]
        )
        measured = window.same_process & state.ready & same & ~np.isnan(window.busy) & ~np.isnan(before)
        if measured.sum() <= 3:
            return Decision(flagged)
        faster = np.minimum(window.busy, before)
        flagged = measured & (faster > 2.0 * np.median(faster[measured]))
        return _replacing(flagged, state)


class _ConsecutiveWindows:
    def __init__(self, judge: Detector, windows: int) -> None:
        self._judge = judge
        self._windows = windows
        self._streaks: dict[int, tuple[ProcessId, int]] = {}

    def judge(self, window: Window, state: JobState) -> Decision:
        matched = self._judge.judge(window, state).flagged
        before = self._streaks
        self._streaks = {}
        for rank in np.flatnonzero(matched).tolist():
            process = state.processes[rank]
            earlier_process, windows = before.get(rank, (process, 0))
            self._streaks[rank] = (process, windows + 1 if process == earlier_process else 1)
        enough = [rank for rank, (_, windows) in self._streaks.items() if windows >= self._windows]
        flagged = np.isin(np.arange(len(matched)), enough)
        return _replacing(flagged, state)


def with_patience(rule: Rule, windows: int) -> Rule:
    """Return a straggler rule that acts only once `rule` has flagged a worker `windows` times in a row."""
    if windows == 1:
        return rule
    description = f"{rule.description}, if that holds for {windows} measurement windows in a row"
    return Rule(rule.name, description, lambda: _ConsecutiveWindows(rule.new_detector(), windows))


def drop_ratio(window: Window, _measured: Flags) -> Flags:
    """Flag the workers that had over 80 % of their gradients dropped as late: a naive straggler rule."""
    flagged: Flags = 1.0 - window.accepted_ratio > 0.8
    return flagged


def nvrx(window: Window, measured: Flags) -> Flags:
    """Flag the workers whose speed is below 75 % of the fastest worker's, as NVIDIA's NVRx does."""
    flagged: Flags = np.min(window.busy[measured]) / window.busy < 0.75
    return flagged


def envoy(window: Window, measured: Flags) -> Flags:
    """Flag the workers with unusually few on-time gradients, as Envoy's outlier detection would."""
    rate = np.where(measured, window.accepted_ratio, np.inf)
    if measured.sum() < 5:
        return np.zeros_like(measured)
    low = rate < np.mean(rate[measured]) - 1.9 * np.std(rate[measured])
    worst = np.argsort(rate, kind="stable")[: max(1, int(0.1 * measured.sum()))]
    flagged: Flags = low & np.isin(np.arange(len(rate)), worst)
    return flagged


def hadoop(window: Window, measured: Flags) -> Flags:
    """Flag the workers with unusually long step times, by Hadoop's straggler rule."""
    if measured.sum() < 10:
        return np.zeros_like(measured)
    median = np.median(window.busy[measured])
    deviation = MAD_TO_SIGMA * np.median(np.abs(window.busy[measured] - median))
    flagged: Flags = window.busy > median + 3.0 * deviation
    return flagged


THIRD_PARTY_RULES: Final = (
    Rule(
        "drop-ratio",
        "replaces a worker whose gradient is dropped as late in more than 80 % of the iterations",
        lambda: Threshold(drop_ratio),
    ),
    Rule(
        "nvrx",
        "replaces a worker whose speed is below 75 % of the fastest worker's (NVIDIA's NVRx)",
        lambda: Threshold(nvrx),
    ),
    Rule(
        "dlrover",
        "replaces a worker that takes over twice the median step time in two measurements in a row (DLRover)",
        _DlRover,
    ),
    Rule(
        "envoy",
        "replaces a worker whose share of on-time gradients is 1.9 standard deviations below the mean "
        "(Envoy)",
        lambda: Threshold(envoy),
    ),
    Rule(
        "hadoop",
        "replaces a worker whose step time is 3 standard deviations (estimated robustly) above the median "
        "(Hadoop)",
        lambda: Threshold(hadoop),
    ),
)
NEVER: Final = Rule("none", "baseline that never replaces a worker", _NoAction)
ORACLE: Final = Rule(
    "oracle", "perfect detector that is told which workers are permanently slow, and replaces them", _Oracle
)


class BackupSyncDetector:
    """Applies BackupSync's own threshold rule (`stragglers.assess`) to one simulated job."""

    rule = StragglerRule.THRESHOLD

    def __init__(self, spec: StragglerSpec, shape: JobShape) -> None:
        """The mode becomes Enforce, because only a rule that replaces workers can be compared."""
        self.history = StragglerHistory()
        self._spec = spec.model_copy(update={"mode": StragglerMode.ENFORCE})
        self._shape = shape

    def judge(self, window: Window, state: JobState) -> Decision:
        """Decide which workers to flag and replace, from the measurement window that has just closed."""
        return self._assess(window_samples(window, state.reported_processes, START_TIME + state.now), state)

    def _assess(self, samples: Samples, state: JobState) -> Decision:
        result = assess(self._spec, self._job_view(state), samples, self.history, START_TIME + state.now)
        self.history = result.history
        flagged = np.zeros(len(state.processes), dtype=bool)
        flagged[[verdict.rank for verdict in result.verdicts if verdict.state == "Straggler"]] = True
        remedy = result.remedy
        if remedy is None or remedy.dry:
            return Decision(flagged)
        ranks = (remedy.rank, *remedy.others)
        return Decision(
            flagged,
            restart=ranks if remedy.kind == "Restart" else (),
            surge=ranks if remedy.kind == "Surge" else (),
            cancel=ranks if remedy.kind == "CancelSurge" else (),
        )

    def _job_view(self, state: JobState) -> JobView:
        attempts = [process.attempt for process in state.reported_processes]
        members = []
        for rank, process in enumerate(state.processes):
            member = MemberView(
                rank=rank,
                attempt=attempts[rank],
                start=process.start,
                node=process.node(rank),
                ready=bool(state.ready[rank]),
            )
            members.append(member)
            if state.surging[rank]:
                successor = ProcessId(process.attempt + 1)
                node = successor.node(rank)
                members.append(
                    MemberView(rank=rank, attempt=successor.attempt, node=node, ready=False, candidate=True)
                )
        return JobView(
            workers=self._shape.required,
            backups=self._shape.backups,
            members=tuple(members),
            iterations_left=state.iterations_left,
            restarts_all=state.restarts_all,
            rule=self.rule,
            start_seconds=self._shape.surge_seconds,
        )


class BreakEvenDetector(BackupSyncDetector):
    """Applies BackupSync's break-even rule, which also decides after each block, between windows."""

    rule = StragglerRule.BREAK_EVEN

    def __init__(self, spec: StragglerSpec, shape: JobShape) -> None:
        super().__init__(spec, shape)
        self.metrics = LossMetrics()
        self._latest_window = Samples(at=START_TIME, epoch=EPOCH)

    def measure(self, block: Block, state: JobState) -> None:
        """Update the lost time from `block`, as the aggregator does whether or not it is scraped."""
        self.metrics.take(block, state.reported_processes)

    @override
    def judge(self, window: Window, state: JobState) -> Decision:
        self._latest_window = window_samples(window, state.reported_processes, START_TIME + state.now)
        return self.judge_losses(state)

    def judge_losses(self, state: JobState) -> Decision:
        """Decide which workers to replace, from the time they have cost and their latest step times."""
        samples = structs.replace(
            self._latest_window,
            at=START_TIME + state.now,
            blocks=self.metrics.slow_workers.blocks,
            slow_workers=self.metrics.slow_workers.current(),
            examples=self.metrics.examples,
        )
        return self._assess(samples, state)


def window_samples(window: Window, processes: Sequence[ProcessId], at: float) -> Samples:
    """Return a window's statistics as the aggregator's metrics, scraped at Unix time `at`."""
    count = window.samples.tolist()
    busy = window.busy.tolist()
    late = window.late_ratio.tolist()
    accepted = window.accepted_ratio.tolist()
    return Samples(
        at=at,
        window_id=window.number,
        window_iterations=window.iterations,
        window_seconds=window.seconds,
        iteration_p50=window.iteration_p50,
        epoch=EPOCH,
        workers=tuple(
            WorkerSample(
                rank=rank,
                attempt=process.attempt,
                start=process.start,
                window_id=window.number,
                samples=count[rank],
                busy_p50=busy[rank] if count[rank] else 0.0,
                late_ratio=late[rank],
                accepted_ratio=accepted[rank],
            )
            for rank, process in enumerate(processes)
            if process != NO_PROCESS
        ),
    )


def backupsync_rule(spec: StragglerSpec, shape: JobShape) -> Rule:
    """Return the BackupSync rule, break-even or threshold, that a new job with `spec` gets."""
    if _uses_break_even(spec):
        description = "BackupSync's break-even rule, which a job with these settings gets"
        return Rule("ours", description, lambda: BreakEvenDetector(spec, shape))
    description = "BackupSync's threshold rule, which a job with these settings gets"
    return Rule("ours", description, lambda: BackupSyncDetector(spec, shape))


def other_backupsync_rule(spec: StragglerSpec, shape: JobShape) -> Rule:
    """Return the rule that `spec` does not select, with `minimumPeers` lowered for a small job."""
    if not _uses_break_even(spec):
        description = "BackupSync's break-even rule (spec.stragglers.rule: BreakEven)"
        return Rule("break-even", description, lambda: BreakEvenDetector(spec, shape))
    description = "BackupSync's threshold rule (spec.stragglers.rule: Threshold)"
    peers = max(FEWEST_PEERS, shape.workers - 1)
    if peers < spec.minimum_peers:
        description += f", with minimumPeers lowered to {peers}"
        spec = spec.model_copy(update={"minimum_peers": peers})
    return Rule("threshold", description, lambda: BackupSyncDetector(spec, shape))


def _uses_break_even(spec: StragglerSpec) -> bool:
    if spec.rule is None:
        return not spec.tuned_thresholds
    return spec.rule is StragglerRule.BREAK_EVEN


class LossMetrics:
    """Finds a simulated job's slow workers and the time that they have cost, as the aggregator would.

    It sees the times of accepted gradients, and of the late mini-batches that ran to completion. It is told
    neither the true slowdowns nor the sizes of uneven batches.
    """

    def __init__(self) -> None:
        self.slow_workers = SlowWorkers()
        self.examples = 0
        """The training examples so far. Each accepted gradient counts as one."""
        self._meter = LostTimeMeter()
        self._processes: Sequence[tuple[int, int]] = ()

    def take(self, block: Block, processes: Sequence[tuple[int, int]]) -> None:
        """Update the slow workers and their lost time; `processes` has each rank's attempt and start."""
        ended = [rank for rank, earlier in enumerate(self._processes) if processes[rank] != earlier]
        if len(ended) == len(processes):
            self._meter = LostTimeMeter()
        else:
            for rank in ended:
                self._meter.forget(rank)
        self._processes = processes
        durations = block.seconds.tolist()
        for seconds, accepted, dropped in zip(
            durations, block.accepted.tolist(), block.dropped.tolist(), strict=True
        ):
            steps = _steps(accepted)
            if steps:  # otherwise all its workers have been replaced
                self._meter.add(steps, seconds, _steps(dropped), _arrivals(steps, len(processes)))
            self.examples += len(steps)
        losses = [structs.replace(loss, attempt=processes[loss.rank][0]) for loss in self._meter.flush()]
        self.slow_workers.take(losses, sum(durations))


def _arrivals(steps: Steps, workers: int) -> Arrivals | None:
    if len(steps) == workers:
        return None
    return Arrivals(len(steps), {rank: step.compute for rank, step in steps.items()})


def _steps(times: Sequence[float]) -> Steps:
    return {rank: Step(seconds, 0.0) for rank, seconds in enumerate(times) if not math.isnan(seconds)}
