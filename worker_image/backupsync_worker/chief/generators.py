"""Keeps the script's global random generators the same in the chief and its workers, except in training.

While it trains, a worker draws from a state of its own, so that each mini-batch has different noise. After a
pass it continues from the chief's state. It takes that state again before a split or a shuffle, because the
chief may have drawn numbers alone, for example in an evaluation. The chief's own state is never changed.
"""

import os
import random
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any, Final
from weakref import WeakSet

import msgspec
import numpy as np
import torch
from torch.jit._builtins import _register_builtin
from torch.utils.data import DataLoader, RandomSampler, dataset

from backupsync.launch_config import WorkerLaunch
from backupsync.runtime.patches import Function, Patch, around
from backupsync.spec import JobSpec
from backupsync.spec.job import RANDOM_SEED_LABEL
from backupsync.spec.pods import value_at
from backupsync_worker.chief.call_sites import call_site, checksum_of
from backupsync_worker.chief.process import is_chief, script_frames
from backupsync_worker.chief.store import STORE, StoreUnavailableError
from backupsync_worker.chief.training import Training
from backupsync_worker.multiprocess.supervisor import SUPERVISOR
from backupsync_worker.tensors.seeding import Stream, save_rng_state, seed_everything, stream_seed

_KEY: Final = "random"
_AFTER_TRAINING: Final = "end"
_STATES_KEPT: Final = 2000
"""How many snapshots of the global random generators stay in the job's key-value store, for workers that are
catching up. The chief, which runs the script's optimizer, stores them so that workers can shuffle and split
data as it did. Each has about 11 KB."""
_SHUFFLES: Final = (
    (torch, "randperm"),
    (random, "shuffle"),
    (np.random, "shuffle"),
    (np.random, "permutation"),
)


def starting_seed(launch: WorkerLaunch, spec: JobSpec) -> int:
    """Return the seed that all processes of the job use until the script sets its own.

    A job that asks for a random seed derives it from its UID, which stays the same when the job resumes.
    """
    is_random = value_at(launch.manifest, "metadata", "labels", RANDOM_SEED_LABEL) == "true"
    return spec.training.seed or (stream_seed(0, launch.uid) if is_random else 0)


