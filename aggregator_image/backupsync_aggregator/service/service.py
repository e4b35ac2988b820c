"""Assembles the aggregator of a job that is not in DDP mode, and starts or resumes its training."""

import logging
import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from contextlib import closing as closing_
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from backupsync import reasons
from backupsync.analysis.best_and_mean_metrics import Best
from backupsync.analysis.run_warnings import RunCounters
from backupsync.analysis.waiting.parameter_server import GradientWaits
from backupsync.checkpoints.layout import BEST
from backupsync.checkpoints.model_metadata import RUN
from backupsync.checkpoints.object_store import StoreError
from backupsync.errors import BackupSyncError, CheckpointError
from backupsync.inject import Profile
from backupsync.protocol.control_api import LiveSettings
from backupsync.protocol.launch_config import AggregatorLaunch
from backupsync.protocol.wire.auth import derive_key
from backupsync.protocol.wire.frames import Rejected
from backupsync.protocol.wire.messages import RefusalCode
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.reasons import Remark
from backupsync.report.trace_history import History
from backupsync.runtime.cgroup import cpu_limit
from backupsync.runtime.cpu_usage import CpuCounters
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.malloc_tuning import keep_freed_memory, trim_memory
from backupsync.runtime.signals import StopSignal, Waker
from backupsync.spec import JobSpec, Mode, features
from backupsync.spec.job import AUTO_SHARDS_LABEL
from backupsync.spec.pods import value_at
from backupsync.spec.resume import check_fixed_settings
from backupsync.trace import Header, Noticed, Resumed, read_trace
from backupsync.trace.migration import DATA_LOADING, DATA_LOADING_VERSION
from backupsync_aggregator.backup_advisor import BackupAdvisor
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory, LoadedCheckpoint, NoSpace
from backupsync_aggregator.checkpoints.file_sizes import file_sizes
from backupsync_aggregator.checkpoints.migration import MAY_LACK_BUFFERS, finished_batches, with_buffers
from backupsync_aggregator.checkpoints.model_files import HEAD_BYTES, score_in
from backupsync_aggregator.checkpoints.rollback import abandoned_best_warning
from backupsync_aggregator.checkpoints.saver import Checkpoints, SaveHooks, Saver
from backupsync_aggregator.checkpoints.volume import Volume
from backupsync_aggregator.checkpoints.warm_start import (
    StartingWeights,
    choice_warning,
    load_warm_start,
)
from backupsync_aggregator.control_server import Mailbox
from backupsync_aggregator.event_loop import Components, EventLoop, desired_state_event
from backupsync_aggregator.executor import Executor
from backupsync_aggregator.handlers.handshake import (
    Handshake,
    HandshakeCallbacks,
    HandshakeConfig,
    ReceivedState,
)
from backupsync_aggregator.handlers.optimizer_versions import OptimizerVersions
from backupsync_aggregator.handlers.program_versions import ProgramVersions
from backupsync_aggregator.handlers.program_warnings import ScriptReports
from backupsync_aggregator.handlers.shard_supervisor import ShardSupervisor
from backupsync_aggregator.launch_settings import (
    control_server_of,
    desired_of,
    header_of,
    trace_of,
    windows_of,
)
from backupsync_aggregator.memory_reporter import MemoryReporter
from backupsync_aggregator.network.admission import RefusalHandler, RefusalLog
from backupsync_aggregator.network.peers import Peers
from backupsync_aggregator.network.shard_links import ShardLinks, link_wire
from backupsync_aggregator.network.transport import Link, Sender
from backupsync_aggregator.round import AnyRound, ReplayRound, Round, VirtualRound
from backupsync_aggregator.round.data.job_order import JobOrder, choose_grouping
from backupsync_aggregator.round.events import DataLength, Event, WrongData
from backupsync_aggregator.round.features.evaluation.evaluation_state import SavedEvaluations
from backupsync_aggregator.service.saved_state import (
    Claim,
    earlier_header,
    fixed_settings,
    load_checkpoint,
    load_earlier_model,
    origin_from_progress,
    replayed_header,
    rollback_of,
    skipped_warning,
)
from backupsync_aggregator.status import StatusPublisher, StatusSources
from backupsync_aggregator.store.factory import Store, StoreFactory
from backupsync_aggregator.store.in_process import InProcessStore
from backupsync_aggregator.store.lr_schedule_position import SchedulePosition
from backupsync_aggregator.store.parameter_store import ParameterStore
from backupsync_aggregator.telemetry.clocks import Clock, VirtualClock
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.recorder import Recorder
from backupsync_aggregator.telemetry.slowdown_monitor import SlowdownMonitor
from backupsync_aggregator.telemetry.traffic import GradientSize, traffic_of
from backupsync_aggregator.tensors.group_listing import listed_groups, summarize_groups
from backupsync_aggregator.tensors.job_optimizer import import_classes
from backupsync_aggregator.worker_messenger import Messenger

