"""What worker 0 and the other workers do about their files once their scripts have succeeded.

The copy begins only when all scripts have ended. Before that, it is not known which files worker 0 has, and
needless copies could take the space in which it saves. The workers find each other through torch's store.

Worker 0 judges the whole copy, and exits at once if it has failed, which fails the job. A worker whose files
are not on the volume stays for `get-files`.
"""

import errno
import itertools
import logging
import socket
import threading
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.runtime.working_directory import FILES_WAIT_SECONDS
from backupsync_worker.ddp.gathering.transfer import Peer
from backupsync_worker.ddp.gathering.working_files import Offer, WorkingFiles
from backupsync_worker.ddp.stopping.stop_agreement import FAILED_KEY

SILENCE_SECONDS: Final = 60.0
"""How long worker 0 waits for a sign of life or for data, before it gives up a worker's files. There is no
limit on the whole wait, because a script may save for hours."""
_HANDSHAKE_SECONDS: Final = 10.0
"""How long a stranger who connects and sends nothing can hold up worker 0."""
_POLL_SECONDS: Final = 0.1
_POLLS_PER_HEARTBEAT: Final = 10
_PORT_KEY: Final = "backupsync/files/port"
_ENDED_KEY: Final = "backupsync/files/ended"
_NO_FILES: Final = -(1 << 62)
"""Added to its count of heartbeats by a worker that exits without files, which makes that count negative."""

_log = logging.getLogger(__name__)


class Role:
    """A worker's part in the copy. Create it before the script starts."""

    def __init__(self, launch: WorkerLaunch) -> None:
        self.problem = f"worker {launch.rank} was stopped before the copy was complete"
        """Why files are lost if this worker exits now; empty once none are."""
        self._launch = launch
        self._key = launch.key()
        self._files = WorkingFiles(Path(str(launch.working_directory)))

    def begin(self, store: Any) -> None:
        """Do what is needed while the script runs. `store` is torch's, which worker 0 hosts."""

    def finish(self, store: Any) -> None:
        """Take part in the copy, after this worker's script has succeeded."""
        raise NotImplementedError


class Receiver(Role):
    """Worker 0, which has the volume."""

    def finish(self, store: Any) -> None:
        """Wait for the other workers, and fetch their files, beginning with the lowest rank."""
        _log.info("the script has finished; waiting for the files of the other workers")
        try:
            peers, silent = self._await_workers(store)
        except (OSError, RuntimeError) as error:
            self.problem = f"worker 0 cannot accept connections: {_describe(error)}"
            return
        problems = dict.fromkeys(silent, f"it is lost, or has not answered for {SILENCE_SECONDS:g} s")
        for worker, peer in sorted(peers.items()):
            try:
                with closing(peer):
                    peer.fetch(self._files, worker, SILENCE_SECONDS)
            except (OSError, ValueError) as error:
                problems[worker] = _describe(error)
        self.problem = "\n".join(f"worker {worker}: {problems[worker]}" for worker in sorted(problems))
        if self.problem:
            _log.error("cannot copy the files of %s", self.problem)
        store.set(_ENDED_KEY, "1")

    def _await_workers(self, store: Any) -> tuple[dict[int, Peer], list[int]]:
        """Return the connections of the workers that have files, and the workers that have fallen silent."""
        peers: dict[int, Peer] = {}
        silent = []
        workers = range(1, self._launch.parsed_job.spec.aggregation.total)
        awaited = dict.fromkeys(workers, (0, time.monotonic()))  # the count of heartbeats, and its time
        with _listen(len(workers)) as listener:
            store.set(_PORT_KEY, str(listener.getsockname()[1]))
            while awaited:
                peers |= self._accept(listener)
                for worker, (earlier_beats, heard_at) in list(awaited.items()):
                    beats = store.add(_beats_key(worker), 0)
                    if worker in peers or beats < 0:
                        del awaited[worker]
                    elif beats != earlier_beats:
                        awaited[worker] = (beats, time.monotonic())
                    elif time.monotonic() - heard_at > SILENCE_SECONDS:
                        del awaited[worker]
                        silent.append(worker)
        return peers, [worker for worker in silent if worker not in peers]  # one may have come back

    def _accept(self, listener: socket.socket) -> dict[int, Peer]:
        try:
            connection, address = listener.accept()
        except (TimeoutError, ConnectionError):
            return {}
        connection.settimeout(_HANDSHAKE_SECONDS)
        peer = Peer(connection)
        try:
            return {peer.authenticate(self._key, 0): peer}
        except OSError as error:
            _log.warning("refused a connection from %s: %s", address[0], error)
            peer.close()
            return {}


