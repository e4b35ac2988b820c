"""Runs the real code of aggregator, shards and workers in turns, over in-memory connections.

Each process is a thread, of which only one runs at a time. A message stays in its pipe until the scheduler
delivers it, in order within the pipe, and time passes only when the scheduler advances it. So a seed
determines the whole run.
"""

import random
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest
import zmq

from backupsync.checkpoints import background_write
from backupsync.protocol import connector
from backupsync.protocol.wire.frames import decode, encode
from backupsync.protocol.zmq_client import ConnectionLost
from backupsync_aggregator import event_loop
from backupsync_aggregator.network.transport import PeerUnreachable
from backupsync_aggregator.service import service
from backupsync_aggregator.shard import main as shard_main
from backupsync_aggregator.store import copied_parts
from backupsync_worker.connection import join, shard_connections

_PATIENCE = (0.1, 0.1, 0.2, 0.5, 1, 2, 5, 10, *[30] * 50)
"""The seconds that pass each time that nothing else can happen, before a wait fails."""
_MOST_ACTIONS = 50_000
_ACTIONS_PER_SECOND = 500
"""Time also passes while others are busy, so that a process that sleeps wakes up."""


class Killed(BaseException):
    """Ends a process."""


class Process:
    """A thread that runs only during its turns."""

    def __init__(self, name: str, target: Callable[[], object]) -> None:
        self.name, self.alive, self.result = name, True, None
        self.can_run: Callable[[], bool] = lambda: True
        self._killed, self._error = False, None
        self._resume, self._paused = threading.Semaphore(0), threading.Semaphore(0)
        self.thread = threading.Thread(target=self._run, args=(target,), name=name, daemon=True)
        self.thread.start()

    def take_turn(self) -> None:
        """Run until the process waits, and raise its exception if it crashes."""
        self._resume.release()
        self._paused.acquire()
        error, self._error = self._error, None
        if error is not None and not self._killed:
            raise error

    def pause(self, can_run: Callable[[], bool]) -> None:
        """End the turn; called by the process itself."""
        if not self._killed:
            self.can_run = can_run
            self._paused.release()
            self._resume.acquire()
        if self._killed:
            raise Killed

    def kill(self) -> None:
        if self.alive:
            self._killed = True
            self.take_turn()

    def _run(self, target: Callable[[], object]) -> None:
        self._resume.acquire()
        try:
            self.result = None if self._killed else target()
        except BaseException as error:
            self._error = error
        self.alive = False
        self._paused.release()


class Pipe:
    """One direction of a connection. None marks its end."""

    def __init__(self, source: str, target: str, arrive: Callable) -> None:
        self.ends, self.messages, self._arrive = (source, target), deque(), arrive

    def deliver(self) -> None:
        """Copy the frames only now, as ZeroMQ may: the sender must not have changed them."""
        frames = self.messages.popleft()
        self._arrive(frames and [zmq.Frame(bytearray(frame), copy=True) for frame in frames])


class Server:
    """Takes the place of the listening `transport.Link`."""

    def __init__(self, network: "Network", endpoint: str, *_: object) -> None:
        self.endpoint, self.owner, self.socket = endpoint, network.current.name, self
        self.inbox, self.clients = deque(), {}
        self.received_bytes = self.sent_bytes = 0
        self.limiter = SimpleNamespace(enforce_limit=lambda: None, count_message=lambda *_, **__: None)
        self._network = network
        network.servers[endpoint] = self

    def poll(self, _milliseconds: int) -> None:
        self._network.wait([self])

    def receive(self):
        return self.inbox.popleft() if self.inbox else None

    def send(self, route: bytes, frames) -> None:
        if route not in self.clients:
            raise PeerUnreachable("its connection was closed")
        self.clients[route].down.messages.append(frames)

    def close(self, _linger: int = 0) -> None:
        self._network.servers.pop(self.endpoint, None)
        while self.clients:
            self.clients.popitem()[1].down.messages.append(None)


