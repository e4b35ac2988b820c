"""Assembles an aggregator from its components, and starts or resumes its training."""

import logging
from collections.abc import Mapping
from contextlib import ExitStack
from contextlib import closing as closing_
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from backupsync import reasons
from backupsync.checkpoints.state_dict_keys import has_legacy_names
from backupsync.errors import BackupSyncError, CheckpointError
from backupsync.inject import Profile
from backupsync.launch_config import AggregatorLaunch, control_token
from backupsync.report.trace_history import History
from backupsync.run_warnings import RunCounters
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.malloc_tuning import keep_freed_memory, trim_memory
from backupsync.spec import BackupSyncJob, JobSpec
from backupsync.trace import Header, Noticed, Resumed, read_trace
from backupsync.trace.files import TraceError, decode
from backupsync.wire.auth import derive_key
from backupsync.wire.chief_messages import DataPosition
from backupsync.wire.shared_memory import AVAILABLE
from backupsync_aggregator.backup_advisor import BackupAdvisor
from backupsync_aggregator.checkpoints.directory import LoadedCheckpoint
from backupsync_aggregator.checkpoints.saver import Checkpoints, SaveHooks, Saver, read_progress
from backupsync_aggregator.checkpoints.warm_start import StartingWeights, WarmStartSource, choice_warning
from backupsync_aggregator.control_server import ControlServer, Mailbox
from backupsync_aggregator.event_loop import Components, EventLoop, desired_state_event
from backupsync_aggregator.executor import Executor
from backupsync_aggregator.handlers.chief import ChiefCallbacks, ChiefHandler
from backupsync_aggregator.handlers.handshake import (
    Handshake,
    HandshakeCallbacks,
    HandshakeConfig,
    ReceivedState,
)
from backupsync_aggregator.handlers.program_warnings import ProgramVersions, ScriptReports
from backupsync_aggregator.handlers.shard_supervisor import ShardSupervisor
from backupsync_aggregator.launch_settings import desired_of, header_of, trace_of, windows_of
from backupsync_aggregator.network.admission import RefusalHandler, RefusalLog
from backupsync_aggregator.network.chief_link import ChiefLink
from backupsync_aggregator.network.peers import Peers
from backupsync_aggregator.network.shard_links import ShardLinks
from backupsync_aggregator.network.transport import Link, Sender
from backupsync_aggregator.round import AnyRound, Origin, ReplayRound, Round, VirtualRound
from backupsync_aggregator.round.events import ChiefJoined, DataLength, Event
from backupsync_aggregator.round.state import Plateau
from backupsync_aggregator.signals import StopSignal, Waker
from backupsync_aggregator.status import JobIdentity, StatusPublisher, StatusSources
from backupsync_aggregator.store.factory import AnyChiefStore, Store, StoreFactory
from backupsync_aggregator.store.in_process import InProcessStore
from backupsync_aggregator.store.lr_schedule_position import SchedulePosition
from backupsync_aggregator.telemetry.clocks import Clock, VirtualClock
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.recorder import Recorder
from backupsync_aggregator.telemetry.traffic import traffic_of
from backupsync_aggregator.worker_messenger import Messenger

_log = logging.getLogger(__name__)


class CannotWrite(BackupSyncError):  # noqa: N818 -- what happened
    """The checkpoint directory cannot be written."""


