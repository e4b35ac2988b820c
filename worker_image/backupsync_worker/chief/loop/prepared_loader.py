"""The loader that `prepare` returns in a job."""

import copy
import itertools
import sys
import threading
from collections.abc import Iterator
from functools import partial
from types import ModuleType
from typing import Any, Final, Self

import torch
from torch.utils.data import DataLoader

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker.chief.call_sites import call_site, checksum_of, position_of_pass
from backupsync_worker.chief.generators import GENERATORS
from backupsync_worker.chief.loaders.training_data import TrainingData
from backupsync_worker.chief.loaders.wrappers import inner_loader
from backupsync_worker.chief.loop.state import LOOP
from backupsync_worker.chief.loop.tracking import ChiefTracker, Pass, WorkerTracker
from backupsync_worker.chief.process import is_chief, notice, script_line, world_size
from backupsync_worker.chief.state.sync import chief_state
from backupsync_worker.chief.torch_hooks import HOOKS
from backupsync_worker.chief.training import Training
from backupsync_worker.tensors.device import is_plain

_EXAMPLES: Final = 8
"""How many different placeholder batches are read one after another for a script that keeps skipping them
without calling `backward`. After that, a new one is read only when the number of tries is a power of two."""


class PreparedLoader:
    """The loader that `prepare` returns in place of the script's own. Its length is one rank's under DDP.

    A worker gets the mini-batch that the aggregator has assigned to it. The chief, which only runs the
    optimizer, gets a dummy batch. Without gradients enabled, as in an evaluation, this iterates over the
    original loader.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        """Wrap the script's loader. Raises ProgramError if the job cannot divide it between its workers."""
        self._was_measured = HOOKS.was_measured(inner_loader(loader))
        self.original = loader
        self._data = TrainingData.of(loader)
        self._skipped = 0
        self._site = checksum_of(call_site())
        self._placeholder = _Placeholder()
        self._epochs = itertools.count()
        self._thread = threading.current_thread()
        if self._data.steps_per_epoch(1, 1) is None:
            raise ProgramError(
                f"prepare(): the dataset {type(self._data.dataset).__name__} has no length, so the chief "
                "cannot know where an epoch ends; give it a __len__"
            )

    def __len__(self) -> int:
        accumulate = LOOP.accumulate
        steps = self._data.steps_per_epoch(world_size(), accumulate) or 0
        return max(0, steps * accumulate - self._skipped)

    def __iter__(self) -> Iterator[Any]:
        batches: Iterator[Any]
        if torch.is_grad_enabled():
            batches = GENERATORS.separate_during(self._batches())
        else:  # an evaluation
            batches = iter(self.original)
        return (self._to_device(batch) for batch in batches)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("original"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "original" or name.startswith("_"):
            super().__setattr__(name, value)
        else:
            setattr(self.original, name, value)

    def without_first(self, batches: int) -> Self:
        """Return a copy of this loader that skips its first `batches`, to resume mid-epoch."""
        shorter = copy.copy(self)
        shorter._skipped += batches
        return shorter

    def check_length_unread(self) -> None:
        """Warn if the script called `len()` on its loader before `prepare`, and so got too large a length.

        `prepare` divides the batches between the workers. Raises ProgramError instead if the script already
        has a learning rate scheduler, which may use the wrong length.
        """
        if world_size() == 1 or not self._was_measured:
            return
        fact = (
            f"the script called len() on its loader before prepare(), and got "
            f"{self._data.steps_per_epoch(1, 1)}, but an epoch of this job has {len(self)} batches"
        )
        remedy = "call prepare() before the script computes its number of steps and creates its scheduler"
        if HOOKS.has_scheduler():
            raise ProgramError(f"{fact}, so its learning rate schedule may be too long; {remedy}")
        notice(reasons.LENGTH_BEFORE_PREPARE, fact, remedy)

    def _batches(self) -> Iterator[Any]:
        training, current = self._begin_pass()
        tracker = LOOP.tracker
        calls_before = LOOP.backward_calls
        wrapper = self._data.wrapper
        assert tracker is not None
        read = partial(self._read, training, current, training.micro_batch - current.index)
        try:
            while tracker.prepare_next(current):
                batch = read() if wrapper is None else wrapper.apply(read)
                held = LOOP.current
                if held is None or held.ended or not held.taken or held.number is None:
                    LOOP.current = current  # else the script looks at this batch during another one's step
                current.advance()
                yield batch
        finally:
            current.ended = True
            if isinstance(tracker, WorkerTracker):
                tracker.after_pass(current)
        if wrapper is not None:
            wrapper.end_pass()
        if is_chief() and LOOP.backward_calls == calls_before and current.taken > training.accumulate:
            raise ProgramError(
                f"{script_line()}: the script iterated over the loader from prepare() without calling "
                "backward(), so it saw only placeholders; to evaluate on the training data, iterate under "
                "torch.no_grad() or over the original loader"
            )

    def _begin_pass(self) -> tuple[Training, Pass]:
        if threading.current_thread() is not self._thread:
            raise ProgramError(
                "the loader from prepare() is read in another thread, but a worker's next batch is known "
                "only after its step; pass the prefetching loader itself to prepare(), or remove it and set "
                "the DataLoader's num_workers"
            )
        LOOP.loader = self.original
        training = LOOP.join()
        assert training.data is not None
        self._data = training.data
        if not is_chief():
            training.start_epoch()
        elif _accelerate_has_started():
            self._data.set_epoch(next(self._epochs))
        length = len(self) + self._skipped
        current = Pass(
            loader=self._site,
            site=checksum_of(call_site()),
            position=position_of_pass(self._site),
            length=length,
            index=self._skipped,
        )
        return training, current

    def _read(self, training: Training, current: Pass, offset: int) -> Any:
        """Return the script's next batch: the one assigned to this worker, or a dummy if there is none.

        It is a copy, because the script may change it. `current` is the ongoing pass over the loader. Its
        index plus `offset`, modulo the accumulation steps, selects the micro-batch.
        """
        if LOOP.loader is not self.original:
            raise ProgramError(
                f"{script_line()}: the script reads two loaders from prepare() at once, but a job divides "
                "only one between its workers; prepare only the training loader, with a dataset that returns "
                "all inputs, or start the script with --ddp"
            )
        assert LOOP.tracker is not None
        if isinstance(LOOP.tracker, ChiefTracker) and not training.micro_batch:
            chief_state().before_batch()
        placeholder = self._placeholder
        placeholder.settle(LOOP.backward_calls)
        current.has_ticket_batch = LOOP.tracker.load_ticket_batch(current)
        if current.has_ticket_batch:
            return placeholder.offer(training.ticket_batch((current.index + offset) % training.accumulate))
        return placeholder.offer(placeholder.choose(training))

    def _to_device(self, batch: Any) -> Any:
        """Move a batch to Accelerate's device if the script uses Accelerate, and else return it unchanged.

        This applies whether Accelerate has prepared the loader or only the model.
        """
        if (accelerate := sys.modules.get("accelerate")) is None:
            return batch
        if getattr(self.original, "_is_accelerate_prepared", False):
            device = getattr(self.original, "device", None)
        else:
            device = accelerate.PartialState().device if accelerate.PartialState._shared_state else None
        return batch if device is None else accelerate.utils.send_to_device(batch, device)


def _accelerate_has_started() -> bool:
    accelerate = sys.modules.get("accelerate")
    return accelerate is not None and bool(accelerate.PartialState._shared_state)


class _Placeholder:
    """Supplies the dummy batch that the script's loop gets when this process has nothing to compute.

    It must be one that the script does not skip. So it is the last batch for which the script called
    `backward`, or else one of the loader's first.
    """

    def __init__(self) -> None:
        self._used: list[Any] = []
        self._offered: list[Any] = []
        self._backward_calls = 0
        self._tries = 0

    def settle(self, backward_calls: int) -> None:
        """Keep the script's last batch as the future dummy batch, if the script called `backward` for it.

        `backward_calls` is the number of its `backward` calls so far.
        """
        if backward_calls != self._backward_calls:
            self._used = self._offered
            self._backward_calls = backward_calls

    def choose(self, training: Training) -> Any:
        """Return a dummy batch for the script's loop, in a step for which this process computes nothing.

        It is the last one that the script trained on, or else one of the loader's first. A script may skip
        many batches in order to resume, so a new one is read only now and then.
        """
        if self._used:
            return self._used[0]
        self._tries += 1
        reads_another = self._tries <= _EXAMPLES or self._tries.bit_count() == 1
        return training.example_batch(self._tries - 1) if reads_another else self._offered[0]

    def offer(self, batch: Any) -> Any:
        """Return a copy of `batch` for the script's loop, and keep the original.

        The original may be reused as a dummy batch in later steps for which this process computes nothing.
        """
        self._offered = [batch]
        return copy_batch(batch)


def copy_batch(batch: Any) -> Any:
    """Return a deep copy of a batch. For tensors in plain containers, this is faster than `deepcopy`."""
    kind = type(batch)
    if kind is dict:
        items = batch.values()
    elif kind in (list, tuple):
        items = batch
    else:
        items = [batch]
    storages = {item.untyped_storage().data_ptr() for item in items if _can_clone(item)}
    if len(storages) < len(items):
        return copy.deepcopy(batch)
    copies = [item.clone() for item in items]
    if kind is dict:
        return dict(zip(batch, copies, strict=True))
    return kind(copies) if kind in (list, tuple) else copies[0]


def _can_clone(value: Any) -> bool:
    return type(value) is torch.Tensor and is_plain(value) and not (value.requires_grad or vars(value))


def patch_cycle() -> None:
    """Make `itertools.cycle` iterate over a loader from `prepare` anew in each round.

    The original caches the first round, so a worker would repeat the batches of its first epoch.
    """

    class cycle(itertools.cycle):  # type: ignore[type-arg]  # noqa: N801
        def __new__(cls, iterable: Any, /) -> Any:
            if isinstance(iterable, PreparedLoader):
                return itertools.chain.from_iterable(itertools.repeat(iterable))
            return super().__new__(cls, iterable)

    # pickle looks for the class under these names.
    cycle.__module__ = "itertools"
    cycle.__qualname__ = "cycle"
    Patch.OWN_LOADER.replace(itertools, "cycle", cycle)


def patch_fabric(module: ModuleType) -> None:
    """Patch `Fabric.setup_dataloaders` to accept a loader that `backupsync.prepare()` has returned."""

    def set_up(original: Function, fabric: Any, *loaders: Any, **keywords: Any) -> Any:
        def set_up_one(loader: Any) -> Any:
            if isinstance(loader, PreparedLoader):
                return PreparedLoader(original(fabric, loader.original, **keywords))
            return original(fabric, loader, **keywords)

        return set_up_one(*loaders) if len(loaders) == 1 else list(map(set_up_one, loaders))

    Patch.OWN_LOADER.wrap(module.Fabric, "setup_dataloaders", around(set_up))
