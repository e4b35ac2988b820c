"""The reconcile loop of a local job. It shares the operator's planner, but manages processes.

The job's lock allows one engine per job, and no process outlives its engine.
"""

import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from multiprocessing.connection import wait

from msgspec import structs

from backupsync import reasons
from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle import must_persist, plan
from backupsync.planner.lifecycle.roles.aggregator import overdue_seconds
from backupsync.planner.lifecycle.roles.ddp.supervisors import attempt_id
from backupsync.planner.lifecycle.state.descriptions import name_of
from backupsync.planner.lifecycle.types.actions import (
    Action,
    Delete,
    EmitEvent,
    Plan,
    SendDesired,
    Start,
    Stop,
)
from backupsync.planner.lifecycle.types.observed import Observed, Replica, ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.planner.stragglers.types import WorkerHealth
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.protocol.launch_config import control_token
from backupsync.runtime.exit_codes import Exit, killed_by
from backupsync.runtime.file_status import exists
from backupsync.runtime.signals import Waker
from backupsync.runtime.termination_message import (
    LOST_PEER,
    decode_final_status,
    out_of_memory_line,
    parse_rank_failure,
)
from backupsync_client.local.aggregator_client import SampleReader, StatusPoller
from backupsync_client.local.events import Event, Observer, Snapshot, append_event, event
from backupsync_client.local.launch_config import LaunchBuilder
from backupsync_client.local.processes import ErrorShortener, ProcessConfig, ProcessTable
from backupsync_client.local.program_output import OutputReader
from backupsync_client.local.progress.status import startup_message
from backupsync_client.local.signals import SecondInterrupt, StopSignals
from backupsync_client.local.sockets import reserved_free_port, reserved_port, runtime_directory
from backupsync_client.local.state_directory import FINISHED, JobDirectory, RunSettings
from backupsync_client.local.validation import changes, require_capacity, validate_update
from backupsync_client.local.virtual_time import with_process_count

RECONCILE_SECONDS = 0.2
"""The longest time between two reconciles, each of which also looks for edits of job.json."""
SAVE_SECONDS = 1.0
"""How often a local job's status is written to disk if only its training progress has changed."""
MAX_UNSAVED_SECONDS = 60.0
"""How long a local job keeps running while its status cannot be written, as on a full disk."""


