"""Runs the fake API server in a thread for blocking clients, with access to objects by path."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from kubernetes_fakes.api_resources import RESOURCES, Key, Object, target_of
from kubernetes_fakes.fake_api import FakeApi, Request

T = TypeVar("T")

DEADLINE = 30.0
"""Seconds after which a wait fails."""


class FakeKubernetes:
    """The server; every method is safe to call from tests while it serves."""

    def __init__(self) -> None:
        self._serving = threading.Event()
        self._asked = threading.Condition()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True)
        self._thread.start()
        assert self._serving.wait(DEADLINE), "the fake API server did not start"

    async def _serve(self) -> None:
        self._loop, self._over = asyncio.get_running_loop(), asyncio.Event()
        async with FakeApi(uid=lambda name: f"uid-{name}") as self.api:
            self.api.asked = self._note
            self.url = self.api.url
            self._serving.set()
            await self._over.wait()

    def _note(self) -> None:
        with self._asked:
            self._asked.notify_all()

    def _do(self, work: Callable[[], T]) -> T:
        """Run `work` in the server's thread. No request is served meanwhile."""

        async def done() -> T:
            return work()

        return asyncio.run_coroutine_threadsafe(done(), self._loop).result(DEADLINE)

    def close(self) -> None:
        """Stop the server."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._over.set)
            self._thread.join(DEADLINE)
            assert not self._thread.is_alive(), "the fake API server did not stop"

    # ---- actions

    def cut(self) -> None:
        """Close every open stream, as an API server does on shutdown."""
        self._do(self.api.cut_watches)

    def put(self, path: str, document: Object) -> Object:
        """Create or replace an object."""
        return self._do(lambda: self.api.store.place(_key(path), {"metadata": {}, **document}))

    def remove(self, path: str) -> None:
        """Remove an object, and what it owns."""
        self._do(lambda: self.api.store.remove(_key(path)))

    def write(self, pod: str, moment: str, text: str) -> None:
        """Append a line to a pod's log."""
        self._do(lambda: self.api.write_log(_key(pod), (moment, text)))

    def end_log(self, pod: str) -> None:
        """End a pod's log, as when its container exits."""
        self._do(lambda: self.api.write_log(_key(pod), ended=True))

    @property
    def refusals(self) -> list[tuple[str, str, int, Object | bytes]]:
        """Scripted responses (method, path, status, body), each used once, in order."""
        return self.api.refusals

    # ---- inspection

    @property
    def objects(self) -> dict[str, Object]:
        """All objects, by path."""
        return self._do(lambda: {_path(key): held for key, held in self.api.objects.items()})

    @property
    def requests(self) -> list[Request]:
        return self._do(self.api.requests.copy)

    def asked(self, method: str, part: str = "") -> list[Request]:
        """Return the requests with this method whose path contains `part`."""
        return [r for r in self.requests if r.method == method and part in r.path]

    def wait_until(self, asked: Callable[[list[Request]], bool]) -> None:
        """Wait until the requests so far satisfy the predicate."""
        with self._asked:
            came = self._asked.wait_for(lambda: asked(list(self.api.requests)), DEADLINE)
        assert came, f"the expected request is not among {[(r.method, r.path) for r in self.requests]}"

    @contextmanager
    def waiting_for(self, method: str, part: str) -> Iterator[None]:
        """On leaving the block, wait for a matching request that is new since entering it."""

        def count(requests: list[Request]) -> int:
            return sum(r.method == method and part in r.path for r in requests)

        before = count(self.requests)
        yield
        self.wait_until(lambda requests: count(requests) > before)


def _key(path: str) -> Key:
    target = target_of(path)
    assert target is not None, path
    return target.key


def _path(key: Key) -> str:
    plural, namespace, name = key
    resource = RESOURCES[plural]
    root = f"/apis/{resource.api_version}" if resource.group else "/api/v1"
    return f"{root}/namespaces/{namespace}/{plural}/{name}" if namespace else f"{root}/{plural}/{name}"
