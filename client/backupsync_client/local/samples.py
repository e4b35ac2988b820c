"""What stragglers are judged by in a local job: the aggregator's own /metrics, read now and then.

A thread of its own reads and parses, so that neither ever holds up the engine.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from prometheus_client.parser import text_string_to_metric_families

from backupsync.spec import StragglerSpec
from backupsync.stragglers import Samples, Series, samples_of, unusable
from backupsync.stragglers.samples import HEARTBEAT, METRICS
from backupsync_client.local.client import AggregatorClient, UnreachableError, read_port

SHORTEST_SECONDS: Final = 0.25
"""Shortest time between two readings."""
LONGEST_SECONDS: Final = 15.0
"""Longest time between two readings, which is Prometheus' usual scrape interval in small clusters."""
READINGS: Final = 4
"""Readings in a window: one or two that fail cost nothing."""
_NAMES: Final = frozenset({HEARTBEAT, *METRICS})


class SampleReader:
    """Reads the samples of the aggregator of one epoch until closed."""

    def __init__(self, http_file: Path, epoch: int, rule: StragglerSpec, changed: Callable[[], None]) -> None:
        self._http_file, self._epoch, self._rule, self._changed = http_file, epoch, rule, changed
        self._series: tuple[Series, ...] = ()
        self._latest: Samples | None = None
        self._port: int | None = None
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"samples-{epoch}", daemon=True)
        self._thread.start()

    @property
    def latest(self) -> Samples:
        """The newest samples, or why there are none that can be used."""
        said = "the aggregator's metrics were not read yet"
        return self._latest or unusable("NotAskedYet", said, epoch=self._epoch)

    def close(self) -> None:
        """Stop reading; does not wait for an answer under way."""
        self._closed.set()

    def _run(self) -> None:
        pause = min(max(SHORTEST_SECONDS, self._rule.window.seconds / READINGS), LONGEST_SECONDS)
        while not self._closed.wait(pause):
            # An aggregator keeps its port; the file may be tidied away by somebody.
            self._port = read_port(self._http_file, self._epoch) or self._port
            if self._port is not None:
                self._read(AggregatorClient(self._port, token=""))

    def _read(self, client: AggregatorClient) -> None:
        now = time.time()
        with suppress(UnreachableError, ValueError):  # what was read last grows stale, and then says so
            self._series = tuple(series_in(client.metrics(), now))
        made = samples_of(self._series, epoch=self._epoch, now=now, stale_after=self._rule.stale_seconds)
        news = self._latest is None or made.window_id != self._latest.window_id
        self._latest = made
        if news:
            self._changed()


def series_in(text: str, at: float) -> Iterator[Series]:
    """Yield what the rule reads of an exposition in Prometheus' text format, as of `at` (Unix seconds).

    Raises ValueError where it is none.
    """
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            if sample.name in _NAMES:
                yield Series(name=sample.name, labels=sample.labels, value=float(sample.value), at=at)