class Engine:
    """Runs one local job, as the operator runs a job on a cluster: it observes, plans and executes in a loop.

    `job_setup.py` creates it, and the job's lock allows only one per job. `run` blocks until the job has
    finished or is stopped, while background threads poll the aggregator. The same function as in the operator
    decides which processes start and stop, so a job behaves as it does on a cluster. No process of the job
    outlives its engine.
    """

    def __init__(
        self,
        directory: JobDirectory,
        settings: RunSettings,
        observer: Observer,
        log_format: str,
        *,
        shows_output: bool = False,
    ) -> None:
        self._shows_output = shows_output
        self._directory = directory
        self._settings = settings
        self._observer = observer
        self._log_format = log_format
        self.job = directory.read_job()
        is_for_people = shows_output and log_format == "text"
        self._shows_program = is_for_people and not self.job.spec.is_ddp
        self._output = OutputReader(directory.output_file)
        self._output.remove_file()  # a killed engine leaves it behind
        self._signature = directory.job_signature()
        stored = directory.read_status()
        self._status = structs.replace(stored, time=stored.time.interrupted())
        self._written_at = 0.0
        self._joining_since = time.monotonic()
        self._unwritten_since: float | None = None
        self._explanation: tuple[str, ...] = ()
        self._verdicts: tuple[WorkerHealth, ...] = ()
        self._error_output = ErrorShortener()
        self._poller: StatusPoller | None = None
        self._samples: SampleReader | None = None
        self._wake = Waker()
        self._signals = StopSignals(self._wake.wake)
        self._token = control_token(bytes.fromhex(directory.key_file.read_text(encoding="ascii").strip()))

    def request_stop(self) -> None:
        """Ask the job to write a checkpoint and stop, like the first Ctrl-C."""
        self._signals.request()

    @property
    def interrupted(self) -> bool:
        """Whether the local job has been asked to stop, as with Ctrl-C."""
        return self._signals.requested

    def run(self, after_reconcile: Callable[[], None] = lambda: None) -> JobStatus:
        """Run the job and return its final status. Raises SecondInterrupt on a second Ctrl-C."""
        with (
            self._signals,
            runtime_directory(self._directory.runtime_file) as runtime,
            reserved_port(
                self._settings.endpoint_port, any_other=not self.job.spec.aggregation.wire.port
            ) as port,
            reserved_free_port() if self.job.spec.is_ddp else nullcontext(0) as self._rendezvous_port,
        ):
            settings = structs.replace(self._settings, endpoint_port=port)
            self._launches = LaunchBuilder(self._directory, settings, runtime, self._log_format)
            self._processes = ProcessTable(self._prepare, shows_output=self._shows_output)
            try:
                self._loop(after_reconcile)
            except SecondInterrupt:
                self._emit(
                    event("Warning", reasons.KILLED, "all processes were killed after a second Ctrl-C")
                )
                self._signals.disarm()
                self._report_killed_save()
                raise
            finally:
                self._signals.disarm()
                self._shut_down()
        return self._status

    def _loop(self, after_reconcile: Callable[[], None]) -> None:
        while True:
            result = self._reconcile()
            for action in result.actions:
                self._execute(action)
            after_reconcile()
            self._show()
            has_ended = self._status.phase in FINISHED or self._signals.requested
            if has_ended and not self._processes.running:
                return
            self._wait(result.requeue_after)

    def _report_killed_save(self) -> None:
        """After a second Ctrl-C, kill a DDP job's workers and report if that may have cut a save short."""
        if not self.job.spec.program.saves_on_sigterm:
            return
        self._processes.kill_all()
        for action in self._reconcile().actions:
            if isinstance(action, EmitEvent):
                self._execute(action)

    def _reconcile(self) -> Plan:
        self._reload()
        exited = self._processes.tick()
        if self._shows_program and any(replica.exit_code for replica in exited):
            self._show()  # a worker's last output belongs above its traceback
        for replica in exited:
            self._error_output.add(replica)
            self._emit(_exit_event(replica, self._status, is_ddp=self.job.spec.is_ddp))
        unanswered_seconds = self._poller.unanswered_seconds if self._poller is not None else 0.0
        stop_requested = self._signals.requested
        must_stop = stop_requested or self.job.spec.run_policy.suspend
        observed = Observed(
            replicas=tuple(map(self._with_final_status, self._processes.replicas())),
            removed=tuple(self._processes.removed),
            aggregator=self._status_before_stop() if must_stop else self._aggregator_status(),
            aggregator_overdue=unanswered_seconds >= overdue_seconds(self.job.spec.aggregation.wire),
            stop_requested=stop_requested,
            samples=self._samples.latest if self._samples is not None else None,
        )
        job = with_process_count(self.job, self._settings.virtual_processes)
        result = plan(job, observed, self._status, time.time())
        if not self._try_save(result):
            return structs.replace(result, actions=(), requeue_after=RECONCILE_SECONDS)
        self._processes.keep(self._is_planned)
        self._processes.removed.clear()
        self._switch_logs()
        return result

    def _with_final_status(self, replica: Replica) -> Replica:
        """Return `replica`, with its final status if it is an aggregator that has stopped on request."""
        progress = self._status.progress
        is_awaited = self._status.halting_since is not None and replica.id.role == "aggregator"
        if not is_awaited or replica.phase != "Exited" or progress is None or progress.phase == "Suspended":
            return replica
        try:
            # It may exit before a poll sees it as suspended.
            message = self._launches.aggregator_message(replica.id.attempt).read_text(errors="replace")
        except OSError:
            return replica
        final = decode_final_status(message)
        if final is None or final.phase != "Suspended":
            return replica
        # The message has no room for the workers and the shards' parts.
        final = structs.replace(final, members=progress.members, parts=progress.parts)
        return structs.replace(replica, final_status=final)

    def _switch_logs(self) -> None:
        """Give each start of a DDP worker's ranks its own log, also if they restart inside their process."""
        if self._status.group.started_at is None:
            return
        for member in self._status.members:
            self._processes.switch_log(member.id, self._directory.worker_log(member.rank, member.attempt, 0))

    def _is_planned(self, replica: ReplicaId) -> bool:
        if replica.role == "aggregator":
            return replica.attempt == self._status.aggregator.attempt
        if replica.role == "shard":
            return any(shard.id == replica for shard in self._status.shards)
        return any(worker.id == replica for worker in self._status.workers)

    def _aggregator_status(self) -> AggregatorStatus | None:
        if self._poller is None:
            return None
        replica = ReplicaId("aggregator", 0, self._poller.epoch)
        return self._poller.latest if self._processes.pid(replica) is not None else None

    def _status_before_stop(self) -> AggregatorStatus | None:
        """Return the aggregator's status for a job that must stop, or None if it does not answer."""
        poller = self._poller
        if poller is None or poller.latest is not None or self._status.phase == "Suspended":
            return self._aggregator_status()
        # A stop does not wait for an aggregator that has never answered, but it may have begun to train since
        # the last poll.
        is_running = self._processes.pid(ReplicaId("aggregator", 0, poller.epoch)) is not None
        return poller.fetch_status() if is_running else None

    def _reload(self) -> None:
        signature = self._directory.job_signature()
        if signature == self._signature:
            return
        self._signature = signature
        try:
            is_suspended = self._status.phase == "Suspended"
            job = validate_update(self.job, self._directory.read_job(), is_suspended=is_suspended)
            require_capacity(job.spec, self._settings.virtual_processes)
        except BackupSyncError as error:
            message = f"the change to the job's spec was rejected and the job continues as before: {error}"
            self._emit(event("Warning", reasons.SPEC_REFUSED, message))
            return
        before = self.job
        self.job = job
        if difference := changes(before, job):
            self._emit(event("Normal", reasons.SPEC_CHANGED, difference))

    def _try_save(self, result: Plan) -> bool:
        """Write the plan's status and return whether that worked. If not, its actions must not run."""
        try:
            # The aggregator recreates a deleted directory for its checkpoints, but not this file.
            self._directory.key_file.stat()
            self._save(result)
        except OSError as error:
            self._tolerate(error)
            return False
        self._unwritten_since = None
        return True

    def _tolerate(self, error: OSError) -> None:
        """Warn once that the status cannot be written, and raise if that lasts or the directory is gone."""
        now = time.monotonic()
        path = self._directory.path
        if self._unwritten_since is None:
            self._unwritten_since = now
            consequence = "no process is started or stopped until the job's status can be saved"
            self._emit(
                event("Warning", reasons.STATE_NOT_WRITTEN, f"{path}: {error.strerror}; {consequence}")
            )
        if not exists(self._directory.key_file) or now - self._unwritten_since > MAX_UNSAVED_SECONDS:
            raise BackupSyncError(
                f"state directory {path}: cannot be written: {error.strerror}; all processes were stopped. "
                "Free some space and start the job again, or choose another directory"
            ) from error

    def _save(self, result: Plan) -> None:
        must_be_durable = must_persist(self._status, result.status)
        if must_be_durable or (
            result.status != self._status and time.monotonic() - self._written_at > SAVE_SECONDS
        ):
            self._directory.write_status(result.status, durable=must_be_durable)
            self._written_at = time.monotonic()
        self._status = result.status
        with suppress(OSError):  # informational only
            self._save_explanation(result)

    def _save_explanation(self, result: Plan) -> None:
        if result.explanation != self._explanation:
            self._explanation = result.explanation
            self._directory.write_explanation(result.explanation)
        if result.assessment is not None and result.assessment.verdicts != self._verdicts:
            self._verdicts = result.assessment.verdicts
            self._directory.write_verdicts(self._verdicts)

    def _execute(self, action: Action) -> None:
        match action:
            case Start(replica, reason):
                self._start(replica, reason)
            case Stop(replica, _, grace):
                interrupt = self._settings.standalone and self._signals.by_ctrl_c and replica.role == "worker"
                self._processes.stop(replica, grace, interrupt=interrupt)
            case SendDesired(desired, _):
                if self._poller is not None:
                    self._poller.set_desired(desired)
            case EmitEvent(kind, reason, message):
                self._emit(event(kind, reason, self._error_output.shorten(message)))
            case Delete():
                pass  # a local job's state stays until `backupsync delete`

    def _start(self, replica: ReplicaId, reason: str) -> None:
        pid = self._processes.start(replica)
        if pid is None:
            return
        if replica.role == "aggregator":
            self._poll(replica.attempt)
        self._emit(event("Normal", reasons.STARTED, f"{name_of(replica)} as process {pid}: {reason}"))

    def _poll(self, epoch: int) -> None:
        self._close_clients()
        http_file = self._directory.http_file(epoch)
        self._poller = StatusPoller(http_file, epoch, self._token, self._wake.wake)
        if not self._settings.virtual_processes:  # in virtual time, a slow worker is not a slow process
            self._samples = SampleReader(http_file, epoch, self.job.spec.stragglers, self._wake.wake)

    def _close_clients(self) -> None:
        for client in (self._poller, self._samples):
            if client is not None:
                client.close()

    def _prepare(self, replica: ReplicaId, starts: int) -> ProcessConfig:
        if replica.role == "worker" and self.job.spec.is_ddp:
            return self._launches.ddp_worker(self.job, replica, starts, self._status, self._rendezvous_port)
        if replica.role == "worker":
            worker = self._launches.worker(self.job, replica, starts)
            return self._launches.with_shown_output(worker) if self._shows_program else worker
        if replica.role == "shard":
            return self._launches.shard(self.job, replica)
        desired = self._status.desired
        assert desired is not None, "the plan that starts an aggregator also sets its desired state"
        return self._launches.aggregator(
            self.job, replica, desired, begun=self._status.begun, resumes=self._status.resumes
        )

    def _wait(self, requeue_after: float | None) -> None:
        times = [RECONCILE_SECONDS, requeue_after, self._processes.next_deadline()]
        timeout = min(max(0.0, t) for t in times if t is not None)
        wait([self._wake.fileno(), *self._processes.sentinels()], timeout)
        self._wake.clear()

    def _show(self) -> None:
        aggregator = self._aggregator_status() or self._progress()
        now = time.monotonic()
        waiting_for = startup_message(
            self._status, aggregator, now - self._joining_since, self._directory.last_line
        )
        if not waiting_for:
            self._joining_since = now
        self._observer.show(
            Snapshot(
                job=self.job,
                status=self._status,
                aggregator=aggregator.for_display() if aggregator else None,
                stopping=self._signals.requested,
                waiting_for=waiting_for,
                output=self._output.read(),
            )
        )

    def _progress(self) -> AggregatorStatus | None:
        """Return the last saved status, without what a replacement of the aggregator has outdated."""
        progress = self._status.progress
        if progress is None or progress.epoch == self._status.aggregator.attempt:
            return progress
        return structs.replace(progress, members=(), shards=(), parts=(), rate=0.0, eta_seconds=None)

    def _emit(self, entry: Event) -> None:
        with suppress(OSError):  # still show the event if the disk is full
            append_event(self._directory.events_file, entry)
        self._observer.show_event(entry)

    def _shut_down(self) -> None:
        self._processes.kill_all()
        self._close_clients()
        with suppress(OSError):  # the plan is already saved; only the latest metrics are lost
            self._directory.write_status(self._status)
        self._output.remove_file()
        self._wake.close()


