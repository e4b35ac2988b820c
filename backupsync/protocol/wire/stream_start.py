"""Compares the first examples of a stream, of which `StreamStart` has one hash each."""

from collections import Counter
from itertools import zip_longest
from typing import Final, Literal

DIGEST_BYTES: Final = 8
SAVED_EXAMPLES: Final = 256
"""How many of a stream's first examples a checkpoint keeps the hashes of. A resumed job reads them again, so
they are few, but enough to show a mixture of sources that has changed by a few percent."""
COMPARED_EXAMPLES: Final = 16_384
"""How many first examples of a stream or of its data shards the workers compare. Two orders of ten million
examples still have `MIN_MOVED_EXAMPLES` in common among so many."""
MAX_DIFFERENT_SHARE: Final = 0.1
"""The share of examples in which a stream may differ, as when another CPU rounds a few otherwise."""
MIN_MOVED_EXAMPLES: Final = 20
MOVED_PER_REPEAT: Final = 10
"""Two workers have a stream in different orders if `MIN_MOVED_EXAMPLES` examples are at other places, and
this many more for each example that a worker has read twice. A stream that samples at random has as many
repeats as such examples, and meets this condition once in a million jobs."""
SAME_SET_SHARE: Final = 0.8
"""The share of common examples that makes one set. A random filter or shuffle buffer explains the rest."""


def is_other_start(saved: bytes, current: bytes) -> bool:
    """Whether a stream that began with the `saved` examples now begins with others, or has fewer."""
    examples = _split(saved)
    pairs = zip_longest(examples, _split(current[: len(saved)]))
    return sum(before != now for before, now in pairs) > MAX_DIFFERENT_SHARE * len(examples)


def is_other_order(first: bytes, second: bytes, *, are_whole: bool) -> bool:
    """Whether two workers surely read one set of examples in different orders, without sampling from it.

    `are_whole` means that both have read a whole pass, which shows a stream that draws a new subset.
    """
    common = _common_places(first, second)
    moved = sum(place != other for place, other in common)
    is_one_set = not are_whole or _is_most(len(common), first, second)
    return is_one_set and _is_beyond_sampling(moved, first, second)


def overlap(first: bytes, second: bytes) -> Literal["none", "part", "most"]:
    """Return how many examples two data shards share, beyond those of two streams that sample."""
    count = len(_common_places(first, second))
    if not _is_beyond_sampling(count, first, second):
        return "none"
    return "most" if _is_most(count, first, second) else "part"


def _common_places(first: bytes, second: bytes) -> list[tuple[int, int]]:
    """Return the two places of each example that both streams have exactly once."""
    counts = Counter(_split(first) + _split(second))
    places = {example: place for place, example in enumerate(_split(first))}
    return [
        (places[example], place)
        for place, example in enumerate(_split(second))
        if example in places and counts[example] == 2
    ]


def _is_beyond_sampling(count: int, *streams: bytes) -> bool:
    repeats = sum(len(examples) - len(set(examples)) for examples in map(_split, streams))
    return count >= MIN_MOVED_EXAMPLES + MOVED_PER_REPEAT * repeats


def _is_most(count: int, *streams: bytes) -> bool:
    return count >= SAME_SET_SHARE * min(map(len, streams)) / DIGEST_BYTES


def _split(digests: bytes) -> list[bytes]:
    return [digests[start : start + DIGEST_BYTES] for start in range(0, len(digests), DIGEST_BYTES)]
