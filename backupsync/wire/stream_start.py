"""Compares the first examples of a stream, of which `StreamStart` has one hash each."""

from collections import Counter
from itertools import zip_longest
from typing import Final

DIGEST_BYTES: Final = 8
SAVED_EXAMPLES: Final = 256
"""How many of a stream's first examples a checkpoint keeps the hashes of. A resumed job reads them again, so
they are few, but enough to show a mixture of sources that has changed by a few percent."""
COMPARED_EXAMPLES: Final = 16_384
"""How many of a shared stream's first examples the workers compare. Two orders of ten million examples still
have `MIN_MOVED_EXAMPLES` in common among so many."""
MAX_DIFFERENT_SHARE: Final = 0.1
"""The fraction of its first examples in which a stream may differ and still count as the same. Another CPU
may round a few of them the other way, and a corrected example moves no other."""
MIN_MOVED_EXAMPLES: Final = 20
MOVED_PER_REPEAT: Final = 10
"""Two workers have a stream in different orders if `MIN_MOVED_EXAMPLES` examples are at other places, and
this many more for each example that a worker has read twice. A stream that samples at random has as many
repeats as such examples, and meets this condition once in a million jobs."""


def is_other_start(saved: bytes, current: bytes) -> bool:
    """Whether a stream that began with the `saved` examples now begins with others, or has fewer."""
    examples = _split(saved)
    pairs = zip_longest(examples, _split(current[: len(saved)]))
    return sum(before != now for before, now in pairs) > MAX_DIFFERENT_SHARE * len(examples)


def is_other_order(first: bytes, second: bytes) -> bool:
    """Whether two workers surely read one set of examples in different orders, without sampling from it."""
    first_examples = _split(first)
    second_examples = _split(second)
    repeats = sum(len(examples) - len(set(examples)) for examples in (first_examples, second_examples))
    counts = Counter(first_examples + second_examples)
    places = {example: place for place, example in enumerate(first_examples)}
    moved = sum(
        counts[example] == 2 and places.get(example, place) != place
        for place, example in enumerate(second_examples)
    )
    return moved >= MIN_MOVED_EXAMPLES + MOVED_PER_REPEAT * repeats


def _split(digests: bytes) -> list[bytes]:
    return [digests[start : start + DIGEST_BYTES] for start in range(0, len(digests), DIGEST_BYTES)]
