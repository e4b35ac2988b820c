"""Builds and publishes the aggregator's status: progress, workers, checkpoints and warnings."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import groupby
from typing import Any, Final

from msgspec import structs

from backupsync import reasons
from backupsync.analysis.run_warnings import RunContext
from backupsync.analysis.run_warnings.checks import SUMMED_UP
from backupsync.analysis.run_warnings.counters import RankOutcomes, RunCounters
from backupsync.analysis.waiting.common_delays import CAUSE_OF_PART
from backupsync.analysis.waiting.totals import TimeBreakdown
from backupsync.ddp.hangs import HANG_SECONDS, MAY_BE_NORMAL
from backupsync.protocol.control_api import (
    AggregatorStatus,
    CheckpointIntervals,
    LiveSettings,
    MemberStatus,
    Phase,
    ShardSilence,
    VirtualStatus,
)
from backupsync.protocol.launch_config import AggregatorLaunch, PodGracePeriods
from backupsync.protocol.status_fields import GAP_NOT_CLOSING
from backupsync.reasons import Remark
from backupsync.runtime.formatting import format_duration
from backupsync.trace import Unsaved
from backupsync_aggregator.backup_advisor import BackupAdvisor
from backupsync_aggregator.checkpoints.grace_period import grace_warning
from backupsync_aggregator.checkpoints.saver import Saver
from backupsync_aggregator.control_server import Mailbox
from backupsync_aggregator.executor import Executor
from backupsync_aggregator.handlers.program_warnings import ScriptReports
from backupsync_aggregator.handlers.shard_supervisor import ShardSupervisor
from backupsync_aggregator.memory_reporter import MemoryReporter
from backupsync_aggregator.network.admission import RefusalLog
from backupsync_aggregator.network.peers import Peers
from backupsync_aggregator.network.transport import Link
from backupsync_aggregator.round import AnyRound, MemberView, VirtualRound
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.recorder import Recorder
from backupsync_aggregator.telemetry.stream_gaps import StreamGaps

_INTERVAL_SECONDS: Final = 0.1


class RunWarnings:
    """Derives the warnings in the job's status from its training statistics and its checkpoint writes."""

    def __init__(
        self,
        recorder: Recorder,
        saver: Saver,
        manifest: Mapping[str, Any],
        grace_periods: PodGracePeriods | None,
    ) -> None:
        self._recorder = recorder
        self._saver = saver
        self._manifest = manifest
        self._grace_periods = grace_periods
        self._unsaved = ""

    def refresh(
        self, round_: AnyRound, now: float, settings: LiveSettings | None, *, over: bool
    ) -> tuple[Remark, ...]:
        """Return the status's warnings, and log each kind once. Once it is `over`, counts are final."""
        if settings is not None and settings.checkpoint_intervals is not None:
            self._manifest = _with_intervals(self._manifest, settings.checkpoint_intervals)
        if not over:
            self._count_unsaved(round_.iteration, now)
        recorder = self._recorder
        remarks = recorder.warnings(
            RunContext.of(self._manifest, length=recorder.batches_per_epoch, over=over)
        )
        may_have_become_slow = recorder.slowdown.has_new_delay and not over
        if may_have_become_slow and reasons.EXCHANGE_BOTTLENECK not in recorder.logged_reasons:
            remarks = tuple(remark for remark in remarks if remark.reason != reasons.EXCHANGE_BOTTLENECK)
        if self._saver.slow:
            remedy = f"raise {self._saver.interval.fields}, or use faster storage"
            fact = self._with_wait_cause(self._saver.slow)
            remarks = (*remarks, Remark(reasons.CHECKPOINTS_SLOW, fact, remedy))
        if warning := self._grace_warning(settings):
            remarks = (*remarks, warning)
        recorder.log_new(remarks)
        return remarks

    def breakdown(self) -> TimeBreakdown | None:
        """Return what the job's time was spent on, with advice on speeding it up; None if not yet known."""
        breakdown = self._recorder.counters.breakdown(self._manifest, self._recorder.batches_per_epoch)
        if breakdown is None:
            return None
        findings = tuple(
            structs.replace(finding, remedy=self._with_wait_cause(finding.remedy))
            if finding.cause == CAUSE_OF_PART["checkpoints"] and finding.remedy
            else finding
            for finding in breakdown.findings
        )
        return structs.replace(breakdown, findings=findings)

    def _with_wait_cause(self, text: str) -> str:
        return f"{text}; {self._saver.wait_cause}" if self._saver.wait_cause else text

    def _grace_warning(self, settings: LiveSettings | None) -> Remark | None:
        if self._saver.checkpoint_time is None or settings is None:
            return None
        return grace_warning(self._saver.checkpoint_time, settings.suspend_grace_seconds, self._grace_periods)

    def _count_unsaved(self, iteration: int, now: float) -> None:
        problem = self._saver.problem
        if problem and problem != self._unsaved:
            self._recorder.write(Unsaved(at=now, iteration=iteration, error=problem))
        self._unsaved = problem


