"""The event loop of a DDP job's aggregator. It never ends the job itself: the backend sends the outcome."""

import logging
import math
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

import zmq
from msgspec import structs

from backupsync import reasons
from backupsync.ddp.grace_period import GracePeriodCheck
from backupsync.ddp.server import RankServer
from backupsync.protocol.control_api import AggregatorStatus, Desired
from backupsync.protocol.launch_config import AggregatorLaunch, same_rank_remedy
from backupsync.protocol.wire.frames import Buffer, Rejected
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.process import require_open_files
from backupsync.runtime.signals import StopSignal, Waker
from backupsync.runtime.termination_message import MAX_BYTES, encode_final_status, write_termination_message
from backupsync.spec import JobSpec
from backupsync.trace import Ended, Iteration, Line, Noticed, Resized, Resumed
from backupsync_aggregator.control_server import Mailbox
from backupsync_aggregator.ddp.earlier_trace import read_earlier_trace
from backupsync_aggregator.ddp.status import DdpStatus
from backupsync_aggregator.event_loop import LINGER_SECONDS, STOP_SECONDS
from backupsync_aggregator.launch_settings import (
    control_server_of,
    desired_of,
    header_of,
    trace_of,
    windows_of,
)
from backupsync_aggregator.network.admission import RefusalHandler
from backupsync_aggregator.network.transport import Link, PeerUnreachable, Sender
from backupsync_aggregator.round.effects import Finish
from backupsync_aggregator.telemetry.clocks import Clock
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.recorder import Recorder

_TICK_SECONDS: Final = 0.05
_PUBLISH_SECONDS: Final = 0.2
_BURST: Final = 64
"""The most messages from ranks that the event loop handles in a row before it checks its deadlines."""
_LAST_BURST: Final = 100_000
"""The most queued messages that are read at the job's end, so that the last reports are traced."""

_log = logging.getLogger(__name__)


def serve_ddp_job(launch: AggregatorLaunch, spec: JobSpec) -> int:
    """Run a DDP job's aggregator until the backend ends it, and return the exit code."""
    require_open_files(spec.aggregation.total, per_worker=spec.worker.process_count + 2)
    with ExitStack() as opened:
        return DdpService(launch, spec, opened).run()


