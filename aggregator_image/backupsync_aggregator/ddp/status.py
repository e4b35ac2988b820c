"""Builds the status and the metrics of a DDP job from its trace lines."""

import logging
import math
from collections import Counter

from msgspec import structs

from backupsync.analysis.run_warnings import RankOutcomes, RunContext
from backupsync.ddp.server import STATE_AFTER, RankServer
from backupsync.protocol.control_api import AggregatorStatus, Desired, LiveSettings, MemberStatus
from backupsync.protocol.launch_config import AggregatorLaunch
from backupsync.spec import JobSpec
from backupsync.trace import Gradient, Line, Membership
from backupsync_aggregator.network.admission import RefusalLog
from backupsync_aggregator.network.transport import Link
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.recorder import Recorder

_log = logging.getLogger(__name__)


class DdpStatus:
    """Builds the status and the metrics of a DDP job. A replaced worker's successor takes over its entry."""

    def __init__(self, launch: AggregatorLaunch, recorder: Recorder, metrics: Metrics, spec: JobSpec) -> None:
        self.settings = LiveSettings.of(spec)
        self.lacks_iterations = False
        """Whether the job has had iterations before this aggregator started that are not in its trace."""
        self._skip_policy = spec.aggregation.skip_policy
        self.refusals = RefusalLog()
        self._launch = launch
        self._recorder = recorder
        self._metrics = metrics
        self._latest: dict[int, Membership] = {}
        self._devices: dict[int, str] = {}
        self._gradients: Counter[MemberId] = Counter()
        metrics.learning_rate.set(math.nan)  # only the script knows it

    def take(self, line: Line, server: RankServer) -> None:
        """Update a worker's state, gradient count and device from a trace line that `server` has written."""
        if isinstance(line, Membership):
            self._latest[line.rank] = line
            _log.info("worker %d (attempt %d): %s", line.rank, line.attempt, line.event)
        elif isinstance(line, Gradient):
            self._gradients[MemberId(line.rank, line.attempt)] += 1
            if device := server.live.get(line.rank):
                self._devices[line.rank] = device

    def build(self, server: RankServer, desired: Desired, now: float, *, over: bool) -> AggregatorStatus:
        """Return the status without its outcome. If the job is `over`, its counts are final."""
        recorder = self._recorder
        counters = self._recorder.counters
        joined = {(line.rank, line.attempt) for line in self._latest.values()}
        have_all_joined = desired.members and all(
            (member.rank, member.attempt) in joined for member in desired.members
        )
        untrained = structs.replace(counters.untrained(), incomplete=self.lacks_iterations)
        warnings = recorder.warnings(RunContext(ddp=True, over=over, skip_policy=self._skip_policy))
        recorder.log_new(warnings)
        return AggregatorStatus(
            job=self._launch.job,
            uid=self._launch.uid,
            epoch=self._launch.epoch,
            phase="Training" if have_all_joined else "Joining",
            message=recorder.problem,
            applied=desired.order,
            settings=self.settings,
            trace_limit=self._launch.trace_limit,
            required=desired.workers,
            backups=desired.backup_workers,
            iteration=server.iteration,
            examples=server.examples,
            rate=0.0 if server.hang else recorder.rate(now),
            hang=None if over else server.hang,
            standstill=server.standstill,
            standstill_note=server.note if server.note and not over else None,
            loss=recorder.loss,
            skipped_ratio=round(counters.skipped_ratio, 4),
            saved_seconds=round(counters.saving(desired.backup_workers), 1),
            untrained=untrained if server.iteration else None,
            time_breakdown=counters.breakdown(),
            members=tuple(self._member(self._latest[rank], server) for rank in sorted(self._latest)),
            supervisors=server.supervisors.statuses(),
            refusals=self.refusals.all(),
            version_conflict=server.version_conflict,
            remarks=warnings,
        )

    def export(self, status: AggregatorStatus, server: RankServer, link: Link) -> None:
        """Update the Prometheus metrics from the job's status and the socket's byte counts."""
        metrics = self._metrics
        self._recorder.keep_only({MemberId(member.rank, member.attempt) for member in status.members})
        metrics.set_status(status)
        metrics.set_ddp(self._recorder.counters, status.backups, server.placement())
        metrics.raise_to(metrics.received_bytes, link.received_bytes)
        metrics.raise_to(metrics.sent_bytes, link.sent_bytes)

    def _member(self, line: Membership, server: RankServer) -> MemberStatus:
        member = MemberId(line.rank, line.attempt)
        totals = self._recorder.counters.ranks.get(line.rank, RankOutcomes())
        return MemberStatus(
            rank=line.rank,
            attempt=line.attempt,
            start=0,
            state=STATE_AFTER[line.event],
            phase="",
            device=self._devices.get(line.rank, ""),
            accepted=totals.accepted,
            dropped=totals.dropped,
            skipped_ratio=round(totals.skipped_ratio, 4),
            batch_size=totals.batch_size,
            commits=self._gradients[member],
            busy_p50_seconds=self._recorder.busy_p50(member),
            silent_seconds=server.silent.get(line.rank),
            finished=server.has_finished(line.rank),
        )
