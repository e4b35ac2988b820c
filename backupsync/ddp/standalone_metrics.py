"""The `/metrics` of the aggregator that rank 0 starts under the user's own launcher."""

import math
import socket
from collections import Counter
from collections.abc import Callable
from typing import Final

from prometheus_client import start_http_server

from backupsync.analysis.metrics.common import CommonMetrics
from backupsync.analysis.metrics.window_builder import WindowBuilder
from backupsync.analysis.run_warnings import RunCounters
from backupsync.ddp.server import STATE_AFTER, RankServer
from backupsync.spec.stragglers import WindowSpec
from backupsync.trace import Gradient, Iteration, Line, Membership, Waiting

PORT_VARIABLE: Final = "BACKUPSYNC_METRICS_PORT"
_MAX_PORT: Final = 65535
_UPDATE_SECONDS: Final = 1.0
"""The shortest interval between two updates of the metrics."""


def parse_port(text: str, warn: Callable[[str], None]) -> int | None:
    """Parse `BACKUPSYNC_METRICS_PORT`; None if it is empty or, with a warning, if it is invalid."""
    if text.isdecimal() and 0 < int(text) <= _MAX_PORT:
        return int(text)
    if text:
        warn(
            f"no metrics are served, because {PORT_VARIABLE} is {text!r}; set it to a port from 1 to "
            f"{_MAX_PORT}"
        )
    return None


class MetricsEndpoint:
    """Serves a DDP script's Prometheus metrics from a daemon thread, until its ranks end."""

    def __init__(
        self, port: int, workers: int, backups: int, totals: RunCounters, warn: Callable[[str], None]
    ) -> None:
        self.metrics = CommonMetrics()
        self.metrics.required.set(workers - backups)
        self.metrics.backups.set(backups)
        self.metrics.waiting.publish(totals.waiting.copy())
        self._port = port
        self._workers = workers
        self._backups = backups
        self._totals = totals
        self._warn = warn
        window = WindowSpec()
        self._windows = WindowBuilder(window.iterations, window.seconds, is_async=False)
        self._states: dict[int, str] = {}
        self._updated_at = -math.inf
        self._is_listening = False
        self._has_warned = False

    def take(self, line: Line) -> None:
        """Update the metrics with a trace line, which the caller must first add to `totals`."""
        if isinstance(line, Gradient):
            self.metrics.count_gradient(line)
        elif isinstance(line, Iteration):
            self.metrics.count_iteration(line)
        elif isinstance(line, Waiting):
            self.metrics.waiting.publish(self._totals.waiting.copy())
        elif isinstance(line, Membership):
            self._states[line.rank] = STATE_AFTER[line.event]
        if window := self._windows.on(line):
            self.metrics.windows.publish(window)

    def update(self, server: RankServer, now: float) -> None:
        """Refresh the metrics, and start to listen. A port in use is retried, as its owner may soon end."""
        if now - self._updated_at < _UPDATE_SECONDS:
            return
        self._updated_at = now
        self.metrics.set_phase("Training" if len(self._states) == self._workers else "Joining")
        self.metrics.set_workers(Counter(self._states.values()))
        self.metrics.hang.publish(server.hang, ())
        self.metrics.set_ddp(self._totals, self._backups, server.placement())
        if not self._is_listening:
            self._listen()

    def _listen(self) -> None:
        everywhere = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"  # noqa: S104
        try:
            start_http_server(self._port, everywhere, self.metrics.registry)
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                self._warn(
                    f"no metrics are served until the aggregator can listen on port {self._port}: {error}; "
                    f"set {PORT_VARIABLE} to a free port"
                )
        else:
            self._is_listening = True