class Generators:
    """Manages this process's global random generators of torch, NumPy and `random`.

    The user's script runs in every worker, which computes gradients, and in the chief, which runs the
    optimizer. Outside training, all have the same random state, so that they split and shuffle data alike.
    While it trains, each worker uses a state of its own.
    """

    def __init__(self) -> None:
        self.training: Training | None = None
        self._pid = 0
        self._own_seed = 0
        self._unseeded: WeakSet[DataLoader[Any]] = WeakSet()
        self._stream: tuple[Stream, ...] = ()
        self._is_separate = False
        self._restore_other: Callable[[], None] | None = None
        """On a worker, a function that restores the random state that is not in use. A worker has two: its
        own for training, and one that is the same in all copies of the script, for shuffling and splitting
        data. None before the first switch between them."""
        self._pass: object = None
        """An object that identifies the script's running loop over the training loader (one epoch); None
        outside such a loop."""
        self._shuffles: list[tuple[Any, str, Function]] = []
        self._patches = ExitStack()
        self._last_steps: dict[int | str, int] = {}
        """The optimizer step after which the random state was last synchronized at each place in the script,
        so that this happens only once per step and place. A place is a call that shuffles or splits data, or
        the end of an epoch. There, the process that runs the optimizer (the chief) records its random state,
        and the workers load it."""
        self._last_state = b""
        self._unsent: dict[str, bytes] = {}
        self._stored: deque[str] = deque()

    def install(self, launch: WorkerLaunch, spec: JobSpec) -> None:
        """Seed the global generators alike in all processes, so that they split their data in the same way.

        This also patches `random_split` and DataLoader, to keep them alike later.
        """
        seed_everything(starting_seed(launch, spec), "init")
        process = 0 if SUPERVISOR.group is None else SUPERVISOR.group.local_rank.process
        self._pid = os.getpid()
        self._stream = ("script", launch.rank, launch.attempt, launch.start, process)
        Patch.SHARED_GENERATORS.wrap(dataset, "randperm", around(self._split))  # only random_split calls it
        self._shuffles = [
            (owner, name, around(self._shuffle)(getattr(owner, name))) for owner, name in _SHUFFLES
        ]
        _, _, randperm = self._shuffles[0]
        _register_builtin(randperm, "aten::randperm")
        if not launch.chief:
            Patch.SEEDING.wrap(DataLoader, "__iter__", around(self._iterate))

    def separate(self) -> None:
        """Give a worker's global random generators a state of their own, for training.

        Outside training, all copies of the script have the same state. After this call, each worker draws
        different random numbers, as for dropout.
        """
        if not self._is_separate:
            self._patches.close()
            self._switch()

    def separate_during(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield one epoch of a loader's batches, during which each worker draws its own random numbers.

        When the epoch ends or the script leaves it, workers return to the random state that all copies of the
        script have in common.
        """
        this_pass = object()
        outer_pass = self._pass
        is_nested = self._is_separate
        steps_before = self.steps()
        if not is_chief():
            self._last_steps.clear()  # after an empty pass, a worker repeats a shuffle of the chief's
        try:
            for batch in batches:
                self._pass = this_pass
                self.separate()
                yield batch
        finally:
            if self._pass is this_pass:
                self._pass = outer_pass
                trained = self.steps() != steps_before
                if (trained or not is_nested) and self._in_script():
                    self._share(trained=trained)

    def publish(self, training: Training) -> None:
        """Put the random states that this process has recorded since its last step into the key-value store.

        The chief, the copy of the script that runs the optimizer, calls this. Workers load the states, to
        shuffle and split data as it did.
        """
        while self._unsent:
            key, state = self._unsent.popitem()
            with suppress(StoreUnavailableError):
                STORE.set(key, state)
                self._stored.append(key)
                training.published[_KEY] = b"%d" % training.steps_done
            if len(self._stored) > _STATES_KEPT:
                STORE.delete(self._stored.popleft())

    def is_between_passes(self) -> bool:
        """Return whether the script's main thread is calling from outside any loop over the training loader.

        All copies of the script run such code alike. A call from a forward pass or a loader process gives
        False.
        """
        return self._pass is None and self._in_script()

    def steps(self) -> int:
        """Return how many optimizer steps the script has completed; 0 before it has joined the job."""
        return 0 if self.training is None else self.training.steps_done

    def _in_script(self) -> bool:
        training = self.training
        if training is not None and (training.in_forward or training.exit_code is not None):
            return False
        return os.getpid() == self._pid and threading.current_thread() is threading.main_thread()

    def _share(self, *, trained: bool) -> None:
        if self._is_separate:
            self._switch()
        # Compilers do not know the wrappers, so they are absent during training, and for Numba's functions.
        self._patches.close()
        for owner, name, shuffle in self._shuffles:
            if owner is torch or "numba" not in sys.modules:
                self._patches.push(Patch.SHARED_GENERATORS.replace(owner, name, shuffle))
        if trained:
            self._synchronize(_AFTER_TRAINING)

    def _switch(self) -> None:
        """Swap a worker's random state between its own for training and the one that all processes share."""
        self._is_separate = not self._is_separate
        if is_chief():
            return
        restore = self._restore_other
        self._restore_other = save_rng_state()
        if restore is None:
            seed_everything(torch.initial_seed(), *self._stream)
            self._own_seed = torch.initial_seed()
        else:
            restore()

    def _synchronize(self, place: int | str) -> None:
        """Give the workers the random state of the chief, the copy of the script that runs the optimizer.

        On the chief, this records the state, and on a worker it loads the recorded one. `place` identifies
        the call site in the script. Only its first call after each step has an effect.
        """
        training = self.training
        step = self.steps()
        if training is None or not training.stepped or self._last_steps.get(place) == step:
            return
        self._last_steps[place] = step
        key = f"{_KEY}/{step}/{place}"
        if is_chief():
            state = _encode_state()
            if state != self._last_state or place != _AFTER_TRAINING:
                self._unsent[key] = state
                self._last_state = state
        elif step <= int(training.published.get(_KEY, -1)):
            stored = STORE.get(key)
            if stored:
                _load_state(stored)

    def _shuffle(self, original: Function, *arguments: Any, **keywords: Any) -> Any:
        applies = not torch.compiler.is_compiling() and not self._is_separate and self._in_script()
        if applies and next(script_frames(), None) is sys._getframe(2):
            self._synchronize(checksum_of(call_site()))
        return original(*arguments, **keywords)

    def _split(self, original: Function, *arguments: Any, **keywords: Any) -> Any:
        """Run the `randperm` of `random_split` with the random state that all copies of the script share.

        They all need the same split, even during training, when each worker otherwise has a state of its own.
        """
        with ExitStack() as stack:
            if self._in_script() and keywords.get("generator") in (None, torch.default_generator):
                if self._is_separate and (is_chief() or self._can_switch()):
                    self._switch()
                    stack.callback(self._switch)
                self._synchronize(checksum_of(call_site()))
            return original(*arguments, **keywords)

    def _can_switch(self) -> bool:
        """Return whether a worker may swap its own random state for the one that all processes share.

        It may not if the script has just set a seed before its first step, because that seed must hold.
        """
        return self.steps() > 0 or torch.initial_seed() == self._own_seed

    def _iterate(self, original: Function, loader: DataLoader[Any]) -> Any:
        """Wrap `DataLoader.__iter__` on a worker, to keep the global random state equal in all processes.

        In the chief, the copy of the script that runs the optimizer, a DataLoader draws its seeds from
        torch's global generator. A worker's gets a generator of its own, so this draws as many numbers from
        the global one and discards them.
        """
        was_unseeded = loader.generator is None
        iterator = original(loader)
        if was_unseeded and loader.generator is not None:
            self._unseeded.add(loader)
        if loader in self._unseeded and not self._is_separate and self._in_script():
            # The iterator draws its base seed, and a RandomSampler draws one for its order.
            draws = 2 if isinstance(loader.sampler, RandomSampler) else 1
            for _ in range(draws):
                torch.empty((), dtype=torch.int64, device="cpu").random_()
        return iterator


def _encode_state() -> bytes:
    torch_state = torch.get_rng_state().numpy().tobytes()
    numpy_state = np.random.get_state(legacy=False)
    if numpy_state["bit_generator"] != "MT19937":  # the integers of the others are too large for msgpack
        numpy_state.clear()
    states = (torch_state, numpy_state, random.getstate())
    return msgspec.msgpack.encode(states, enc_hook=np.ndarray.tolist)


def _load_state(state: bytes) -> None:
    cpu, numpy, (version, words, gauss) = msgspec.msgpack.decode(state)
    torch.set_rng_state(torch.frombuffer(bytearray(cpu), dtype=torch.uint8))
    random.setstate((version, tuple(words), gauss))
    if numpy:
        np.random.set_state(numpy)


GENERATORS: Final = Generators()
