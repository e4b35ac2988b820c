"""The operator process: leader election, informers, reconcile workers, pollers and the HTTP server.

A standby replica is ready but idle. If any component stops, the process exits so that it is restarted.
"""

import asyncio
import contextlib
import logging
import signal
from collections.abc import Callable, Coroutine
from typing import Any, Final

from backupsync.errors import BackupSyncError
from backupsync.planner.kube.names import HTTP_PORT
from backupsync_operator.clock import loop_time
from backupsync_operator.controller.aggregator_poller import POLL_SECONDS, AggregatorPollers
from backupsync_operator.controller.child_objects import ChildObjects
from backupsync_operator.controller.garbage_collector import GarbageCollector
from backupsync_operator.controller.informers import Informers
from backupsync_operator.controller.job_secret_keys import operator_key
from backupsync_operator.controller.reconciler import Reconciler
from backupsync_operator.controller.suspected_nodes import NodeAnnotator, SuspicionStore
from backupsync_operator.controller.workqueue import ReconcileWorkers, WorkQueue, cancel_all
from backupsync_operator.k8s.api import (
    Api,
    ApiError,
    Configuration,
    Transient,
    kopf_connection_info,
    load_configuration,
)
from backupsync_operator.k8s.event_recorder import EventRecorder
from backupsync_operator.k8s.informer_cache import InformerCache
from backupsync_operator.k8s.kinds import JOBS, WORKLOADS
from backupsync_operator.k8s.leader_election import REQUEST_FRACTION, LeaderElector
from backupsync_operator.kueue.workload_reconciler import watch_workloads
from backupsync_operator.prometheus.client import PrometheusClient, server_of
from backupsync_operator.prometheus.poller import PrometheusPoller, SampleSource
from backupsync_operator.settings import Settings
from backupsync_operator.telemetry.health import STUCK_SECONDS, HttpServer
from backupsync_operator.telemetry.metrics import OperatorMetrics

DRAIN_SECONDS: Final = 10.0
"""How long running reconciles may take to finish at shutdown."""

KOPF_SECONDS: Final = 3.0
"""How long kopf may take to close its connections when the operator shuts down."""
_FLUSH_SECONDS: Final = 2.0
"""How long the queued Kubernetes events may take to be written at shutdown."""
KEY_TRIES: Final = 3
"""Tries to read the operator's key. They must be few, because the Lease is not renewed meanwhile."""
CRD_SECONDS: Final = 2.0
"""Interval between checks while the CRD is not installed."""

_log = logging.getLogger(__name__)


class ComponentStopped(BackupSyncError):  # noqa: N818 -- a state
    """A component of the operator stopped unexpectedly."""


