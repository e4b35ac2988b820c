"""Informers built on kopf: they list and watch objects, fill the cache and enqueue the affected jobs.

No handler changes an object, so kopf adds no finalizer or annotation. No job is enqueued before every kind
has been listed once. Each watched namespace has its own kopf instance, which retries forever, so that a
deleted namespace or RoleBinding does not block the jobs of other tenants.
"""

import asyncio
import itertools
import logging
import math
import re
import ssl
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any, Final

import aiohttp
import kopf

from backupsync.planner.kube import names
from backupsync_operator.clock import loop_time
from backupsync_operator.controller.garbage_collector import SELECTOR
from backupsync_operator.controller.workqueue import WorkQueue, cancel_all
from backupsync_operator.k8s.informer_cache import InformerCache
from backupsync_operator.k8s.kinds import CHILDREN, JOBS, NODES, WORKLOADS, Key, Kind
from backupsync_operator.telemetry.metrics import OperatorMetrics

OUTAGE_END_SECONDS: Final = 60.0
"""The time without a failed watch after which an outage is over. All retry backoffs are shorter."""
LOGGERS: Final = (
    "asyncio",
    "kopf._cogs.clients.watching",
    "kopf._core.reactor.observation",
    "kopf._core.reactor.orchestration",
    "kopf._core.reactor.queueing",
    "kopf._core.reactor.running",
)
"""The loggers that report kopf's failed requests and tasks."""
_ATTEMPT: Final = "Request attempt"
_GIVES_UP: Final = "escalating"
_LOGIN_ERROR: Final = "LoginError"
"""The name of the exception that kopf raises after the API server has rejected its credentials."""
_WATCHER_FAILED: Final = re.compile(
    r"(Watcher for|Multidimensional multitasker).* has failed|name='watcher for "
)
_NAMESPACE_FORBIDDEN: Final = re.compile(r"/namespaces/([^/]+)/.* -> APIForbiddenError")
"""Matches kopf's message for a request that is forbidden in one namespace."""
HEALTHY_WATCH_SECONDS: Final = 60.0
"""How long a watch must have run to count as healthy, so that its next failure resets the backoff."""
SERVER_SECONDS: Final = 300
"""Server-side timeout of a watch, which then resumes from its last resourceVersion."""
BACKOFFS: Final = (0.1, 0.5, 1.0, 2.0, 3.0, 5.0, 8.0)
"""The pauses in seconds between retries of a watch's request, and also between restarts of all watches. Once
they are used up, a cluster-wide operator exits, and a namespaced one keeps repeating the last."""
FIRST_LIST_SECONDS: Final = 30.0
"""An object that is listed this long after the sync shows a relist, which may have missed deletions."""
Login = Callable[[], Awaitable[dict[str, Any]]]
"""Returns the credentials for the API server, as arguments of `kopf.ConnectionInfo`."""

_log = logging.getLogger(__name__)


class OutageLogFilter(logging.Filter):
    """Logs one warning per outage, instead of kopf's error for every retry of every watch.

    An inaccessible namespace is a separate outage, so that it cannot hide one of the API server.
    Unrecoverable errors pass unchanged, and failed watchers are reported by the code that restarts them.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._failed_at: dict[str, float] = {}
        """When a watch last failed, by namespace. The empty key stands for the whole API server."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether to log `record`. Of an outage's errors only the first is logged, rewritten as a warning."""
        text = record.getMessage()
        error = record.exc_info[1] if record.exc_info else None
        watcher_failed = _WATCHER_FAILED.search(text) is not None
        login_failed = type(error).__name__ == _LOGIN_ERROR
        if record.name == "asyncio" or not (_will_retry(text) or _is_connection_error(error) or login_failed):
            return not watcher_failed
        now = self._clock()
        forbidden = _NAMESPACE_FORBIDDEN.search(text)
        namespace = forbidden[1] if forbidden else ""
        is_new = now > self._failed_at.get(namespace, float("-inf")) + OUTAGE_END_SECONDS
        self._failed_at[namespace] = now
        cause = error or text.rpartition(" -> ")[2]
        problem = "the API server is not responding"
        if forbidden:
            problem = f"namespace {namespace} cannot be watched"
        if login_failed:
            problem = "the API server rejected the operator's credentials"
            cause = getattr(error, "__cause__", None) or cause
        record.msg = "%s; the watches will retry: %s"
        record.args = (problem, cause)
        record.levelno = logging.WARNING
        record.levelname = "WARNING"
        record.exc_info = None
        record.exc_text = None
        return is_new