def _exit_event(replica: Replica, status: JobStatus, *, is_ddp: bool) -> Event:
    assert replica.exit is not None
    if is_ddp:  # the process may have run later attempts
        attempts = (attempt_id(member) for member in status.members if member.id == replica.id)
        replica = structs.replace(replica, id=next(attempts, replica.id))
    if (failure := parse_rank_failure(replica.message)) is not None:
        # All ranks fail together, and the planner shows the traceback of the first.
        if failure.timed_out:
            cause = "timed out while it waited for another rank"
        elif failure.lost_a_peer:
            cause = LOST_PEER
        else:
            cause = failure.cause
        return event("Warning", reasons.EXITED, f"{name_of(replica.id)} exited: rank {failure.rank} {cause}")
    if is_ddp and replica.id.role == "worker" and replica.exit_code == Exit.RESTART:
        return event("Normal", reasons.EXITED, f"{name_of(replica.id)} has stopped")
    message = f"{name_of(replica.id)} exited with code {replica.exit_code}"
    handed_over = replica.exit_code == Exit.FENCED and replica.id.role == "shard"
    if replica.exit_code == 0 or handed_over:
        return event("Normal", reasons.EXITED, message)
    if replica.exit_code == Exit.BAD_INPUT and len(replica.message.splitlines()) == 1:
        return event("Normal", reasons.EXITED, message, replica.message)  # the planner repeats this refusal
    if out_of_memory_line(replica.message):
        message = f"{name_of(replica.id)} ran out of memory"
    elif killed := killed_by(replica.exit_code):
        message = f"{message}, {killed}"
    return event("Warning", reasons.EXITED, message, replica.message, replica.id.role)
