"""The worker's loop between gradients: waits for work, loads parameters and data, evaluates, and finishes."""

import logging
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, Final

from msgspec import UNSET, UnsetType

from backupsync import reasons
from backupsync.errors import ProgramError, Refused
from backupsync.protocol.batch_ranges import batch_index
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import (
    EXAMPLE_LENGTHS,
    Abandoned,
    Assign,
    DataFingerprint,
    DataShard,
    Evaluate,
    Evaluated,
    Exhausted,
    Finished,
    Leave,
    StreamStart,
    unreadable_reason,
)
from backupsync.protocol.wire.schema import Schema
from backupsync.protocol.zmq_client import ConnectionLost
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.program_digests import PROGRAM_FILES
from backupsync.spec import JobSpec, features
from backupsync_worker.checks.data_checks import DataChecks
from backupsync_worker.checks.dataloader_seeding_and_checks import shared_loader_seed
from backupsync_worker.connection.membership import Membership, ModelInfo, RestartRequired
from backupsync_worker.data.batches import Batches, EndOfData
from backupsync_worker.data.length_groups import Lengths, LengthsOf, digest_of, read_lengths
from backupsync_worker.data.readers import UNREADABLE_INDEX
from backupsync_worker.data.short_batch import UNRELATED_TO_SIZE, ShortBatch
from backupsync_worker.data.streams.stream_opening import Reading
from backupsync_worker.data.streams.stream_progress import StreamMessage
from backupsync_worker.data.streams.stream_reader import ENDLESS
from backupsync_worker.optimizer.program_optimizer import ProgramOptimizer
from backupsync_worker.runtime.debugging import DEBUGGING
from backupsync_worker.runtime.local_rank import SINGLE_PROCESS
from backupsync_worker.runtime.program_errors import trim_traceback
from backupsync_worker.runtime.shown_output import SHOWN_OUTPUT
from backupsync_worker.runtime.signals_and_restart import Stopped
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.local_optimizer import KeptState
from backupsync_worker.tensors.seeding import fork_rng, seed_everything
from backupsync_worker.training.evaluation import Evaluator, Interrupted
from backupsync_worker.training.forward_overlap import ForwardOverlap
from backupsync_worker.training.gradient_task import JOB_ERRORS, GradientTask, TaskPhase, size_in_mini_batches
from backupsync_worker.training.local_steps_task import LocalStepsTask
from backupsync_worker.training.slowness_injection import SlownessInjector
from backupsync_worker.training.step_progress import FinishEstimate

_MAX_REASON_LENGTH: Final = 2000
_EXIT_CODES = {"restart": Exit.RESTART, "fenced": Exit.FENCED}

_log = logging.getLogger(__name__)


class LeftEarly(Exception):  # noqa: N818 -- what the program did
    """The program left its training loop while the job still has work for it."""


class FinishRequest:
    """The program's request to end the job, which is repeated regularly and on every new connection."""

    def __init__(self, member: Membership, iteration: int, why: str, interval_seconds: float) -> None:
        """`iteration` is the newest one whose parameters the program has seen."""
        self._member = member
        self._interval_seconds = interval_seconds
        self._message = Finished(iteration, why[:_MAX_REASON_LENGTH] or "the program has finished")
        self._epoch, _ = member.began_at
        self._sent_on_connection = 0
        self._sent_at = 0.0

    def send_if_due(self) -> None:
        """Send the request to end the job, unless it was recently sent on the current connection.

        Raises RestartRequired if a new aggregator has lost updates that the program has seen, so that the
        program has to decide again.
        """
        member = self._member
        epoch, iteration = member.began_at
        if epoch != self._epoch and iteration < self._message.iteration:
            raise RestartRequired(
                f"the program called finish() at iteration {self._message.iteration}, but the new aggregator "
                f"resumes from iteration {iteration}, so this worker restarts and trains on from there"
            )
        now = time.monotonic()
        if self._sent_on_connection != member.connections or now - self._sent_at >= self._interval_seconds:
            member.send(self._message)
            self._sent_on_connection = member.connections
            self._sent_at = now


