"""Measures the parts of a pass that only the host sees, such as data loading and garbage collection."""

import math
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import takewhile
from typing import Literal

from msgspec import structs

from backupsync.protocol.wire.ddp_messages import Counts, Done
from backupsync_worker.ddp.measurement.loading_times import LoadingTimes
from backupsync_worker.runtime.compilation import count_compiled_graphs
from backupsync_worker.runtime.stacks import Frame, user_line
from backupsync_worker.telemetry.script_threads import SCRIPT_THREADS

HostPhase = Literal["other", "forward", "backward", "waiting"]


class Progress:
    """Counts of batches, backward passes and collectives, which the hooks write and the heartbeat reads."""

    def __init__(self) -> None:
        self.operations = 0
        """The collectives, messages, waits and backward passes that have returned. A hang stops the count."""
        self.has_joined = False
        """Whether the rank has waited in DDP's `join()`, and so may rightly have lower counts."""
        self._batches = 0
        self._backward_passes = 0
        self._training_data: int | None = None  # the `id()` of what was read last before backward
        self._read_last: int | None = None
        self._other_batches: Counter[int] = Counter()
        """The batches of other datasets since the last backward pass, which may be for an evaluation."""

    def counts(self) -> Counts:
        """Return the counts that should be equal in all ranks, so that a difference can explain a hang."""
        return Counts(batches=self._batches, backward_passes=self._backward_passes)

    def count_batch(self, dataset: object) -> None:
        """Count a batch that a data loader has delivered from `dataset` to the rank's training thread."""
        self._read_last = id(dataset)
        if self._read_last == self._training_data:
            self._batches += 1
        else:
            self._other_batches[self._read_last] += 1

    def count_backward(self) -> None:
        """Count an outermost backward pass as it begins, and take the dataset read last for training data."""
        self._backward_passes += 1
        if self._read_last is not None:
            self._training_data = self._read_last
            self._batches += self._other_batches[self._read_last]
        self._other_batches.clear()


class HostTimes:
    """Measures what only the CPU sees of a pass, and holds the phase that the training thread is in."""

    def __init__(self) -> None:
        self.thread: int | None = None
        self._phase: HostPhase = "other"
        self._phase_began = time.monotonic()
        self._in_passes = 0.0
        self._lines: Counter[tuple[str, str]] = Counter()
        """How often the stack was found at each phase and line of the script, in the current pass."""
        self._compiled_graphs = 0
        self.in_loader = False
        self.after_model = False  # its `forward` has returned in this pass
        self.out_of_data = False
        """Whether a loader of training data has run out of batches since the last forward pass."""
        self.fetched_at = -math.inf
        """The `time.monotonic()` at which any data loader was last asked for a batch; -inf if none was."""
        self.progress = Progress()
        self.can_balance: dict[int, bool] = {}
        """For each dataset read in this pass, by `id()`, whether `balance()` would accept its loader."""
        self._can_balance = False
        self.waited_seconds = 0.0
        """The total seconds in collectives. They are no loading time, even if a loader calls them."""
        self.loading = LoadingTimes()
        self.loader_seconds = 0.0
        """How long the latest call of a loader took, without collectives and garbage collection."""
        self._completed_at = time.monotonic()
        self._gc = dict.fromkeys(("other", "forward", "backward", "waiting"), 0.0)
        self._gc_began = 0.0

    @property
    def phase(self) -> HostPhase:
        """The phase that the training thread is in: forward, backward, waiting, or other (between passes)."""
        return self._phase

    @phase.setter
    def phase(self, phase: HostPhase) -> None:
        now = time.monotonic()
        if self._phase in ("forward", "backward"):
            self._in_passes += now - self._phase_began
        self._phase = phase
        self._phase_began = now

    def on_gc(self, event: str, _: object) -> None:
        """Add the time of each garbage collection to the current phase, as a callback in `gc.callbacks`."""
        if event == "start":
            self._gc_began = time.monotonic()
        elif self._gc_began:
            self._gc[self.phase] += time.monotonic() - self._gc_began

    def sample(self, frames: list[Frame]) -> None:
        """Count the script's line in a stack. Another thread calls this a few times per second."""
        phase = self.phase
        if phase == "other" or (phase == "forward" and self.after_model):
            # For an evaluation, name the call of the model, and not a line inside it.
            outer = takewhile(lambda frame: not frame.file.endswith("nn/modules/module.py"), frames)
            self._lines["other", user_line(list(outer))] += 1
        elif phase != "waiting":
            self._lines[phase, user_line(frames)] += 1

    @contextmanager
    def calling_loader(self) -> Iterator[None]:
        """Time a call of a data loader in the block, and store the result in `loader_seconds`."""
        began = self._own_clock()
        self.in_loader = True
        try:
            yield
        finally:
            self.in_loader = False
            self.loader_seconds = max(0.0, self._own_clock() - began)

    def _own_clock(self) -> float:
        """A clock that stands still in collectives, and in garbage collections between passes."""
        return time.monotonic() - self._gc["other"] - self.waited_seconds

    def complete(self, done: Done) -> Done:
        """Fill in the CPU's measurements of a pass, and reset them."""
        began = self._completed_at
        self._completed_at = time.monotonic()
        loading = self.loading.take(done.iteration, self._completed_at - began)
        accepted = [self.can_balance[dataset] for dataset in loading.datasets if dataset in self.can_balance]
        if accepted:
            self._can_balance = all(accepted)
        self.can_balance = {}
        samples = Counter(dict(self._lines))  # another thread may be adding to it
        self._lines = Counter()
        most_seen: dict[str, str] = {}
        for (phase, line), _ in samples.most_common():
            most_seen.setdefault(phase, line)
        in_passes = self._in_passes
        self._in_passes = 0.0
        compiled_before = self._compiled_graphs
        self._compiled_graphs = count_compiled_graphs()
        collected = self._gc
        self._gc = dict.fromkeys(self._gc, 0.0)
        return structs.replace(
            done,
            loading=loading.seconds,
            loader_start=loading.loader_start,
            worker_start=loading.worker_start,
            batches=self.progress.counts().batches,
            can_balance=self._can_balance,
            launching=in_passes if done.device != "cpu" else 0.0,
            gc_other=collected["other"],
            gc_compute=collected["forward"] + collected["backward"],
            line=most_seen.get("other", ""),
            forward_line=most_seen.get("forward", ""),
            backward_line=most_seen.get("backward", ""),
            compilations=max(0, self._compiled_graphs - compiled_before),
            threads=SCRIPT_THREADS.loads(self.thread),
        )
