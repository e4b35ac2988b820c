"""A shard's entry point: it joins one aggregator after another, and starts empty with each."""

import logging
import os
import secrets
import socket
from contextlib import ExitStack, closing
from functools import partial
from typing import Final
from urllib.parse import urlsplit

import torch
import zmq
from msgspec import UNSET
from setproctitle import setproctitle

from backupsync.errors import BackupSyncError, Refused
from backupsync.protocol.connector import Connector
from backupsync.protocol.launch_config import NODE_VARIABLE, ShardLaunch
from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.auth import derive_key
from backupsync.protocol.wire.messages import PROTOCOL, RefusalCode
from backupsync.protocol.zmq_client import Address, ConnectionLost
from backupsync.protocol.zmq_client import Link as ClientLink
from backupsync.runtime import logs
from backupsync.runtime.cgroup import memory_limit_bytes
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.malloc_tuning import trim_memory
from backupsync.runtime.process import raise_open_file_limit
from backupsync.runtime.signals import StopSignal, Waker
from backupsync_aggregator.main import exit_with, run_with_exit_code
from backupsync_aggregator.network.shard_links import last_copy_seconds
from backupsync_aggregator.network.transport import Link
from backupsync_aggregator.program_code import prepare_imports
from backupsync_aggregator.shard.part import ShardContext
from backupsync_aggregator.shard.server import ShardServer
from backupsync_aggregator.shard.state import CheckpointWriter, ShardState
from backupsync_aggregator.shard.successor_probe import SuccessorProbe

_LINK_TIMEOUT_SECONDS: Final = 7 * 24 * 3600.0
"""It never expires, as a shard gains nothing by leaving a silent aggregator without a successor."""

_log = logging.getLogger(__name__)


class _Stopped(Exception):  # noqa: N818 -- a state, not a fault
    """The shard received SIGTERM while it was still trying to connect to an aggregator."""


def main(launch: ShardLaunch) -> int:
    """Run a parameter server shard until the job ends or the shard is replaced; return the exit code."""
    logs.configure(launch.log_format, "shard", job=launch.job, index=launch.index, attempt=launch.attempt)
    setproctitle(f"backupsync shard {launch.job} {launch.index}")
    raise_open_file_limit()
    torch.set_num_threads(1)  # a step uses launch.threads threads of its own
    with closing(Waker()) as wake, StopSignal(wake) as stop, zmq.Context[zmq.Socket[bytes]]() as context:
        return run_with_exit_code("shard", lambda: Shard(launch, stop, context).run())