_log = logging.getLogger(__name__)


class CannotWrite(BackupSyncError):  # noqa: N818 -- what happened
    """The checkpoint directory cannot be written."""


class Service:
    """Builds the components of one aggregator process, connects them, and runs its event loop.

    Training resumes from a checkpoint, or starts from the first worker's parameters or from given weights.
    `main.py` calls `run` on the main thread, and `close` in any case. The constructor binds the sockets, and
    raises CannotBind if it cannot.
    """

    def __init__(self, launch: AggregatorLaunch, spec: JobSpec, claim: Claim, memory: MemoryReporter) -> None:
        self._rollback = rollback_of(launch, spec, claim)
        self._went_back_to: int | None = None
        self._parameter_groups = ""
        loaded = load_checkpoint(launch, spec, claim, memory, self._rollback)
        self._source = None if loaded else load_warm_start(spec, launch.checkpoint_directory)
        self._incomplete: LoadedCheckpoint | None = None
        """The checkpoint to resume from, until a worker has sent the buffers that it lacks."""
        progress = dict(loaded.progress) if loaded else {}
        evaluations = msgspec.convert(progress.get("evaluations", {}), SavedEvaluations)
        earlier = evaluations.earlier
        earlier_model = load_earlier_model(earlier, loaded, spec, claim)
        if earlier is not None and earlier_model is None:
            evaluations = replace(evaluations, due=True, earlier=None)
        progress["evaluations"] = msgspec.to_builtins(evaluations)
        self._unwritten_best: Best | None = None
        """The score of the resumed parameters, if they are the best but were not saved as the best model."""
        self._create_components(launch, spec, claim.directory, progress, memory)
        self._closing = ExitStack()
        try:
            self._loop = self._assemble(launch.key(), claim.directory)
            if isinstance(claim.directory, CheckpointDirectory):
                field = launch.storage_field or None
                self._saver.volume = Volume(claim.directory, spec, field, self._recorder.trace)
            if earlier is not None and earlier_model is not None:
                self._saver.best.restore(earlier_model, earlier)
            elif earlier is not None and (
                warning := self._saver.best.not_evaluated(earlier, self._clock.now())
            ):
                self._recorder.write(warning)
            if loaded is not None:
                self._resume(loaded)
        except BaseException:
            self.close()
            raise

    def _create_components(
        self,
        launch: AggregatorLaunch,
        spec: JobSpec,
        directory: Checkpoints | None,
        progress: dict[str, Any],
        memory: MemoryReporter,
    ) -> None:
        """Create the components that need no socket. `progress` is empty for a new job."""
        self._launch = launch
        self._spec = spec
        self._memory = memory
        self._settings = fixed_settings(launch, spec, progress)
        if launch.resumed_by:
            self._check_resumable(directory)
        self._desired = desired_of(launch)
        self._shares_memory = spec.may_share_memory and launch.endpoint.startswith("ipc://")
        earlier = earlier_header(launch)
        self._real_clock = Clock(progress.get("started") or (earlier.started if earlier else None))
        self._initial_digest: str = progress.get("initial_digest", "")
        self._batches_per_epoch: int | None = progress.get("batches_per_epoch")
        """The mini-batches per epoch with which this aggregator has started."""
        self._weights = StartingWeights(spec, directory, self._source)
        self._program = ProgramVersions(
            progress, session=f"{launch.resumed_by or launch.uid}/{launch.resumes or 0}"
        )
        self._optimizer = OptimizerVersions(
            is_expected=spec.has_program_optimizer, on_first=self._adopt_optimizer
        )
        self._schedule = SchedulePosition(spec, progress, launch.replay_file, self._current_batches)
        grouping = choose_grouping(spec, progress, replayed_header(launch) or earlier)
        self._order = JobOrder(progress, grouping)
        round_ = self._create_round(progress)
        self._round = round_
        self._clock = (
            VirtualClock(lambda: round_.now) if isinstance(round_, VirtualRound) else self._real_clock
        )
        self._metrics = Metrics()
        counters = RunCounters.load(progress.get("account"))
        counters.forget_manifest_warnings()  # the status is served before the job has resumed
        self._advisor = BackupAdvisor(spec, lambda: self._executor.noise.guess)
        reader = self._advisor.on if spec.aggregation.chooses else None
        is_async = spec.aggregation.mode is Mode.ASYNC
        # A replay dictates the order of arrival.
        waits = None if launch.replay_file else GradientWaits(is_async=is_async)
        self._recorder = Recorder(
            trace_of(launch),
            self._metrics,
            windows_of(spec),
            counters,
            reader,
            self._current_batches,
            waits=waits,
            slowdown=SlowdownMonitor(CpuCounters().read, cpu_limit, is_async=is_async),
        )

    def _check_resumable(self, directory: Checkpoints | None) -> None:
        """Refuse a change of a fixed setting, as `backupsync run --resume` does."""
        best = None if directory is None else score_in(directory.head(BEST, HEAD_BYTES))
        start_over = "start over without spec.checkpoint.resumeFrom"
        check_fixed_settings(self._launch.job, self._spec, self._settings, best, start_over)

    def _create_round(self, progress: dict[str, Any]) -> AnyRound:
        now = self._real_clock.now()
        if self._launch.replay_file is not None:
            traced = History.read(read_trace(Path(self._launch.replay_file)))
            self._order.follow_trace(traced.gradients)
            done = progress.get("iteration", 0)
            examples = progress.get("examples", 0)
            return ReplayRound(traced.gradients, traced.iterations, now, iteration=done, examples=examples)
        origin = origin_from_progress(progress, self._launch.epoch)
        if self._launch.virtual:
            profile = Profile.model_validate(self._launch.injection)
            return VirtualRound(self._spec, origin, profile, self._desired.workers, progress.get("at", 0.0))
        return Round(
            self._spec,
            origin,
            desired_state_event(self._desired),
            now,
            prepares=self._spec.has_mirrors,
            has_default_policy=self._launch.parsed_job.is_default(features.REDISTRIBUTE.path),
        )

    def run(self) -> int:
        """Serve until the job ends, and return the exit code. Raises Fenced or BackupSyncError."""
        self._loop.publish_status()
        if self._launch.http_file is not None:
            self._http.announce(Path(self._launch.http_file), self._launch.epoch)
        self._loop.run()
        if not self._recorder.opened:
            self._recorder.open(self._header())
        if self._executor.hands_over:  # the kubelet reports an eviction only for a pod that has failed
            return int(Exit.RESTART)
        finished = self._executor.finished
        has_failed = finished is not None and finished.outcome == "Failed"
        return int(Exit.CRASHED if has_failed else Exit.SUCCESS)

    def close(self) -> None:
        """Close the trace and the sockets after sending the queued messages."""
        self._closing.close()

    def _assemble(self, key: bytes, directory: Checkpoints | None) -> EventLoop:
        launch = self._launch
        wire = self._spec.aggregation.wire
        closing = self._closing
        peers = Peers()
        closing.callback(self._recorder.close)
        wake = closing.enter_context(closing_(Waker()))
        stop = closing.enter_context(StopSignal(wake))
        secret = derive_key(key, "curve") if self._spec.security.encryption == "Curve" else None
        threads = 1 if self._shares_memory else launch.threads
        link = closing.enter_context(closing_(Link(launch.endpoint, wire, secret, threads)))
        self._shards = self._listen_for_shards(key, secret)
        self._mailbox = Mailbox(self._desired, wake.wake)
        trace = Path(launch.trace_file) if launch.trace_file else None
        hooks = SaveHooks(
            progress=self._progress,
            flush_trace=self._recorder.flush,
            writing=self._writing,
            trace=trace,
            keep_alive=self._mailbox.writing,
            copy_obstacle=self._memory.copy_obstacle,
            in_background=self._recorder.slowdown.skip_iterations,
            wake=wake.wake,
            save_lasting_files=self._save_lasting_files,
        )
        checkpoint = self._spec.checkpoint
        self._saver = Saver(
            directory,
            checkpoint.every_iterations,
            self._metrics,
            hooks,
            checkpoint.best,
            every_seconds=checkpoint.every_seconds,
            stops_early=self._spec.training.stop_when is not None,
        )
        self._metrics.checkpoint_interval.set(checkpoint.every_seconds or 0)
        closing.callback(self._saver.abandon_write)
        shards = None if self._shards is None else self._shards.placement
        self._memory.placement = shards
        self._stores = StoreFactory(self._spec, self._saver, launch.threads, shards)
        self._http = control_server_of(launch, key, self._mailbox, self._metrics)
        closing.callback(self._http.close)
        sender = Sender(link, launch.epoch, wire.chunk_bytes)
        refusals = RefusalLog()
        refuser = RefusalHandler(sender, self._metrics, refusals)
        self._messenger = Messenger(peers, sender, wire, launch.epoch, self._order)
        self._executor = Executor(peers, self._messenger, self._recorder, self._saver, self._clock)
        identity = HandshakeConfig(
            launch.uid, key, launch.epoch, wire, self._shares_memory, self._shards is not None
        )
        callbacks = HandshakeCallbacks(
            self._begin,
            self._feed,
            self._apply_desired,
            self._weights.message,
            self._compare_program,
            lambda: self._program.is_fixed,
            self._optimizer.compare,
            self._memory.on_schema,
            self._round.unchecked_start if isinstance(self._round, Round) else lambda _: None,
        )
        self._handshake = Handshake(identity, peers, sender, self._executor, refuser, callbacks)
        scripts = ScriptReports(self._recorder, self._round, self._clock.now, self._feed, self._spec)
        sources = StatusSources(
            link=link,
            peers=peers,
            recorder=self._recorder,
            saver=self._saver,
            executor=self._executor,
            metrics=self._metrics,
            refusals=refusals,
            version_conflict=lambda: self._handshake.auth.version_conflict,
            parameter_groups=lambda: self._parameter_groups,
            went_back_to=lambda: self._went_back_to,
            advisor=self._advisor,
            scripts=scripts,
            memory=self._memory,
            shards=self._shards,
        )
        publisher = StatusPublisher(launch, sources, self._mailbox)
        publisher.settings = LiveSettings.of(self._spec)
        parts = Components(
            link=link,
            wake=wake,
            stop=stop,
            mailbox=self._mailbox,
            clock=self._real_clock,
            peers=peers,
            sender=sender,
            executor=self._executor,
            handshake=self._handshake,
            saver=self._saver,
            refuser=refuser,
            publisher=publisher,
            wire=wire.model_copy(update={"timeout_seconds": math.inf}) if launch.debug else wire,
            chosen=self._advisor.take_due,
            apply_settings=self._apply_settings,
            scripts=scripts,
            order=self._order,
            shards=self._shards,
            grace_periods=launch.grace_periods or None,
        )
        return EventLoop(parts, self._round, self._desired)

    def _listen_for_shards(self, key: bytes, secret: bytes | None) -> ShardSupervisor | None:
        launch = self._launch
        spec = self._spec
        if not spec.aggregation.shard_replicas:
            return None
        if launch.shard_endpoint is None:
            raise BackupSyncError(
                f"spec.aggregation.shards is {spec.aggregation.shards}, but this aggregator was started "
                "without an address for shards; upgrade the operator"
            )
        link = self._closing.enter_context(closing_(Link(launch.shard_endpoint, link_wire(spec), secret)))
        is_auto = value_at(launch.manifest, "metadata", "labels", AUTO_SHARDS_LABEL) == "true"
        return ShardSupervisor(ShardLinks(link, spec, launch.uid, key, launch.epoch, is_auto=is_auto), spec)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Mark a block that writes a checkpoint, in which the aggregator counts as neither hung nor slow."""
        began = self._clock.now()
        with self._mailbox.writing(), self._recorder.slowdown.pause():
            yield
        self._recorder.wrote_checkpoint(self._clock.now() - began)

    def _feed(self, event: Event) -> None:
        self._loop.feed(event)

    def _apply_desired(self) -> None:
        self._loop.apply_desired()

    def _apply_settings(self, settings: LiveSettings) -> None:
        self._recorder.windows.resize(settings.window_iterations, settings.window_seconds)
        self._advisor.resize_window(settings.window_iterations)
        if self._shards is not None:
            self._shards.grace_seconds = settings.suspend_grace_seconds
        intervals = settings.checkpoint_intervals
        if intervals is not None and self._saver.interval.change(intervals.iterations, intervals.seconds):
            self._metrics.checkpoint_interval.set(intervals.seconds or 0)
            self._saver.forget_slowness()
            self._recorder.counters.restart_advice()

    def _compare_program(self, worker: str, files: Mapping[str, bytes | None]) -> None:
        self._warn(self._program.compare(worker, files))

    def _adopt_optimizer(self, description: OptimizerDescription) -> None:
        store = self._executor.store
        with self._saver.keep_alive():
            import_classes(description)
            if store is not None:  # the job has resumed with its checkpoint's optimizer
                store.adopt_optimizer(description)
                self._report_optimizer(store)

    def _report_optimizer(self, store: ParameterStore) -> None:
        optimizer = store.spec.training.optimizer or store.parameters.optimizer
        groups = listed_groups(optimizer, store.parameters.schema)
        for group in groups:
            _log.info("parameter group: %s", group)
        self._parameter_groups = summarize_groups(groups)
        for notice in self._schedule.warnings(store, self._clock.now()):
            self._recorder.write(notice)

    def _warn(self, remarks: Iterable[Remark]) -> None:
        for remark in remarks:
            if remark.reason == reasons.WRONG_DATA:
                self._feed(WrongData(remark.fact, remark.remedy))
            else:
                self._recorder.write(Noticed.of(remark, self._clock.now(), self._round.iteration))

    def _begin(self, initial: ReceivedState) -> None:
        if self._incomplete is None:
            store = self._create_store(initial)
        else:
            store = self._complete_checkpoint(self._incomplete, initial)
        self._train(store)
        self._handshake.enter_all()

    def _complete_checkpoint(self, loaded: LoadedCheckpoint, initial: ReceivedState) -> Store:
        state, warnings = with_buffers(loaded.model_state, initial.state.schema, initial.state.moving)
        self._incomplete = None
        store = self._stores.from_checkpoint(replace(loaded, model_state=state))
        self._schedule.configure(store, self._batches_per_epoch)
        self._warn(warnings)
        return store

    def _create_store(self, initial: ReceivedState) -> Store:
        optimizer = self._optimizer.description
        if optimizer is None and self._spec.has_program_optimizer:
            raise Rejected(RefusalCode.MALFORMED, "the worker has not described the program's optimizer")
        store = self._stores.from_worker(initial.state, optimizer)
        self._initial_digest = initial.digest
        self._batches_per_epoch = initial.batches_per_epoch
        choice = None
        notice = None
        has_optimizer_state = False
        if self._source is not None:
            self._initial_digest, notice = store.warm_start(self._source, self._clock.now())
            choice = choice_warning(self._source)
            has_optimizer_state = bool(self._source.state) and notice is None
            self._source = None
        store.fill()
        self._schedule.configure(store, self._batches_per_epoch)
        self._check_volume(store, self._weights.file_bytes)
        if not has_optimizer_state:
            sizes = file_sizes(self._spec, store.parameters.schema, optimizer)
            self._saver.growth_after_first = sizes.checkpoint / sizes.first_checkpoint
        self._write_first_files(store)
        self._weights.begin(store.parameters.schema)
        self._recorder.open(self._header())
        if choice is not None:
            self._recorder.write(Noticed.of(choice, self._clock.now(), 0))
        if notice is not None:
            self._recorder.write(notice)
        _log.info("aggregator attempt %d starts at iteration 0", self._launch.epoch)
        return store

    def _check_volume(self, store: Store, starting_weights: int = 0) -> None:
        """Raise CannotWrite if the volume is too small, also for `starting_weights` more bytes."""
        if self._saver.volume is not None:
            self._saver.volume.program_optimizer = store.parameters.program_optimizer
            try:
                self._saver.volume.check(store.parameters.schema, starting_weights)
            except NoSpace as error:
                raise CannotWrite(str(error)) from error

    def _write_first_files(self, store: Store) -> None:
        """Write the weights that training starts from, and checkpoint 0. Raises CannotWrite."""
        volume = self._saver.volume
        try:
            with self._mailbox.writing():
                if volume is None:
                    self._weights.save()
                else:
                    volume.write_starting_weights(self._weights.save)
            store.save_initial()
        except CheckpointError as error:
            raise CannotWrite(str(error)) from error

    def _resume(self, loaded: LoadedCheckpoint) -> None:
        self._saver.resumed_from(loaded.iteration)
        self._weights.begin(loaded.model_state.schema)
        store = self._stores.from_checkpoint(loaded)
        self._schedule.configure(store, self._batches_per_epoch)
        self._check_volume(store)
        rollback_warning = self._roll_back(loaded)
        line = Resumed(
            at=self._clock.now(),
            epoch=self._launch.epoch,
            iteration=loaded.iteration,
            next_ticket=self._round.next_ticket,
            pace=self._schedule.pace,
        )
        if self._spec.checkpoint.is_branch:
            finished = finished_batches(loaded.progress)
            line = msgspec.structs.replace(line, examples=self._round.examples, finished=finished)
        self._recorder.open(None if self._recorder.exists else self._header(), line)
        if rollback_warning is not None:
            self._warn([rollback_warning])
        self._saver.best.note_lost(msgspec.convert(loaded.progress.get("unwritten_best"), Best | None))
        owed = self._saver.best.owed
        if owed is not None and owed.iteration == loaded.iteration:
            self._unwritten_best = owed
        elif owed is not None:
            _log.warning("the best model (%s) is lost; the job fails unless a later one is as good", owed)
        self._warn(loaded.warnings)
        if loaded.skipped:
            self._warn([skipped_warning(loaded)])
        _log.info("aggregator attempt %d resumes from iteration %d", self._launch.epoch, loaded.iteration)
        if MAY_LACK_BUFFERS in loaded.progress:
            self._incomplete = loaded
        elif self._shards is not None:
            self._shards.when_connected = partial(self._train, store)
        else:
            self._train(store)

    def _roll_back(self, loaded: LoadedCheckpoint) -> Remark | None:
        """Do the rollback if it is due, and return any warning. Raises CannotWrite.

        This comes after all checks, so that a refused job changes nothing.
        """
        rollback = self._rollback
        if rollback is None:
            return None
        if not rollback.is_due:
            return rollback.already_used_warning()
        write_record = partial(rollback.write_record, loaded.key)
        try:
            abandoned_best = rollback.abandon_later_files(loaded.key)
            if self._saver.volume is None:
                write_record()
            else:
                self._saver.volume.write_record(write_record)
        except StoreError:  # the next aggregator tries again
            raise
        except CheckpointError as error:
            raise CannotWrite(str(error)) from error
        self._went_back_to = loaded.iteration
        if abandoned_best is None:
            return None
        self._saver.best.written = None
        return abandoned_best_warning(abandoned_best, loaded.iteration)

    def _train(self, store: Store) -> None:
        self._memory.on_schema(store.parameters.schema, store.parameters.program_optimizer)
        store.fill()
        if self._unwritten_best is not None:
            store.begin_evaluation(self._unwritten_best.iteration)
            self._saver.best.record_score(self._unwritten_best)
            self._saver.save_best()
        if isinstance(store, InProcessStore) and self._shares_memory:
            store.share()
        if store.shards is not None and self._shards is not None:
            self._shards.partition = store.shards.partition
            store.shards.notify = self._messenger.send_shard_moved
            trim_memory()  # the buffers in which the initial parameters arrived
        keep_freed_memory()
        self._executor.begin(store)
        schema = store.parameters.schema
        aggregation = self._spec.aggregation
        at = self._clock.now()
        traffic = traffic_of(schema, aggregation, self._launch.endpoint, self._round.iteration, at)
        self._recorder.write(traffic)
        self._executor.gradient_size = GradientSize(traffic)
        if not self._spec.has_program_optimizer or self._optimizer.description is not None:
            self._report_optimizer(store)  # otherwise the first worker may bring edited values
        self._loop.feed(DataLength(self._batches_per_epoch))

    def _save_lasting_files(self) -> None:
        self._weights.save()
        if self._rollback is not None:
            self._rollback.restore_record()

    def _progress(self) -> dict[str, Any]:
        given_up = self._round.given_up
        counters = self._recorder.counters
        counters = msgspec.structs.replace(  # a resumed job tries these again
            counters,
            left_out=counters.left_out - len(given_up.skipped),
            skipped_batches=counters.skipped_batches - len(given_up.declined),
        )
        return {
            **self._saved_round(),
            "divided_batch_size": self._spec.training.min_batch_size and self._spec.training.batch_size,
            "unwritten_best": msgspec.to_builtins(self._saver.best.owed),
            RUN: self._launch.uid,
            "settings": msgspec.to_builtins(self._settings),
            "started": self._real_clock.started,
            "at": self._clock.now(),
            "membership": sorted(list(member) for member in self._handshake.desired),
            "batches_per_epoch": self._current_batches(),
            **self._order.saved(),
            DATA_LOADING: DATA_LOADING_VERSION,
            "initial_digest": self._initial_digest,
            **self._program.saved(),
            "schedule": self._schedule.state(),
            "account": counters.dump(),
        }

    def _current_batches(self) -> int | None:
        """Return the mini-batches per epoch, if known. A resume may have changed them."""
        return None if self._round.is_streamed else self._round.batches_per_epoch or self._batches_per_epoch

    def _saved_round(self) -> dict[str, Any]:
        round_ = self._round
        if isinstance(round_, Round):
            return dict(msgspec.to_builtins(round_.saved(), str_keys=True))
        return {
            "iteration": round_.iteration,
            "examples": round_.examples,
            "next_ticket": 0,
            "epoch": self._launch.epoch,
        }

    def _header(self) -> Header:
        header = header_of(self._launch, self._real_clock.started)
        return msgspec.structs.replace(
            header,
            versions=header.versions | {DATA_LOADING: str(DATA_LOADING_VERSION)},
            initial_digest=self._initial_digest,
            batches_per_epoch=self._batches_per_epoch,
            pace=self._schedule.pace,
            grouping=self._order.grouping or msgspec.UNSET,
        )
