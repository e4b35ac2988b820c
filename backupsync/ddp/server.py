"""Admits the ranks of a DDP job, answers them, and turns their reports into trace lines.

The caller owns the socket: a job's aggregator, or the process that rank 0 starts under another launcher.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Final, Literal

from msgspec import UNSET, structs

from backupsync import reasons
from backupsync.analysis.metrics.families import Placement
from backupsync.analysis.waiting.attribution import WaitAnalyzer
from backupsync.ddp.decisions import WARM_UP, Decider, Update
from backupsync.ddp.findings import Findings
from backupsync.ddp.hangs import HangDetector, Note
from backupsync.ddp.supervisors import Supervisors
from backupsync.ddp.timeline import Work
from backupsync.protocol.status_fields import Hang
from backupsync.protocol.wire import ddp_messages as wire
from backupsync.protocol.wire.auth import Authenticator
from backupsync.protocol.wire.frames import Buffer, Rejected, decode, encode
from backupsync.protocol.wire.messages import Outcome, Reason, RefusalCode, Refused
from backupsync.reasons import Remark
from backupsync.spec import SkipPolicy
from backupsync.trace import Gradient, Iteration, Line, LostTime, Membership, Noticed

_MAX_CHALLENGES: Final = 4096
"""The most authentication handshakes with ranks that may be in progress at a time."""
_MAX_DETAIL: Final = 4096
"""The most characters that the protocol allows in the message with which a connection is refused."""
_SAME_PASSES: Final = "all ranks must run the same number of backward passes, unless they use DDP's join()"
_PING_SECONDS: Final = 1.0
"""The interval between pings to a rank. Only a send reveals a closed connection."""

STATE_AFTER: Final[dict[str, Literal["Live", "Lost", "Fenced"]]] = {
    "joined": "Live",
    "lost": "Lost",
    "released": "Fenced",
}
"""A worker's state after each event of a `Membership` line."""


