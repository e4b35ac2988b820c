"""Decides which rank reads which data shard of a stream. It takes plain data and times.

Each data shard has one reader, which is at first the rank with its index. A handover makes the new reader
seek, and may lose a shuffle buffer, so a data shard moves only if its reader is gone, if another rank has too
little to read, or if it has fallen behind. docs/advanced/streams.md#data-shards explains the rules to users.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

ABSENCE_SECONDS: Final = 60.0
"""How long a data shard waits for its lost worker, and an absent worker does not count as slow. A process
restarts and a pod is replaced within about that time, which saves a handover and its return.
"""
BEHIND_DEVIATIONS: Final = 3.0
"""A data shard is behind if its trained mini-batches are this many square roots of the mean below the mean.
Among equal workers, chance decides who is late, with a standard deviation of at most 0.7 such roots.
"""
FAR_BEHIND_SHARE: Final = 0.75
"""A warning needs a data shard below this fraction of the mean, and also by `WARNING_DEVIATIONS`."""
WARNING_DEVIATIONS: Final = 2.0
"""Less than `BEHIND_DEVIATIONS`, so that a job that ends before an exchange still gets the warning. A data
shard that cannot move is waited for from this lag on, which equal workers rarely reach.
"""
INEXACT_LAG_EXAMPLES: Final = 24_000
"""The lag that justifies an exchange if restores are inexact. Exchanges are then so rare that losing shuffle
buffers of 1,000 examples costs less than 1 % of the data.
"""
SEEK_PAUSE_FACTOR: Final = 25.0
"""The next exchange waits this many times as long as the last seek, so seeks cost at most 4 %."""

Trained = Mapping[int, int]
"""By index, how many mini-batches of each unfinished data shard the job has trained on."""


class Policy(NamedTuple):
    """What decides whether a data shard may move, which can lose examples such as a shuffle buffer's."""

    is_exact: bool | None
    """Whether a data shard continues with the same examples after a restore; None until one was tried."""
    needs_every_example: bool
    batch_size: int

    @property
    def allows_balancing(self) -> bool:
        """Whether a data shard may move between two working ranks just to even out their load."""
        return self.is_exact is True or not self.needs_every_example


class Exchange(NamedTuple):
    """A swap of two data shards between their workers: one has fallen behind, and the other is ahead."""

    behind: int
    ahead: int