class Operator:
    """One operator process, which starts, watches and stops all of the operator's components.

    `__main__.py` creates it and awaits `run`, and all components are tasks of that asyncio loop. It
    reconciles jobs only while it holds the Lease. If the Lease is lost or a component stops, `run` raises and
    the process exits: all state that matters is in the jobs' `status`, so a restart loses nothing.
    """

    def __init__(
        self,
        settings: Settings,
        config: Configuration | None = None,
        *,
        poll_seconds: float = POLL_SECONDS,
        aggregator_port: int = HTTP_PORT,
    ) -> None:
        self.settings = settings
        self._config = config
        self._poll_seconds = poll_seconds
        self._aggregator_port = aggregator_port
        self.metrics = OperatorMetrics()
        self.queue = WorkQueue()
        self.store = InformerCache()
        self.http = HttpServer(self.metrics)
        self.request_resync: Callable[[], None] = lambda: None
        self._stop = asyncio.Event()

    def stop(self) -> None:
        """Request a shutdown: running reconciles finish and the Lease is released."""
        self._stop.set()

    async def run(self) -> None:
        """Run until stopped. Raises BackupSyncError if the Lease is lost or a component stops."""
        self._install_signal_handlers()
        config = self._config or await load_configuration()
        api = Api(config, self.metrics.count_request)
        settings = self.settings
        lease_api = Api(config, self.metrics.count_request)
        lease = LeaderElector(
            lease_api,
            settings.lease_namespace,
            settings.lease_name,
            settings.identity,
            settings.lease_seconds,
        )
        self.metrics.watch(
            depth=lambda: self.queue.depth, oldest=lambda: self.queue.oldest_seconds, term=lambda: lease.term
        )
        await self.http.start(settings.http_port)
        try:
            if not await self._until_stopped(self._wait_for_crd(api), "CRD"):
                return
            if await self._until_stopped(lease.acquire(), "election"):
                await self._run_as_leader(api, lease)
        finally:
            await lease.release()  # in case `_run_as_leader` failed during its setup
            self.queue.close()
            await self.http.close()
            await lease_api.close()
            await api.close()

    async def _run_as_leader(self, api: Api, lease: LeaderElector) -> None:
        settings = self.settings
        key = await self._read_operator_key(api)
        events = EventRecorder(api, settings.identity)
        pollers = AggregatorPollers(self.queue.add, self._aggregator_port, poll_seconds=self._poll_seconds)
        client = PrometheusClient(server_of(settings))
        interval = settings.prometheus_interval_seconds
        source = SampleSource(client, self.metrics, interval=interval)
        sample_poller = PrometheusPoller(source.samples, self.queue.add, interval=interval)
        suspicions = SuspicionStore(lease, settings.suspicion_seconds)
        reconciler = Reconciler(
            settings,
            api,
            self.store,
            operator_key=key,
            term=lease.term,
            suspicions=suspicions,
            pollers=pollers,
            sample_poller=sample_poller if settings.prometheus_url else None,
            events=events,
            metrics=self.metrics,
            wake=self.queue.add,
        )
        workers = ReconcileWorkers(self.queue, reconciler.reconcile, self.metrics, settings.workers)
        children = ChildObjects(api, self.store, key)
        collector = GarbageCollector(api, self.store, children, self.queue, settings.namespaces)

        async def login() -> dict[str, Any]:
            await self._wait_for_crd(api)  # kopf never watches a kind that is not served when it starts
            return await self._login()

        informers = Informers(self.store, self.queue, self.metrics, login, settings.namespaces)
        informers.relisted = collector.request_resync
        informers.started = self._install_signal_handlers
        pollers.silenced = collector.request_resync
        self.request_resync = collector.request_resync
        self._add_liveness_checks(workers, lease)
        components = {
            "lease": lease.hold(),
            "informers": informers.run(),
            "workers": workers.run(),
            "progress": reconciler.progress.run(),
            "events": events.run(),
            "sweep": collector.run(),
        }
        workloads = Informers(
            self.store, self.queue, self.metrics, self._login, settings.namespaces, (WORKLOADS,)
        )
        workloads.relisted = collector.request_resync
        workloads.started = self._install_signal_handlers
        if settings.kueue:
            components["workloads"] = watch_workloads(api, settings.namespaces, workloads.run)
        if settings.may_annotate_nodes:
            annotator = NodeAnnotator(api, self.store, suspicions.current, lambda: informers.synced)
            components["node annotations"] = annotator.run()
        running = {asyncio.create_task(component, name=name) for name, component in components.items()}
        try:
            await self._wait_for_shutdown(running)
            await workers.drain(DRAIN_SECONDS)
            await events.flush(_FLUSH_SECONDS)
        finally:
            watch_tasks = {task for task in running if task.get_name() in ("informers", "workloads")}
            await cancel_all(running - watch_tasks)  # first: no write may follow the release of the Lease
            await lease.release()  # early: a standby is waiting, and the remaining tasks only read
            await pollers.close()
            await sample_poller.close()
            await client.close()
            informers.stop()
            workloads.stop()
            await asyncio.wait(watch_tasks, timeout=KOPF_SECONDS)
            await cancel_all(watch_tasks)

    async def _wait_for_crd(self, api: Api) -> None:
        """Wait until the CRD is served in any watched namespace: kopf would not notice it arriving later."""
        problem = "not checked yet"
        self.http.ready["CRD"] = lambda: problem
        while True:
            for namespace in self.settings.namespaces or (None,):
                problem = await _crd_problem(api, namespace)
                if not problem:
                    return
            _log.warning("the operator is waiting for its CRD: %s", problem)
            await asyncio.sleep(CRD_SECONDS)

    async def _read_operator_key(self, api: Api) -> bytes:
        seconds = self.settings.lease_seconds * REQUEST_FRACTION
        tries = 0
        while True:
            try:
                async with asyncio.timeout(seconds):
                    return await operator_key(api, self.settings.lease_namespace, self.settings.key_secret)
            except (Transient, TimeoutError) as error:
                tries += 1
                message = f"cannot read the operator's secret key: {str(error) or 'the request timed out'}"
                if tries == KEY_TRIES:
                    raise ComponentStopped(message) from error
                _log.warning("%s", message)
            await asyncio.sleep(seconds / 4)

    async def _wait_for_shutdown(self, running: set["asyncio.Task[None]"]) -> None:
        stopped = asyncio.create_task(self._stop.wait(), name="stop")
        try:
            done, _ = await asyncio.wait({*running, stopped}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopped.cancel()
        for component in done & running:
            component.result()
            raise ComponentStopped(f"the component {component.get_name()} stopped unexpectedly")

    async def _until_stopped(self, work: Coroutine[Any, Any, Any], name: str) -> bool:
        """Run `work` as a task, and return True; cancel it and return False on a shutdown."""
        task = asyncio.create_task(work, name=name)
        stopped = asyncio.create_task(self._stop.wait(), name="stop")
        try:
            await asyncio.wait({task, stopped}, return_when=asyncio.FIRST_COMPLETED)
            if task.done():
                task.result()
                return True
            return False
        finally:
            await cancel_all({task, stopped})

    async def _login(self) -> dict[str, Any]:
        # Reload each time, because service account tokens are rotated.
        return kopf_connection_info(self._config or await load_configuration())

    def _add_liveness_checks(self, workers: ReconcileWorkers, lease: LeaderElector) -> None:
        def queue() -> str:
            oldest = self.queue.oldest_seconds
            return f"a job has been waiting {oldest:.0f} s to be reconciled" if oldest > STUCK_SECONDS else ""

        def renewed() -> str:
            age = loop_time() - lease.renewed_at
            if age > 2 * self.settings.lease_seconds:
                return f"the leader election Lease was not renewed for {age:.0f} s"
            return ""

        self.http.alive |= {"queue": queue, "workers": lambda: workers.problem, "lease": renewed}

    def _install_signal_handlers(self) -> None:
        """Install the handlers for SIGTERM and SIGINT, which works only in the main thread."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            with contextlib.suppress(RuntimeError, ValueError, NotImplementedError):
                loop.add_signal_handler(number, self.stop)


async def _crd_problem(api: Api, namespace: str | None) -> str:
    try:
        is_served = await api.served(JOBS, namespace)
    except ApiError as error:
        return str(error)
    return "" if is_served else f"the CRD {JOBS.plural}.{JOBS.group} is not installed"