class RankServer:
    """The aggregator's side of a DDP job, which authenticates its processes and answers their messages.

    These are the ranks, their torchrun agents, and the supervisors that restart the ranks inside a pod. The
    aggregator's `DdpService` creates the server, or `standalone.py` under another launcher. That owner has
    the socket, passes each message to `receive`, and calls `tick` regularly, all on one thread. Training must
    never depend on this server: a rank that gets no answer computes its backward pass. What it knows about
    the ranks holds for one start of the workers, and is reset when the job's workers change.

    `send` returns whether the connection is still open, and `log` receives the descriptions of hangs.
    """

    def __init__(
        self,
        uid: str,
        key: bytes,
        aggregator_attempt: int,
        *,
        processes: int,
        send: Callable[[bytes, Sequence[Buffer]], bool],
        record: Callable[[Line], None],
        skip_policy: SkipPolicy | None = None,
        same_rank_remedy: str = "",
        only_observes: bool = False,
        log: Callable[[str], None],
        timeout_seconds: float = 10.0,
    ) -> None:
        self.iteration = 0
        self.examples = 0
        self.live: dict[int, str] = {}
        """The device of each worker whose ranks are all connected; empty until its first iteration."""
        self.finished: set[int] = set()
        self.uses_ddp = True
        self.ignores_training = False
        """Set if some ranks have not connected. No iteration could complete, and they would be blamed."""
        self._has_trained = False
        self.standstill: Hang | None = None
        self.hang: Hang | None = None
        """Set once a standstill has lasted long enough to be reported."""
        self.note = ""
        """Where each rank is, while none makes progress and none waits for another."""
        self.supervisors = Supervisors(timeout_seconds)
        self._noted_places: set[frozenset[str]] = set()
        self._log = log
        self._timeout = timeout_seconds
        self._logged_ranks: set[object] = set()
        self._hangs = HangDetector(0, processes, timeout_seconds)
        self._waiting = WaitAnalyzer()
        self._agents: dict[bytes, int] = {}
        """The worker of each agent's route."""
        self._asked_for_stack: set[int] = set()
        """The unresponsive ranks whose stack has been requested since the job last made progress."""
        self.silent: dict[int, float] = {}
        """The workers that have sent no heartbeat within the timeout, each with its seconds of silence."""
        self._auth = Authenticator(
            wire.RankHello, uid, key, aggregator_attempt, _MAX_CHALLENGES, self._is_member
        )
        self._processes = processes
        self._send = send
        self._record = record
        self._attempts: dict[int, int] = {}
        self._policy = skip_policy or SkipPolicy.THROUGHPUT
        self._decider = Decider(0, 0)
        self._findings = Findings(same_rank_remedy, only_observes=only_observes)
        self._ranks: dict[bytes, int] = {}
        self._routes: dict[int, bytes] = {}
        self._exiting: dict[bytes, int] = {}
        """By route, the ranks whose script has returned. They send heartbeats until they exit."""
        self._previous_attempt: set[bytes] = set()
        """The routes from before the last restart, which are ignored while they finish and save."""
        self._closed_routes: list[bytes] = []
        self._ever_connected: set[int] = set()
        self._paces: dict[int, wire.Pace] = {}
        self._first_warnings: dict[str, Remark] = {}
        self._updated_warnings: dict[str, Remark] = {}
        """The warnings whose numbers have changed, which are written again when the script ends."""
        self._pinged_at = -math.inf

    @property
    def due(self) -> float | None:
        """When to call `tick` next to let late ranks skip; None if no decision is pending."""
        return self._decider.due

    @property
    def connected(self) -> int:
        """The number of connected ranks."""
        return len(self._routes)

    @property
    def version_conflict(self) -> str:
        """The error about a process of the job that speaks another protocol version; else empty."""
        return self._auth.version_conflict

    def admits(self, route: bytes) -> bool:
        """Whether the ZeroMQ identity `route` is an authenticated rank, torchrun agent or supervisor."""
        groups = (self._ranks, self._agents, self.supervisors, self._exiting, self._previous_attempt)
        return any(route in group for group in groups)

    def has_finished(self, worker: int) -> bool:
        """Whether the script has returned in all ranks of a worker."""
        return self.finished.issuperset(self._ranks_of(worker))

    def absent_ranks(self) -> list[int]:
        """Return the ranks that have never connected; empty until some other rank has begun to train."""
        if not self._has_trained or len(self._ever_connected) == len(self._attempts) * self._processes:
            return []
        return sorted(set(range(len(self._attempts) * self._processes)) - self._ever_connected)

    def placement(self) -> Placement:
        """Return the known node names of the workers, and of the ranks that a hung job is waiting for."""
        nodes = {rank: node for rank, node in self._waiting.nodes.items() if node}
        missing = self.hang.ranks if self.hang else ()
        return Placement(
            workers={rank // self._processes: node for rank, node in nodes.items()},
            missing_ranks={rank: nodes[rank] for rank in missing if rank in nodes},
        )

    def flush(self, now: float) -> None:
        """Before the ranks end or restart, record the latest waiting, and any hang or early finish."""
        self._record_waiting(now)
        if self.standstill and len(self.finished) < len(self._attempts) * self._processes:
            self._log_hang(self.standstill)
        if fact := self._hangs.describe_early_finish(self.finished):
            self._warn(Remark(reasons.RANK_FINISHED_EARLY, fact, _SAME_PASSES), now)

    def set_members(self, attempts: Mapping[int, int], backups: int, now: float) -> None:
        """Set each worker's attempt, and b. Any change of attempts resets what is known about the ranks."""
        if attempts != self._attempts:
            self.flush(now)
            self._previous_attempt = {*self._ranks, *self._agents, *self._exiting}
            self._waiting = WaitAnalyzer()
            self._agents = {}
            self.finished = set()
            self.silent = {}
            self.standstill = None
            self.hang = None
            self.note = ""
            self._noted_places.clear()
            self._exiting.clear()
            for route in list(self._ranks):
                self._remove(route, "released", now)
            self._attempts = dict(attempts)
            self.supervisors.attempt = attempts.get(0, 0)
            self._hangs = HangDetector(len(attempts) * self._processes, self._processes, self._timeout)
            self._decider = Decider(len(attempts), 0, self._processes, self._policy)
        self._decider.backups = max(0, min(backups, len(attempts) - 1))

    def command_supervisors(self) -> None:
        """Tell each pod's supervisor process, unasked, whether to start, stop or keep the pod's ranks."""
        for route in self.supervisors.routes:
            self._command(route)

    def receive(self, route: bytes, frames: Sequence[Buffer], now: float) -> None:
        """Handle one message. Raises Rejected, after telling the sender, if it is refused."""
        if route in self._previous_attempt:
            return
        try:
            message, _ = decode(frames, 0, wire.FROM_RANK)
            if (rank := self._ranks.get(route)) is not None:
                self._on_message(rank, message, now)
            elif (worker := self._agents.get(route)) is not None:
                self._on_agent(worker, message, now)
            elif route in self.supervisors:
                if isinstance(message, wire.SupervisorState):
                    self.supervisors.take(route, message, now)
                    self._command(route)
            elif (rank := self._exiting.get(route)) is not None:
                if isinstance(message, wire.Heartbeat):
                    self._hangs.on_heartbeat_at_exit(rank, message, now)
            elif isinstance(message, wire.RankHello):
                self._send(route, encode(self._auth.challenge(route, message)))
            else:
                self._admit(route, message, now)
        except Rejected as error:
            self._send(route, encode(Refused(error.code, error.detail[:_MAX_DETAIL])))
            raise

    def tick(self, now: float) -> None:
        """Do the periodic work: let late ranks skip their backward pass, and detect lost ranks and hangs."""
        for rank, decision in self._decider.expire(now):
            self._tell(rank, decision)
        if now - self._pinged_at >= _PING_SECONDS:
            self._pinged_at = now
            for route in self._closed_routes:  # only now, so that their last messages have been read
                self._remove(route, "lost", now)
            self._closed_routes = []
            for rank, route in self._routes.items():
                is_open = self._tell(rank, self._decider.pace(rank))
                if not is_open:
                    self._closed_routes.append(route)
            self._check_hangs(now)
            self.supervisors.drop_silent(now)

    @property
    def _iteration_seconds(self) -> float:
        return median(self._decider.history.seconds or [0.0])

    def _command(self, route: bytes) -> None:
        if (command := self.supervisors.command(route, self._iteration_seconds)) is not None:
            self._send(route, encode(command))

    def _check_hangs(self, now: float) -> None:
        previously_silent = self.silent
        self.silent = self._hangs.silent_workers()
        changed_workers = previously_silent.keys() ^ self.silent.keys()
        for worker in sorted(changed_workers & self.live.keys()):
            self._record_membership(worker, "lost" if worker in self.silent else "joined", now)
        iteration_seconds = self._iteration_seconds
        standstill = None if self.ignores_training else self._hangs.check_standstill()
        note = None if standstill else self._hangs.note(iteration_seconds)
        self.standstill = standstill
        self.note = note.message if note else ""
        if standstill is not None:
            if self.hang or self._hangs.is_hang(standstill, iteration_seconds):
                self.hang = standstill
                self._log_hang(standstill)
            if standstill.cause == "Unresponsive":
                self._ask_for_stacks(standstill.ranks)
            return
        if self.hang is not None:
            self._log("the ranks are making progress again")
        self.hang = None
        self._logged_ranks.clear()
        if note is None:
            self._asked_for_stack.clear()
        else:
            self._log_note(note)

    def _ask_for_stacks(self, ranks: Sequence[int]) -> bool:
        """Ask the agents once for the stacks of unresponsive ranks, and return whether any was asked."""
        routes = {worker: route for route, worker in self._agents.items()}
        unasked = [
            rank for rank in ranks if rank not in self._asked_for_stack and rank // self._processes in routes
        ]
        for rank in unasked:
            self._asked_for_stack.add(rank)
            self._send(routes[rank // self._processes], encode(wire.Stack(rank)))
        return bool(unasked)

    def _log_hang(self, hang: Hang) -> None:
        if hang.ranks not in self._logged_ranks:
            self._logged_ranks.add(hang.ranks)
            message = hang.message.replace("; ", ";\n  ")
            remedy = f"\n  remedy: {hang.remedy}" if hang.remedy else ""
            self._log(f"training stands still: {message}{remedy}\n{self._hangs.stacks()}")

    def _log_note(self, note: Note) -> None:
        if note.places in self._noted_places:
            return
        if self._ask_for_stacks(note.unresponsive):
            return  # the next check logs the note, with the stacks that have arrived by then
        self._noted_places.add(note.places)
        message = note.message.replace("; ", ";\n  ")
        self._log(f"note: {message}\n{self._hangs.stacks()}")

    def _on_agent(self, worker: int, message: wire.FromRank, now: float) -> None:
        match message:
            case wire.Heartbeat():
                self._hangs.on_agent(worker, now)
            case wire.Stack(rank, position) if position and rank in self._ranks_of(worker):
                self._hangs.on_stack(rank, position)
            case wire.Goodbye():
                self._hangs.on_agent_exit(worker)

    def _is_member(self, hello: wire.RankHello) -> bool:
        worker = hello.rank // self._processes
        return self._attempts.get(worker) == hello.attempt and worker < len(self._attempts)

    def _admit(self, route: bytes, proof: wire.FromRank, now: float) -> None:
        hello, _, mac = self._auth.verify(route, proof if isinstance(proof, wire.RankProof) else None)
        worker = hello.rank // self._processes
        if isinstance(proof, wire.SupervisorProof):  # its pod may be older or newer than the current attempt
            self.supervisors.admit(route, worker, hello.attempt, now)
            self._send(route, encode(wire.RankWelcome(mac)))
            return
        if not self._is_member(hello):
            detail = f"worker {worker} (attempt {hello.attempt}) is not a worker of this job"
            raise Rejected(RefusalCode.NOT_A_MEMBER, detail)
        if isinstance(proof, wire.AgentProof):
            self._agents = {old_route: other for old_route, other in self._agents.items() if other != worker}
            self._agents[route] = worker
            self._send(route, encode(wire.RankWelcome(mac)))
            return
        self._ranks.pop(self._routes.get(hello.rank, b""), None)
        self._ranks[route] = hello.rank
        self._routes[hello.rank] = route
        self._ever_connected.add(hello.rank)
        self._tell(hello.rank, wire.RankWelcome(mac))
        if worker not in self.live and all(rank in self._routes for rank in self._ranks_of(worker)):
            self.live[worker] = ""
            self._record_membership(worker, "joined", now)

    def _on_message(self, rank: int, message: wire.FromRank, now: float) -> None:
        match message:
            case wire.Ready() | wire.Done() if self.ignores_training:
                pass
            case wire.Ready():
                if decision := self._decider.on_ready(rank, message, now):
                    self._tell(rank, decision)
            case wire.Heartbeat():
                self._hangs.on_heartbeat(rank, message, now)
                self._waiting.nodes[rank] = message.node
            case wire.Done():
                self._has_trained = True
                self._hangs.on_progress(trained=True)
                if update := self._decider.on_done(rank, message, now):
                    self._on_update(update, now)
            case wire.RankNotice(name, fact, remedy) if name not in self._first_warnings:
                self._warn(Remark(reasons.Reason(name), fact, remedy), now)
            case wire.Goodbye():
                self._on_goodbye(rank, now)

    def _on_update(self, update: Update, now: float) -> None:
        for rank in self._routes:
            pace = self._decider.pace(rank)
            if pace != self._paces.get(rank):
                self._tell(rank, pace)
        self._record_update(update, now)
        for warning in self._findings.take(update, self._decider):
            self._warn(warning, now)

    def _on_goodbye(self, rank: int, now: float) -> None:
        route = self._routes[rank]
        self.finished.add(rank)
        self._hangs.on_stack(rank, None)
        self._exiting[route] = rank
        self._remove(route, "released", now)
        if not self._routes:  # it was the last rank, so the totals are final
            while self._updated_warnings:
                _, warning = self._updated_warnings.popitem()
                self._record(Noticed.of(warning, now, self.iteration))

    def _warn(self, warning: Remark, now: float) -> None:
        """Trace the first warning of a reason. Its latest figures are written when the script has ended."""
        if (first := self._first_warnings.get(warning.reason)) is None:
            self._first_warnings[warning.reason] = warning
            self._record(Noticed.of(warning, now, self.iteration))
        elif warning.remedy == first.remedy and warning != first:
            self._updated_warnings[warning.reason] = warning

    def _tell(self, rank: int, message: wire.ToRank) -> bool:
        if rank not in self._routes:
            return False
        if isinstance(message, wire.Pace):
            self._paces[rank] = message
        return self._send(self._routes[rank], encode(message))

    def _remove(self, route: bytes, event: str, now: float) -> None:
        rank = self._ranks.pop(route, None)
        if rank is None:
            return
        del self._routes[rank]
        self._hangs.on_exit(rank)
        worker = rank // self._processes
        if worker in self.live:
            del self.live[worker]
            self._record_membership(worker, event, now)

    def _ranks_of(self, worker: int) -> range:
        return range(worker * self._processes, (worker + 1) * self._processes)

    def _record_membership(self, worker: int, event: str, now: float) -> None:
        attempt = self._attempts[worker]
        self._record(Membership(at=now, iteration=self.iteration, rank=worker, attempt=attempt, event=event))

    def _record_update(self, update: Update, now: float) -> None:
        self.iteration = max(self.iteration, update.iteration)  # restarted ranks count from 0 again
        by_rank = update.timeline.work
        self._hangs.on_iteration(self.iteration, [work.passes[-1].done.batches for work in by_rank])
        accepted = self._record_gradients(by_rank, now)
        workers = len(self._attempts)
        self._record(
            Iteration(
                at=now,
                iteration=self.iteration,
                required=workers - self._decider.backups,
                accepted=accepted,
                live=workers,
                seconds=update.seconds,
                saved_seconds=update.saved_seconds,
                work_seconds=sum(map(sum, update.costs)),
                skipped_work_seconds=sum(update.skipped_costs),
                examples=self.examples,
                loss=_loss(by_rank),
            )
        )
        self.iteration += 1
        self.uses_ddp = by_rank[0].passes[-1].done.ddp
        if len(self._decider.history.timelines) > WARM_UP and all(work.is_whole for work in by_rank):
            self._analyze_waiting(update, now)

    def _record_gradients(self, by_rank: list[Work], now: float) -> int:
        """Trace each worker's `Gradient`, the fastest first, and return how many have computed a pass."""
        by_worker = {worker: [by_rank[rank] for rank in self._ranks_of(worker)] for worker in self._attempts}
        mean_examples = sum(done.examples for done in _reports(by_rank)) / len(by_worker)
        accepted = 0
        for worker in sorted(by_worker, key=lambda worker: _slowest(by_worker[worker]).full_seconds):
            work = by_worker[worker]
            if worker in self.live:
                self.live[worker] = work[0].passes[-1].done.device
            line = self._gradient(worker, work, accepted, now, mean_examples)
            self._record(line)
            if line.outcome == Outcome.ACCEPTED:
                accepted += 1
                self.examples += line.examples
        return accepted

    def _analyze_waiting(self, update: Update, now: float) -> None:
        timeline = update.timeline
        actual_skips = update.skips if self._decider.backups else {}  # otherwise they are a prediction
        ready_seconds = timeline.seconds - timeline.saved(actual_skips)
        if self._waiting.add(timeline.steps(), update.seconds, ready_seconds):
            self._record_waiting(now)

    def _record_waiting(self, now: float) -> None:
        if line := self._waiting.flush(now, self.iteration):
            self._record(structs.replace(line, losses=self._lost_time_by_worker(line.losses)))

    def _lost_time_by_worker(self, lost_times: Sequence[LostTime]) -> tuple[LostTime, ...]:
        """Sum the lost time by worker, whose slowest rank gives the cause."""
        by_worker: dict[int, list[LostTime]] = {}
        for lost in lost_times:
            by_worker.setdefault(lost.rank // self._processes, []).append(lost)
        return tuple(
            structs.replace(
                max(of_worker, key=lambda lost: lost.slowdown),
                rank=worker,
                attempt=self._attempts[worker],
                seconds=sum(lost.seconds for lost in of_worker),
                hidden_seconds=sum(lost.hidden_seconds for lost in of_worker),
            )
            for worker, of_worker in by_worker.items()
        )

    def _gradient(
        self, worker: int, work: list[Work], place: int, now: float, mean_examples: float
    ) -> Gradient:
        """Build one worker's `Gradient` line. `place` is its position in the order of arrival."""
        passes = _reports(work)
        computed = [done for done in passes if not done.skipped]
        slowest = _slowest(work)
        reports = [pass_.done for pass_ in slowest.passes]
        balanced_examples = sum(done.examples for done in passes if done.balanced_size)
        balanced_size = sum(rank_work.passes[-1].done.balanced_size for rank_work in work) / len(work)
        can_balance = reports[-1].can_balance
        skipped_examples = sum(done.examples for done in passes if done.skipped)
        return Gradient(
            at=now,
            iteration=self.iteration,
            rank=worker,
            attempt=self._attempts[worker],
            ticket=self.iteration * len(self._attempts) + worker,
            outcome=(Outcome.ACCEPTED if computed else Outcome.DROPPED).value,
            place=place if computed else None,
            reason=None if computed else Reason.LATE.value,
            applied_at=self.iteration if computed else None,
            examples=sum(done.examples for done in computed or passes),
            batch_size=round(balanced_size) or UNSET,
            share=balanced_examples / mean_examples if balanced_examples else UNSET,
            can_balance=UNSET if can_balance is None else can_balance,
            passes=len(passes),
            skipped=len(passes) - len(computed),
            skipped_examples=skipped_examples if all(done.is_counted for done in passes) else UNSET,
            loss=_loss(work),
            arrival_seconds=slowest.full_seconds,
            busy_seconds=slowest.full_seconds,
            compute_seconds=slowest.compute_seconds,
            data_seconds=slowest.other_seconds,
            push_seconds=0.0,
            cpu_seconds=sum(done.cpu for done in reports),
            run_queue_seconds=sum(done.run_queue for done in reports),
            throttled_seconds=sum(done.throttled for done in reports),
            to_the_end=True,
            threads=max(done.threads for done in passes) or UNSET,
        )


def _reports(work: list[Work]) -> list[wire.Done]:
    return [pass_.done for rank_work in work for pass_ in rank_work.passes]


def _slowest(work: list[Work]) -> Work:
    return max(work, key=lambda rank_work: rank_work.full_seconds)


def _loss(work: list[Work]) -> float | None:
    """Return the mean over ranks of the sum over passes, as scripts divide each loss by their number."""
    losses = [math.nan if done.loss is None else done.loss for done in _reports(work)]
    mean = sum(losses) / len(work)
    return mean if math.isfinite(mean) else None