def _install_outage_filter() -> None:
    """Make kopf's loggers log one warning per API outage, and not an error per retry. Idempotent."""
    shared = OutageLogFilter()
    for name in LOGGERS:
        logger = logging.getLogger(name)
        if not any(isinstance(installed, OutageLogFilter) for installed in logger.filters):
            logger.addFilter(shared)


def _will_retry(text: str) -> bool:
    """Whether kopf will retry the failed request: it gives up on error responses, but never on timeouts."""
    if not text.startswith(_ATTEMPT):
        return False
    return _GIVES_UP not in text or " -> API" not in text


def _is_connection_error(error: BaseException | None) -> bool:
    return isinstance(error, aiohttp.ClientConnectionError | aiohttp.ClientPayloadError | TimeoutError)


async def restart_on_failure(
    watch: Callable[[], Awaitable[None]], namespace: str | None, pauses: Iterable[float]
) -> None:
    """Await `watch` for a namespace (None: all), restarting it after each failure until `pauses` run out.

    One unexpected response, such as 401 or 404 from a starting API server, ends all of kopf's watches.
    """
    remaining_pauses = iter(pauses)
    while True:
        started = loop_time()
        try:
            return await watch()
        except Exception as error:
            await cancel_watchers(namespace)
            if loop_time() > started + HEALTHY_WATCH_SECONDS:
                remaining_pauses = iter(pauses)
            pause = next(remaining_pauses, None)
            if pause is None:
                raise
            where = f"in namespace {namespace}" if namespace else "of the cluster"
            cause = str(error) or type(error).__name__
            _log.warning("the watches %s have failed and will restart in %.1f s: %s", where, pause, cause)
        await asyncio.sleep(pause)


async def cancel_watchers(namespace: str | None) -> None:
    """Cancel the watcher tasks that a failed kopf instance leaves running, found by their names."""
    watchers = (task for task in asyncio.all_tasks() if task.get_name().startswith("watcher for "))
    await cancel_all([task for task in watchers if task.get_name().endswith(f"@{namespace}")])


