"""The aggregator that rank 0 starts under the user's own launcher.

It reads its `Settings` from standard input, prints its port, and serves until rank 0 ends.
"""

import math
import os
import signal
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Final

import msgspec
import zmq

from backupsync.analysis.waiting.causes import SLOW_MACHINE
from backupsync.analysis.waiting.totals import Finding, name_ranks
from backupsync.ddp.server import RankServer
from backupsync.ddp.standalone_metrics import PORT_VARIABLE, MetricsEndpoint, parse_port
from backupsync.ddp.totals import SkipTotals
from backupsync.protocol.launch_config import OBSERVE_VARIABLE
from backupsync.protocol.wire.frames import Buffer, Rejected
from backupsync.spec import SkipPolicy
from backupsync.trace import Line, Noticed, Waiting
from backupsync.trace.files import encode

JOB: Final = "standalone"
LAST_REPORTS_SECONDS: Final = 2.0
"""How long the other ranks have to report their last pass, once rank 0 has ended."""
_MAX_MESSAGE_BYTES: Final = 64 * 1024
"""Ranks send no tensors. This bounds what an unauthenticated peer can make this process allocate."""
_BACKLOG: Final = 1024
"""The connections that may wait to be accepted. All ranks connect at the same moment."""
_POLL_SECONDS: Final = 0.2
"""The longest wait for a message, so that the end of rank 0 is noticed while all ranks are silent."""
_FIRST_REPORT_ITERATIONS: Final = 60
"""When the analysis of slow ranks is first printed. Earlier, a single pause would dominate it."""
_ABSENCE_SECONDS: Final = 30.0
"""How long a rank may be absent before a warning: twice as long as it waits for its connection."""


class Settings(msgspec.Struct, frozen=True):
    """What rank 0 of a DDP script passes to the aggregator that it starts, under a launcher like torchrun."""

    listen: str
    key: bytes
    workers: int
    """The number of all workers, N + b."""
    backups: int
    processes: int
    trace: str | None
    skip_policy: SkipPolicy = SkipPolicy.THROUGHPUT
    only_observes: bool = False
    """Whether nothing is ever skipped, because the job is only monitored or has no DDP model."""


class _Aggregator:
    def __init__(
        self,
        settings: Settings,
        router: "zmq.Socket[bytes]",
        trace: IO[bytes] | None,
        metrics_port: int | None = None,
    ) -> None:
        self.totals = SkipTotals()
        self._shown: set[tuple[str, tuple[int, ...] | bool]] = set()
        self._skip_policy = settings.skip_policy
        self._router = router
        self._trace = trace
        self._started = time.monotonic()
        self._deadline = math.inf
        """When to stop waiting for the other ranks; infinite until rank 0 has ended."""
        self._parent = os.getppid()
        self._absent_since: float | None = None
        self._endpoint: MetricsEndpoint | None = None
        if metrics_port is not None:
            self._endpoint = MetricsEndpoint(
                metrics_port, settings.workers, settings.backups, self.totals, _warn
            )
        self._server = RankServer(
            JOB,
            settings.key,
            1,
            processes=settings.processes,
            send=self._send,
            record=self._record,
            skip_policy=settings.skip_policy,
            only_observes=settings.only_observes,
            log=lambda text: _print([text]),
        )
        self._server.set_members(dict.fromkeys(range(settings.workers), 1), settings.backups, 0.0)

    def stop(self, *_: object) -> None:
        self._deadline = min(self._deadline, self._now() + LAST_REPORTS_SECONDS)

    def serve(self) -> None:
        server = self._server
        while self._deadline == math.inf or (server.connected and self._now() < self._deadline):
            wait = _POLL_SECONDS if server.due is None else min(_POLL_SECONDS, server.due - self._now())
            self._router.poll(max(0, math.ceil(wait * 1000)))
            with suppress(zmq.Again, Rejected):
                burst = 2 * server.connected + 1  # each rank's `Ready` and `Done`, and a new connection
                for _ in range(burst):
                    route, *frames = self._router.recv_multipart(zmq.DONTWAIT)
                    server.receive(route, frames, self._now())
            server.tick(self._now())
            self._check_absence(_ABSENCE_SECONDS)
            if self._endpoint is not None:
                self._endpoint.update(server, self._now())
            if os.getppid() != self._parent:
                self.stop()
        self._check_absence(0.0)
        if not server.ignores_training:
            server.flush(self._now())

    def _check_absence(self, patience_seconds: float) -> None:
        server = self._server
        absent = server.absent_ranks()
        if not absent:
            server.ignores_training = False
            return
        if self._absent_since is None:
            self._absent_since = self._now()
        if not server.ignores_training and self._now() - self._absent_since >= patience_seconds:
            server.ignores_training = True
            _warn(
                f"the job is not observed, because the aggregator has not heard from {name_ranks(absent)}; "
                f"set {OBSERVE_VARIABLE}=1 or turn on DDP mode in every rank, and let them connect to rank 0"
            )

    def _now(self) -> float:
        return time.monotonic() - self._started

    def _send(self, route: bytes, frames: Sequence[Buffer]) -> bool:
        try:
            self._router.send_multipart([route, *frames], zmq.DONTWAIT)
        except zmq.ZMQError:
            return False
        return True

    def _record(self, line: Line) -> None:
        if isinstance(line, Noticed):
            _print([f"warning: {line.fact}; {line.remedy}"])
        else:
            self.totals.take(line)
        if self._endpoint is not None:
            self._endpoint.take(line)
        if isinstance(line, Waiting) and self._deadline == math.inf:
            self._show_new_findings()
        if self._trace is not None:
            try:
                self._trace.write(encode(line))
            except OSError as error:
                sys.stderr.write(f"backupsync: warning: the trace ends here: {error}\n")
                self._trace = None

    def _show_new_findings(self) -> None:
        """Print the analysis of waiting if it has a new cause. The final summary may be days away."""
        if self.totals.updates < _FIRST_REPORT_ITERATIONS:
            return
        breakdown = self.totals.breakdown()
        if not breakdown:
            return
        identities = set(map(_identity, breakdown.findings))
        if identities - self._shown:
            self._shown |= identities
            _print([f"after {self.totals.updates:,} iterations:", *breakdown.lines()])

    def summary(self, backups: int) -> list[str]:
        if self._server.ignores_training:
            return []
        warnings = [f"warning: {warning.message}" for warning in self.totals.warnings(self._skip_policy)]
        return [*self.totals.summary(backups, uses_ddp=self._server.uses_ddp), *warnings]


