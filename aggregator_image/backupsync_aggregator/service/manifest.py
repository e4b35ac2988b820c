"""The aggregator of a job without a chief: it runs the manifest's optimizer and writes the checkpoints."""

import logging
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import torch

from backupsync import reasons
from backupsync.best_and_mean_metrics import Best
from backupsync.checkpoints.layout import NOT_WRITTEN
from backupsync.checkpoints.object_store import StoreError
from backupsync.checkpoints.resume_iteration import no_checkpoints_error
from backupsync.checkpoints.state_dict_keys import has_legacy_names
from backupsync.errors import BackupSyncError, CheckpointError
from backupsync.inject import Profile
from backupsync.launch_config import AggregatorLaunch
from backupsync.report.trace_history import History
from backupsync.runtime.exit_codes import NO_CHECKPOINT
from backupsync.spec import JobSpec
from backupsync.trace import Noticed, Resumed, read_trace
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory, LoadedCheckpoint, NoSpace
from backupsync_aggregator.checkpoints.evaluated_model import EvaluatedModelFile
from backupsync_aggregator.checkpoints.file_sizes import file_sizes
from backupsync_aggregator.checkpoints.ownership import nothing_to_resume
from backupsync_aggregator.checkpoints.rollback import Rollback, abandoned_best_warning
from backupsync_aggregator.checkpoints.saved_batching import saved_batching
from backupsync_aggregator.checkpoints.saved_evaluations import saved_evaluations
from backupsync_aggregator.checkpoints.volume import Skipped, Volume
from backupsync_aggregator.checkpoints.warm_start import (
    choice_warning,
    load_warm_start,
)
from backupsync_aggregator.event_loop import desired_state_event
from backupsync_aggregator.handlers.handshake import (
    ReceivedState,
)
from backupsync_aggregator.memory_reporter import MemoryReporter
from backupsync_aggregator.round import AnyRound, ReplayRound, Round, VirtualRound
from backupsync_aggregator.round.events import DataLength
from backupsync_aggregator.service.base import (
    CannotWrite,
    Claim,
    Service,
    earlier_header,
    origin_from_progress,
)
from backupsync_aggregator.store.factory import Store
from backupsync_aggregator.store.in_process import InProcessStore

_log = logging.getLogger(__name__)