class Service:
    """One aggregator, which resumes from `loaded` or warm-starts from `source`. Raises CannotBind."""

    def __init__(
        self,
        launch: AggregatorLaunch,
        job: BackupSyncJob,
        directory: Checkpoints | None,
        loaded: LoadedCheckpoint | None,
        source: WarmStartSource | None = None,
    ) -> None:
        progress = loaded.progress if loaded else read_progress(directory) if job.spec.has_chief else {}
        self._launch, self._spec = launch, job.spec
        self._desired = desired_of(launch)
        self._shares_memory = shares_memory(launch.endpoint, job.spec)
        self._real = Clock(progress.get("started") or _start_in_trace(launch))
        self._digest: str = progress.get("initial_digest", "")
        self._batches: int | None = progress.get("batches_per_epoch")
        self._source = source
        self._weights = StartingWeights(job.spec, directory, source)
        self._program = ProgramVersions(progress.get("program", {}))
        self._unmigrated: InProcessStore | None = None
        """A resumed store with first-version tensor names, until a worker supplies the current ones."""
        self._schedule = SchedulePosition(job.spec, progress, launch.replay_file)
        self._round = round_ = self._create_round(progress)
        self._clock = VirtualClock(lambda: round_.now) if isinstance(round_, VirtualRound) else self._real
        self._metrics = Metrics()
        account = RunCounters.load(progress.get("account"))
        self._advisor = BackupAdvisor(job.spec, lambda: self._executor.noise.guess)
        reader = self._advisor.on if job.spec.aggregation.chooses else None
        self._recorder = Recorder(
            trace_of(launch), self._metrics, windows_of(job.spec), account, reader, lambda: self._batches
        )
        self._closing = ExitStack()
        try:
            self._loop = self._assemble(launch.key(), directory)
        except BaseException:
            self._closing.close()
            raise
        if loaded is not None:
            self._resume(loaded)

    def _create_round(self, progress: dict[str, Any]) -> AnyRound:
        now = self._real.now()
        if self._launch.replay_file is not None:
            traced = History.read(read_trace(Path(self._launch.replay_file)))
            done, examples = progress.get("iteration", 0), progress.get("examples", 0)
            return ReplayRound(traced.gradients, traced.iterations, now, iteration=done, examples=examples)
        origin = origin_from_progress(progress, self._launch.epoch)
        if self._launch.virtual:
            profile = Profile.model_validate(self._launch.injection)
            return VirtualRound(self._spec, origin, profile, self._desired.workers, progress.get("at", 0.0))
        return Round(self._spec, origin, desired_state_event(self._desired), now)

    def run(self) -> int:
        """Serve until the job ends; return the exit code. Raises Fenced, BackupSyncError."""
        self._loop.publish_status()
        if self._launch.http_file is not None:
            self._http.announce(Path(self._launch.http_file), self._launch.epoch)
        self._loop.run()
        if not self._recorder.opened and self._chief is not None:
            self._continue_trace()
        elif not self._recorder.opened:
            self._recorder.open(self._header())
        if self._executor.hands_over:  # the kubelet reports an eviction only for a pod that has failed
            return int(Exit.RESTART)
        return int(
            Exit.CRASHED if self._executor.finished and self._executor.finished.outcome == "Failed" else 0
        )

    def close(self) -> None:
        """Close the trace and the sockets after sending the queued messages."""
        self._closing.close()

    def _assemble(self, key: bytes, directory: Checkpoints | None) -> EventLoop:
        launch, wire = self._launch, self._spec.aggregation.wire
        closing, peers = self._closing, Peers()
        closing.callback(self._recorder.close)
        wake = closing.enter_context(closing_(Waker()))
        stop = closing.enter_context(StopSignal(wake))
        secret = derive_key(key, "curve") if self._spec.security.encryption == "Curve" else None
        threads = 1 if self._shares_memory else launch.threads
        link = closing.enter_context(closing_(Link(launch.endpoint, wire, secret, threads)))
        self._shards = self._listen_for_shards(key, secret)
        self._mailbox = mailbox = Mailbox(self._desired, wake.wake)
        trace = Path(launch.trace_file) if launch.trace_file else None
        hooks = SaveHooks(self._progress, self._recorder.flush, mailbox.writing, trace)
        saved = self._spec.checkpoint
        self._saver = Saver(directory, saved.every_iterations, self._metrics, hooks, saved.best)
        shards = None if self._shards is None else (self._shards.links, self._shards.timings)
        self._stores = StoreFactory(self._spec, self._saver, launch.threads, shards)
        token = control_token(key)
        self._http = ControlServer(launch.http_host, launch.http_port, token, mailbox, self._metrics.render)
        closing.callback(self._http.close)
        sender = Sender(link, launch.epoch, wire.chunk_bytes)
        refusals = RefusalLog()
        refuser = RefusalHandler(sender, self._metrics, refusals)
        messenger = Messenger(peers, sender, wire, launch.epoch)
        self._executor = Executor(peers, messenger, self._recorder, self._saver, self._clock)
        identity = HandshakeConfig(
            launch.uid,
            key,
            launch.epoch,
            wire,
            self._shares_memory,
            self._shards is not None,
            self._spec.has_chief,
        )
        callbacks = HandshakeCallbacks(
            self._begin, self._feed, self._apply_desired, self._weights.message, self._compare_program
        )
        self._handshake = Handshake(identity, peers, sender, self._executor, refuser, callbacks)
        script = self._spec.program.script is not None
        scripts = ScriptReports(
            self._recorder, self._round, self._clock.now, script=script, has_chief=self._spec.has_chief
        )
        self._chief = self._listen_for_chief(link, key)
        recorder, saver, executor, metrics = self._recorder, self._saver, self._executor, self._metrics
        sources = StatusSources(
            link,
            peers,
            recorder,
            saver,
            executor,
            metrics,
            refusals,
            self._advisor,
            scripts,
            self._shards,
            self._chief,
        )
        publisher = StatusPublisher(
            JobIdentity(launch.job, launch.uid, launch.epoch, launch.manifest), sources, mailbox
        )
        parts = Components(
            link=link,
            wake=wake,
            stop=stop,
            mailbox=mailbox,
            clock=self._real,
            peers=peers,
            sender=sender,
            executor=self._executor,
            handshake=self._handshake,
            saver=self._saver,
            refuser=refuser,
            publisher=publisher,
            wire=wire,
            chosen=self._advisor.due,
            scripts=scripts,
            shards=self._shards,
            chief=self._chief,
        )
        return EventLoop(parts, self._round, self._desired)

    def _listen_for_shards(self, key: bytes, secret: bytes | None) -> ShardSupervisor | None:
        launch, spec = self._launch, self._spec
        if not spec.aggregation.shard_replicas:
            return None
        if launch.shard_endpoint is None:
            raise BackupSyncError(
                f"spec.aggregation.shards is {spec.aggregation.shards}, but this aggregator was started "
                "without an address for shards; upgrade the operator"
            )
        link = self._closing.enter_context(
            closing_(Link(launch.shard_endpoint, spec.aggregation.wire, secret))
        )
        return ShardSupervisor(ShardLinks(link, spec, launch.uid, key, launch.epoch), spec)

    def _listen_for_chief(self, link: Link, key: bytes) -> ChiefHandler | None:
        launch, spec = self._launch, self._spec
        if not spec.has_chief:
            return None
        chief = ChiefLink(
            link, spec.aggregation.wire, launch.uid, key, launch.epoch, shares_memory=self._shares_memory
        )
        store = self._stores.for_chief(chief, self._position)
        callbacks = ChiefCallbacks(
            self._follow_chief,
            partial(self._train_with_chief, store),
            self._feed,
            self._apply_desired,
            self._clock.now,
            self._compare_program,
        )
        return ChiefHandler(chief, store, self._executor, self._recorder, self._saver, callbacks)

    def _position(self) -> DataPosition:
        return DataPosition(self._round.examples, self._round.next_ticket, self._round.returned)

    def _follow_chief(self, iteration: int, position: DataPosition) -> None:
        """Continue at the chief's step. After a suspension, the stored position is better than its guess."""
        if position.estimated and iteration == self._round.iteration:
            position = self._position()
        self._feed(ChiefJoined(iteration, position.examples, position.next_ticket, position.returned))

    def _train_with_chief(self, store: AnyChiefStore, batches_per_epoch: int | None) -> None:
        self._batches = batches_per_epoch
        self._continue_trace()
        self._start(store)
        self._handshake.enter_all()

    def _continue_trace(self) -> None:
        """Open the trace of a job with a chief, after the lines of any earlier aggregator."""
        epoch, iteration = self._launch.epoch, self._round.iteration
        line = Resumed(
            at=self._clock.now(), epoch=epoch, iteration=iteration, next_ticket=self._round.next_ticket
        )
        header = None if epoch > 1 and self._recorder.exists else self._header()
        self._recorder.open(header, *([line] if epoch > 1 or iteration else []))

    def _feed(self, event: Event) -> None:
        self._loop.feed(event)

    def _apply_desired(self) -> None:
        self._loop.apply_desired()

    def _compare_program(self, worker: str, files: Mapping[str, bytes]) -> None:
        for one in self._program.compare(worker, files):
            at, iteration = self._clock.now(), self._round.iteration
            self._recorder.write(
                Noticed(at=at, iteration=iteration, reason=one.reason, fact=one.fact, remedy=one.remedy)
            )

    def _begin(self, initial: ReceivedState) -> None:
        """Start training with a worker's initial state."""
        store = (
            self._create_store(initial)
            if self._unmigrated is None
            else self._migrate(self._unmigrated, initial)
        )
        self._train(store)
        self._handshake.enter_all()

    def _migrate(self, store: InProcessStore, initial: ReceivedState) -> Store:
        """Rename the tensors of a first-version checkpoint, which needs the whole model in this process."""
        warning = store.migrate_names(initial.state, self._clock.now())
        self._unmigrated = None
        if warning is not None:
            self._recorder.write(warning)
        return self._stores.from_migrated(store)

    def _create_store(self, initial: ReceivedState) -> Store:
        """Create a new job's store, and write checkpoint 0 before iteration 0."""
        store = self._stores.from_worker(initial.state)
        self._digest, self._batches = initial.digest, initial.batches_per_epoch
        notices: list[Noticed | None] = []
        if self._source is not None:
            self._digest, notice = store.warm_start(self._source, self._clock.now(), loaded=initial.loaded)
            notices = [choice_warning(self._source, self._clock.now()), notice]
            self._source = None
        store.fill()
        self._schedule.configure(store, self._batches)
        try:
            with self._mailbox.writing():
                self._weights.save()
            store.save_initial()
        except CheckpointError as error:
            raise CannotWrite(str(error)) from error
        self._recorder.open(self._header())
        for notice in filter(None, notices):
            self._recorder.write(notice)
        _log.info("aggregator attempt %d starts at iteration 0", self._launch.epoch)
        return store

    def _resume(self, loaded: LoadedCheckpoint) -> None:
        """Resume from a checkpoint."""
        self._saver.resumed_from(loaded.iteration)
        if self._spec.aggregation.wire.packs and not self._spec.aggregation.shard_replicas:
            self._executor.linear_levels = loaded.progress.get("linear_levels", True)
        store = self._stores.from_checkpoint(loaded)
        self._schedule.configure(store, self._batches)
        line = Resumed(
            at=self._clock.now(),
            epoch=self._launch.epoch,
            iteration=loaded.iteration,
            next_ticket=self._round.next_ticket,
            pace=self._schedule.pace,
        )
        self._recorder.open(None if self._recorder.exists else self._header(), line)
        if lost := self._saver.best.lost(loaded.progress.get("unwritten_best"), line.at):
            self._recorder.write(lost)
        if loaded.skipped:
            self._recorder.write(_skipped(loaded, line.at))
        _log.info("aggregator attempt %d resumes from iteration %d", self._launch.epoch, loaded.iteration)
        if isinstance(store, InProcessStore) and has_legacy_names(store.parameters.schema):
            self._unmigrated = store
        elif self._shards is not None:
            self._shards.when_connected = partial(self._train, store)
        else:
            self._train(store)

    def _train(self, store: Store) -> None:
        store.fill()
        if isinstance(store, InProcessStore) and self._shares_memory:
            store.share()
        self._start(store)
        for notice in self._schedule.warnings(store, self._clock.now()):
            self._recorder.write(notice)
        self._loop.feed(DataLength(self._batches))

    def _start(self, store: Store | AnyChiefStore) -> None:
        if store.shards is not None and self._shards is not None:
            self._shards.partition = store.shards.partition
            trim_memory()  # the buffers in which the initial parameters arrived
        keep_freed_memory()
        self._executor.begin(store)
        schema, aggregation, at = store.parameters.schema, self._spec.aggregation, self._clock.now()
        self._recorder.write(
            traffic_of(schema, aggregation, self._launch.endpoint, self._round.iteration, at)
        )

    def _progress(self) -> dict[str, Any]:
        """Return the part of a checkpoint that is not tensors."""
        waiting = self._saver.best.unwritten
        return {
            "iteration": self._round.iteration,
            "examples": self._round.examples,
            "next_ticket": self._round.next_ticket,
            "returned": list(self._round.returned),
            "chosen": list(self._round.chosen) if isinstance(self._round, Round) else [],
            "unwritten_best": msgspec.to_builtins(waiting.best) if waiting else None,
            "plateau": msgspec.to_builtins(self._round.plateau) if isinstance(self._round, Round) else {},
            "epoch": self._launch.epoch,
            "started": self._real.started,
            "at": self._clock.now(),
            "membership": sorted(list(member) for member in self._handshake.desired),
            "batches_per_epoch": self._batches,
            "initial_digest": self._digest,
            "program": self._program.digests,
            "linear_levels": self._executor.linear_levels,
            "schedule": self._schedule.state(),
            "account": self._recorder.account.dump(),
        }

    def _header(self) -> Header:
        return msgspec.structs.replace(
            header_of(self._launch, self._real.started),
            initial_digest=self._digest,
            batches_per_epoch=self._batches,
            pace=self._schedule.pace,
        )