class Client:
    """Takes the place of the connecting `zmq_client.Link`."""

    def __init__(
        self, network: "Network", _context, address, _wire, max_payload: int, decoder, _io_thread=None
    ) -> None:
        self.inbox, self.sockets = deque(), (self,)
        self.received_bytes = self.sent_bytes = 0
        self._network, self._others, self._lost = network, (), False
        self._decode = partial(decode, max_payload=max_payload, decoder=decoder)
        self._route, self._server = str(next(network.routes)).encode(), network.servers.get(address.endpoint)
        ends = network.current.name, self._server.owner if self._server else ""
        self.up, self.down = Pipe(*ends, self._reach_server), Pipe(*ends[::-1], self.inbox.append)
        network.clients.append(self)
        if self._server is None or ends in network.blocked:
            self.cut()
        else:
            self._server.clients[self._route] = self

    def cut(self) -> None:
        """Lose what is on its way. The client notices that only when the end is delivered."""
        if self._server is not None:
            self._server.clients.pop(self._route, None)
        self._server = None
        self.up.messages.clear()
        self.down.messages = deque([None])

    def send(self, message, payload=None) -> None:
        if not self.try_send(message, payload):
            raise ConnectionLost("no connection")
        self._network.on_sent(self, message)

    def try_send(self, message, payload=None) -> bool:
        if self._server is not None and not self._lost:
            self.up.messages.append(encode(message, payload))
        return not self._lost

    def receive(self):
        if not self._lost and not self.inbox:
            return None
        if self._lost or (frames := self.inbox.popleft()) is None:
            self._lost = True
            raise ConnectionLost("no connection")
        return self._decode([frame.buffer for frame in frames])

    def also_wait_for(self, others) -> None:
        self._others = tuple(others)

    def wait(self, _seconds: float) -> None:
        if self._lost:
            raise ConnectionLost("no connection")
        self._network.wait([self, *self._others])

    def close(self, _linger: float = 0.0) -> None:
        """What was sent may still arrive."""
        self._lost = True
        if self._server is not None:
            self._server.clients.pop(self._route, None)

    @property
    def finished(self) -> bool:
        return self._lost and not self.up.messages

    def _reach_server(self, frames) -> None:
        self._server.inbox.append((self._route, frames))
        self._network.on_delivered(self, frames)


class Poller:
    """Takes the place of `zmq.Poller`."""

    def __init__(self, network: "Network") -> None:
        self._network, self._sockets = network, {}

    def register(self, socket, flags: int) -> None:
        if not isinstance(socket, int):
            self._sockets[socket] = flags

    def unregister(self, socket) -> None:
        del self._sockets[socket]

    def poll(self, milliseconds: int):
        watched = [socket for socket, flags in self._sockets.items() if flags]
        if milliseconds:
            self._network.wait(watched)
        return [(socket, zmq.POLLIN) for socket in watched if socket.inbox]


class Event:
    """Takes the place of `threading.Event` between a process and the thread that writes its checkpoint."""

    def __init__(self, network: "Network") -> None:
        self._network, self._is_set = network, False

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        self._network.wakes += 1

    def wait(self) -> None:
        if not self._is_set:
            self._network.wakes += 1
            self._network.current.pause(self.is_set)