class DataShardHandovers:
    """Decides which rank reads each data shard. Only that rank gets its mini-batches."""

    def __init__(self, total: int) -> None:
        self.rank_of = list(range(total))
        """The reader of each data shard, by index. Its worker may be absent at the moment."""
        self._absent_since: dict[int, float] = {}
        self._recent: list[float] = [0.0] * total
        """Each data shard's mini-batches since any last moved, which show the speed of its present worker."""
        self._seeking: tuple[int, float] | None = None
        """The data shard that last went to a faster worker and when, until that has found its position."""
        self._next_exchange_at = 0.0

    def data_shards_of(self, rank: int) -> list[int]:
        """Return the indices of the data shards that a rank reads."""
        return [index for index, reader in enumerate(self.rank_of) if reader == rank]

    def note_training(self, ranks: Collection[int], now: float) -> None:
        """Note the `ranks` that are connected and neither evaluate nor seek, and time the others' absence."""
        absent = set(self.rank_of).difference(ranks)
        self._absent_since = {rank: self._absent_since.get(rank, now) for rank in absent}

    def note_update(self, applied: Mapping[int, int], now: float) -> None:
        """Count an update's mini-batches by data shard. A briefly absent worker counts as average."""
        average = sum(applied.values()) / len(self.rank_of)
        for index, rank in enumerate(self.rank_of):
            is_excused = rank in self._absent_since and not self._is_overdue(rank, now)
            self._recent[index] += max(applied.get(index, 0), average if is_excused else 0)

    def note_position_found(self, index: int, at: float) -> None:
        """Note when a new reader had loaded its first mini-batch, which delays the next exchange."""
        if self._seeking is not None and self._seeking[0] == index:
            _, moved_at = self._seeking
            self._next_exchange_at = at + SEEK_PAUSE_FACTOR * (at - moved_at)
            self._seeking = None

    def return_to_own_ranks(self) -> None:
        """Give data shard i back to rank i, for when data shards cannot change workers."""
        for index in range(len(self.rank_of)):
            self._move(index, index)

    def cover(
        self,
        trained: Trained,
        live: Collection[int],
        ranks: int,
        policy: Policy,
        now: float,
        *,
        at_once: bool,
    ) -> None:
        """Give the data shards of lost ranks to `live` ones, and even out how many each rank reads.

        They first wait up to `ABSENCE_SECONDS`, unless `at_once` is set or a live rank has nothing to read.
        """
        if not live:
            return
        load = Counter(dict.fromkeys(sorted(live), 0))
        load.update(self.rank_of[index] for index in trained if self.rank_of[index] in live)
        for index in sorted(trained, key=trained.__getitem__):
            reader = self.rank_of[index]
            if reader in live:
                continue
            if at_once or reader >= ranks or self._is_overdue(reader, now) or not min(load.values()):
                taker = self._least_loaded(index, load, trained)
                self._move(index, taker)
                load[taker] += 1
        self._even_out(trained, load, policy)

    def _least_loaded(self, index: int, load: Mapping[int, int], trained: Trained) -> int:
        """Return the live rank with the least `load`, and of those the best one for data shard `index`."""
        lead = {self.rank_of[other]: count for other, count in trained.items()}
        return min(
            load, key=lambda rank: (load[rank], rank != index, rank in self._absent_since, -lead.get(rank, 0))
        )

    def _even_out(self, trained: Trained, load: Counter[int], policy: Policy) -> None:
        """Move data shards from the ranks that have most to those that have fewest, and update `load`."""
        for taker in sorted(load, key=load.__getitem__):
            while (giver := max(load, key=load.__getitem__)) != taker and load[giver] - load[taker] > 1:
                if taker in self.rank_of and not policy.allows_balancing:
                    break
                offered = [index for index in self.data_shards_of(giver) if index in trained]
                own_first = min(offered, key=lambda index: (index != taker, index == giver, trained[index]))
                self._move(own_first, taker)
                load[giver] -= 1
                load[taker] += 1

    def slow_data_shard(self, trained: Trained) -> int | None:
        """Return the least trained data shard that lags both in total and since the last move, or None."""
        recent = {index: self._recent[index] for index in trained}
        behind = set(_behind(trained)) & set(_behind(recent))
        return min(sorted(behind), key=trained.__getitem__, default=None)

    def due_exchange(self, trained: Trained, policy: Policy, now: float) -> Exchange | None:
        """Return two data shards whose workers should swap them now, or None if no swap is worth its cost.

        The slow worker gets the one that is furthest ahead, so it still serves as a backup worker.
        """
        behind = self.slow_data_shard(trained)
        if behind is None or self._seeking is not None or now < self._next_exchange_at:
            return None
        lag_examples = (_mean(trained) - trained[behind]) * policy.batch_size
        if policy.is_exact is False and (policy.needs_every_example or lag_examples < INEXACT_LAG_EXAMPLES):
            return None
        usual = _mean({index: self._recent[index] for index in trained})
        fast = [
            index
            for index in trained
            if self._recent[index] >= usual
            and self.rank_of[index] != self.rank_of[behind]
            and self.rank_of[index] not in self._absent_since
        ]
        ahead = max(fast, key=trained.__getitem__, default=None)
        return None if ahead is None or trained[ahead] <= trained[behind] else Exchange(behind, ahead)

    def exchange(self, swap: Exchange, now: float) -> None:
        """Swap two data shards between the ranks that read them."""
        slow_rank = self.rank_of[swap.behind]
        self._move(swap.behind, self.rank_of[swap.ahead])
        self._move(swap.ahead, slow_rank)
        self._seeking = (swap.behind, now)

    def _move(self, index: int, rank: int) -> None:
        if self.rank_of[index] == rank:
            return
        self.rank_of[index] = rank
        self._recent = [0.0] * len(self.rank_of)
        if self._seeking is not None and self._seeking[0] == index:
            self._seeking = None

    def _is_overdue(self, rank: int, now: float) -> bool:
        return now - self._absent_since.get(rank, now) >= ABSENCE_SECONDS


def awaited_data_shards(trained: Trained) -> list[int]:
    """Return the data shards for which an update should wait, if they cannot move to a faster worker."""
    return _behind(trained, WARNING_DEVIATIONS)


def is_far_behind(trained: Trained, index: int) -> bool:
    """Whether a data shard has been trained on so much less than the others that the user should know."""
    return index in awaited_data_shards(trained) and trained[index] < FAR_BEHIND_SHARE * _mean(trained)


def _behind(batches: Mapping[int, float], deviations: float = BEHIND_DEVIATIONS) -> list[int]:
    """Return the data shards whose count of mini-batches is further below the mean than chance explains."""
    mean = _mean(batches)
    return [index for index, count in batches.items() if mean - count > deviations * math.sqrt(mean)]


def _mean(batches: Mapping[int, float]) -> float:
    return sum(batches.values()) / max(1, len(batches))
