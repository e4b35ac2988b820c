"""A fake Kubernetes API server over HTTP, with only what our clients rely on.

A test can make it refuse requests, lose responses, cut streams and forget history.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from aiohttp import web
from documents import merged
from web_server import WebServer

from kubernetes_fakes.api_errors import Refusal, bad_request, forbidden, refuse_strays
from kubernetes_fakes.api_resources import RESOURCES, Key, Object, Target, discovery, target_of
from kubernetes_fakes.api_selectors import Selection
from kubernetes_fakes.api_store import ApiStore
from kubernetes_fakes.api_streams import Log, Streams, log, watch

APPLY = "application/apply-patch+yaml"
MERGE = "application/merge-patch+json"
VIA = web.RequestKey("via", str)


@dataclass
class Request:
    """One request of a client."""

    method: str
    path: str
    query: dict[str, str]
    body: Any
    content_type: str
    target: Target | None
    """None: discovery, or a path that nothing is served at."""

    @property
    def dry(self) -> bool:
        """Whether it is a dry run."""
        return "dryRun" in self.query

    @property
    def name(self) -> str:
        """Name of the object, also of one that is to be created."""
        assert self.target is not None
        meta = self.body.get("metadata") or {} if isinstance(self.body, dict) else {}
        return self.target.name or str(meta.get("name", ""))


class FakeApi(WebServer):
    """Serves on 127.0.0.1; `objects` maps (plural, namespace, name) to the object."""

    def __init__(self, **store: Any) -> None:
        super().__init__(web.route("*", "/{path:.*}", self._serve))
        self.store = ApiStore(**store)
        self.objects = self.store.objects
        self.logs: dict[Key, Log] = {}
        """By pod."""
        self.requests: list[Request] = []
        self.refusals: list[tuple[str, str, int, Object | bytes]] = []
        """(method, path, status, body): canned responses, each used once and in order."""
        self.refuse: Callable[[str, str, str, Object], Refusal | None] = lambda *_: None
        """Called with verb, plural, name and body of each write."""
        self.before: Callable[[str, str, str], None] = lambda *_: None
        self.after: Callable[[str, str, str], None] = lambda *_: None
        """Called around each write with verb, plural[/subresource] and name."""
        self.asked: Callable[[], None] = lambda: None
        """Called at each request."""
        self.unknown: set[str] = set()
        """Names of fields that this server does not know yet."""
        self.closed: set[str] = set()
        """Namespaces in which every request is forbidden, as if their Role was deleted."""
        self.absent: set[str] = set()
        """Plurals of the kinds that are not installed."""
        self.severed: set[str] = set()
        """Clients (see `via`) whose requests and responses are lost."""
        self.streams = Streams()
        self.store.changed = self.streams.wake

    async def __aexit__(self, *_: object) -> None:
        self.streams.cut()
        await super().__aexit__()

    # ---- inspection

    def get(self, plural: str, name: str, namespace: str = "default") -> Object | None:
        return self.objects.get((plural, namespace, name))

    def all(self, plural: str) -> list[Object]:
        return [held for (kind, _, _), held in self.objects.items() if kind == plural]

    @property
    def writes(self) -> list[tuple[str, str, str]]:
        """(verb, plural[/subresource], name) of every write, refused ones too, but no dry runs."""
        return [
            (r.method, r.target.label, r.name)
            for r in self.requests
            if r.target and r.method != "GET" and not r.dry
        ]

    @property
    def reads(self) -> list[tuple[str, str]]:
        """(plural, namespace, empty for the whole cluster) of every read."""
        targets = [r.target for r in self.requests if r.method == "GET"]
        return [(target.resource.plural, target.namespace) for target in targets if target is not None]

    # ---- manipulation

    async def put(self, plural: str, body: Object, namespace: str = "default") -> Object:
        """Create or replace an object, as another client would."""
        return self.store.place(_key(plural, namespace, body["metadata"]["name"]), body)

    async def change(self, plural: str, name: str, patch: Object, namespace: str = "default") -> Object:
        """Merge `patch` into an object, as another client would."""
        key = _key(plural, namespace, name)
        return self.store.place(key, merged(self.objects[key], patch))

    async def gone(self, plural: str, name: str, namespace: str = "default", *, unseen: bool = False) -> None:
        """Remove an object and its dependents at once; with `unseen`, no watch is notified."""
        self.store.remove(_key(plural, namespace, name), unseen=unseen)

    def write_log(self, pod: Key, *lines: tuple[str, str], ended: bool = False) -> None:
        """Append timestamped lines to a pod's log; `ended` marks its container as terminated."""
        held = self.logs.setdefault(pod, Log())
        held.lines.extend(lines)
        held.ended = held.ended or ended
        self.streams.wake()

    def forget_history(self) -> None:
        """Answer every new watch with 410 Gone, as after a compaction."""
        self.store.forget()

    def cut_watches(self) -> None:
        """Cut every stream, as a restart of the API server does."""
        self.streams.cut()

    def via(self, name: str) -> str:
        """An address of this server for one client, which `severed` can cut off."""
        return f"{self.url}/via/{name}"

    # ---- request handling

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        path = request.path
        if path.startswith("/via/"):
            _, _, request[VIA], path = path.split("/", 3)
            path = f"/{path}"
            self._cut_off(request)
        body = json.loads(await request.read() or b"{}")
        asked = Request(
            request.method, path, dict(request.query), body, request.content_type, target_of(path)
        )
        self.requests.append(asked)
        self.asked()
        scripted = next((r for r in self.refusals if r[:2] == (asked.method, path)), None)
        if scripted is not None:
            self.refusals.remove(scripted)
            message = scripted[3] if isinstance(scripted[3], bytes) else json.dumps(scripted[3]).encode()
            return web.Response(status=scripted[2], body=message, content_type="application/json")
        if (found := discovery(path)) is not None:
            return web.json_response(found)
        if asked.target is None or asked.target.resource.plural in self.absent:
            return web.Response(status=404, text="404 page not found\n")
        try:
            if asked.target.namespace in self.closed:
                raise forbidden(asked.target.resource, asked.target.namespace)
            if asked.method == "GET":
                return await self._get(request, asked, asked.target)
            return self._write(request, asked, asked.target)
        except Refusal as error:
            return web.json_response(error.body, status=error.code)

    def _cut_off(self, request: web.Request) -> None:
        if request.get(VIA) in self.severed and request.transport is not None:
            request.transport.abort()

    def _write(self, request: web.Request, asked: Request, target: Target) -> web.Response:
        around = (lambda *_: None, lambda *_: None) if asked.dry else (self.before, self.after)
        around[0](asked.method, target.label, asked.name)
        if request.get(VIA) in self.severed:
            self._cut_off(request)
            raise Refusal(500, "InternalError", "cut off")
        refusal = self.refuse(asked.method, target.resource.plural, asked.name, asked.body)
        if refusal is not None:
            raise refusal
        code, answer = self._carry_out(asked, target)
        around[1](asked.method, target.label, asked.name)
        self._cut_off(request)
        return web.json_response(answer, status=code)

    def _carry_out(self, asked: Request, target: Target) -> tuple[int, Object]:
        key = (target.resource.plural, target.namespace, asked.name)
        match asked.method:
            case "POST" if not target.name:
                if asked.query.get("fieldValidation") == "Strict":
                    refuse_strays(target.resource, asked.body, self.unknown)
                return 201, self.store.create(key, asked.body, dry_run=asked.dry)
            case "PUT" if target.name:
                return 200, self.store.replace(key, asked.body, target.sub)
            case "PATCH" if target.name and asked.content_type == APPLY and key not in self.objects:
                return 201, self.store.create(key, asked.body)
            case "PATCH" if target.name and asked.content_type in (APPLY, MERGE):
                # Applied as if this client owned every field it names, and had never named another.
                return 200, self.store.patch(key, asked.body, target.sub)
            case "PATCH":
                raise Refusal(415, "UnsupportedMediaType", f"this fake knows no {asked.content_type}")
            case "DELETE" if target.name:
                return 200, self.store.delete(key, asked.body)
        raise Refusal(
            405, "MethodNotAllowed", "the server does not allow this method on the requested resource"
        )

    async def _get(self, request: web.Request, asked: Request, target: Target) -> web.StreamResponse:
        if target.sub == "log":
            self.store.get(target.key)
            if target.key not in self.logs:
                raise bad_request("container is waiting to start: ContainerCreating")
            return await self.streams.send(request, log(self.logs, target.key, asked.query))
        if target.name:
            return web.json_response(self.store.get(target.key))
        if asked.query.get("watch") not in (None, "false", "0"):
            seconds = asked.query.get("timeoutSeconds")
            tell = watch(self.store, target, asked.query)
            return await self.streams.send(request, tell, float(seconds) if seconds else None)
        return web.json_response(self._list(asked, target, request.headers.get("Accept", "")))

    def _list(self, asked: Request, target: Target, accept: str) -> Object:
        selection, resource = Selection(target, asked.query), target.resource
        items = [held for key, held in sorted(self.objects.items()) if key[0] == resource.plural]
        items = [held for held in items if held in selection]
        meta: Object = {"resourceVersion": str(self.store.version)}
        begin, limit = int(asked.query.get("continue", 0)), int(asked.query.get("limit", 0)) or len(items)
        if begin + limit < len(items):
            meta["continue"] = str(begin + limit)
        items = items[begin : begin + limit]
        kind, version = f"{resource.kind}List", resource.api_version
        if "as=PartialObjectMetadataList" in accept:
            kind, version = "PartialObjectMetadataList", "meta.k8s.io/v1"
            items = [{"metadata": held["metadata"]} for held in items]
        return {"kind": kind, "apiVersion": version, "metadata": meta, "items": items}


def _key(plural: str, namespace: str, name: str) -> Key:
    return plural, namespace if RESOURCES[plural].namespaced else "", name
