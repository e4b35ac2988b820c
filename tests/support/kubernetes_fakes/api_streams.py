"""Streaming responses of the fake API server: watches and followed logs, which a test can cut."""

import asyncio
import contextlib
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from aiohttp import web

from kubernetes_fakes.api_errors import status
from kubernetes_fakes.api_resources import Key, Object, Target
from kubernetes_fakes.api_selectors import Selection
from kubernetes_fakes.api_store import ApiStore, Change

Tell = Callable[[], tuple[list[bytes], bool]]
"""Returns the new output since the last call, and whether the stream has ended."""


@dataclass
class Log:
    """The log of a pod's container, each line with its RFC 3339 time."""

    lines: list[tuple[str, str]] = field(default_factory=list)
    ended: bool = False


class Streams:
    """Every open stream of one server."""

    def __init__(self) -> None:
        self._pulse = asyncio.Event()
        self._cuts = 0

    def wake(self) -> None:
        """Wake all streams after a change."""
        pulse, self._pulse = self._pulse, asyncio.Event()
        pulse.set()

    async def next_change(self) -> None:
        """Wait until something changes."""
        await self._pulse.wait()

    def cut(self) -> None:
        """Cut every open stream in the middle."""
        self._cuts += 1
        self.wake()

    async def send(
        self, request: web.Request, tell: Tell, seconds: float | None = None
    ) -> web.StreamResponse:
        """Stream the callback's output until it ends, is cut, or times out."""
        response, cuts = web.StreamResponse(headers={"Content-Type": "application/json"}), self._cuts
        with contextlib.suppress(ConnectionError, TimeoutError):
            async with asyncio.timeout(seconds):
                await response.prepare(request)
                over = False
                while not over and cuts == self._cuts:
                    pulse = self._pulse  # taken before reading, so that a change in between ends the wait
                    lines, over = tell()
                    for line in lines:
                        await response.write(line)
                    if not over:
                        await pulse.wait()
        if cuts != self._cuts and request.transport is not None:
            request.transport.close()
        return response


def watch(store: ApiStore, target: Target, query: Mapping[str, str]) -> Tell:
    """Stream each change of the selected objects, like a watch. Raises Refusal."""
    selection, given = Selection(target, query), query.get("resourceVersion", "0")
    since = int(given or 0)
    if 0 < since < store.oldest:
        error = status(410, "Expired", f"too old resource version: {since} ({store.oldest})")
        return lambda: ([_event("ERROR", error)], True)
    first: list[bytes] = []
    whole = query.get("sendInitialEvents") == "true"
    if since == 0 or whole:
        there = [held for key, held in store.objects.items() if key[0] == target.resource.plural]
        first, since = [_event("ADDED", held) for held in there if held in selection], store.version
    if whole:
        first.append(_event("BOOKMARK", _end_of_initial(target, store.version)))

    def tell() -> tuple[list[bytes], bool]:
        nonlocal since, first
        lines, first = first, []
        for change in store.since(since):
            since = change.version
            if change.key[0] == target.resource.plural and (kind := _kind(change, selection)):
                lines.append(_event(kind, change.new))
        return lines, False

    return tell


def log(logs: Mapping[Key, Log], pod: Key, query: Mapping[str, str]) -> Tell:
    """Stream a pod's log from `sinceTime`, which a kubelet reads to the second."""
    since, at = query.get("sinceTime", "")[:19], 0

    def tell() -> tuple[list[bytes], bool]:
        nonlocal at
        held = logs[pod]
        new, at = held.lines[at:], len(held.lines)
        lines = [f"{moment} {text}\n".encode() for moment, text in new if moment[:19] >= since]
        return lines, held.ended or query.get("follow") != "true"

    return tell


def _kind(change: Change, selection: Selection) -> str:
    """The event as a watch with a selector sees it: objects may enter and leave the selection."""
    was = change.old is not None and change.old in selection
    now = not change.deleted and change.new in selection
    return {(False, True): "ADDED", (True, True): "MODIFIED", (True, False): "DELETED"}.get((was, now), "")


def _end_of_initial(target: Target, version: int) -> Object:
    """The bookmark that a streaming list sends after the initial objects."""
    annotations = {"k8s.io/initial-events-end": "true"}
    metadata = {"resourceVersion": str(version), "annotations": annotations}
    kind, api_version = target.resource.kind, target.resource.api_version
    return {"kind": kind, "apiVersion": api_version, "metadata": metadata}


def _event(kind: str, body: Object) -> bytes:
    return json.dumps({"type": kind, "object": body}).encode() + b"\n"
