"""Writes of one job's status build on each other, and leave nothing stale."""

import asyncio
import itertools
from typing import Any

import pytest
from documents import merged
from msgspec import structs

from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.control_api import AggregatorStatus
from backupsync_operator.k8s.kinds import Key
from backupsync_operator.status.writer import JobRecord, StatusWriter

from .test_status_builder import view


class SlowApi:
    """An API server that holds each patch until the test releases it."""

    def __init__(self) -> None:
        self.status: dict[str, Any] = {}
        self.asked, self.go = asyncio.Event(), asyncio.Event()

    async def patch(self, *_: Any) -> dict[str, Any]:
        self.status = merged(self.status, _[3]["status"])
        self.asked.set()
        await self.go.wait()
        return {"metadata": {"resourceVersion": "2"}}


def test_a_progress_update_never_reverts_a_concurrent_transition() -> None:
    async def body() -> None:
        api = SlowApi()
        writer = StatusWriter(api, lambda: 1000.0)  # type: ignore[arg-type]
        record = JobRecord(Key("default", "digits"), {"metadata": {"uid": "u", "resourceVersion": "1"}})
        record.memory, record.status_inputs = JobStatus(phase="Running"), view()
        ended = JobStatus(phase="Succeeded")

        async def reconcile() -> None:
            await writer.write(record, ended, view())
            record.memory = ended

        reconciling = asyncio.create_task(reconcile())
        await api.asked.wait()
        progress = asyncio.create_task(writer.write_progress(record))
        await asyncio.sleep(0)
        api.go.set()
        await asyncio.gather(reconciling, progress)
        assert api.status["state"] == "Succeeded"

    asyncio.run(body())


@pytest.mark.parametrize(
    "change", [{"phase": "Suspended"}, {"phase": "Failed"}, {"phase": "Succeeded"}, {"halting_since": 990.0}]
)
def test_the_time_remaining_costs_no_write_and_goes_when_the_job_stops(change: dict[str, Any]) -> None:
    async def body() -> None:
        api = SlowApi()
        api.go.set()
        times = itertools.count(1000.0, 10.0)
        writer = StatusWriter(api, lambda: next(times))  # type: ignore[arg-type]
        record = JobRecord(Key("default", "digits"), {"metadata": {"uid": "u", "resourceVersion": "1"}})
        running = JobStatus(phase="Running")
        progress = AggregatorStatus(
            job="digits", uid="u", epoch=running.aggregator.attempt, phase="Training", eta_seconds=12_000.0
        )
        running = structs.replace(running, progress=progress)
        record.memory, record.status_inputs = running, view()
        await writer.write(record, running, view())
        assert api.status["progress"]["remaining"] == "3h20m"
        written_at = api.status["progress"]["lastUpdateTime"]
        assert not await writer.write_progress(record, progress)

        await writer.write(record, structs.replace(running, **change), view())
        assert not api.status["progress"].keys() & {"remaining", "etaSeconds"}
        assert api.status["progress"]["lastUpdateTime"] == written_at

    asyncio.run(body())