class Sender(Role):
    """Any other worker, whose working directory is deleted with its pod."""

    def __init__(self, launch: WorkerLaunch) -> None:
        super().__init__(launch)
        self._beats_key = _beats_key(launch.rank)
        self._stops_beating = threading.Event()

    def begin(self, store: Any) -> None:
        """Send heartbeats, by which worker 0 tells a script that takes long from a lost pod."""
        threading.Thread(target=self._beat, args=[store], name="files-heartbeat", daemon=True).start()

    def finish(self, store: Any) -> None:
        """Let worker 0 fetch the files, if there are any. If that fails, stay for `get-files`."""
        try:
            offer = self._files.offer()
            if not (offer.entries or offer.problems):
                self._stops_beating.set()
                with suppress(RuntimeError):  # worker 0 is gone, which the planner handles
                    store.add(self._beats_key, _NO_FILES)
                self.problem = ""
                return
            _log.info("the script has finished; waiting for worker 0 to fetch its files")
            if _await_key(store, _PORT_KEY):
                self._send(store, offer)
                self.problem = ""
        except (OSError, RuntimeError) as error:
            self._stay(store, error)

    def _beat(self, store: Any) -> None:
        with suppress(RuntimeError):  # worker 0 is gone
            for poll in itertools.count():
                # torch would log a stack trace for a call after worker 0 has failed and closed the store.
                if self._stops_beating.wait(_POLL_SECONDS) or store.check([FAILED_KEY]):
                    return
                if poll % _POLLS_PER_HEARTBEAT == 0:
                    store.add(self._beats_key, 1)

    def _stay(self, store: Any, error: Exception) -> None:
        self.problem = f"worker 0 has not stored the files of worker {self._launch.rank}"
        self._stops_beating.set()
        _log.error("%s: %s", self.problem, _describe(error))
        with suppress(RuntimeError):  # the job fails only when worker 0 has tried all workers, or is gone
            _await_key(store, _ENDED_KEY)
        _log.info("waiting %g s for `backupsync get-files %s`", FILES_WAIT_SECONDS, self._launch.job)
        time.sleep(FILES_WAIT_SECONDS)

    def _send(self, store: Any, offer: Offer) -> None:
        host = str(self._launch.rendezvous).rpartition(":")[0]
        with closing(Peer(_connect(host, int(store.get(_PORT_KEY))))) as peer:
            peer.authenticate(self._key, self._launch.rank)
            self._stops_beating.set()
            peer.serve(self._files, offer)


def role_of(launch: WorkerLaunch) -> Role | None:
    """Return a worker's part in the copy; None if the workers share a directory, or have no volume."""
    if not launch.gathers_files:
        return None
    return Sender(launch) if launch.rank else Receiver(launch)


def _beats_key(worker: int) -> str:
    return f"backupsync/files/heartbeats/{worker}"


def _await_key(store: Any, key: str) -> bool:
    """Return True once the store has `key`, or False once another worker's script has not succeeded."""
    while not store.check([key]):  # `wait` would block the heartbeats
        if store.check([FAILED_KEY]):
            return False
        time.sleep(_POLL_SECONDS)
    return True


def _listen(backlog: int) -> socket.socket:
    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    listener = socket.create_server(("", 0), family=family, backlog=backlog, dualstack_ipv6=has_ipv6)
    listener.settimeout(_POLL_SECONDS)
    return listener


def _connect(host: str, port: int) -> socket.socket:
    """Connect to worker 0, and outlast a short outage of DNS or the network."""
    deadline = time.monotonic() + SILENCE_SECONDS
    while True:
        try:
            connection = socket.create_connection((host, port), _HANDSHAKE_SECONDS)
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(_POLL_SECONDS)
        else:
            connection.settimeout(None)  # the workers of lower ranks come first
            return connection


def _describe(error: Exception) -> str:
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        return "the volume is full; raise spec.checkpoint.storage, or write temporary files to /tmp"
    return str(error).partition("\n")[0]