class Network:
    """The processes, their connections and their clock."""

    def __init__(self) -> None:
        self.now, self.random, self.routes = 1000.0, random.Random(0), count()
        self.processes: dict[str, Process] = {}
        self.servers: dict[str, Server] = {}
        self.clients: list[Client] = []
        self.delayed: set[tuple[str, str]] = set()
        """Nothing is delivered from the first of these processes to the second."""
        self.blocked: set[tuple[str, str]] = set()
        """The first of these processes cannot connect to the second."""
        self.frozen: set[str] = set()
        """These processes get no turn, and nothing reaches or leaves them."""
        self.wakes = 0
        """Counts the signals between the threads of a process, each of which ends a wait for messages."""
        self.on_sent = self.on_delivered = lambda *_: None
        self._patches = pytest.MonkeyPatch()
        self._replace_sockets_and_time()

    @property
    def current(self) -> Process:
        return self.processes[threading.current_thread().name]

    def start(self, name: str, target: Callable[[], object]) -> Process:
        self.processes[name] = Process(name, target)
        return self.processes[name]

    def kill(self, name: str) -> None:
        for client in self.clients:
            if name in client.up.ends:
                client.cut()
        for process in (writer_of(name), name):
            if process in self.processes:
                self.processes[process].kill()

    def cut(self, client: str, server: str) -> None:
        for one in self.clients:
            if one.up.ends == (client, server):
                one.cut()

    def pause(self) -> None:
        """Let others act; called by a process."""
        self.current.pause(lambda: True)

    def wait(self, sockets) -> None:
        """Wait for a message, or for any time to pass; called by a process."""
        since = (self.now, self.wakes)
        self.current.pause(lambda: (self.now, self.wakes) != since or any(socket.inbox for socket in sockets))

    def act(self) -> bool:
        """Deliver a random message or give a random process a turn; return whether any was possible."""
        self.clients = [client for client in self.clients if not client.finished]
        pipes = (pipe for client in self.clients for pipe in (client.up, client.down))
        pipes = (pipe for pipe in pipes if self.frozen.isdisjoint(pipe.ends))
        actions = [pipe.deliver for pipe in pipes if pipe.messages and pipe.ends not in self.delayed]
        running = (one for one in self.processes.values() if one.alive and one.name not in self.frozen)
        actions += [one.take_turn for one in running if one.can_run()]
        if actions:
            self.random.choice(actions)()
        return bool(actions)

    def run_until(self, holds: Callable[[], object]) -> None:
        pauses = iter(_PATIENCE)
        for action in range(1, _MOST_ACTIONS):
            if holds():
                return
            if action % _ACTIONS_PER_SECOND == 0:
                self.now += 1
            if not self.act():
                seconds = next(pauses, None)
                assert seconds is not None, "all processes wait for each other"
                self.now += seconds
        pytest.fail("the processes are busy, but the condition never holds")

    def run_for(self, seconds: float) -> None:
        end = self.now + seconds
        self.run_until(lambda: self.now >= end)

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
        self._patches.undo()

    def _sleep(self, seconds: float) -> None:
        end = self.now + seconds
        self.current.pause(lambda: self.now >= end)

    def _writing_thread(self, target, args, **_):
        start = partial(self.start, writer_of(self.current.name), partial(target, *args))
        return SimpleNamespace(start=start)

    def _replace_sockets_and_time(self) -> None:
        patch, server, client = self._patches.setattr, partial(Server, self), partial(Client, self)
        patch(service, "Link", server)
        patch(shard_main, "Link", server)
        patch(shard_main, "ClientLink", client)
        patch(connector, "Link", client)
        patch(join, "Link", client)
        for module in (event_loop, shard_connections):
            patch(module, "zmq", SimpleNamespace(Poller=partial(Poller, self), POLLIN=zmq.POLLIN))
        threads = SimpleNamespace(Event=partial(Event, self), Thread=self._writing_thread)
        for module in (background_write, copied_parts):
            patch(module, "threading", threads)
        clock = SimpleNamespace(**vars(time) | {"monotonic": lambda: self.now, "sleep": self._sleep})
        for name, module in list(sys.modules.items()):
            ours = name.startswith(("backupsync_aggregator.", "backupsync_worker.connection."))
            if (ours or module is connector) and vars(module).get("time") is time:
                patch(module, "time", clock)
        patch(join.Joiner, "_pause", lambda *_: self._sleep(1.0))  # its own pauses are random


def writer_of(process: str) -> str:
    """The name of the thread that writes a process's checkpoint. It takes turns like a process."""
    return f"writer of {process}"
