"""Measures this rank's time per batch, and agrees with the other ranks on their batch sizes.

Ranks write their times to torch's store, and rank 0 writes the sizes that follow from them. The first rank
that needs the sizes of a batch fixes them for all. No rank waits for another or for its GPU, so loaders may
prefetch by different amounts, and one rank may iterate alone.
"""

import json
import os
from collections import deque
from contextlib import suppress
from typing import Any, Final, NamedTuple

import torch.distributed as dist

from backupsync import reasons
from backupsync.analysis.balancing import Limits, Measurement, Worker, rebalance
from backupsync.errors import BackupSyncError
from backupsync.protocol.wire.ddp_messages import Done
from backupsync.reasons import Remark
from backupsync_worker.ddp.reporter import Reporter

_KEPT_TIMINGS: Final = 4
"""How many step times a rank keeps in torch's store. Rank 0 may read just before or after it writes."""
_MAX_LEAD: Final = 1024
"""How many passes, steps and sizes a rank remembers. It is more than its CPU can run ahead of its GPU."""
_KEEP_EQUAL: Final = "keep equal"
"""The key in torch's store that is set once the loaders have given different global batches."""


class TrainedBatch(NamedTuple):
    """A batch for which the script has read `loader.weight` and run a backward pass."""

    size: int
    iterations: range
    """The iterations that ended between fetching this batch and the next. There is usually one, but none in
    the middle of gradient accumulation, and two if a GAN trains both its models on the batch."""
    loading: float
    key: str
    order: str


class _Timing(NamedTuple):
    number: int
    batch_size: int
    seconds: float