def _with_intervals(manifest: Mapping[str, Any], intervals: CheckpointIntervals) -> Mapping[str, Any]:
    """Return the manifest with the checkpoint intervals now in use, so that advice is based on those."""
    spec = manifest.get("spec", {})
    checkpoint = spec.get("checkpoint", {}) | intervals.manifest_fields
    return {**manifest, "spec": spec | {"checkpoint": checkpoint}}


def append_warnings(message: str, remarks: tuple[Remark, ...]) -> str:
    """Return the job's final message with its warnings appended, except merely informational ones."""
    informational = (SUMMED_UP, reasons.TORCH_NOT_TESTED)
    return "; ".join([message, *(remark.fact for remark in remarks if remark.reason not in informational)])


@dataclass(frozen=True)
class StatusSources:
    """The parts of the aggregator from which its status is collected."""

    link: Link
    peers: Peers
    recorder: Recorder
    saver: Saver
    executor: Executor
    metrics: Metrics
    refusals: RefusalLog
    version_conflict: Callable[[], str]
    parameter_groups: Callable[[], str]
    went_back_to: Callable[[], int | None]
    advisor: BackupAdvisor
    scripts: ScriptReports
    memory: MemoryReporter
    shards: ShardSupervisor | None = None


class StatusPublisher:
    """Builds the aggregator's status (progress, workers, checkpoints and warnings), and publishes it.

    The service creates it, and only the event loop calls it. The HTTP server's thread never reads the live
    state: it serves the latest published status, which is immutable.
    """

    def __init__(self, launch: AggregatorLaunch, sources: StatusSources, mailbox: Mailbox) -> None:
        self.applied = (0, 0)
        """The `order` of the last desired state that has been applied."""
        self.settings: LiveSettings | None = None
        self._launch = launch
        self._sources = sources
        self._mailbox = mailbox
        self._published: AggregatorStatus | None = None
        self._published_at = float("-inf")
        self._stream_gaps = StreamGaps()
        self._first: tuple[float, int] | None = None
        """In virtual time, the real time and the iteration at which training was first seen."""
        self._remarks = RunWarnings(
            sources.recorder, sources.saver, launch.manifest, launch.grace_periods or None
        )

    def publish(self, round_: AnyRound, now: float, *, at_once: bool = False) -> None:
        """Hand the status to the HTTP server and update the metrics, at a limited rate unless `at_once`."""
        self._sources.recorder.flush(now)
        if now - self._published_at < _INTERVAL_SECONDS and not at_once:
            return
        self._published_at = now
        executor = self._sources.executor
        if executor.store is not None and executor.finished is None:
            workers = round_.required + round_.backups
            self._sources.memory.refresh(executor.store.parameters.schema, workers, now)
        status = self.status(round_, now)
        self._published = status
        self._mailbox.publish(status)
        self._update_metrics(status.for_display())

    def publish_silence(self, silence: ShardSilence | None) -> None:
        """Publish the last status with the silent shards. In the middle of an update, nothing else is new."""
        if self._published is not None:
            waiting = structs.replace(self._published, shard_silence=silence, rate=0.0, eta_seconds=None)
            self._mailbox.publish(waiting)

    def _update_metrics(self, status: AggregatorStatus) -> None:
        sources = self._sources
        metrics = self._sources.metrics
        unfenced = {
            MemberId(member.rank, member.attempt) for member in status.members if member.state != "Fenced"
        }
        sources.recorder.keep_only(unfenced | {peer.member for peer in sources.peers})
        metrics.set_status(status)
        if sources.shards is not None:
            metrics.shards.publish(sources.shards.links.count, status.shards, sources.shards.timings)
        if status.parts:
            metrics.mirrors.publish(status.parts)
        metrics.raise_to(metrics.received_bytes, sources.link.received_bytes)
        metrics.raise_to(metrics.sent_bytes, sources.link.sent_bytes)
        if (store := sources.executor.store) is not None:
            metrics.raise_to(metrics.discarded_chunks, store.gradients.discarded_chunks)

    def status(self, round_: AnyRound, now: float) -> AggregatorStatus:
        """Return the aggregator's current status."""
        if not isinstance(round_, VirtualRound):
            return self._status(round_, now)
        status = self._status(round_, round_.now)
        members = tuple(structs.replace(member, phase="virtual", device="") for member in status.members)
        virtual = VirtualStatus(
            seconds=round_.now, required=status.required, backups=status.backups, members=members
        )
        if self._first is None and status.phase == "Training":
            self._first = (now, status.iteration)
        since, first = self._first or (now, status.iteration)
        rate = (status.iteration - first) / (now - since) if now > since else 0.0  # per second of real time
        return structs.replace(
            status,
            required=0,
            backups=0,
            members=self._members(round_.processes.members),
            rate=rate,
            eta_seconds=_eta(round_, rate),
            virtual=virtual,
        )

    def _track_catching_up(self, round_: AnyRound) -> str | None:
        members = round_.members
        if not any(view.catching_up for view in members.values()):
            return None
        is_gap_lasting = self._stream_gaps.update(members, round_.shared_position)
        return catching_up_note(members, is_gap_lasting=is_gap_lasting)

    def _status(self, round_: AnyRound, now: float) -> AggregatorStatus:
        recorder = self._sources.recorder
        executor = self._sources.executor
        rate = recorder.rate(now)
        phase, reason, message = self._phase(round_)
        remarks = self._remarks.refresh(round_, now, self.settings, over=executor.finished is not None)
        remarks += self._sources.scripts.startup_warnings(joined=bool(round_.members or self._sources.peers))
        catching_up = self._track_catching_up(round_) if phase == "Training" else None
        is_training = phase == "Training" and reason in (reasons.NONE, reasons.REDISTRIBUTED)
        should_advance = is_training and catching_up is None
        position_loss = round_.position_loss
        if any(remark.reason == reasons.STREAM_READ_AGAIN for remark in remarks):
            position_loss = "the stream's state cannot be used"
        return AggregatorStatus(
            job=self._launch.job,
            uid=self._launch.uid,
            epoch=self._launch.epoch,
            phase=phase,
            reason=reason,
            message=append_warnings(message, remarks) if phase == "Succeeded" else message,
            applied=self.applied,
            settings=self.settings,
            trace_limit=self._launch.trace_limit,
            required=round_.required,
            backups=round_.backups,
            fewest_workers=round_.fewest_workers,
            cannot_redistribute=round_.cannot_redistribute,
            iteration=round_.iteration,
            iterations_total=round_.iterations_total,
            examples=round_.examples,
            examples_total=round_.examples_total,
            data_epochs=round_.data_epochs,
            rate=rate,
            eta_seconds=_eta(round_, rate),
            loss=recorder.loss,
            time_breakdown=self._remarks.breakdown(),
            learning_rate=recorder.learning_rate,
            parameter_groups=self._sources.parameter_groups(),
            went_back_to=self._sources.went_back_to(),
            gradient_norm=recorder.gradient_norm,
            best=self._sources.saver.best.written,
            noise_scale=executor.noise.scale,
            evaluation=recorder.evaluation,
            evaluation_iteration=recorder.evaluation_iteration,
            evaluation_problem=recorder.evaluation_problem,
            metrics=recorder.logged,
            checkpoint_iteration=self._sources.saver.newest,
            suspension_problem=self._sources.saver.problem if self._sources.saver.blocks_suspension else "",
            members=_with_earlier_counts(self._members(round_.members), recorder.counters),
            shards=self._sources.shards.statuses() if self._sources.shards else (),
            parts=self._sources.shards.part_statuses() if self._sources.shards else (),
            shard_silence=self._sources.shards.links.silence if self._sources.shards else None,
            standstill_note=standstill_note(recorder.pause_seconds(now)) if should_advance else None,
            catching_up=catching_up,
            position_loss=position_loss,
            refusals=self._sources.refusals.all(),
            version_conflict=self._sources.version_conflict(),
            left_out=recorder.counters.left_out,
            remarks=remarks,
            after_loop=self._sources.scripts.after_loop,
            choice=self._sources.advisor.choice,
            timing=recorder.slowdown.timing,
            memory_needs=self._sources.memory.needs,
        )

    def _phase(self, round_: AnyRound) -> tuple[Phase, reasons.Reason, str]:
        finish = self._sources.executor.finished
        if finish is not None:
            return finish.outcome, finish.reason, finish.message
        if self._sources.shards is not None and (obstacle := self._sources.shards.obstacle()):
            return "Joining", *obstacle
        saver = self._sources.saver
        message = "; ".join(filter(None, (round_.message, saver.problem, self._sources.recorder.problem)))
        reason = reasons.CHECKPOINT_FAILED if saver.problem else round_.reason
        return round_.phase, reason, message

    def _members(self, members: Mapping[MemberId, MemberView]) -> tuple[MemberStatus, ...]:
        return tuple(self._member(member, view) for member, view in sorted(members.items()))

    def _member(self, member: MemberId, view: MemberView) -> MemberStatus:
        peer = self._sources.peers.of(member)
        return MemberStatus(
            rank=member.rank,
            device=self._sources.peers.device_of(member),
            attempt=member.attempt,
            start=view.start,
            state=view.state,
            phase=peer.phase if peer else "gone",
            accepted=view.accepted,
            dropped=view.dropped,
            refused=view.refused,
            batch_size=self._sources.recorder.counters.batch_size(member.rank),
            commits=view.commits,
            busy_p50_seconds=self._sources.recorder.busy_p50(member),
            last_outcome=view.last_outcome,
            is_catching_up=view.catching_up is not None,
        )


