"""Keeps a plain loop at the same place in every process: the chief records its path, and workers follow it.

A worker's script cannot jump. Where the chief has left a loop early, the worker's remaining passes are empty
or, without a `for` over the loader, its `backward` calls do nothing.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync_worker.chief.call_sites import Position, call_site, checksum_of, position_of_step
from backupsync_worker.chief.chief_training import ChiefTraining
from backupsync_worker.chief.process import OR_USE_DDP, notice, script_line
from backupsync_worker.chief.step_history import LoopStep, Step
from backupsync_worker.chief.worker_training import WorkerTraining
from backupsync_worker.tensors.accumulation import Skip

DECIDE_TOGETHER: Final = f"decide together, as in `if backupsync.broadcast(stop): break`; {OR_USE_DDP}"
_MAX_LEFT_OUT: Final = {"passes": 20_000, "steps": 1_000_000}
"""How many passes over the loader, or steps, in a row a worker may go through without training, because the
chief (the copy of the script that runs the optimizer) has already left that loop. After that the worker
fails, because its loop seems never to end."""
_MAX_SURPLUS_STEPS: Final = 3
"""In how many steps of an epoch the script must take more batches from its loader than it accumulates per
step, before that can raise ProgramError. Fewer are tolerated, since it may just be skipping some batches."""
_MAX_LAST_SKIPS: Final = 4
"""The most steps that a worker reports as skipped after its own script has ended, while the process that runs
the optimizer is still in the same loop over `range`. The worker's script may have passed over those steps
with `continue`."""


@dataclass(eq=False)
class Pass:
    """The state of one pass (epoch) of the script over the loader that `prepare` returned."""

    loader: int
    site: int
    position: Position | None
    """Identifies the script's `for` loop over the loader, and its epoch or phase; None if the script calls
    `next` itself."""
    length: int
    index: int
    """How many batches this pass over the loader has yielded, including those skipped because of a resume."""
    taken: int = 0
    """How many batches the script has taken from the loader since its last `backward` call."""
    unused: int = 0
    """How many batches the script has taken from the loader without a matching `backward` call so far."""
    number: int | None = None
    """The job's running number for this pass over the loader, which the process that runs the optimizer
    assigns; None until the script trains in it."""
    has_ticket_batch: bool = False
    """Whether the batch that the loader yielded last was one that the aggregator had assigned to this worker.
    If not, it was a placeholder on which no gradient is computed."""
    ended: bool = False
    surplus_steps: int = 0
    """In how many steps of this pass over the loader the script has taken more batches than it accumulates
    per step (`accumulate`)."""

    def advance(self) -> None:
        """Count one more batch that the script has taken from the loader."""
        self.index += 1
        self.taken += 1
        self.unused += 1


class _Record(NamedTuple):
    """What the chief, the copy of the script that runs the optimizer, has recorded about one step.

    `loop` says where its training loop was at that step, so that workers can follow.
    """

    step: Step
    loop: LoopStep


def _locate(current: Pass | None) -> tuple[Position, int | None]:
    if current is not None and current.position is not None:
        return current.position, None
    return position_of_step(0 if current is None else current.loader)


class ChiefTracker:
    """Records where the chief's training loop is and which batches it skips, so that workers can follow.

    The chief is one more copy of the user's script, which runs its optimizer while the workers compute the
    gradients.
    """

    leaves_out = False

    def __init__(self, training: ChiefTraining) -> None:
        self._training = training
        self._read_sites: set[int] = set()
        """The checksums of the source locations at which the script has begun to iterate over a loader from
        `prepare` since its last step. They tell workers which loops only read batches, without training."""
        self._second_site = 0

    def prepare_next(self, current: Pass) -> bool:
        """Return whether the loader from `prepare` has another batch left in its `current` pass (epoch).

        This also notes where in the script the batch was requested, to detect loops that only read or
        prefetch.
        """
        if current.number is None:
            self._read_sites.add(current.site)
        if current.taken == 1:
            self._second_site = checksum_of(call_site())
        if current.number == self._training.passes.number:  # a sampler's length may have been an estimate
            current.length = (self._training.passes.steps or 0) * self._training.accumulate
        return current.index < current.length

    def load_ticket_batch(self, _: Pass) -> bool:
        """Return False, so that the script's loader yields a placeholder instead of a real mini-batch.

        This process only runs the optimizer, and computes no gradients.
        """
        return False

    def enter_step(self, current: Pass | None) -> bool:
        """At a `backward` call, record where the script's loop is, so that the workers can follow it.

        Returns whether the call takes part in a step of the job. That is always True in this process, which
        runs the optimizer.
        """
        training = self._training
        if not training.micro_batch:
            loop = LoopStep(*_locate(current))
            training.loop = loop
            if current is not None:
                loop.batches_before = current.index - current.taken
                loop.batches = current.taken
                loop.other_passes = tuple(self._read_sites - {current.site})
                self._move_tickets(current)
            self._read_sites.clear()
        return True

    def _move_tickets(self, current: Pass) -> None:
        passes = self._training.passes
        accumulate = self._training.accumulate
        is_first_step = current.number != passes.number
        if is_first_step:
            passes.begin(continuous=current.position is None)
            current.number = passes.number + 1
        fetches_ahead = is_first_step and current.taken == 2 and self._second_site != current.site
        taken_batches = current.index if is_first_step else current.taken
        used_batches = 2 if fetches_ahead else 1
        skipped_steps = max(0, taken_batches - used_batches) // accumulate
        if skipped_steps:
            passes.skip(skipped_steps)
        # A `for` statement only skips. A script that calls `next` may use all the batches that it takes.
        may_use_all = current.position is None or self._second_site != current.site
        if current.taken > accumulate:
            current.surplus_steps += 1
        is_every_step = current.index <= current.surplus_steps * current.taken
        if skipped_steps and current.surplus_steps >= _MAX_SURPLUS_STEPS and (may_use_all or is_every_step):
            raise ProgramError(
                f"{script_line()}: the script takes more than {accumulate} batch(es) per step from the "
                "loader that prepare() returned, so it would get the same one twice; call backward() once "
                "for each batch, and pass the number of batches per step as prepare(accumulate=)"
            )

    def after_step(self, current: Pass | None) -> None:
        """After a `backward` call, warn if the script's loop fetches batches ahead of training on them.

        That shows only at the end of a pass over the loader.
        """
        if current is not None and current.ended and current.surplus_steps:
            notice(
                reasons.LOADER_READ_AHEAD,
                f"{script_line()}: the loop fetches a batch ahead, but a worker's next batch is known only "
                "after its step, so each epoch trains twice on some batches and misses as many",
                "pass the prefetching loader itself to prepare(), or iterate over the loader directly",
            )


class WorkerTracker:
    """Keeps a worker's training loop in step with that of the chief, which runs the script's optimizer.

    The chief is another copy of the same script, and records each of its steps. From these records, the
    tracker ends a pass over the loader where the chief's ended, and reports the batches that the worker's
    script skips.
    """

    def __init__(self, training: WorkerTraining) -> None:
        self._training = training
        self._chief_position: Position | None = None
        """The loop and epoch that the chief (the copy of the script that runs the optimizer) was in at the
        last step that this worker's script took part in; None before the first."""
        self._agreed: set[str] = set()
        """The fields of `Position`, which identifies a script's loop and epoch, that were equal in this
        worker and in the process that runs the optimizer, at the last step that both took part in. It also
        has "counter" if their loop counters were equal."""
        self._left_out = 0

    @property
    def leaves_out(self) -> bool:
        """Whether this worker trains nothing for now, because its script is in a loop that the job has left.

        The job follows the chief, the copy of the script that runs the optimizer.
        """
        return self._left_out > 0

    def prepare_next(self, current: Pass) -> bool:
        """Return whether the loader from `prepare` should yield another batch to this worker's script.

        The pass over the loader ends where it did in the process that runs the optimizer. If the script went
        past the previous batch without `backward`, this also leaves that batch out of the mean gradient.
        """
        training = self._training
        record = self._chief_record(current)
        if record and current.taken and self._has_skipped(current, *record):
            self._join_step(current, record.step)
            training.skip_micro_step()
            record = self._chief_record(current)
            current.taken = 0
            current.unused = 0
        begins_step = not (current.taken or training.micro_batch)
        if current.index < current.length and record and begins_step:
            step, loop = record
            if current.number not in (None, step.pass_number):
                return current.position is None  # `next` would raise StopIteration
            begins_pass = current.number is None
            if (
                begins_pass
                and current.position
                and self._leave_out_if_behind(current.position, loop, "passes")
            ):
                return False
            batches = (step.pass_steps or 0) * training.accumulate
            current.length = current.index + batches - loop.batches_before
        return current.index < current.length

    def load_ticket_batch(self, current: Pass) -> bool:
        """Return whether the loader should yield the mini-batch assigned to this worker, and load it if so.

        The script gets a placeholder batch instead in a step that the job has already passed, or if the
        script keeps skipping the assigned one.
        """
        training = self._training
        step = training.history.step(training.chief_step())
        if step is not None and step.loop is not None:
            chiefs_batches = step.loop.batches_before + max(step.loop.batches, training.accumulate)
            if current.taken > chiefs_batches:  # the script keeps skipping the ticket's batch
                return False
        return training.read_ticket()

    def enter_step(self, current: Pass | None) -> bool:
        """At a `backward` call of this worker's script, return whether the call belongs to a step of the job.

        It does not if the script is still in a loop that the chief, the copy of the script that runs the
        optimizer, has already left.
        """
        training = self._training
        if training.micro_batch:
            return True
        record = self._chief_record(None)
        if record is None:
            return True
        position, counter = _locate(current)
        is_in_pass = current is not None and current.position is not None
        if not is_in_pass and self._leave_out_if_behind(position, record.loop, "steps"):
            return False
        while current is None and record and self._has_continued(position, counter, record.loop):
            training.skip_micro_step()
            record = self._chief_record(None)
        if record:
            self._join_step(current, record.step, (position, counter))
        return True

    def after_step(self, current: Pass | None) -> None:
        """After a worker's first `backward`, find out which of the job's passes over the loader it is in.

        The process that runs the optimizer numbers these passes. They cannot be matched earlier, because the
        step that a resumed script is at is unknown until its first `backward`.
        """
        training = self._training
        if self._chief_position is not None:
            return
        # `steps_done` already counts this step if that was its last micro-batch.
        step_number = training.steps_done if training.micro_batch else training.steps_done - 1
        step = training.history.step(step_number)
        if step is None:
            return
        position = None if current is None else current.position
        is_behind = position and step.loop and self._differs(position, step.loop, "passes")
        if not is_behind:
            self._join_step(current, step)

    def after_pass(self, current: Pass) -> None:
        """At the end of a pass over the loader, mark its last batch as skipped if it got no `backward`.

        The script may have left its loop with `break`, for example because that batch was too short.
        """
        training = self._training
        if current.taken and current.has_ticket_batch and current.index == current.length:
            step = training.history.step(training.steps_done)
            if step is not None and step.pass_number == current.number:
                training.failure = training.failure or Skip("the loop ended without calling backward()")

    def after_script(self) -> None:
        """After this worker's script has ended, report the job's remaining steps in its loop as skipped.

        This is for a loop over `range`. The worker may have passed over its last iterations with `continue`,
        while the process that runs the optimizer still takes them.
        """
        for _ in range(_MAX_LAST_SKIPS * self._training.accumulate):
            record = self._chief_record(None)
            if not record or record.loop.counter is None or record.loop.position != self._chief_position:
                return
            self._training.skip_micro_step()

    def _chief_record(self, current: Pass | None) -> _Record | None:
        """Return the chief's record of the step that this worker's script is at, or None if there is none.

        The chief is the copy of the script that runs the optimizer, and records where its loop was at each
        step. The result is also None if `current`, this worker's pass over the loader, is in a loop in which
        the chief only read batches, without training.
        """
        step = self._training.script_record()
        if step is None or step.loop is None:
            return None
        only_reads = current is not None and current.number is None and current.site in step.loop.other_passes
        return None if only_reads else _Record(step, step.loop)

    def _has_skipped(self, current: Pass, step: Step, loop: LoopStep) -> bool:
        """Whether this worker's script has passed over its batch without calling `backward`.

        That shows when it asks for more batches before a `backward` call than the process that runs the
        optimizer did in the same step, which `loop` records.
        """
        training = self._training
        allowed = 1 if training.micro_batch and loop.batches > training.accumulate else loop.batches
        return current.number in (None, step.pass_number) and current.taken >= allowed

    def _has_continued(self, position: Position, counter: int | None, loop: LoopStep) -> bool:
        """Whether this worker's loop `counter` is past the job's step `loop`, as after a `continue`.

        `loop` says where the process that runs the optimizer was, which must be in the same loop. This is for
        a loop without a loader from `prepare`.
        """
        is_same_loop = "counter" in self._agreed and position == loop.position
        return is_same_loop and counter is not None and loop.counter is not None and loop.counter < counter

    def _differs(self, position: Position, loop: LoopStep, unit: str) -> bool:
        """Return whether the job has moved on to another loop or epoch than this worker's `position`.

        `loop` says where the process that runs the optimizer is. Only the fields of the position on which the
        two agreed before count, since a resumed script may number its epochs in another way. `unit` is what
        the worker would leave out: "passes" over the loader, or "steps". It selects the fields to compare
        before the first step after a resume.
        """
        agreed = self._agreed
        if self._chief_position is None and self._training.history.first_step:
            agreed = {"loader", "outer"} if unit == "passes" else {"loader"}
        return loop.position != self._chief_position and bool(agreed & position.differences(loop.position))

    def _leave_out_if_behind(self, position: Position, loop: LoopStep, unit: str) -> bool:
        """Return whether this worker must leave out an epoch or a step, as the job has left that loop.

        `position` is the worker's place in the script, and `loop` that of the process that runs the
        optimizer. `unit` is "passes" or "steps". Raises ProgramError after too many in a row.
        """
        self._left_out = self._left_out + 1 if self._differs(position, loop, unit) else 0
        if self._left_out > _MAX_LEFT_OUT[unit]:
            raise ProgramError(
                f"{script_line()}: the chief has left this loop after step {self._training.steps_done}, but "
                f"on a worker it does not end; {DECIDE_TOGETHER}"
            )
        return self.leaves_out

    def _join_step(
        self, current: Pass | None, step: Step, own: tuple[Position, int | None] | None = None
    ) -> None:
        """Record that this worker's script takes part in the job's `step`, and in which loop.

        This warns if the process that runs the optimizer took that step in another loop or epoch. `own` is
        this worker's position in the script and its loop counter, if the caller has already determined them.
        """
        if step.loop is None:
            return
        position, counter = own or _locate(current)
        differing = position.differences(step.loop.position)
        must_agree = {"loader", "lines"}
        if current is not None and current.position is not None:
            must_agree |= {"outer", *self._agreed}
        if differing & must_agree:
            notice(
                reasons.WORKER_IN_OTHER_LOOP,
                f"{script_line()}: a worker takes step {self._training.steps_done} in another loop, phase or "
                "epoch than the chief, so it may train on other data or with another loss",
                DECIDE_TOGETHER,
            )
        self._chief_position = step.loop.position
        self._left_out = 0
        self._agreed = set(Position._fields) - differing
        if counter == step.loop.counter:
            self._agreed.add("counter")
        if current is not None:
            current.number = step.pass_number
