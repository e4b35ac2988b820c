"""Chooses the mini-batches of a stream whose hashes workers compare, without any need to coordinate."""

import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from backupsync_worker.data.fingerprints import evenly_spaced, fingerprint

MIN_INTERVAL_SECONDS: Final = 2.0
MAX_INTERVAL_SECONDS: Final = 20.0
"""With intervals up to this, workers of similar speed hash a common mini-batch at least once a minute."""
TIME_PER_HASH: Final = 400
"""The interval as a multiple of one hash's time, within those limits. Hashing then costs at most 0.5 %."""
_HASHED_EXAMPLES: Final = 8
"""A few examples of a mini-batch suffice, because a different order changes nearly all of them."""
_KEPT_SAMPLES: Final = 16
"""How many hashes are repeated with every mini-batch, since a prefetched one may never reach the worker."""


class StreamSample(NamedTuple):
    """The hash of one of a stream's mini-batches, by which workers check that they read the same data."""

    serial: int  # among the hashes of its reader, from 1
    number: int
    digest: bytes


class StreamSampler:
    """Hashes some of a stream's mini-batches, so that workers can check that they read the same data.

    It hashes mini-batches 0, 1, 2, 4 and so on, the first of each epoch, and one or two every few seconds.
    The numbers of the latter are multiples of a power of two, which depends on the worker's speed. Two
    workers thus both hash every multiple of the larger power.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self.samples: deque[StreamSample] = deque(maxlen=_KEPT_SAMPLES)
        self._stride: int | None = None
        self._interval_seconds = MIN_INTERVAL_SECONDS
        self._interval_began: float | None = None
        self._read_in_interval = 0

    def add(self, number: int, examples: list[Any], *, begins_epoch: bool) -> None:
        """Count a mini-batch that was just read, and add its hash to `samples` if one is due."""
        now = self._clock()
        self._adapt_stride(now)
        is_due = self._stride is not None and number % self._stride == 0
        if not (is_due or begins_epoch or number.bit_count() <= 1):
            return
        digest = fingerprint([len(examples), *evenly_spaced(examples, _HASHED_EXAMPLES)])
        serial = self.samples[-1].serial + 1 if self.samples else 1
        self.samples.append(StreamSample(serial, number, digest))
        affordable_seconds = TIME_PER_HASH * (self._clock() - now)
        self._interval_seconds = min(max(MIN_INTERVAL_SECONDS, affordable_seconds), MAX_INTERVAL_SECONDS)

    def _adapt_stride(self, now: float) -> None:
        if self._interval_began is None:
            self._interval_began = now
        self._read_in_interval += 1
        if now - self._interval_began >= self._interval_seconds:
            self._stride = 1 << (self._read_in_interval.bit_length() - 1)
            self._interval_began = now
            self._read_in_interval = 0
