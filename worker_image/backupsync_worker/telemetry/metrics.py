"""The worker's Prometheus metrics and the HTTP server for `/metrics`.

No label identifies the worker: identity comes from service discovery, never from the pod itself.
"""

import json
import logging
import socket
import threading
from functools import cache, partial
from pathlib import Path
from typing import Literal, get_args
from wsgiref.simple_server import WSGIServer

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, start_http_server

from backupsync.errors import BackupSyncError
from backupsync.protocol.wire.messages import Timing
from backupsync.runtime.atomic_files import write_atomically

Phase = Literal["starting", "waiting", "data", "compute", "push", "evaluate"]
_BUCKETS = (
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 60.0, 150.0, 600.0,
)  # fmt: skip

_log = logging.getLogger(__name__)


class WorkerMetrics:
    """The worker's Prometheus registry."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self._compute = self._histogram(
            "compute_duration", "Time for the forward and backward passes of one gradient"
        )
        self._data = self._histogram("data_wait", "Time spent waiting for one mini-batch")
        self._push = self._histogram("push_duration", "Time to send one gradient")
        self._parameters = self._histogram(
            "parameter_wait",
            "Time that the worker waits from asking for work until it has the model's weights and a "
            "mini-batch",
        )
        self._gradients = Counter(
            "backupsync_worker_gradients",
            "Gradients that this worker sent, by what the aggregator did with them: accepted, dropped or "
            "refused",
            ["outcome"],
            registry=self.registry,
        )
        phase = Gauge(
            "backupsync_worker_phase",
            "What the worker is doing now: 1 for its current phase (such as data, compute or push), 0 for "
            "the others",
            ["phase"],
            registry=self.registry,
        )
        self.phase: Phase = "starting"
        for name in get_args(Phase):
            phase.labels(name).set_function(partial(self._is_in, name))
        self._iteration = Gauge(
            "backupsync_worker_iteration",
            "Training iteration that the worker's current model weights belong to",
            registry=self.registry,
        )
        self._logged = Gauge(
            "backupsync_worker_logged",
            "Latest value of each metric that the program logged",
            ["name"],
            registry=self.registry,
        )
        self._cpu = self._counter("cpu_seconds", "CPU time spent computing gradients")
        self._run_queue = self._counter(
            "run_queue_seconds", "Time that the worker's threads were ready to run but waited for a CPU"
        )
        self._throttled = self._counter(
            "throttled_seconds", "Time that the worker was throttled by its CPU limit (CFS quota)"
        )
        self.sent_bytes = self._counter("sent_bytes", "Bytes sent to the aggregator and the shards")
        self.received_bytes = self._counter(
            "received_bytes", "Bytes received from the aggregator and the shards"
        )
        self._gradients_with = cache(self._gradients.labels)
        self.joins = self._counter(
            "joins", "Number of times that the worker has connected to the aggregator, including the first"
        )

    def _histogram(self, name: str, text: str) -> Histogram:
        return Histogram(f"backupsync_worker_{name}_seconds", text, registry=self.registry, buckets=_BUCKETS)

    def _counter(self, name: str, text: str) -> Counter:
        return Counter(f"backupsync_worker_{name}", text, registry=self.registry)

    def _is_in(self, phase: Phase) -> bool:
        return phase == self.phase

    def computed(self, timing: Timing) -> None:
        """Record the timing of a completed gradient."""
        self._compute.observe(timing.compute)
        self._data.observe(timing.data)
        self._push.observe(timing.push)
        self._cpu.inc(timing.cpu)
        self._run_queue.inc(timing.run_queue)
        self._throttled.inc(timing.throttled)

    def assigned(self, iteration: int, waited: float) -> None:
        """Record the seconds spent waiting for the parameters of `iteration`."""
        self._iteration.set(iteration)
        self._parameters.observe(waited)

    def count_outcome(self, outcome: str) -> None:
        """Count a gradient by its `outcome`: accepted, dropped (too late) or refused (invalid)."""
        self._gradients_with(outcome).inc()

    def logged(self, name: str, value: float) -> None:
        """Export the latest value of a metric that the user's program logged, as a Prometheus gauge."""
        self._logged.labels(name).set(value)


class MetricsServer:
    """Serves one registry over HTTP from a daemon thread."""

    def __init__(self, metrics: WorkerMetrics, port: int, file: str | None) -> None:
        # A port file means a local run, so listen on loopback only. In a pod, Prometheus scrapes the pod's
        # IPv4 or IPv6 address.
        everywhere = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"  # noqa: S104
        host = "127.0.0.1" if file else everywhere
        try:
            server, thread = start_http_server(port, host, metrics.registry)
        except OSError as error:
            raise BackupSyncError(
                f"metrics port {port}: cannot listen on {host}: {error}; choose another port, or 0 for any "
                "free one"
            ) from error
        self._server: WSGIServer = server
        self._thread: threading.Thread = thread
        self.port = int(server.server_port)
        if file:
            _announce(Path(file), self.port)
        _log.debug("serving Prometheus metrics on port %d", self.port)

    def close(self) -> None:
        """Stop the HTTP server for `/metrics`, and wait for its thread."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


def _announce(path: Path, port: int) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, json.dumps({"port": port}).encode())
    except OSError as error:
        raise BackupSyncError(f"metrics file {path}: cannot be written: {error}") from error
