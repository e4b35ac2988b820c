"""Chooses the shard that mirrors each part of the model. Pure.

Shards mirror each other in pairs, on different nodes where possible. A job then returns to its checkpoint
only if it loses both nodes of a pair. In a ring, twice as many pairs of nodes would be fatal.
"""

from collections import Counter
from functools import lru_cache
from typing import Final

MAX_MIRRORS: Final = 2
"""The most parts that one shard mirrors. It takes a second only if most shards share another node."""


@lru_cache(maxsize=1)
def choose_mirrors(nodes: tuple[str, ...]) -> tuple[int, ...]:
    """Return the index of each shard's mirror, given each shard's node."""
    shards = range(len(nodes))
    mirrors = _in_pairs(len(nodes))
    # First swap mirrors between shards, which keeps one mirror on each.
    for index, node in enumerate(nodes):
        if nodes[mirrors[index]] == node:
            other = next((at for at in shards if node not in (nodes[at], nodes[mirrors[at]])), index)
            mirrors[index], mirrors[other] = mirrors[other], mirrors[index]
    # Where no swap has helped, give a shard on another node a second mirror.
    for index, node in enumerate(nodes):
        if nodes[mirrors[index]] == node:
            load = Counter(mirrors)
            elsewhere = (at for at in shards if nodes[at] != node and load[at] < MAX_MIRRORS)
            mirrors[index] = next(elsewhere, mirrors[index])
    return tuple(mirrors)


def _in_pairs(count: int) -> list[int]:
    """Pair the shards, ignoring nodes. If `count` is odd, the last three form a ring."""
    paired = count if count % 2 == 0 else max(0, count - 3)
    ring = list(range(paired, count))
    return [*(index ^ 1 for index in range(paired)), *ring[1:], *ring[:1]]