class ManifestService(Service):
    """The aggregator of a job whose optimizer is declared in the manifest, and runs in the aggregator.

    It resumes from a checkpoint, or starts from the first worker's parameters or from given weights.
    """

    def __init__(self, launch: AggregatorLaunch, spec: JobSpec, claim: Claim, memory: MemoryReporter) -> None:
        self._rollback = _rollback_of(launch, spec, claim)
        loaded = _load_checkpoint(launch, spec, claim, memory, self._rollback)
        self._source = None if loaded else load_warm_start(spec, launch.checkpoint_directory)
        self._unmigrated: InProcessStore | None = None
        """The parameters from a checkpoint in the oldest format, which names tensors differently. They wait
        here until a worker supplies the current names."""
        progress = _with_batching(loaded.progress, launch, spec) if loaded else {}
        evaluations = saved_evaluations(progress, spec)
        earlier = evaluations.earlier
        earlier_model = _load_earlier_model(earlier, loaded, spec, claim)
        if earlier is not None and earlier_model is None:
            evaluations = replace(evaluations, due=True, earlier=None)
        progress["evaluations"] = msgspec.to_builtins(evaluations)
        self._unwritten_best: Best | None = None
        """The evaluation score of the parameters in the checkpoint that the job resumes from, if they were
        the best so far but have not been saved as the best model; else None."""
        super().__init__(launch, spec, claim.directory, progress, memory, self._source, self._begin)
        if isinstance(claim.directory, CheckpointDirectory):
            field = launch.storage_field or None
            self._saver.volume = Volume(claim.directory, spec, field, self._recorder.trace)
        if earlier is not None:
            self._restore_evaluation(earlier, earlier_model)
        if loaded is not None:
            try:
                self._resume(loaded)
            except BaseException:
                self.close()
                raise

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
            self._spec, origin, desired_state_event(self._desired), now, prepares=self._spec.has_mirrors
        )

    def _begin(self, initial: ReceivedState) -> None:
        """Start training once the first worker has sent its model's initial parameters."""
        if self._unmigrated is None:
            store = self._create_store(initial)
        else:
            store = self._migrate(self._unmigrated, initial)
        self._train(store)
        self._handshake.enter_all()

    def _migrate(self, store: InProcessStore, initial: ReceivedState) -> Store:
        """Give the tensors from a checkpoint in the oldest format the names that a worker's model has.

        This needs the whole model in this process.
        """
        warning = store.migrate_names(initial.state, self._clock.now())
        self._unmigrated = None
        if warning is not None:
            self._recorder.write(warning)
        return self._stores.from_migrated(store)

    def _create_store(self, initial: ReceivedState) -> Store:
        """Create a new job's `Store`, which holds and updates the parameters, and write checkpoint 0.

        It starts from the first worker's model, `initial`, and from the weights in `checkpoint.from`, if any.
        """
        store = self._stores.from_worker(initial.state)
        self._initial_digest = initial.digest
        self._batches_per_epoch = initial.batches_per_epoch
        notices: list[Noticed | None] = []
        has_optimizer_state = False
        if self._source is not None:
            self._initial_digest, notice = store.warm_start(
                self._source, self._clock.now(), loaded=initial.loaded
            )
            notices = [choice_warning(self._source, self._clock.now()), notice]
            has_optimizer_state = bool(self._source.state) and notice is None
            self._source = None
        store.fill()
        self._schedule.configure(store, self._batches_per_epoch)
        self._check_volume(store, self._weights.file_bytes)
        if not has_optimizer_state:
            sizes = file_sizes(self._spec, store.parameters.schema)
            self._saver.growth_after_first = sizes.checkpoint / sizes.first_checkpoint
        self._write_first_files(store)
        self._open_trace()
        for notice in filter(None, notices):
            self._recorder.write(notice)
        _log.info("aggregator attempt %d starts at iteration 0", self._launch.epoch)
        return store

    def _check_volume(self, store: Store, starting_weights: int = 0) -> None:
        """Warn if the checkpoint volume is too small for the job's checkpoints and models.

        Raises CannotWrite if not even the model files fit. `starting_weights` is the size in bytes of a file
        of initial weights that is about to be written.
        """
        if self._saver.volume is not None:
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
        except Skipped as error:  # the model still fits, as it can be smaller than its master weights
            self._saver.problem = f"checkpoint at iteration 0 {NOT_WRITTEN}{error}"
        except CheckpointError as error:
            raise CannotWrite(str(error)) from error

    def _resume(self, loaded: LoadedCheckpoint) -> None:
        """Resume from a checkpoint."""
        self._saver.resumed_from(loaded.iteration)
        if self._spec.aggregation.wire.packs and not self._spec.aggregation.shard_replicas:
            self._executor.linear_levels = loaded.progress.get("linear_levels", True)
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
        self._recorder.open(None if self._recorder.exists else self._header(), line)
        if rollback_warning is not None:
            self._recorder.write(rollback_warning)
        unwritten = loaded.progress.get("unwritten_best")
        if lost := self._saver.best.lost(unwritten, line.at):
            if lost.iteration == loaded.iteration:
                self._unwritten_best = msgspec.convert(unwritten, Best)
            else:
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

    def _roll_back(self, loaded: LoadedCheckpoint) -> Noticed | None:
        """Go back to the checkpoint that `checkpoint.resumeIteration` names, unless that was done before.

        The files of later iterations are abandoned. Return a warning for the user, if there is one. Raises
        CannotWrite.

        This comes after all checks, so that a refused job changes nothing.
        """
        rollback = self._rollback
        if rollback is None:
            return None
        if not rollback.is_due:
            return rollback.already_used_warning(loaded.iteration, self._clock.now())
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
        if abandoned_best is None:
            return None
        self._saver.best.written = None
        return abandoned_best_warning(abandoned_best, loaded.iteration, self._clock.now())

    def _restore_evaluation(self, iteration: int, state_dict: dict[str, torch.Tensor] | None) -> None:
        if state_dict is not None:
            self._saver.best.restore(state_dict, iteration)
        elif warning := self._saver.best.not_evaluated(iteration, self._clock.now()):
            self._recorder.write(warning)

    def _train(self, store: Store) -> None:
        self._memory.on_schema(store.parameters.schema)
        store.fill()
        if self._unwritten_best is not None:
            store.begin_evaluation(self._unwritten_best.iteration)
            self._saver.best.record_score(self._unwritten_best)
            self._saver.save_best()
        if isinstance(store, InProcessStore) and self._shares_memory:
            store.share()
        self._start(store)
        for notice in self._schedule.warnings(store, self._clock.now()):
            self._recorder.write(notice)
        self._loop.feed(DataLength(self._batches_per_epoch))


def _with_batching(progress: dict[str, Any], launch: AggregatorLaunch, spec: JobSpec) -> dict[str, Any]:
    """Return a checkpoint's `progress` data with the batch size in which it counts its mini-batches.

    That goes under the key "batching". An older checkpoint lacks it, so it is reconstructed. Raises
    BackupSyncError.
    """
    header = earlier_header(launch)
    first_batch_size = (
        None if header is None else header.manifest.get("spec", {}).get("training", {}).get("batchSize")
    )
    return progress | {"batching": msgspec.to_builtins(saved_batching(progress, spec, first_batch_size))}


