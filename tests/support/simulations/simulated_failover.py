"""Simulated jobs whose mirrored shards take over from each other, for planner tests."""

from typing import Any

from msgspec import structs

from backupsync.protocol.control_api import SHARD_LOST, AggregatorStatus, Desired, PartStatus
from simulations.simulated_aggregator import Aggregator
from simulations.simulated_backend import World

Shard = tuple[int, int]
"""Index and attempt."""


class MirroredAggregator(Aggregator):
    """Fills one copy per iteration, so that a fault can interrupt a move between two of them."""

    same_node = False

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.copies: list[list[Shard]] = []
        """The shards that hold each part, its primary first."""
        self.suspected: set[Shard] = set()

    @property
    def serving(self) -> bool:
        return bool(self.copies) and self.phase in ("Joining", "Training") and self.reason != SHARD_LOST

    def holds(self, index: int, attempt: int) -> bool:
        return super().holds(index, attempt) or (self.serving and [(index, attempt)] in self.copies)

    def connect(self, index: int, attempt: int) -> bool:
        old = self.shards.get((index, attempt))
        if self.serving and old is not None and old.state == "Lost":
            del self.shards[index, attempt]
        self.suspected.discard((index, attempt))
        admitted = super().connect(index, attempt)
        if self.filled and not self.copies:
            self.copies = [self._wanted(part) for part in range(self.shard_count)]
            self._update_states()
        return admitted

    def suspect(self, index: int, attempt: int) -> None:
        """Take every copy from a shard that another one can replace, until the shard connects again."""
        shard = index, attempt
        if not self.serving:
            return
        self.suspected.add(shard)
        self.copies = [[one for one in held if one != shard] or held for held in self.copies]
        self._update_states()

    def lose_shard(self, index: int, attempt: int) -> None:
        shard = index, attempt
        self.suspect(*shard)
        if self.serving and shard in self.wanted_shards & self.shards.keys() and not self.holds(*shard):
            self.change_shard(*shard, state="Lost", detail="it sent no message for 10 s")
        else:
            super().lose_shard(*shard)

    def _available(self) -> dict[int, Shard]:
        usable = {one for one, status in self.shards.items() if status.state in ("Live", "Waiting")}
        return {one[0]: one for one in sorted(usable - self.suspected)}

    def mirror_of(self, part: int) -> int:
        return (part + 1) % self.shard_count

    def _wanted(self, part: int) -> list[Shard]:
        available = self._available()
        indexes = (part, self.mirror_of(part))
        found = (available[index] for index in indexes if index in available)
        return sorted(found, key=lambda one: self.shards[one].slow)

    def _move_shards(self) -> None:
        for part, held in enumerate(self.copies):
            wanted = self._wanted(part)
            self.copies[part] = list(dict.fromkeys((*wanted, *held)))[:2]
            if set(wanted) - set(held):
                self.refilling = True
                break
        self._update_states()

    def _update_states(self) -> None:
        holders = {one for held in self.copies for one in held}
        oldest = dict(sorted(holders, reverse=True))
        for (index, attempt), status in list(self.shards.items()):
            if status.state == "Lost":
                continue
            if attempt < oldest.get(index, 0):
                del self.shards[index, attempt]
                self.retired.add((index, attempt))
            elif attempt != oldest.get(index):
                self.change_shard(index, attempt, state="Waiting", slow=False)
            elif status.state == "Waiting":
                self.change_shard(index, attempt, state="Live")

    def status(self) -> AggregatorStatus:
        parts = (
            PartStatus(
                index=part, primary=first[0], mirror=rest[0][0] if rest else None, same_node=self.same_node
            )
            for part, (first, *rest) in enumerate(self.copies)
        )
        return structs.replace(super().status(), parts=tuple(parts))


class MirroredWorld(World):
    """A job with three mirrored shards."""

    def __init__(self, *arguments: Any, **policy: Any) -> None:
        super().__init__(*arguments, **policy)
        self.aggregation |= {"shards": 3, "mirrorShards": True}

    def new_aggregator(self, epoch: int, desired: Desired) -> Aggregator:
        return MirroredAggregator(epoch, desired, self.saved)