def standstill_note(pause_seconds: float) -> str | None:
    """Return a note that no iteration has ended for `pause_seconds`; None below `HANG_SECONDS`."""
    if pause_seconds < HANG_SECONDS:
        return None
    cause = "the job waits for the workers' gradients"
    return f"no iteration has ended for {format_duration(pause_seconds)}: {cause}; {MAY_BE_NORMAL}"


def catching_up_note(members: Mapping[MemberId, MemberView], *, is_gap_lasting: bool = False) -> str | None:
    """Return a note on the workers that are catching up with their stream, or None."""
    behind = {member.rank: view.catching_up for member, view in members.items() if view.catching_up}
    if not behind:
        return None
    position, target = max(behind.values(), key=lambda progress: progress[1] - progress[0])
    who = f"{len(behind)} workers are" if len(behind) > 1 else f"worker {min(behind)} is"
    last = "the last is " if len(behind) > 1 else ""
    note = f"{who} catching up with the stream: {last}at mini-batch {position:,} of {target:,}"
    if is_gap_lasting:
        note += f"; {GAP_NOT_CLOSING}, because the job trains at least as fast as the stream is read"
    return note


def _with_earlier_counts(
    members: tuple[MemberStatus, ...], counters: RunCounters
) -> tuple[MemberStatus, ...]:
    """Add the gradient counts from before this aggregator started to each rank's first worker."""
    counted = []
    for rank, group in groupby(members, lambda member: member.rank):
        first, *later = group
        total = counters.ranks.get(rank, RankOutcomes())
        accepted = max(0, total.accepted - sum(member.accepted for member in later))
        dropped = max(0, total.dropped + total.unfinished - sum(member.dropped for member in later))
        refused = max(0, total.refused + total.not_finite - sum(member.refused for member in later))
        counted += [structs.replace(first, accepted=accepted, dropped=dropped, refused=refused), *later]
    return tuple(counted)


def _eta(round_: AnyRound, rate: float) -> float | None:
    total = round_.iterations_total
    if round_.phase in ("Succeeded", "Failed"):  # it may have ended before its last iteration
        return None
    return None if total is None or rate <= 0 else max(0, total - round_.iteration) / rate
