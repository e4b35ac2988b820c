"""The event loop: one thread that owns the sockets, feeds the round and executes its effects."""

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

import zmq
from msgspec import structs

from backupsync import reasons
from backupsync.protocol.control_api import Desired, LiveSettings
from backupsync.protocol.launch_config import PodGracePeriods
from backupsync.protocol.wire.frames import Rejected
from backupsync.runtime.signals import StopSignal, Waker
from backupsync.runtime.termination_message import MAX_BYTES, encode_final_status, write_termination_message
from backupsync.spec import WireSpec
from backupsync_aggregator.checkpoints.grace_period import eviction_seconds
from backupsync_aggregator.checkpoints.interval import PreemptionSchedule
from backupsync_aggregator.checkpoints.saver import Saver
from backupsync_aggregator.control_server import Mailbox
from backupsync_aggregator.executor import Executor
from backupsync_aggregator.handlers.dispatcher import Dispatcher
from backupsync_aggregator.handlers.handshake import Handshake
from backupsync_aggregator.handlers.program_warnings import ScriptReports
from backupsync_aggregator.handlers.shard_supervisor import ShardSupervisor
from backupsync_aggregator.network.admission import RefusalHandler
from backupsync_aggregator.network.connection_limits import JOIN_SECONDS
from backupsync_aggregator.network.peers import Peers
from backupsync_aggregator.network.shard_links import ShardLost
from backupsync_aggregator.network.transport import Link, Sender
from backupsync_aggregator.round import AnyRound, Round
from backupsync_aggregator.round.data.job_order import JobOrder
from backupsync_aggregator.round.effects import Finish
from backupsync_aggregator.round.events import DesiredState, Event, MemberId, MemberLeft, Tick
from backupsync_aggregator.status import StatusPublisher
from backupsync_aggregator.store.parameter_store import ParameterStore
from backupsync_aggregator.telemetry.clocks import Clock

_TICK_SECONDS: Final = 0.05
_INSTANT: Final = 0.001
"""A poll that took more seconds has blocked, so the socket was empty until it returned."""
_SILENT_HEARTBEATS: Final = 2
"""How many heartbeats a worker may miss before `adaptiveWait` or Redistribute stops waiting for it."""
_BURST: Final = 256
"""The most messages that the event loop handles in a row before it checks its deadlines."""
_BURST_SECONDS: Final = 1.0
"""The longest time for that, so that an aggregator that is short of CPU still updates its status."""
LINGER_SECONDS: Final = 60.0
"""How long the status of an ended job is served for a backend that has not read it yet."""
STOP_SECONDS: Final = 1.0
"""How long at most the aggregator keeps serving the job's final status once it has been told to stop."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Components:
    """The components that the event loop drives."""

    link: Link
    wake: Waker
    stop: StopSignal
    mailbox: Mailbox
    clock: Clock
    peers: Peers
    sender: Sender
    executor: Executor
    handshake: Handshake
    saver: Saver
    refuser: RefusalHandler
    publisher: StatusPublisher
    wire: WireSpec
    """The job's network settings, which include the timeouts for silent and hanging workers."""
    chosen: Callable[[], Iterable[Event]]
    """Returns the pending events by which `aggregation.choose` changes N."""
    scripts: ScriptReports
    order: JobOrder
    apply_settings: Callable[[LiveSettings], None]
    shards: ShardSupervisor | None = None
    grace_periods: PodGracePeriods | None = None
    """The termination grace periods of the job's pods; None in a local job."""


