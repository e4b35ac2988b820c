"""The chief's record of each step, with which a late or new worker takes the same path through the script."""

import math
import zlib
from contextlib import suppress
from typing import Final

import msgspec

from backupsync_worker.chief.call_sites import Position
from backupsync_worker.chief.store import STORE, StoreUnavailableError

UNKNOWN_LOSS: Final = 1.0
"""The placeholder loss that a worker's training step returns to the script until the job has a real one."""
_STAND_IN_MARGIN: Final = 2
"""How far the made-up loss of step 0 lies above max(1, the first real loss). After a resume, a worker's
script runs through the steps before the checkpoint with made-up losses. They fall by 1 over those steps, so
that the first real loss is still an improvement, and the script's early stopping does not trigger."""
_KEY: Final = "steps"
_STEPS_PER_BLOCK: Final = 64
"""How many step records, with which workers follow the script's training loop, go into one entry of the job's
key-value store. Until such a block is full, its records are sent along with the parameters."""


class LoopStep(msgspec.Struct, array_like=True):
    """Where the script's training loop was at one step, and how it had read its loader.

    The chief, the copy of the script that runs the optimizer, records this. Workers use it to take the same
    path through a script whose own loop calls BackupSync's `prepare` and `backward`.
    """

    position: Position
    counter: int | None = None
    """The value of the script's loop counter at this training step, as in `for step in range(...)`. None if
    the loop has no counter, or iterates over the loader."""
    batches_before: int = 0
    """How many batches the script had taken from its loader in the earlier training steps of this epoch."""
    batches: int = 0
    """How many batches the script took from its loader for this step, since its previous `backward` call.
    They are counted in the process that runs the optimizer."""
    other_passes: tuple[int, ...] = ()
    """The checksums of the call sites at which the script has iterated over a prepared loader without
    training since the last step, for example to show a batch. The process that runs the optimizer records
    them for the workers."""


class Step(msgspec.Struct, array_like=True):
    """The record of one optimizer step, with which late or new workers follow the script's training loop.

    It is written by the chief, the copy of the script that runs the optimizer.
    """

    previous_loss: float | None
    pass_number: int
    """The number of the pass (epoch) over a DataLoader to which this training step belongs. It counts from 0
    across all of the script's loaders, since the process that runs the optimizer last started."""
    pass_steps: int | None
    examples: int | None
    """The length of the dataset that the script trains on at this step; None without a loader, or for a
    dataset without a length."""
    sampled: bool
    """Whether the process that runs the optimizer (the chief) ran the loader's custom sampler for this epoch.
    Workers must then fetch the batches' indices from the job's key-value store."""
    loop: LoopStep | None


class _Recent(msgspec.Struct, array_like=True):
    first_step: int
    step_given: bool
    block: int
    steps: list[msgspec.Raw]


class StepHistory:
    """The records of the script's training steps, each with its loss and its place in the script.

    The chief, the copy of the script that runs the optimizer, appends one for each step since it started.
    Workers read them to take the same path through the script.
    """

    def __init__(self) -> None:
        self._recent: _Recent | None = None
        self._blocks: dict[int, list[msgspec.Raw]] = {}
        self._last: tuple[int, Step] | None = None
        """The number and the record of the training step that was looked up last, cached because a worker
        reads the same record many times in a step."""

    @property
    def may_resume(self) -> bool:
        """Whether the script may start from a checkpoint, at a step other than 0.

        That is so if it has given BackupSync a starting step (`step=`) in the process that runs the
        optimizer, or if that is not known yet. A worker then does not know its own script's step until its
        first training step.
        """
        return self._recent is None or self._recent.step_given

    @property
    def first_step(self) -> int:
        """The step at which the script's optimizer last started or resumed; 0 until that is known."""
        return 0 if self._recent is None else self._recent.first_step

    def append(self, number: int, step: Step, published: dict[str, bytes], *, step_given: bool) -> None:
        """Record the training step `number` as it begins, and put the recent records into `published`.

        The chief, which runs the script's optimizer, calls this, and sends `published` to the workers with
        the parameters. `step_given` is whether the script gave BackupSync a starting step (`step=`).
        """
        if self._recent is None:
            self._recent = _Recent(number, step_given, block=0, steps=[])
        recent = self._recent
        if len(recent.steps) == _STEPS_PER_BLOCK:
            with suppress(StoreUnavailableError):  # an older aggregator passes no record on
                STORE.set(f"{_KEY}/{recent.block}", zlib.compress(msgspec.msgpack.encode(recent.steps), 1))
            recent.block += 1
            recent.steps = []
        recent.steps.append(msgspec.Raw(msgspec.msgpack.encode(step)))
        published[_KEY] = msgspec.msgpack.encode(recent)

    def update(self, published: dict[str, bytes]) -> None:
        """On a worker, load the latest step records from the values (`published`) sent with a mini-batch.

        They tell where the script's training loop was in the process that runs the optimizer.
        """
        if _KEY in published:
            self._recent = msgspec.msgpack.decode(published[_KEY], type=_Recent)
            self._last = None
            previous_block = self._recent.block - 1
            self._blocks = {block: steps for block, steps in self._blocks.items() if block == previous_block}
            self._blocks[self._recent.block] = self._recent.steps

    def step(self, number: int) -> Step | None:
        """Return the record of where the script's loop was at training step `number`; None if there is none.

        The records come from the chief, which runs the script's optimizer. Steps from before it last started
        have none, and a chief of an older version sends none.
        """
        if self._last is not None and self._last[0] == number:
            return self._last[1]
        if self._recent is None or number < self._recent.first_step:
            return None
        block, index = divmod(number - self._recent.first_step, _STEPS_PER_BLOCK)
        if block < self._recent.block and index >= len(self._blocks.get(block, ())):
            self._blocks.pop(block - 2, None)
            if (stored := STORE.get(f"{_KEY}/{block}")) is not None:
                self._blocks[block] = msgspec.msgpack.decode(zlib.decompress(stored), type=list[msgspec.Raw])
        steps = self._blocks.get(block, [])
        if index >= len(steps):
            return None
        self._last = number, msgspec.msgpack.decode(steps[index], type=Step)
        return self._last[1]

    def loss(self, number: int) -> float | None:
        """Return the job's mean loss of the training step `number`, or None if that step is not complete.

        Steps from before the checkpoint that the script resumed from get made-up, falling values, so that its
        early stopping does not end a worker's loop while the worker runs through them.
        """
        if number >= self.first_step:
            following = self.step(number + 1)
            return None if following is None else following.previous_loss
        first = self.loss(self.first_step) or 0.0
        base = max(UNKNOWN_LOSS, first if math.isfinite(first) else 0.0)
        return base + _STAND_IN_MARGIN - number / self.first_step