def shares_memory(endpoint: str, spec: JobSpec) -> bool:
    """Whether workers exchange tensors with the aggregator through shared memory."""
    return spec.may_share_memory and endpoint.startswith("ipc://") and AVAILABLE


def _skipped(loaded: LoadedCheckpoint, at: float) -> Noticed:
    """Return the warning that the job resumed from an older checkpoint than its newest."""
    return Noticed(
        at=at,
        iteration=loaded.iteration,
        reason=reasons.CHECKPOINT_SKIPPED,
        fact=f"training resumed from iteration {loaded.iteration}, because {'; '.join(loaded.skipped)}",
        remedy="the later iterations are trained again; check the checkpoint volume",
    )


def origin_from_progress(progress: dict[str, Any], epoch: int) -> Origin:
    """Return the round's starting point from a checkpoint's progress; {} means a new job."""
    return Origin(
        iteration=progress.get("iteration", 0),
        examples=progress.get("examples", 0),
        next_ticket=progress.get("next_ticket", 0),
        returned=tuple(progress.get("returned", ())),
        epoch=epoch,
        chosen=tuple(progress.get("chosen", ())),
        plateau=msgspec.convert(progress.get("plateau", {}), Plateau),
    )


def _start_in_trace(launch: AggregatorLaunch) -> float | None:
    """Return when the job first started, if an aggregator that saved no progress has begun its trace."""
    if launch.epoch == 1 or launch.trace_file is None:
        return None
    try:
        with Path(launch.trace_file).open("rb") as file:
            header = decode(file.readline())
    except (OSError, UnicodeDecodeError, msgspec.MsgspecError, TraceError):
        return None
    return header.started if isinstance(header, Header) and header.uid == launch.uid else None