class Shard:
    """A shard's process. If it loses its aggregator, it discards its state and reconnects."""

    def __init__(
        self, launch: ShardLaunch, stop: StopSignal, context: "zmq.Context[zmq.Socket[bytes]]"
    ) -> None:
        self._launch = launch
        self._stop = stop
        self._context = context
        self._spec = launch.parsed_job.spec
        self._key = launch.key()
        self._wire = self._spec.aggregation.wire
        encryption = self._spec.security.encryption
        self._secret = derive_key(self._key, "curve") if encryption == "Curve" else None
        self._connector = Connector(
            context,
            launch.endpoint,
            self._key,
            self._wire,
            shard.AGGREGATOR_TO_SHARD,
            encryption,
            link_wire=self._wire.model_copy(update={"timeout_seconds": _LINK_TIMEOUT_SECONDS}),
        )

    def run(self) -> int:
        """Run until dismissed, refused or terminated, and return the exit code. Raises CannotBind."""
        prepare_imports(self._launch)
        while not self._stop.count:
            try:
                return self._serve_next_aggregator()
            except ConnectionLost as error:
                _log.warning(
                    "the shard lost its connection to the aggregator, so it discards its weights and "
                    "reconnects: %s",
                    error,
                )
            except Refused as error:
                code = Exit.FENCED if error.code == RefusalCode.NOT_A_MEMBER else Exit.CONFIGURATION
                return exit_with(code, BackupSyncError(f"the aggregator refused this shard: {error.detail}"))
            except _Stopped:
                break
        return Exit.RESTART

    def _serve_next_aggregator(self) -> int:
        with ExitStack() as stack:
            listener = Link(self._launch.listen, self._wire, self._secret, self._launch.threads)
            stack.callback(listener.close, 0)  # also disconnects the previous aggregator's workers
            aggregator = self._connector.retry(
                lambda: self._join(listener), self._check_stop, unlisted_seconds=self._wire.timeout_seconds
            )
            stack.callback(aggregator.close)
            # The previous aggregator's state is free by now. Its holes may not fit the tensors of the next.
            trim_memory()
            epoch = self._connector.epoch
            server = ShardServer(
                ShardContext(
                    aggregator, listener, self._wire, self._key, epoch, self._empty_state, self._connect
                )
            )
            probe = SuccessorProbe(
                self._connector, partial(self._hello, listener), self._wire.timeout_seconds
            )
            stack.callback(probe.close)
            leave = server.run(lambda: self._stop.count > 0, probe.check, last_copy_seconds(self._spec))
            if leave is None:
                return Exit.RESTART
            _log.info(
                "the shard exits at the aggregator's request (%s)%s",
                leave.why,
                f": {leave.detail}" if leave.detail else "",
            )
            # Workers may still be receiving the final parameters.
            listener.close(round(self._wire.timeout_seconds * 1000) if leave.why == "succeeded" else 0)
            return Exit.FENCED if leave.why == "fenced" else Exit.SUCCESS

    def _empty_state(self) -> ShardState:
        launch = self._launch
        writer = CheckpointWriter(launch.checkpoint_directory)
        return ShardState(self._spec, launch.threads, writer, launch.elementwise_threads or 0)

    def _connect(self, endpoint: str) -> ClientLink[shard.PrimaryToMirror]:
        address = Address(endpoint, self._connector.server_key, f"the shard at {endpoint}")
        return ClientLink(self._context, address, self._wire, shard.TRANSFER_BYTES, shard.PRIMARY_TO_MIRROR)

    def _check_stop(self) -> None:
        if self._stop.count:
            raise _Stopped

    def _hello(self, listener: Link, aggregator_endpoint: str) -> shard.ShardHello:
        launch = self._launch
        return shard.ShardHello(
            launch.uid,
            launch.index,
            launch.attempt,
            PROTOCOL,
            _advertised(launch.listen, listener.endpoint, aggregator_endpoint),
            secrets.token_bytes(32),
            launch.checkpoint_directory is not None,
            os.environ.get(NODE_VARIABLE) or UNSET,
            memory_limit_bytes(),
        )

    def _join(self, listener: Link) -> ClientLink[shard.AggregatorToShard]:
        endpoint = self._connector.next_endpoint()
        hello = self._hello(listener, endpoint)
        link, _ = self._connector.connect(
            hello, shard.ShardProof, shard.ShardWelcome, shard.TRANSFER_BYTES, self._check_stop, endpoint
        )
        _log.info(
            "the shard has connected to the aggregator (attempt %d), and listens for workers on %s",
            self._connector.epoch,
            hello.endpoint,
        )
        return link


def _advertised(listen: str, bound: str, aggregator: str) -> str:
    """Return the address for workers: for a wildcard, that of the interface towards `aggregator`."""
    if not listen.startswith("tcp://*"):
        return bound
    target = urlsplit(aggregator)
    port = bound.rpartition(":")[2]
    if target.scheme != "tcp" or target.hostname is None:
        return f"tcp://127.0.0.1:{port}"
    ipv6 = ":" in target.hostname
    try:
        with socket.socket(socket.AF_INET6 if ipv6 else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((target.hostname, target.port))  # only selects a route; nothing is sent
            host = probe.getsockname()[0]
    except OSError as error:
        raise ConnectionLost(f"there is no route to {aggregator}: {error}") from error
    return f"tcp://[{host}]:{port}" if ipv6 else f"tcp://{host}:{port}"