class Informers:
    """Watches jobs, their child objects and, in cluster-wide mode, nodes."""

    def __init__(
        self,
        store: InformerCache,
        queue: WorkQueue,
        metrics: OperatorMetrics,
        login: Login,
        namespaces: tuple[str, ...],
        kinds: tuple[Kind, ...] = (JOBS, *CHILDREN, NODES),
    ) -> None:
        self._store = store
        self._queue = queue
        self._metrics = metrics
        self._login = login
        self._kinds = kinds
        self._scopes: tuple[str | None, ...] = tuple(dict.fromkeys(namespaces)) or (None,)
        """The namespaces that are watched; a single None stands for the whole cluster."""
        self._stop = asyncio.Event()
        self._synced: dict[str | None, float] = {}
        """The loop's time at which each scope's initial list was complete; -inf after a restart."""
        self.started: Callable[[], None] = lambda: None
        """Called after kopf has started, to take back the signal handlers that it installs."""
        self.relisted: Callable[[], None] = lambda: None
        """Called when a watch has listed its objects again, and may therefore have missed deletions."""

    async def run(self) -> None:
        """Watch until stopped. Raises if a watch cannot recover."""
        await asyncio.gather(*(self._run_with_restarts(scope) for scope in self._scopes))

    async def _run_with_restarts(self, scope: str | None) -> None:
        pauses = BACKOFFS if scope is None else _EndlessBackoffs()
        await restart_on_failure(lambda: self._run(scope), scope, pauses)

    async def _run(self, scope: str | None) -> None:
        if scope in self._synced:
            self._synced[scope] = -math.inf
            self.relisted()
        settings = _informer_settings()
        if scope is not None:
            settings.networking.error_backoffs = _EndlessBackoffs()
        tasks = await kopf.spawn_tasks(
            registry=self._registry(scope),
            settings=settings,
            standalone=True,
            clusterwide=scope is None,
            namespaces=() if scope is None else (scope,),
            stop_flag=self._stop,
        )
        self.started()
        await kopf.run_tasks(tasks, ignored=_AllTasks())

    @property
    def synced(self) -> bool:
        """Whether the initial list of every watched kind of object is complete, in all watched namespaces."""
        return len(self._synced) == len(self._scopes)

    def stop(self) -> None:
        """Make `run` return."""
        self._stop.set()

    def _registry(self, scope: str | None) -> kopf.OperatorRegistry:
        registry = kopf.OperatorRegistry()

        @kopf.on.login(registry=registry)
        async def login(**_: Any) -> kopf.ConnectionInfo:
            return _ConnectionInfo(**await self._login())

        for kind in self._kinds:
            if kind.namespaced or scope is None:
                self._watch(registry, kind, scope)
        return registry

    def _watch(self, registry: kopf.OperatorRegistry, kind: Kind, scope: str | None) -> None:
        resource = (kind.group, kind.version, kind.plural)

        @kopf.index(*resource, registry=registry, id=f"index-{kind.plural}")
        async def index(body: kopf.Body, **_: Any) -> None:
            self._metrics.count_event(kind.plural)
            keys = self._store.put(kind, dict(body))
            if scope in self._synced:
                self._enqueue(keys)

        def needed(event: kopf.RawEvent, **_: Any) -> bool:
            # The index function has already cached additions and updates, and handlers are expensive.
            return scope not in self._synced or event["type"] in (None, "DELETED")

        @kopf.on.event(*resource, registry=registry, id=f"event-{kind.plural}", when=needed)
        async def event(event: kopf.RawEvent, body: kopf.Body, **_: Any) -> None:
            self._on_event(scope, kind, event["type"], dict(body))

    def _on_event(self, scope: str | None, kind: Kind, change: str | None, body: dict[str, Any]) -> None:
        now = loop_time()
        if scope not in self._synced:
            self._synced[scope] = now
            # The scope is now synced: reconcile each of its jobs once.
            self._enqueue(key for key in self._store.jobs if scope in (None, key.namespace))
        if change is None and now > self._synced[scope] + FIRST_LIST_SECONDS:
            self.relisted()
        if change == "DELETED":
            self._enqueue(self._store.remove(kind, body))

    def _enqueue(self, keys: Iterable[Key]) -> None:
        for key in keys:
            self._queue.add(key)


class _ConnectionInfo(kopf.ConnectionInfo):
    """Verifies the API server's certificate like `Api`, without demanding the extensions of RFC 5280."""

    def as_ssl_context(self) -> ssl.SSLContext:
        context = super().as_ssl_context()
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return context


class _EndlessBackoffs(Iterable[float]):
    def __iter__(self) -> Iterator[float]:
        return itertools.chain(BACKOFFS, itertools.repeat(BACKOFFS[-1]))


class _AllTasks(frozenset["asyncio.Task[Any]"]):
    """Contains every task, so that kopf does not cancel, on exit, the tasks that started after it."""

    def __contains__(self, task: object) -> bool:
        return True


class _NoDiffStorage(kopf.DiffBaseStorage):
    """Disables kopf's diffing, which no handler needs and which copies each object at each event."""

    def build(self, **_: Any) -> kopf.BodyEssence:
        return kopf.BodyEssence()

    def fetch(self, **_: Any) -> None:
        return None

    def store(self, **_: Any) -> None:
        pass


def _informer_settings() -> kopf.OperatorSettings:
    """Return settings that make kopf a read-only informer that detects dead watches."""
    settings = kopf.OperatorSettings()
    settings.scanning.disabled = True
    settings.posting.enabled = False
    settings.posting.loggers = False
    settings.watching.server_timeout = SERVER_SECONDS
    settings.watching.chunk_size = 500
    settings.networking.connect_timeout = 10
    settings.networking.request_timeout = 60
    settings.networking.error_backoffs = BACKOFFS
    settings.queueing.exit_timeout = 0.5
    settings.process.ultimate_exiting_timeout = None
    # Unused, but must not collide with those of another kopf operator.
    settings.persistence.finalizer = f"{names.GROUP}/never"
    settings.persistence.progress_storage = kopf.AnnotationsProgressStorage(prefix=names.GROUP)
    settings.persistence.diffbase_storage = _NoDiffStorage()
    for kind in (*CHILDREN, WORKLOADS):
        settings.watching.label_selectors[kind.group, kind.version, kind.plural] = SELECTOR
    logging.getLogger("kopf").setLevel(logging.WARNING)
    _install_outage_filter()
    return settings