class EventLoop:
    """The aggregator's main loop, which feeds messages, time and desired states to the state machine.

    The service creates it and calls `run` on the main thread. Only that thread uses the sockets, the training
    state machine and the parameter store, so none of them has a lock. The HTTP server's thread only reads
    what the loop has published, and leaves the desired state for it. Every event goes through `feed`, which
    carries out the state machine's decisions in their order.
    """

    def __init__(self, parts: Components, round_: AnyRound, desired: Desired) -> None:
        self._parts = parts
        self._round = round_
        self._desired = desired
        self._postponed: Desired | None = None
        """The latest desired state, if it asks for a suspension that waits for a checkpoint to succeed."""
        self._events: deque[Event] = deque()
        self._feeding = False
        self._silent: frozenset[MemberId] = frozenset()
        self._ended_at: float | None = None
        self._stopping = False
        self._preemption = PreemptionSchedule()
        self._ticked_at = float("-inf")
        self._empty_at = parts.clock.now()
        """When the socket was last seen empty, before which the next message cannot have arrived."""
        self._dispatcher = Dispatcher(
            parts.handshake, parts.peers, parts.executor, parts.sender, self.feed, parts.scripts, parts.order
        )
        self._set_desired(desired)
        if parts.shards is not None:
            parts.shards.links.on_long_wait = self._serve_backend

    def _serve_backend(self) -> None:
        """Exchange status and desired state while silent shards block the loop, so they can be given up."""
        assert self._parts.shards is not None
        links = self._parts.shards.links
        links.set_desired(self._parts.mailbox.latest.shards)
        self._shorten_wait_if_stopping(self._parts.shards)
        self._parts.publisher.publish_silence(links.silence)

    def _shorten_wait_if_stopping(self, shards: ShardSupervisor) -> None:
        desired = self._parts.mailbox.latest
        if desired.suspend or desired.stop or self._parts.stop.count:
            shards.prepare_to_stop()

    def publish_status(self) -> None:
        """Refresh the job status and the metrics that the aggregator serves over HTTP, at once."""
        self._parts.publisher.publish(self._round, self._parts.clock.now(), at_once=True)

    def run(self) -> None:
        """Run until the job's final status was read, or the process is stopped. Raises Fenced."""
        try:
            self._serve()
        except ShardLost as error:
            self._wait_for_replacement(str(error))
        shards = self._parts.shards
        leave = self._parts.executor.leave
        if shards is not None and leave is not None:
            shards.links.dismiss_all(leave)
        self._write_termination_message()  # again, because scripts may have left their loops since

    def _serve(self) -> None:
        parts = self._parts
        shards = self._parts.shards
        poller = zmq.Poller()
        poller.register(parts.link.socket, zmq.POLLIN)
        poller.register(parts.wake.fileno(), zmq.POLLIN)
        if shards is not None:
            poller.register(shards.links.socket, zmq.POLLIN)
        while not self._done():
            self._wait(poller)
            parts.wake.clear()
            if shards is None:
                drained = self._receive()
            else:
                self.apply_desired()  # a new shard may already be connecting
                self._shorten_wait_if_stopping(shards)
                shards.poll(ended=parts.executor.finished is not None)
                # Workers wait in their handshake until there are shards for the first one's parameters.
                serving = parts.executor.finished is not None or not shards.missing
                poller.register(parts.link.socket, zmq.POLLIN if serving else 0)
                self._take_released()
                drained = serving and self._receive()
            self.apply_desired()
            self._tick(check_timeouts=drained)
            if shards is not None:
                self._take_released()
                shards.links.flush_urgent()
                if (leave := parts.executor.leave) is not None:
                    shards.release_terminating(leave)

    def _wait_for_replacement(self, why: str) -> None:
        """After a shard is lost, only serve the status, which says `why`, until this process is stopped."""
        parts = self._parts
        poller = zmq.Poller()
        assert parts.shards is not None
        _log.error("%s", why)
        parts.executor.abort()
        parts.shards.lost_shard = why
        self._ended_at = None
        poller.register(parts.wake.fileno(), zmq.POLLIN)
        while not self._done():
            desired = parts.mailbox.take() or self._desired
            self._desired = desired
            parts.publisher.applied = desired.order
            self._stopping = desired.stop or parts.stop.count > 0
            if self._ended_at is None and (self._stopping or desired.suspend):
                parts.executor.evicted = not (desired.stop or desired.suspend)
                reason = reasons.STOPPED if desired.stop else reasons.SUSPENDED
                parts.executor.finished = Finish(
                    "Suspended", reason, f"{why}; the job stopped without a new checkpoint"
                )
                self._save_due()
            self.publish_status()
            poller.poll(int(_TICK_SECONDS * 1000))
            parts.wake.clear()

    def _wait(self, poller: zmq.Poller) -> None:
        """Wait for a message, a wake-up or the iteration's deadline, but at most `_TICK_SECONDS`."""
        begin = self._parts.clock.now()
        left = max(0.0, (self._round.deadline or math.inf) - begin)
        poller.poll(math.ceil(1000 * min(_TICK_SECONDS, left)))
        now = self._parts.clock.now()
        if now - begin > _INSTANT:
            self._empty_at = now

    def feed(self, *events: Event) -> None:
        """Pass events to the training state machine, and execute the effects that it returns."""
        self._events.extend(events)
        self._drain()

    def _drain(self) -> None:
        """Pass all queued events and lost connections to the round, and then write any due checkpoint."""
        if self._feeding:
            return
        self._feeding = True
        try:
            self._queue_losses()
            while self._events:
                now = self._parts.clock.now()
                for effect in self._round.on(self._events.popleft(), now):
                    self._parts.executor.execute(effect)
                if (prepared := self._parts.executor.prepared) is not None:
                    self._parts.executor.prepared = None
                    self._events.appendleft(prepared)
                if not self._events:
                    if self._parts.shards is not None:
                        self._parts.shards.links.flush_urgent()
                    self._parts.executor.run_deferred()
                    self._events.extend(self._parts.chosen())
                self._queue_losses()
        finally:
            self._feeding = False
        self._save_due()

    def _done(self) -> bool:
        if self._ended_at is None:
            return False
        linger_seconds = STOP_SECONDS if self._stopping else LINGER_SECONDS
        end_is_seen = self._stopping and (self._parts.mailbox.end_seen or self._parts.executor.hands_over)
        # A backend that still polls and has not sent a stop is waiting for scripts, which may send notes.
        is_watched = not self._stopping and self._parts.mailbox.unread_seconds < linger_seconds
        has_lingered = self._parts.clock.now() - self._ended_at > linger_seconds
        return end_is_seen or (has_lingered and not is_watched)

    def _receive(self) -> bool:
        """Handle a limited number of waiting messages; return True if the socket is now empty."""
        end = self._parts.clock.now() + _BURST_SECONDS
        for _ in range(_BURST):
            received = self._parts.link.receive()
            if received is None:
                self._empty_at = self._parts.clock.now()
                return True
            self._take(*received)
            if self._parts.clock.now() >= end:
                break
        return False

    def _take(self, route: bytes, frames: Sequence[zmq.Frame], *, was_held: bool = False) -> None:
        parts = self._parts
        peer = parts.peers.by_route(route)
        if peer is not None and peer.member in self._silent and not was_held:
            self._silent -= {peer.member}  # before its gradient can begin an iteration without it
            self.feed(Tick(self._silent))
        try:
            self._dispatcher.take(route, frames, parts.clock.now(), self._empty_at, was_held=was_held)
        except Rejected as error:
            parts.refuser.refuse(route, peer, error)
        if peer is None:
            parts.link.limiter.count_message(frames[0], joined=bool(parts.peers.by_route(route)))
        if parts.sender.lost:
            self._drain()

    def _take_released(self) -> None:
        """Handle the messages that had to wait until the shards had received their worker's gradient."""
        while (store := self._parts.executor.store) is not None:
            if (resent := store.gradients.take_resent()) is not None:
                self.feed(resent)
            elif released := self._dispatcher.release_held():
                for route, frames in released:
                    self._take(route, frames, was_held=True)
            else:
                return

    def _queue_losses(self) -> None:
        """Queue a `MemberLeft` event for each worker that has lost its connection or was told to leave."""
        parts = self._parts
        while parts.sender.lost:
            peer, detail = parts.sender.lost.popleft()
            if not parts.peers.forget(peer):
                continue
            parts.executor.forget(peer.member)
            parts.handshake.gone(peer)
            if peer.in_round:
                self._events.append(MemberLeft(peer.member, detail))
        dismissed = parts.executor.dismissed
        self._events.extend(MemberLeft(member, "dismissed") for member in dismissed)
        dismissed.clear()

    def apply_desired(self) -> None:
        """Apply the job's latest desired state, and any stop signal."""
        desired = self._take_desired()
        hands_over = desired is not None and self._save_for_handover(desired)
        if desired is not None:
            self._desired = desired
            self._set_desired(desired)
            self.feed(desired_state_event(desired, saves_first=True))
        stop_requested = desired is not None and desired.stop
        signalled = hands_over or self._parts.stop.count > 0
        if self._parts.executor.finished is None and self._parts.shards is not None:
            signalled = signalled or self._parts.shards.must_hand_over
        if stop_requested or (signalled and not self._stopping):
            self._stopping = True
            # A job is stopped or suspended through the desired state. A bare SIGTERM, as in a drain, ends
            # only this process.
            self._parts.executor.evicted = not (stop_requested or self._desired.suspend)
            self.feed(desired_state_event(self._desired, stop=True))

    def _take_desired(self) -> Desired | None:
        """Return a new desired state, if any, without a suspension that would lose training."""
        saver = self._parts.saver
        desired = self._parts.mailbox.take()
        if desired is None and not saver.blocks_suspension:
            desired = self._postponed
        if desired is None:
            return None
        self._desired = desired  # also if a shard is lost during the write
        self._postponed = None
        if desired.suspend and self._round.phase == "Training":
            if desired.stop:  # it does not wait for the current iteration
                self._save_for_suspension()
            self._postpone_if_unsaved()
        return self._desired

    def _save_for_suspension(self) -> None:
        saver = self._parts.saver
        if (store := self._parts.executor.store) is not None:
            saver.prepare_to_stop(self._round.iteration, self._grace_seconds(is_eviction=False))
            saver.blocks_suspension = not store.save(self._round.iteration)

    def _postpone_if_unsaved(self) -> None:
        if self._parts.saver.blocks_suspension:
            self._postponed = self._desired
            self._desired = structs.replace(self._desired, suspend=False, stop=False)

    def _save_for_handover(self, desired: Desired) -> bool:
        """Write a checkpoint if `desired` asks for a move, and return whether to exit now.

        Unlike after SIGTERM, no grace period limits the write, and training continues if it fails.
        """
        executor = self._parts.executor
        ending = desired.suspend or desired.stop or self._round.phase not in ("Joining", "Training")
        if not desired.hand_over or ending:
            return False
        if executor.store is None:
            return True
        self._parts.saver.prepare_to_stop(self._round.iteration, math.inf)
        return executor.store.save(self._round.iteration) and self._parts.saver.save_best()

    def _set_desired(self, desired: Desired) -> None:
        members = frozenset(MemberId(member.rank, member.attempt) for member in desired.members)
        self._parts.handshake.desired = members
        self._parts.handshake.release_undesired()
        self._parts.handshake.iteration = self._round.iteration
        self._parts.peers.keep_starts(members)
        self._parts.publisher.applied = desired.order
        if desired.settings is not None:
            self._parts.apply_settings(desired.settings)
            self._parts.publisher.settings = desired.settings
        if self._parts.shards is not None:
            self._parts.shards.links.set_desired(desired.shards)

    def _save_due(self) -> None:
        """Write a checkpoint if one is due, or the final output if the job has ended."""
        parts = self._parts
        if (
            isinstance(self._round, Round)
            and self._round.awaits_checkpoint
            and parts.executor.store is not None
        ):
            self._save_for_suspension()
            self._postpone_if_unsaved()
            self.feed(desired_state_event(self._desired))
        elif parts.executor.finished is None:
            if (store := parts.executor.store) is not None:
                store.save_when_due(self._round.iteration)
                self._save_on_notice(store)
        elif self._ended_at is None:
            self._ended_at = parts.clock.now()
            if parts.executor.finished.outcome == "Suspended":
                grace_seconds = self._grace_seconds(is_eviction=parts.executor.evicted)
                parts.saver.prepare_to_stop(self._round.iteration, grace_seconds)
            parts.executor.end(self._round.iteration)
            self.publish_status()
            self._write_termination_message()

    def _grace_seconds(self, *, is_eviction: bool) -> float:
        """Return the time for the last checkpoint, in an eviction or else in a suspension."""
        settings = self._parts.publisher.settings
        suspend_seconds = math.inf if settings is None else settings.suspend_grace_seconds
        return (
            eviction_seconds(suspend_seconds, self._parts.grace_periods) if is_eviction else suspend_seconds
        )

    def _write_termination_message(self) -> None:
        status = self._parts.publisher.status(self._round, self._parts.clock.now())
        write_termination_message(encode_final_status(status), limit=MAX_BYTES)

    def _save_on_notice(self, store: ParameterStore) -> None:
        """Write an extra checkpoint if one is due after a preemption notice, even without iterations."""
        saver = self._parts.saver
        begin = self._parts.clock.now()
        if self._preemption.observe(self._desired.notice, begin):
            saver.prepare_to_stop(self._round.iteration, self._grace_seconds(is_eviction=True))
            if saver.newest != self._round.iteration and store.save(self._round.iteration):
                saver.save_best()
                saver.save_trace()
            self._preemption.record_attempt(begin, self._parts.clock.now())

    def _tick(self, *, check_timeouts: bool) -> None:
        parts = self._parts
        now = self._parts.clock.now()
        if now - self._ticked_at < _TICK_SECONDS and now < (self._round.deadline or math.inf):
            return
        self._ticked_at = now
        parts.link.limiter.enforce_limit()
        parts.handshake.iteration = self._round.iteration
        # Workers need no `SilenceTimer`: after a pause of this process, their heartbeats wait in the socket,
        # and silence is judged only once the socket is empty.
        if check_timeouts:
            self._lose_unresponsive(now)
        silent_before = now - _SILENT_HEARTBEATS * parts.wire.heartbeat_seconds
        needs_silent = self._round.deadline is not None or self._round.fewest_workers > 0
        peers = parts.peers if needs_silent else ()
        silent = frozenset(peer.member for peer in peers if peer.seen < silent_before)
        # A silent worker's shard may be gone too. The others must send their gradients to its successor
        # before they get more work, with which they forget them.
        awaits_failover = bool(silent) and parts.shards is not None and parts.shards.may_soon_fail_over
        self._silent = silent if check_timeouts and not awaits_failover else silent & self._silent
        self.feed(Tick(self._silent))
        parts.publisher.publish(self._round, now)

    def _lose_unresponsive(self, now: float) -> None:
        self._parts.handshake.auth.expire(now - JOIN_SECONDS)
        for peer, why in self._parts.peers.unresponsive(now, self._parts.wire):
            self._parts.sender.lose(peer, why)


def desired_state_event(desired: Desired, *, stop: bool = False, saves_first: bool = False) -> DesiredState:
    """Convert `desired` into an event for the round, which with `stop` stops training in any case."""
    return DesiredState(
        desired.members,
        desired.workers,
        desired.backup_workers,
        desired.suspend,
        desired.stop or stop,
        tuple(MemberId(*pair) for pair in desired.restart),
        desired.waiting,
        desired.settings.suspend_grace_seconds if desired.settings else None,
        saves_first=saves_first,
    )