class DdpService:
    """The aggregator of a DDP job, which lets late ranks skip a backward pass and writes the trace.

    It connects a `RankServer` to the ranks' socket and to the operator or `backupsync run`. The aggregator's
    process has one, whose `run` is its event loop. Only the HTTP server has another thread, which serves the
    latest published status. The aggregator holds no tensors and never ends the job, so the ranks train on if
    it is lost. `opened` closes the socket, the server and the trace.
    """

    def __init__(self, launch: AggregatorLaunch, spec: JobSpec, opened: ExitStack) -> None:
        self._launch = launch
        self._desired = desired_of(launch)
        self._wake = opened.enter_context(closing(Waker()))
        self._signal = opened.enter_context(StopSignal(self._wake))
        key = launch.key()
        wire = spec.aggregation.wire
        metrics = Metrics()
        earlier = read_earlier_trace(launch)
        self._clock = Clock(earlier.started)
        self._began_at = self._clock.now()
        self._recorder = Recorder(trace_of(launch), metrics, windows_of(spec), earlier.counters)
        opened.callback(self._recorder.close)
        self._status = DdpStatus(launch, self._recorder, metrics, spec)
        self._grace_check = GracePeriodCheck() if spec.program.saves_on_sigterm else None
        self._link = Link(launch.endpoint, wire, None)
        opened.callback(self._link.close, linger_ms=0)
        sender = Sender(self._link, launch.epoch, wire.chunk_bytes)
        self._refuser = RefusalHandler(sender, metrics, self._status.refusals)
        self._mailbox = Mailbox(self._desired, self._wake.wake)
        self._http = control_server_of(launch, key, self._mailbox, metrics)
        opened.callback(self._http.close)
        self._server = RankServer(
            launch.uid,
            key,
            launch.epoch,
            processes=spec.worker.process_count,
            send=self._send,
            record=self._record,
            skip_policy=spec.aggregation.skip_policy,
            same_rank_remedy=same_rank_remedy(launch),
            log=lambda text: _log.warning("%s", text),
            timeout_seconds=wire.timeout_seconds,
        )
        traced = earlier.iteration, earlier.examples
        self._server.iteration, self._server.examples = max(traced, self._desired.continues_from)
        self._status.lacks_iterations = self._server.iteration > earlier.iteration
        self._poller = zmq.Poller()
        self._poller.register(self._link.socket, zmq.POLLIN)
        self._poller.register(self._wake.fileno(), zmq.POLLIN)
        self._ticked_at = -math.inf
        self._published_at = -math.inf

    def run(self) -> int:
        """Serve the ranks until this aggregator must end, then the final status; return the exit code."""
        self._open_trace()
        self._apply(self._desired)
        self._publish()
        if self._launch.http_file is not None:
            self._http.announce(Path(self._launch.http_file), self._launch.epoch)
        while (finish := self._finish()) is None:
            self._serve_once()
        self._server.supervisors.job_has_ended = self._desired.outcome is not None
        self._receive(_LAST_BURST)
        self._server.command_supervisors()
        self._end(finish)
        if finish.reason == reasons.TERMINATED:
            return int(Exit.RESTART)
        self._linger(finish)
        return 0

    def _open_trace(self) -> None:
        attempt = self._launch.epoch
        iteration = self._server.iteration
        appends = attempt > 1 and self._recorder.exists
        self._recorder.open(None if appends else header_of(self._launch, self._clock.started))
        if attempt > 1:
            self._record(Resumed(at=self._clock.now(), epoch=attempt, iteration=iteration, next_ticket=0))
            self._record_size(self._desired)  # the manifest may have changed
        _log.info("aggregator attempt %d serves a DDP job from iteration %d", attempt, iteration)
        _log.info("the script's output is in the workers' logs: pass --rank 0 or --all to `backupsync logs`")

    def _serve_once(self) -> None:
        due = self._server.due
        self._wait(_TICK_SECONDS if due is None else min(_TICK_SECONDS, due - self._clock.now()))
        if (desired := self._mailbox.take()) is not None:
            self._apply(desired)
        self._receive(_BURST)
        now = self._clock.now()
        self._server.tick(now)
        if now - self._ticked_at >= _TICK_SECONDS:
            self._ticked_at = now
            self._link.limiter.enforce_limit()
            self._recorder.flush(now)
        if desired is not None or now - self._published_at >= _PUBLISH_SECONDS:
            self._publish()

    def _wait(self, seconds: float) -> None:
        milliseconds = max(0, math.ceil(seconds * 1000))
        readable = dict(self._poller.poll(milliseconds))
        if self._wake.fileno() in readable:
            self._wake.clear()

    def _apply(self, desired: Desired) -> None:
        if desired.backup_workers != self._desired.backup_workers:
            self._record_size(desired)
        self._desired = desired
        if (settings := desired.settings) is not None:
            self._recorder.windows.resize(settings.window_iterations, settings.window_seconds)
            self._status.settings = settings
        if self._finish() is None:  # else the last reports of the present members are still needed
            attempts = {member.rank: member.attempt for member in desired.members}
            self._server.set_members(attempts, desired.backup_workers, self._clock.now())
            self._server.supervisors.desired = desired.group
            self._server.command_supervisors()

    def _receive(self, max_messages: int) -> None:
        for _ in range(max_messages):
            if (received := self._link.receive()) is None:
                return
            route, frames = received
            was_admitted = self._server.admits(route)
            try:
                self._server.receive(route, [frame.buffer for frame in frames], self._clock.now())
            except Rejected as error:
                self._refuser.record(None, error)
            if not was_admitted:
                self._link.limiter.count_message(frames[0], joined=self._server.admits(route))

    def _send(self, route: bytes, frames: Sequence[Buffer]) -> bool:
        try:
            self._link.send(route, frames)
        except PeerUnreachable:
            return False
        return True

    def _record(self, line: Line) -> None:
        self._recorder.write(line)
        self._status.take(line, self._server)
        if isinstance(line, Iteration) and self._grace_check is not None:
            grace_seconds = self._status.settings.suspend_grace_seconds
            if warning := self._grace_check.take(line.seconds, grace_seconds):
                self._record(Noticed.of(warning, line.at, line.iteration))

    def _record_size(self, desired: Desired) -> None:
        now = self._clock.now()
        iteration = self._server.iteration
        self._record(
            Resized(at=now, iteration=iteration, required=desired.workers, backups=desired.backup_workers)
        )

    def _publish(self, finish: Finish | None = None) -> AggregatorStatus:
        now = self._clock.now()
        self._published_at = now
        over = finish is not None and finish.outcome != "Suspended"
        status = self._status.build(self._server, self._desired, now, over=over)
        if finish is not None:
            status = structs.replace(
                status, phase=finish.outcome, reason=finish.reason, message=finish.message
            )
        self._status.export(status, self._server, self._link)
        self._mailbox.publish(status)
        return status

    def _finish(self) -> Finish | None:
        """Return the outcome and the reason with which this aggregator ends; None while it must go on."""
        if (outcome := self._desired.outcome) is not None:
            return Finish(outcome.phase, outcome.reason, outcome.message)
        if self._desired.stop:
            return Finish("Suspended", reasons.STOPPED, "the job was stopped")
        if self._desired.suspend:
            return Finish("Suspended", reasons.SUSPENDED, "the job was suspended")
        if self._signal.count or self._desired.hand_over:
            what = "received SIGTERM" if self._signal.count else "is moving to another node"
            message = f"the aggregator {what}; the workers skip nothing until there is a new one"
            return Finish("Suspended", reasons.TERMINATED, message)
        return None

    def _end(self, finish: Finish) -> None:
        now = self._clock.now()
        self._server.flush(now)
        self._record(
            Ended(
                at=now,
                iteration=self._server.iteration,
                outcome=finish.outcome,
                reason=finish.reason,
                message=finish.message,
                wall_seconds=now - self._began_at,
            )
        )
        self._recorder.flush()
        _log.info("%s: %s %s", finish.outcome, finish.reason, finish.message)
        write_termination_message(encode_final_status(self._publish(finish)), limit=MAX_BYTES)

    def _linger(self, finish: Finish) -> None:
        """Serve the final status until the backend has read it and stops this process, or is gone."""
        self._poller.unregister(self._link.socket)
        ended = self._clock.now()
        while True:
            waited = self._clock.now() - ended
            if min(waited, self._mailbox.unread_seconds) >= LINGER_SECONDS:
                return
            stopping = self._desired.stop or self._signal.count
            if stopping and (self._mailbox.end_seen or waited > STOP_SECONDS):
                return
            self._wait(_TICK_SECONDS)
            self._desired = self._mailbox.take() or self._desired
            self._publish(finish)