def _identity(finding: Finding) -> tuple[str, tuple[int, ...] | bool]:
    """Return the key by which a finding is printed once. Loaders may affect one rank after another."""
    if finding.cause in (*SLOW_MACHINE, "unknown"):
        return finding.cause, finding.ranks
    return finding.cause, bool(finding.ranks)


def _print(lines: Sequence[str]) -> None:
    sys.stderr.write("".join(f"backupsync: {line}\n" for line in lines))


def _warn(text: str) -> None:
    _print([f"warning: {text}"])


def main() -> None:
    """Run the aggregator for a DDP script under its own launcher until rank 0 ends, and print a summary."""
    settings = msgspec.json.decode(sys.stdin.buffer.readline(), type=Settings)
    with ExitStack() as stack:
        context = stack.enter_context(zmq.Context())
        router = stack.enter_context(context.socket(zmq.ROUTER))
        router.router_mandatory = True
        router.linger = 0
        router.maxmsgsize = _MAX_MESSAGE_BYTES
        router.backlog = _BACKLOG
        router.ipv6 = "*" in settings.listen and socket.has_dualstack_ipv6()
        trace = None
        try:
            router.bind(settings.listen)
            if settings.trace:
                Path(settings.trace).parent.mkdir(parents=True, exist_ok=True)
                trace = stack.enter_context(Path(settings.trace).open("ab", buffering=0))
        except zmq.ZMQError as error:
            sys.exit(f"backupsync: the aggregator cannot listen: {error}; choose another port")
        except OSError as error:
            sys.stderr.write(f"backupsync: warning: no trace is written: {error}; choose another file\n")
        metrics_port = parse_port(os.environ.get(PORT_VARIABLE, ""), _warn)
        aggregator = _Aggregator(settings, router, trace, metrics_port)
        signal.signal(signal.SIGTERM, aggregator.stop)
        for number in (signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2):  # these are meant for the script
            signal.signal(number, signal.SIG_IGN)
        port = router.getsockopt_string(zmq.LAST_ENDPOINT).rpartition(":")[2]
        os.write(1, f"{port}\n".encode())
        aggregator.serve()
    _print(aggregator.summary(settings.backups))


if __name__ == "__main__":
    main()
