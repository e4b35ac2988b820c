"""A fake kubelet and stub aggregators that run the pods of the fake API server."""

import asyncio
import contextlib
import itertools
from collections.abc import Callable
from datetime import UTC, datetime

import msgspec
from aiohttp import web
from documents import Object, running, terminated
from simulations.simulated_aggregator import Aggregator
from web_server import WebServer

from backupsync.planner.kube import names
from backupsync.protocol.control_api import TERMINATED, AggregatorStatus, Desired, MemberStatus
from backupsync.protocol.launch_config import AggregatorLaunch
from backupsync.runtime.termination_message import encode_final_status
from kubernetes_fakes.fake_api import FakeApi
from kubernetes_fakes.pod_rendering import environment


class StubAggregator(Aggregator):
    """The aggregator of one pod: trains an iteration per status request once N workers run."""

    def __init__(self, launch: AggregatorLaunch) -> None:
        super().__init__(launch.epoch, msgspec.convert(launch.desired, type=Desired))
        self.job, self.job_uid = launch.job, launch.uid
        self.owner = launch.uid
        """The uid in its pod's labels: another one if the job was restored from a backup."""
        self.total = launch.manifest["spec"]["training"].get("iterations", 10**9) or 0
        self.redistributes = launch.parsed_job.spec.aggregation.redistributes
        self.end_seen = self.mute = False
        self.last: AggregatorStatus | None = None

    def answer(self, there: set[tuple[int, int]]) -> AggregatorStatus:
        live = [(m.rank, m.attempt) for m in self.desired.members if (m.rank, m.attempt) in there]
        if self.desired.suspend:
            self.phase = "Suspended"
        elif self.desired.hand_over:
            self.last = msgspec.structs.replace(self.status(), phase="Suspended", reason=TERMINATED)
            return self.last
        elif len(live) < self.desired.workers and self.iteration < self.total:
            self.phase = "Joining"
        else:
            self.iteration = min(self.total, self.iteration + 1)
            self.phase = "Succeeded" if self.iteration >= self.total else "Training"
        self.fewest_workers = int(self.redistributes and self.phase == "Training")
        self.end_seen = self.end_seen or self.phase in ("Succeeded", "Suspended")
        alike = {"start": 0, "state": "Live", "phase": "compute", "commits": self.iteration}
        self.members = {pair: MemberStatus(rank=pair[0], attempt=pair[1], **alike) for pair in live}
        self.last = msgspec.structs.replace(self.status(), rate=1.0)
        return self.last


class Kubelet(WebServer):
    """Runs every pod that is created, and ends those that are deleted."""

    def __init__(self, api: FakeApi) -> None:
        super().__init__(
            web.get("/status", self._status), web.post("/control", self._control), host="0.0.0.0"
        )
        self.api = api
        self.aggregators: dict[str, StubAggregator] = {}
        """By the pod's address."""
        self.runs: Callable[[Object], bool] = lambda _: True
        """Whether a pod gets to run."""
        self.stopped = False
        """The kubelet is unreachable: no pod starts, and no termination is confirmed."""
        self._addresses = itertools.count(2)

    async def __aenter__(self) -> "Kubelet":
        await super().__aenter__()
        self._task = asyncio.create_task(self._run())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
        await super().__aexit__()

    def aggregator(self, pod: str, namespace: str = "default") -> StubAggregator | None:
        held = self.api.get("pods", pod, namespace)
        return None if held is None else self.aggregators.get(held.get("status", {}).get("podIP", ""))

    async def exit(self, pod: str, code: int, message: str = "") -> None:
        """Terminate the BackupSync container of a pod."""
        held = self.api.get("pods", pod)
        assert held is not None
        role = held["metadata"]["labels"][names.ROLE_LABEL]
        status = terminated(role, code, "Error" if code else "Completed", message) | {"conditions": []}
        await self.api.change("pods", pod, {"status": status}, held["metadata"]["namespace"])

    async def _run(self) -> None:
        while True:
            if not self.stopped:
                for pod in self._ours():
                    await self._tend(pod)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.1):
                    await self.api.streams.next_change()

    def _ours(self) -> list[Object]:
        return [pod for pod in self.api.all("pods") if names.ROLE_LABEL in pod["metadata"].get("labels", {})]

    async def _tend(self, pod: Object) -> None:
        meta, status = pod["metadata"], pod.get("status") or {}
        if "deletionTimestamp" in meta:
            await self.api.gone("pods", meta["name"], meta["namespace"])
        elif status.get("phase", "Pending") == "Pending":
            if self.runs(pod):
                await self._start(pod)
        elif status["phase"] == "Running" and self._hands_over(pod):
            await self.exit(meta["name"], 75, self._last_words(status["podIP"]))
        elif status["phase"] == "Running" and self._over(pod):
            await self.exit(meta["name"], 0, self._last_words(status["podIP"]))

    def _last_words(self, address: str) -> str:
        """The aggregator's termination message."""
        aggregator = self.aggregators.get(address)
        return encode_final_status(aggregator.last) if aggregator is not None and aggregator.last else ""

    def _hands_over(self, pod: Object) -> bool:
        aggregator = self.aggregators.get(pod["status"].get("podIP", ""))
        return aggregator is not None and aggregator.last is not None and aggregator.last.reason == TERMINATED

    def _over(self, pod: Object) -> bool:
        """End aggregators once their result was seen, and workers once their aggregator has ended."""
        labels = pod["metadata"]["labels"]
        if labels[names.ROLE_LABEL] == "aggregator":
            aggregator = self.aggregators.get(pod["status"].get("podIP", ""))
            return aggregator is not None and aggregator.end_seen
        ours = (a for a in self.aggregators.values() if a.owner == labels[names.UID_LABEL])
        return any(a.end_seen and _pair(pod) in a.wanted for a in ours)

    async def _start(self, pod: Object) -> None:
        meta = pod["metadata"]
        role, number = meta["labels"][names.ROLE_LABEL], next(self._addresses)
        address = f"127.1.{number // 250}.{number % 250 + 1}"
        if role == "aggregator":
            self.aggregators[address] = StubAggregator(environment(pod, AggregatorLaunch))
            self.aggregators[address].owner = meta["labels"][names.UID_LABEL]
        started = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        ready = [{"type": "Ready", "status": "True"}]
        status = running(role, startedAt=started) | {"podIP": address, "conditions": ready}
        await self.api.change("pods", meta["name"], {"status": status}, meta["namespace"])

    def _asked(self, request: web.Request) -> StubAggregator:
        aggregator = self.aggregators.get(request.host.rsplit(":", 1)[0])
        if aggregator is None or aggregator.mute:
            raise web.HTTPServiceUnavailable
        return aggregator

    async def _status(self, request: web.Request) -> web.Response:
        aggregator = self._asked(request)
        ours = {names.UID_LABEL: aggregator.owner, names.ROLE_LABEL: "worker"}
        workers = [pod for pod in self._ours() if ours.items() <= pod["metadata"]["labels"].items()]
        there = {_pair(pod) for pod in workers if (pod.get("status") or {}).get("phase") == "Running"}
        return web.Response(body=msgspec.json.encode(aggregator.answer(there)))

    async def _control(self, request: web.Request) -> web.Response:
        aggregator = self._asked(request)
        desired = msgspec.json.decode(await request.read(), type=Desired)
        aggregator.apply(desired)
        return web.json_response({}, status=409 if desired.order < aggregator.desired.order else 200)


def _pair(pod: Object) -> tuple[int, int]:
    labels = pod["metadata"]["labels"]
    return int(labels[names.RANK_LABEL]), int(labels[names.ATTEMPT_LABEL])