def _load_earlier_model(
    iteration: int | None, loaded: LoadedCheckpoint | None, spec: JobSpec, claim: Claim
) -> dict[str, torch.Tensor] | None:
    """Load the state dict of `iteration`, whose evaluation was running when checkpoint `loaded` was written.

    It may yet become the best model. Return None if the checkpoint directory in `claim` has no such state
    dict, or the job has no `checkpoint.best`.
    """
    if iteration is None or loaded is None or claim.directory is None or spec.checkpoint.best is None:
        return None
    return EvaluatedModelFile(claim.directory).load(iteration, loaded.model_state.schema)


def _rollback_of(launch: AggregatorLaunch, spec: JobSpec, claim: Claim) -> Rollback | None:
    """Prepare the return to the earlier checkpoint that `checkpoint.resumeIteration` names; None if unset.

    Raises BackupSyncError, for example if `claim` holds no checkpoint directory.
    """
    iteration = spec.checkpoint.resume_iteration
    if iteration is None:
        return None
    if claim.directory is None:
        raise no_checkpoints_error(iteration)
    return Rollback(claim.directory, iteration, launch.resumed_by or launch.uid)


def _load_checkpoint(
    launch: AggregatorLaunch, spec: JobSpec, claim: Claim, memory: MemoryReporter, rollback: Rollback | None
) -> LoadedCheckpoint | None:
    """Load the newest checkpoint, or the one that `checkpoint.resumeIteration` has yet to go back to.

    `claim` holds the checkpoint directory, and `rollback` says whether going back is still due. In a job
    without shards, `memory` is told the model's tensors, to estimate the memory needed.

    Return None if the job starts from iteration 0. Raises BackupSyncError if that would silently lose
    progress.
    """
    path = launch.checkpoint_directory
    must_resume = _must_resume(launch, followed=claim.followed)
    if claim.directory is None:
        if must_resume:
            raise BackupSyncError(
                f"the restarted aggregator (attempt {launch.epoch}) cannot resume without "
                "spec.checkpoint.path, so the training progress is lost; set that field, or start the job "
                "again"
            )
        return None
    # With shards, the tensors are only mapped here, and the estimate waits until their nodes are known.
    on_schema = None if spec.aggregation.shard_replicas else memory.on_schema
    if rollback is not None and rollback.is_due:
        return rollback.load(spec, on_schema)
    loaded = claim.directory.load_newest(spec, on_schema)
    for skipped in loaded.skipped if loaded else ():
        _log.warning("skipped a damaged checkpoint: %s", skipped)
    if loaded is None and launch.resumed_by:
        raise nothing_to_resume(launch.uid, str(path))
    if loaded is None and must_resume:
        raise BackupSyncError(
            f"after a restart, aggregator attempt {launch.epoch} {NO_CHECKPOINT} {path}, so it stops "
            "instead of training again from iteration 0. If a VolumeTooSmall warning came before, no "
            "checkpoint had room there. Otherwise use the directory that the previous aggregator "
            "wrote to, or start a new job. For checkpoints that are stored elsewhere, "
            "spec.checkpoint.resumeFrom continues the training on a cluster, and spec.checkpoint.from takes "
            "only the weights"
        )
    if loaded is None and launch.epoch > 1:
        _log.warning(
            "the restarted aggregator (attempt %d) starts from iteration 0, because no checkpoint was "
            "written yet",
            launch.epoch,
        )
    return loaded


def _must_resume(launch: AggregatorLaunch, *, followed: bool) -> bool:
    """Whether this aggregator needs a checkpoint, because an earlier one may have made progress.

    The operator or `backupsync run` may have said whether training has started. If not, a restarted
    aggregator assumes so, unless `followed` says that an earlier aggregator has used this same checkpoint
    directory. An empty directory then shows that not even checkpoint 0 was written.
    """
    if launch.epoch <= 1:
        return False
    return not followed if launch.begun is None else launch.begun


def _skipped(loaded: LoadedCheckpoint, at: float) -> Noticed:
    """Return the warning, with timestamp `at`, that the job resumed from a checkpoint before its newest."""
    return Noticed(
        at=at,
        iteration=loaded.iteration,
        reason=reasons.CHECKPOINT_SKIPPED,
        fact=f"training resumed from iteration {loaded.iteration}, because {'; '.join(loaded.skipped)}",
        remedy="the later iterations are trained again; check the checkpoint volume",
    )
