"""The whole operator in this process, running against the fake API server and kubelet."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

from documents import Object, job_document, training
from kubernetes.aio.client import Configuration
from waiting import until

from backupsync_operator.app import Operator
from backupsync_operator.settings import Settings
from kubernetes_fakes.fake_api import FakeApi
from kubernetes_fakes.fake_cluster import Kubelet


def settings(**changes: Any) -> Settings:
    given = {
        "worker_image": "example/worker:1",
        "aggregator_image": "example/aggregator:1",
        "lease_namespace": "operators",
        "identity": "operator-a",
        "http_port": 0,
        "progress_seconds": 3600.0,
        "lease_seconds": 120.0,
    }
    return Settings(**{**given, **changes})


def job(name: str = "digits", workers: int = 2, backups: int = 1, **spec: Any) -> Object:
    """A small job that has no shards, needs N workers and replaces no straggler, unless `spec` differs."""
    small = {"aggregation": {"workers": workers, "backupWorkers": backups}, "training": training(5)}
    sections = small | spec
    sections["aggregation"] = {"shards": 1, "belowQuorum": {"policy": "Wait"}, **sections["aggregation"]}
    sections["stragglers"] = {"mode": "Observe", **sections.get("stragglers", {})}
    return job_document({"name": name, "namespace": "default"}, sections)


def forever(*, durable: bool = False) -> Object:
    """Spec sections for a job that trains until the test ends it, with or without persistent checkpoints."""
    claim = {"spec": {"resources": {"requests": {"storage": "1Gi"}}}}
    return {"training": training(10**6)} | ({"checkpoint": {"volumeClaimTemplate": claim}} if durable else {})


class Cluster:
    """The API server, the kubelet, and whichever operators a test starts."""

    def __init__(self, api: FakeApi, kubelet: Kubelet) -> None:
        self.api, self.kubelet = api, kubelet
        self._clients = itertools.count()
        self._running: dict[Operator, tuple[str, asyncio.Task[None]]] = {}

    def start(self, **changes: Any) -> Operator:
        """Start an operator; from then on it must not die while the test waits for something."""
        client = f"operator-{next(self._clients)}"
        operator = Operator(
            settings(**changes),
            Configuration(host=self.api.via(client)),
            poll_seconds=0.05,
            aggregator_port=self.kubelet.port,
        )
        self._running[operator] = client, asyncio.create_task(operator.run())
        return operator

    async def stop(self, operator: Operator) -> None:
        """End it as SIGTERM does."""
        operator.stop()
        await self._running.pop(operator)[1]

    def sever(self, operator: Operator) -> None:
        """Cut it off from the API server, in the middle of its requests."""
        self.api.severed.add(self._running[operator][0])

    async def kill(self, operator: Operator) -> None:
        """End it as SIGKILL does: none of its pending requests arrives."""
        self.sever(operator)
        _, task = self._running.pop(operator)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    @contextlib.asynccontextmanager
    async def operator(self, **changes: Any) -> AsyncIterator[Operator]:
        """Run an operator for the duration of the block."""
        operator = self.start(**changes)
        try:
            yield operator
        finally:
            if operator in self._running:
                await self.stop(operator)

    async def until(self, what: str, predicate: Callable[[], Any]) -> Any:
        """Wait until `predicate` holds; fail at once when the operator has died."""

        def holds() -> Any:
            if not (found := predicate()):
                for _, task in self._running.values():
                    if task.done():
                        task.result()
            return found

        return await until(holds, lambda: f"{what}\n{self.describe()}", pause=0.01)

    async def quiet(self) -> None:
        """Wait until every operator is idle and only the Lease has changed for a while."""
        calm, seen = 0, self.api.store.version
        while calm < 20:
            changes = [c for c in self.api.store.since(seen) if c.key[0] != "leases"]
            seen = self.api.store.version
            busy = any(o.queue.depth + len(o.queue._processing) for o in self._running)
            calm = 0 if busy or changes else calm + 1
            await asyncio.sleep(0.02)

    async def finish(self, aggregator: str) -> None:
        """Have a job reach its last iteration."""
        stub = self.kubelet.aggregator(aggregator)
        assert stub is not None
        stub.total = 0

    def status(self, name: str = "digits") -> Object:
        held = self.api.get("backupsyncjobs", name)
        return {} if held is None else held.get("status") or {}

    def state(self, name: str = "digits") -> str:
        return str(self.status(name).get("state", ""))

    def condition(self, kind: str, name: str = "digits") -> Object:
        return next((c for c in self.status(name).get("conditions", []) if c["type"] == kind), {})

    def running_pods(self) -> set[str]:
        ended = "Succeeded", "Failed"
        return {
            p["metadata"]["name"]
            for p in self.api.all("pods")
            if (p.get("status") or {}).get("phase") not in ended
        }

    @contextlib.asynccontextmanager
    async def beside(self, work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
        """Run `work` in the background; it must not fail."""
        task = asyncio.create_task(work)
        try:
            yield
        finally:
            if task.done():
                task.result()
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def pods(self) -> set[str]:
        return {pod["metadata"]["name"] for pod in self.api.all("pods")}

    def describe(self) -> str:
        lines = [f"{pod['metadata']['name']}: {pod.get('status')}" for pod in self.api.all("pods")]
        for held in self.api.all("backupsyncjobs"):
            status = {k: v for k, v in (held.get("status") or {}).items() if k != "memory"}
            lines.append(f"{held['metadata']['name']}: {status}")
        return "\n".join(lines)
