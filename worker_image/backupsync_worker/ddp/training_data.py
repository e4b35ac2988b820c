"""Finds the loaders that feed a rank's backward passes, and says whether skipping those would be fair.

A skipped batch is not trained on, so it must be a random sample of all data. A loader feeds backward if the
script trains between two of its batches, which it does not during an evaluation.
"""

from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, NoReturn
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from backupsync_worker.ddp.measurement.loading_times import RECENT_ITERATIONS
from backupsync_worker.ddp.reporter import Reporter
from backupsync_worker.ddp.samplers import Sampling, sampling_of

_NO_LOADER: Final = "the script does not fetch each step's batch in a loop over a DataLoader"
_REPEATED: Final = "the training loader now repeats the order of its previous epoch, as without set_epoch"
_UNKNOWN: Final = Sampling("the training loader or its sampler is of an unknown kind")


class Verdict(NamedTuple):
    """Whether the data of a backward pass allows skipping it."""

    is_fair: bool
    flaw: str = ""
    """Why it does not, as a clause; empty while that is not certain, as in a loader's first iteration."""
    dataset_length: int = 0
    """The length of the shuffled dataset. The aggregator permits no skip if it differs between ranks."""


@dataclass(eq=False)
class _Epoch:
    sampling: Sampling
    fetched_in: int  # the iteration of its latest batch
    lasts_until: int
    """The number of backward passes at which all its batches so far are used up, at one per pass."""
    feeds: bool = False


class TrainingData:
    """Follows the epochs of one rank's loaders. Batches may be fetched ahead, and on any thread."""

    def __init__(self, reporter: Reporter) -> None:
        self.is_trusted = False
        """Whether any pass may be skipped, because the user has declared so or has chosen IterationTime."""
        self.may_try_samplers = True
        self.on_same_part: Callable[[str], NoReturn] | None = None
        """What ends the job, given the fact, if two ranks train on the same part of the data."""
        self._reporter = reporter
        self._epochs: WeakKeyDictionary[object, _Epoch] = WeakKeyDictionary()
        self._recent: set[_Epoch] = set()
        self._fed_in: int | None = None
        """The last iteration that a loader was known to feed, or else the first one."""
        self._last_orders: dict[int, Hashable] = {}
        """The order of the latest trained epoch by the dataset's length, as a script may load it again."""

    def before_fetch(self, iterator: Any) -> None:
        """Note that the script asks a loader's iterator for a batch."""
        if not torch.is_grad_enabled():  # an evaluation
            return
        iteration = self._reporter.iteration
        epoch = self._epochs.get(iterator)
        if epoch is None or getattr(iterator, "_num_yielded", None) == 0:  # persistent workers reuse it
            epoch = _Epoch(self._sampling_of(iterator), iteration, self._reporter.backward_passes)
            self._epochs[iterator] = epoch
        if not epoch.feeds and 0 < iteration - epoch.fetched_in <= RECENT_ITERATIONS:
            epoch.feeds = True
            self._note_training(epoch.sampling)
        epoch.fetched_in = iteration
        epoch.lasts_until += 1
        self._recent = {epoch, *self._in_use()}

    def after_last_batch(self, iterator: Any) -> None:
        """Note that a loader's iterator has no more batches."""
        epoch = self._epochs.get(iterator)
        if epoch is not None and not epoch.feeds:
            self._recent = self._recent - {epoch}

    def verdict(self) -> Verdict:
        """Return whether the data of the backward pass that begins now allows skipping it."""
        if self.is_trusted:
            return Verdict(is_fair=True)
        iteration = self._reporter.iteration
        epochs = self._in_use()
        feeding = [epoch.sampling for epoch in epochs if epoch.feeds]
        if feeding or self._fed_in is None:
            self._fed_in = iteration
        if not epochs or iteration - self._fed_in > RECENT_ITERATIONS:
            return Verdict(is_fair=False, flaw=_NO_LOADER)
        flaw = max((sampling.flaw for sampling in feeding), default="")
        if flaw or not feeding:
            return Verdict(is_fair=False, flaw=flaw)
        # A loader that has only just begun may feed this pass too.
        is_fair = not any(epoch.sampling.flaw for epoch in epochs if epoch.fetched_in == iteration)
        return Verdict(is_fair, dataset_length=max(sampling.size for sampling in feeding))

    def _in_use(self) -> list[_Epoch]:
        iteration = self._reporter.iteration
        passes = self._reporter.backward_passes
        return [
            epoch
            for epoch in self._recent
            if iteration - epoch.fetched_in <= RECENT_ITERATIONS
            or (epoch.feeds and passes <= epoch.lasts_until)
        ]

    def _sampling_of(self, iterator: Any) -> Sampling:
        may_try = self.may_try_samplers and not self.is_trusted
        try:
            sampling = sampling_of(iterator._dataset, iterator._index_sampler, may_try=may_try)
        except (AttributeError, TypeError):  # a subclass need not have its parent's attributes
            return _UNKNOWN
        is_repeated = sampling.order is not None and sampling.order == self._last_orders.get(sampling.size)
        return sampling._replace(flaw=_REPEATED) if is_repeated and not sampling.flaw else sampling

    def _note_training(self, sampling: Sampling) -> None:
        is_new_dataset = sampling.size not in self._last_orders
        self._last_orders[sampling.size] = sampling.order
        if is_new_dataset and sampling.part is not None and self.on_same_part and dist.is_initialized():
            rank = dist.get_rank()
            owner = _claim(sampling, rank)
            if owner != rank:
                self.on_same_part(
                    f"ranks {min(rank, owner)} and {max(rank, owner)} train on the same examples, and others "
                    f"are left out, because both gave their DistributedSampler the rank {sampling.part}, as "
                    "happens with LOCAL_RANK on several nodes"
                )


def _claim(sampling: Sampling, rank: int) -> int:
    """Claim a part of the data for `rank` in torch's store, and return the first rank that has claimed it."""
    key = f"backupsync/parts/{sampling.size}/{sampling.order}/{sampling.part}"
    with suppress(RuntimeError):  # the store is gone
        return int(dist.distributed_c10d._get_default_store().compare_set(key, "", str(rank)))
    return rank
