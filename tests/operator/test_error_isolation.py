"""An error in one job or object stops neither progress updates nor garbage collection."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from kubernetes_fakes.operator_cluster import Cluster, forever, job

from backupsync_operator.k8s.informer_cache import InformerCache, Object
from backupsync_operator.k8s.kinds import PODS, Key, Kind
from backupsync_operator.status.writer import ProgressWriter


def test_an_error_in_one_jobs_progress_does_not_affect_other_jobs() -> None:
    written: list[Key] = []

    async def write(key: Key) -> bool:
        if key.name == "odd":
            raise OverflowError("timestamp out of range")
        written.append(key)
        return True

    async def body() -> None:
        progress = ProgressWriter(write, rate=100.0, interval=0.01, tick_seconds=0.01)
        for name in ("odd", "even"):
            progress.follow(Key("default", name), asyncio.get_running_loop().time())
        task = asyncio.create_task(progress.run())
        async with asyncio.timeout(30):
            while len(written) < 3:
                assert not task.done()
                await asyncio.sleep(0.01)
        task.cancel()

    asyncio.run(body())
    assert {key.name for key in written} == {"even"}


@pytest.mark.usefixtures("_frequent_sweeps")
def test_an_unreadable_object_does_not_stop_the_operator(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    swept: list[Kind] = []
    objects = InformerCache.objects

    def unreadable(self: InformerCache, kind: Kind) -> Iterator[Object]:
        if kind is PODS:
            swept.append(kind)
            raise KeyError("metadata")
        return objects(self, kind)

    async def body(cluster: Cluster) -> None:
        monkeypatch.setattr(InformerCache, "objects", unreadable)
        async with cluster.operator() as operator:
            operator.request_resync()
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("a sweep", lambda: swept)
            await cluster.until("training", lambda: cluster.state() == "Running")

    run(body)