class Balancer:
    """Chooses the batch sizes for one dataset. Raises BackupSyncError if the ranks' `limits` differ."""

    def __init__(self, reporter: Reporter, examples: int, limits: Limits, rank: int, ranks: int) -> None:
        self.reporter = reporter
        self._limits = limits
        self.measurements = 0
        self._rank = rank
        self._ranks = range(ranks)
        restart = os.environ.get("TORCHELASTIC_RESTART_COUNT")
        self._prefix = f"backupsync/balance/{restart}/{ranks}/{examples}/{limits.batch_size}"
        for name, value in {"max_batch_size": limits.maximum, "multiple_of": limits.multiple_of}.items():
            other = int(self._store.compare_set(name, "", str(value)))
            if other != value:
                raise BackupSyncError(
                    f"{name} = {value}: another rank or an earlier call has {other}; "
                    "pass the same value everywhere"
                )
        self._passes: deque[Done] = deque(maxlen=_MAX_LEAD)
        self._steps: deque[list[TrainedBatch]] = deque([[]], maxlen=_MAX_LEAD)
        """The batches of each step whose time is not yet in the store. The last is still being trained."""
        self._reported: deque[_Timing] = deque(maxlen=_KEPT_TIMINGS)
        self._keys: deque[str] = deque()
        self._seen = dict.fromkeys(self._ranks, 0)
        """In rank 0, the number of each rank's latest step time that the batch sizes follow from."""
        self._workers: dict[int, Worker] = {}
        self._compared_orders: set[str] = set()
        self._trained_epochs = 0
        self._epoch_at_weight = -1
        self._passes_at_weight = 0
        reporter.listeners.append(self._passes.append)

    @property
    def _store(self) -> Any:
        # Not cached: a store that outlived its process group would give the next group the old addresses.
        c10d: Any = dist.distributed_c10d
        return c10d.PrefixStore(self._prefix, c10d._get_default_store())

    def trained_epochs(self) -> int:
        """Count the epochs that have been trained. All ranks agree, even if one has also run passes alone."""
        if self._passes_at_weight < self.reporter.backward_passes:
            self._trained_epochs = max(self._trained_epochs, self._epoch_at_weight + 1)
        return self._trained_epochs

    def on_weight(self, epoch: int) -> None:
        """Note that the script has read `loader.weight` for a batch of `epoch`, before its backward pass."""
        self.trained_epochs()  # counts the epoch of the previous weight before it is replaced
        self._epoch_at_weight = epoch
        self._passes_at_weight = self.reporter.backward_passes

    def sizes(self, key: str) -> list[int] | None:
        """Return all ranks' sizes for the batches `key`, fixed by the first to ask; None without a store."""
        equal = [self._limits.batch_size] * len(self._ranks)
        if not dist.is_initialized():
            return equal
        try:
            latest = self._store.compare_set("latest", "", json.dumps(equal)).decode()
            if self._store.check([_KEEP_EQUAL]):
                latest = json.dumps(equal)
            return list(json.loads(self._store.compare_set(key, "", latest)))
        except RuntimeError:
            return None

    def announce_order(self, order: str) -> None:
        """Record which order of examples this rank draws, whether or not it trains on them."""
        with suppress(RuntimeError, ValueError):  # the store or the process group may be gone
            self._store.set(f"orders/{order}/{self._rank}", "drawn")

    def add(self, batch: TrainedBatch) -> None:
        """Record a batch and publish the times of finished steps. Rank 0 then also computes new sizes."""
        self._steps[-1].append(batch)
        if batch.iterations:
            self._steps.append([])
        with suppress(RuntimeError, ValueError):  # the store or the process group may be gone
            while len(self._steps) > 1 and self._has_finished(self._steps[0][-1].iterations[-1]):
                step = self._steps.popleft()
                for trained in step:
                    self._compare_order(trained.order)
                self._report(step)
                if self._rank == 0:
                    self._decide()
            if self._rank == 0:
                self._expire_keys(batch.key)

    def _expire_keys(self, current_key: str) -> None:
        """Delete from torch's store the batch sizes that are so old that no rank can still need them."""
        if self._keys and self._keys[-1] == current_key:
            return
        self._keys.append(current_key)
        if len(self._keys) > _MAX_LEAD:
            self._store.delete_key(self._keys.popleft())

    def _has_finished(self, iteration: int) -> bool:
        if not self._passes:
            return False
        done = self._passes[-1]
        finished_iterations = done.iteration + 1 if done.last else done.iteration
        return finished_iterations > iteration

    def _compare_order(self, order: str) -> None:
        """Go back to equal batch sizes, with a warning, unless all ranks have shuffled the examples alike.

        Call this after a step with the order has finished, since every rank has announced its own by then. A
        rank with another length or batch size has another key prefix, and so counts as different too.
        """
        if order in self._compared_orders:
            return
        self._compared_orders.add(order)
        keys = [f"orders/{order}/{rank}" for rank in self._ranks]
        # A new process group has a new store, which lacks this rank's key too.
        if self._store.check(keys) or not self._store.check([keys[self._rank]]):
            return
        self._store.set(_KEEP_EQUAL, "yes")
        fact = "all ranks keep equal batches from now on, because their loaders give different global batches"
        remedy = "give every rank the same dataset, batch size, sampler seed and epoch"
        self.reporter.connection.warn(Remark(reasons.BATCHES_NOT_BALANCED, fact, remedy))

    def _report(self, batches: list[TrainedBatch]) -> None:
        iterations = batches[-1].iterations
        seconds = 0.0
        while self._passes and self._passes[0].iteration < iterations.stop:
            done = self._passes.popleft()
            if done.iteration in iterations:
                seconds += done.other + done.forward + done.backward
        # Nobody waits for slow loader processes once they have fewer examples, but they still set the limit.
        seconds = max(seconds, sum(batch.loading for batch in batches))
        if len({batch.size for batch in batches}) == 1:
            self.measurements += 1
            self._reported.append(_Timing(self.measurements, batches[0].size, seconds / len(batches)))
            self._store.set(f"times/{self._rank}", json.dumps(list(self._reported)))

    def _decide(self) -> None:
        keys = [f"times/{rank}" for rank in self._ranks]
        if not self._store.check(keys):
            return
        reports = [json.loads(text) for text in self._store.multi_get(keys)]
        measured: dict[int, Measurement | None] = dict.fromkeys(self._ranks)
        for rank, report in enumerate(reports):
            for timing in map(_Timing._make, report):
                if timing.number > self._seen[rank]:
                    self._seen[rank] = timing.number
                    measured[rank] = Measurement(timing.batch_size, timing.seconds)
                    break
        self._workers = rebalance(self._workers, measured, self._limits)
        if all(len(report) == _KEPT_TIMINGS for report in reports):  # every rank has been reading its weight
            self._store.set("latest", json.dumps([worker.batch_size for worker in self._workers.values()]))