class WorkerLoop:
    """Waits for assignments, loads parameters and data, and evaluates: a worker's work between gradients.

    A worker has one, whose `next` the `StepRunner` calls on the training thread whenever it needs a new
    `GradientTask`. It joins the job again after a lost connection, so `next` returns None only when this
    worker is done. A mini-batch that it cannot compute is given back to the aggregator.
    """

    def __init__(
        self,
        launch: WorkerLaunch,
        spec: JobSpec,
        member: Membership,
        flat: FlatModel,
        evaluator: Evaluator | None,
        collate: Callable[[list[Any]], Any] | None,
    ) -> None:
        self._launch = launch
        self._spec = spec
        self._member = member
        self._flat = flat
        self._evaluator = evaluator
        self._collate = collate
        self._steps = spec.aggregation.steps
        self._injector = SlownessInjector(launch, self._steps)
        self._local_rank = SINGLE_PROCESS
        self._optimizer_state = KeptState() if spec.aggregation.keeps_state else None
        self._create_task: Callable[..., GradientTask] = GradientTask
        if self._steps != 1:
            self._create_task = partial(LocalStepsTask, optimizer_state=self._optimizer_state)
        self.overlap: ForwardOverlap | None = None
        if spec.aggregation.overlap_forward:
            is_default = launch.parsed_job.is_default(features.OVERLAP_FORWARD.path)
            self.overlap = ForwardOverlap(member, flat, spec.worker.process_count, is_default=is_default)
        self._estimate = FinishEstimate()
        self.lengths_of: LengthsOf | None = None
        """With `groupByLength`, the program's function that returns the lengths of a dataset's examples."""
        self.optimizer: ProgramOptimizer | None = None
        """The program's own optimizer; None if the job has the manifest's."""
        self._dataset: Any = None
        self._batches: Batches | None = None
        self._has_switched_dataset = False
        self._stream_starts: dict[DataShard | None, StreamStart] = {}
        self._starts_connection = 0
        self._data_checks = DataChecks(self._send_fingerprint, member.notice)
        self._frozen_loaded_for: tuple[int, bytes] | None = None
        """The connection's number and the schema's hash. The frozen parameters are loaded again if either
        changes."""
        self._newest_seen_iteration = 0
        self.evaluating: Evaluate | None = None
        """The request for which the program's `evaluate` is running."""
        self._finish_request: FinishRequest | None = None
        self._left_loop = False
        """Whether the program has left its loop and only waits for the job to end."""
        self.exit_code: Exit | None = None
        """None while the job is running."""
        self._succeeded = False

    @property
    def succeeded(self) -> bool:
        """Whether the loop ended because training succeeded. A follower knows only its exit code."""
        return self._succeeded or (self._local_rank.process > 0 and self.exit_code is Exit.SUCCESS)

    @property
    def batches_per_epoch(self) -> int | None:
        """Mini-batches per epoch, or None if the dataset is unknown or has no length."""
        return None if self._batches is None else self._batches.batches_per_epoch

    def model_info(self) -> ModelInfo:
        """Return the model's schema, initial weights and dataset size, for joining the aggregator."""
        flat = self._flat
        if self._spec.training.frozen_parameters == "Local" and flat.changes is not None:
            PROGRAM_FILES.digests.extend(flat.changes.local.digests().items())

        def initial() -> tuple[memoryview, memoryview]:
            return flat.moving(), memoryview(info.frozen) or flat.frozen()

        info = ModelInfo(
            flat.schema,
            initial,
            lambda: self.batches_per_epoch,
            flat.frozen(),
            self._dataset_length,
            lambda: None if self._batches is None else self._batches.mobility,
            None if self.optimizer is None else self.optimizer.description,
        )
        return info

    def _dataset_length(self) -> int | UnsetType | None:
        return UNSET if self._batches is None else self._batches.length

    def use(self, dataset: Any) -> None:
        """Read mini-batches from `dataset` from now on, with the manifest's batch and loader settings."""
        if dataset is self._dataset:
            return
        training = self._spec.training
        lengths = self._read_lengths(dataset)
        self.close()
        self._batches = Batches(
            dataset,
            training.batch_size,
            training.seed,
            collate=self._collate,
            loader=training.loader,
            device=self._flat.device if self._steps == 1 else None,
            micro_batches=training.accumulate,
            rank=self._launch.rank,
            total=max(self._spec.aggregation.total, self._launch.rank + 1),
            passes=training.epochs or ENDLESS,
            progress=self._on_reading,
            notice=self._member.notice,
            reading=self._stream_reading(),
            steps=self._steps,
            local_rank=self._local_rank,
            pin_for=self._flat.device,
            balanced=training.min_batch_size is not None,
            send=self._report_stream,
            checks=self._data_checks,
            is_other_dataset=self._dataset is not None,
            lengths=lengths,
        )
        if self._dataset is not None:
            self._has_switched_dataset = True
            self._report_stream(StreamStart(b""))
        self._dataset = dataset

    def _read_lengths(self, dataset: Any) -> Lengths | None:
        """Return the lengths for `groupByLength`, and record the first dataset's hash of them."""
        if self.lengths_of is None:
            return None
        with fork_rng():
            seed_everything(self._spec.training.seed, "lengths")  # an example may be cropped at random
            lengths = read_lengths(self.lengths_of, dataset)
        if self._dataset is None:
            PROGRAM_FILES.digests.append((EXAMPLE_LENGTHS, digest_of(lengths)))
        return lengths

    def _stream_reading(self) -> Reading:
        if self._launch.virtual:
            return "all"
        is_first_process = self._launch.attempt == 1 and self._launch.start == 0
        return "first" if is_first_process else "again"

    def _on_reading(self) -> None:
        self._member.enter("data")

    def _compare_stream(self) -> bool:
        """Compare a resumed stream's start with the checkpoint's for the next READY, and say if it has."""
        saved = self._member.saved_start
        if (
            saved is None
            or self._batches is None
            or self._batches.stream is None
            or self._has_switched_dataset
        ):
            return False
        self._member.saved_start = None
        self._batches.begin(job_has_trained=True, may_have_changed=self._spec.program.entrypoint is None)
        with fork_rng(), shared_loader_seed():
            self._member.stream_changed = self._batches.has_stream_changed(saved)
        return True

    def _repeat_stream_starts(self) -> None:
        """Send the hashes of the stream's first examples again if the worker has a new connection."""
        if self._starts_connection != self._member.connections:
            self._starts_connection = self._member.connections
            for start in list(self._stream_starts.values()):
                self._report_stream(start)

    def _report_stream(self, message: StreamMessage) -> None:
        if isinstance(message, StreamStart):
            message = StreamStart(b"") if self._has_switched_dataset else message
            self._stream_starts[message.shard] = message
        if self._local_rank.process == 0:
            with suppress(ConnectionLost):  # the next check notices that
                self._member.send(message)

    def _send_fingerprint(self, message: DataFingerprint) -> None:
        if message.kind != "shard":
            with suppress(ConnectionLost):  # the next check notices that
                self._member.send(message)

    def fetch(self, task: GradientTask, dataset: Any = None) -> None:
        """Read the task's mini-batch if necessary. A given `dataset` is used for later ones too.

        Raises EndOfData, the dataset's errors, or ProgramError if the worker has no dataset at all.
        """
        if dataset is not None:
            self.use(dataset)
        if task.batches is not None and task.source is self._batches:
            return
        if self._batches is None:
            raise ProgramError("batch(): there is no dataset; pass one to attach() or to batch()")
        self._member.enter("data")
        is_script = self._spec.program.entrypoint is None
        self._batches.begin(job_has_trained=task.assign.iteration > 0, may_have_changed=is_script)
        if self._compare_stream():  # the script has only now passed it
            with suppress(ConnectionLost):  # the next check notices that
                self._member.ready(at_once=True)
        self._repeat_stream_starts()
        if task.is_first_batch:
            self._note_unapplied(self._batches, task.assign.ticket)
            if self._batches.stream is not None:
                self._batches.stream.continue_from(task.assign)
        self._batches.set_order(task.assign.order, task.assign.grouping or None)
        self._batches.set_ranges(task.assign.ranges or {})
        first = None if task.is_first_batch else task.assign.ticket
        with task.watch.measure("data"), shared_loader_seed():
            task.batches = self._batches.get(task.ticket, task.next_tickets, first)
        task.source = self._batches
        task.announce_start()
        self._member.enter("compute")

    def _note_unapplied(self, batches: Batches, ticket: int) -> None:
        """Tell a stream with data shards which earlier gradients were not applied, as it may repeat them."""
        if self._spec.aggregation.requeues:
            batches.lost(self._member.unapplied)
        elif ticket in self._member.unapplied:  # it was interrupted or has overflowed, and was not discarded
            batches.lost([ticket])
        self._member.unapplied.clear()

    def close(self) -> None:
        """Stop the loader processes."""
        if self._batches is not None:
            self._batches.close()
            self._batches = None

    def stop(self) -> None:
        """Mark the worker as done because it received SIGTERM."""
        _log.info("leaving the job after SIGTERM")
        self.exit_code = Exit.SUCCESS

    @property
    def finishing(self) -> bool:
        """Whether the program has called `finish()` to ask for a successful end of the job."""
        return self._finish_request is not None

    def finish(self, why: str) -> None:
        """Request a successful end of the job, to be sent at the next mini-batch or when the loop exits."""
        if self._finish_request is None:
            self._finish_request = FinishRequest(
                self._member, self._newest_seen_iteration, why, self._spec.aggregation.wire.heartbeat_seconds
            )

    def report_loop_exit(self) -> None:
        """Tell the aggregator that a script has left its loop with `break` and may be running other code."""
        if self._spec.program.script is None or self.exit_code is not None:
            return
        self._member.outside_loop = True
        if self._finish_request is not None and self._evaluator is None:  # an evaluator must stay available
            with suppress(ConnectionLost, ProgramError, RestartRequired):  # `wait_for_end` retries and raises
                self._finish_request.send_if_due()

    def wait_for_end(self) -> None:
        """Wait for the job to end after the program has left its loop. Raises LeftEarly if work remains."""
        self._left_loop = True
        self.next()

    def next(self) -> GradientTask | None:
        """Wait for a mini-batch and its parameters, and return the task that computes its gradient.

        Meanwhile it evaluates on request. Returns None when the worker is done. Raises errors.Refused if the
        aggregator rejects this worker, and any exception from the program's dataset or evaluation.
        """
        DEBUGGING.between_steps()
        began = time.monotonic()
        while self.exit_code is None:
            try:
                self._member.enter("waiting")
                if (leave := self._member.inbox.leave) is not None:
                    self._leave(leave)
                elif (task := self._poll(began)) is not None:
                    return task
            except ConnectionLost as error:
                self._member.lose(error)
            except Stopped:
                self.stop()
        return None

    def _poll(self, began: float) -> GradientTask | None:
        """Handle one request or wait briefly, and return a task if one is ready. The wait `began` earlier."""
        if not self._member.joined:
            self._member.join_again()
        self._member.check_stop()
        if self._finish_request is not None:
            self._finish_request.send_if_due()
        self._compare_stream()
        self._member.ready()
        self._member.poll()
        inbox = self._member.inbox
        if inbox.leave is not None:
            return None
        if inbox.evaluate is not None and inbox.section("ema", inbox.evaluate.iteration) is not None:
            self._evaluate(inbox.evaluate)
        elif inbox.assign is not None and (self.finishing or inbox.is_stale(inbox.assign)):
            assign = inbox.begin()
            self._load(assign.iteration)  # the reply implies that older parameters are no longer in use
            self._member.send(Abandoned(assign.iteration, assign.ticket))
            self._member.ready(at_once=True)
        elif inbox.assign is not None and self._prepare(inbox.assign):
            self._member.waited(inbox.assign.iteration, time.monotonic() - began)
            SHOWN_OUTPUT.begin_step()
            return self._begin(inbox.begin())
        else:
            self._member.wait(1.0)
        return None

    def _prepare(self, assign: Assign) -> bool:
        """Load the parameters and return whether forward can begin, or raise LeftEarly after the loop."""
        if self._left_loop:
            raise LeftEarly
        return self._load(assign.iteration, self.overlap)

    def _leave(self, leave: Leave) -> None:
        _log.info(
            "leaving the job at the aggregator's request (%s)%s",
            leave.why,
            f": {leave.detail}" if leave.detail else "",
        )
        if not isinstance(leave.result, UnsetType):
            self._load_final_parameters(leave.result)
        self.exit_code = _EXIT_CODES.get(leave.why, Exit.SUCCESS)
        self._succeeded = leave.why == "succeeded"
        if self._succeeded and self._spec.program.script is not None:
            self._member.leave_loop()

    def _load_final_parameters(self, iteration: int) -> bool:
        """Load the job's final parameters into the model, for a script that may use it after its loop.

        Returns whether they were loaded. Raises ConnectionError if they have not arrived, so that the script
        does not go on with older ones.
        """
        if self._flat.changes is None or not self._flat.changes.custom_loop:
            return False
        try:
            if self._load(iteration) or (self._member.fetch_result_again() and self._load(iteration)):
                return True
        except ProgramError as error:  # the script has left its loop, and may have converted its model
            self._member.notice(
                reasons.FINAL_PARAMETERS_MISSING,
                f"the script has changed its model, so it did not get the final parameters ({error!s:.500})",
                "change the model after the `with` block, or read the job's model.safetensors",
            )
            return False
        self.exit_code = Exit.CRASHED
        if self._spec.program.script is not None:
            self._member.leave_loop()
        raise ConnectionError(
            "this worker has not received the final parameters, so the code after the training loop cannot "
            "run; they are in the job's model.safetensors, which `backupsync get-model` fetches"
        )

    def _load(self, iteration: int, overlap: ForwardOverlap | None = None) -> bool:
        """Load the parameters, and return whether forward can begin, which `overlap` allows earlier."""
        inbox = self._member.inbox
        schema = self._job_schema()
        if schema.hash != self._flat.schema.hash:
            self._flat.adopt(schema)
        frozen_key = self._member.connections, schema.hash
        frozen = inbox.frozen()
        if frozen is not None and self._frozen_loaded_for != frozen_key:
            self._flat.load("frozen", *frozen)
            self._frozen_loaded_for = frozen_key
        if schema.section_bytes(schema.frozen) and self._frozen_loaded_for != frozen_key:
            return False
        if overlap is not None and overlap.try_start(iteration):
            return True
        if (moving := inbox.section("moving", iteration)) is None:
            return False
        # Reload even within the same iteration, because the program may have changed its parameters.
        self._flat.load("moving", *moving)
        return True

    def _job_schema(self) -> Schema:
        return self._member.inbox.schema or self._flat.first_schema

    def _begin(self, assign: Assign) -> GradientTask | None:
        """Return the task, or None if its mini-batch is unreadable, not needed or past the data's end."""
        self._newest_seen_iteration = assign.iteration
        size = size_in_mini_batches(self._spec, assign)
        injected = self._injector.begin(assign.iteration, assign.ticket, size)
        task = self._create_task(self._member, self._spec, self._launch.attempt, assign, injected)
        if self._spec.aggregation.adaptive_wait and not task.is_share:
            task.estimate = self._estimate
        if self.overlap is not None:
            self.overlap.begin(task)  # before the read, because the dataset or collate may use the model
        if self._dataset is not None and not self._read(task):
            return None
        task.begin(self._flat)
        return task

    def continue_task(self, task: GradientTask) -> bool:
        """Read a share's next batch once the current one is done. Return False if it was given up."""
        if not task.begin_next_batch() or self._dataset is None:
            return True
        with task.guarded():
            task.check()
        return not task.has_ended and self._read(task)

    def _read(self, task: GradientTask) -> bool:
        """Read the task's mini-batch, and return whether the worker should compute it.

        The aggregator is told if the data has ended or is unreadable. The dataset's error is raised if the
        mini-batch cannot be skipped.
        """
        assign = task.assign
        try:
            with nullcontext() if self.overlap is None else self.overlap.guard_reading():
                self.fetch(task)
        except EndOfData as end:
            _log.info("the dataset has no more data at mini-batch %d", batch_index(task.ticket))
            if task.is_share:
                task.end_with_data()
            elif not task.has_ended:
                self._member.inbox.allow_reassignment()  # the ticket may return for another data shard
                self._member.send(Exhausted(assign.iteration, assign.ticket, end.ending))
            return False
        except Exception as error:
            self.before_tolerating(error)
            assert self._batches is not None
            if task.phase is TaskPhase.FAILED:
                raise
            can_read_again = self.batches_per_epoch is not None  # a stream cannot be read again
            if can_read_again and self.give_up_share(task, error):
                return False
            short = None if self._collate is None or task.is_share else self.short_batch(error)
            if short is not None and any(map(short.fails_only_if_short, short.parts)):
                self._skip(assign, error, short.explain(error))
                return False
            if not self._batches.try_skip(assign.ticket, error, job_has_trained=assign.iteration > 0):
                raise
            index = getattr(error, UNREADABLE_INDEX, None)
            position = self._batches.position_of(assign.ticket, index)
            self._skip(assign, error, unreadable_reason(error, index), position)
            return False
        return not task.has_ended

    def give_up_share(self, task: GradientTask, error: Exception) -> bool:
        """Give a share back after the program's `error`, and return whether `task` was one.

        The aggregator then assigns its mini-batches one by one, which shows whether one is at fault.
        """
        if not task.is_share or isinstance(error, JOB_ERRORS):
            return False
        message = f"{type(error).__name__}: {error}"
        _log.warning(
            "the examples of missing workers are tried again in single mini-batches, after %s",
            message,
            exc_info=trim_traceback(error),
        )
        traceback.clear_frames(error.__traceback__)  # they hold the failed pass's activations
        task.leave_out(message[:_MAX_REASON_LENGTH])
        return True

    def before_tolerating(self, error: Exception) -> None:
        """Under `--debug`, raise a mini-batch's `error`, with a note if it is an epoch's short last one."""
        if DEBUGGING.active and (short := self.short_batch(error)) is not None:
            error.add_note(
                f"This is an epoch's short last mini-batch, with {short.size} of {short.full_size} examples. "
                "If the program needs full ones, set spec.training.loader.dropLast to true."
            )
        DEBUGGING.before_tolerating(error)

    def short_batch(self, error: Exception) -> ShortBatch | None:
        """Return the mini-batch if it is an epoch's short last one, and may be skipped for `error`."""
        if self._batches is None:
            return None
        if isinstance(error, (*JOB_ERRORS, *UNRELATED_TO_SIZE)):
            return None
        with shared_loader_seed():
            return self._batches.read_again_if_short()

    def _skip(self, assign: Assign, error: Exception, message: str, position: int | None = None) -> None:
        """Give an unreadable mini-batch back, and only log `error`, so that it does not kill the worker."""
        _log.warning(
            "mini-batch %d cannot be read: %s",
            batch_index(assign.ticket),
            message,
            exc_info=trim_traceback(error),
        )
        self._member.inbox.allow_reassignment()
        self._member.send(
            Abandoned(assign.iteration, assign.ticket, unreadable=message[:4096], position=position)
        )
        self._member.ready(at_once=True)

    def _evaluate(self, request: Evaluate) -> None:
        inbox = self._member.inbox
        inbox.evaluate = None
        self._newest_seen_iteration = request.iteration
        moving = inbox.section("ema", request.iteration)
        answer = Evaluated(request.iteration)
        if self._evaluator is not None and moving is not None:
            self._member.enter("evaluate")
            self.evaluating = request
            try:
                with shared_loader_seed(), SHOWN_OUTPUT.evaluating():
                    answer = self._run_evaluation(self._evaluator, request.iteration, moving)
            finally:
                self.evaluating = None
        inbox.forget("ema")
        if answer.error is not None:
            self._member.poll()  # if a lost shard interrupted it, this raises, and the evaluation is repeated
        self._member.send(answer)
        self._member.check_stop()  # or it would be asked to repeat the evaluation that SIGTERM has aborted
        self._member.ready(at_once=True)

    def _run_evaluation(self, evaluator: Evaluator, iteration: int, moving: Sequence[Buffer]) -> Evaluated:
        """Evaluate. Frozen parameters that the copy shares and may have changed are loaded again later."""
        inbox = self._member.inbox
        changes = self._flat.changes
        assert changes is not None
        frozen_key = (self._member.connections, self._job_schema().hash)
        shares_frozen = evaluator.shares_frozen
        is_intact = changes.watched.frozen_is_intact
        is_frozen_loaded = shares_frozen and self._frozen_loaded_for == frozen_key and is_intact()
        frozen = None if is_frozen_loaded else inbox.frozen()
        answer = evaluator.run(
            iteration, moving, frozen, partial(self._check_evaluation, iteration), inbox.schema
        )
        if shares_frozen and not (is_frozen_loaded and is_intact()):
            self._frozen_loaded_for = None
        changes.local.check(thorough=True)
        return answer

    def _check_evaluation(self, iteration: int) -> None:
        """Raise Interrupted if the evaluation is aborted, or the worker is disconnected or must leave."""
        try:
            self._member.check_stop()
            self._member.poll()
        except (ConnectionLost, Refused, Stopped) as error:
            raise Interrupted from error
        inbox = self._member.inbox
        if inbox.leave is not None or inbox.aborted_iteration >= iteration:
            raise Interrupted
