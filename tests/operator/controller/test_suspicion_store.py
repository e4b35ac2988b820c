"""Suspicions are stored with the Lease, follow their jobs, expire, and stay cleared."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest
from kubernetes.aio.client import Configuration
from kubernetes_fakes.fake_api import FakeApi, Object, Refusal
from msgspec import structs
from waiting import until

from backupsync.planner.kube.suspicions import (
    CLEARED_ANNOTATION,
    MAX_CLEARED_NODES,
    MAX_SUSPICIONS,
    SUSPICIONS_ANNOTATION,
    encode,
    read_suspicions,
    with_cleared,
)
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.planner.stragglers.remediation_history import with_suspicion
from backupsync_operator.controller.suspected_nodes import SuspicionStore
from backupsync_operator.k8s.api import Api
from backupsync_operator.k8s.kinds import Key
from backupsync_operator.k8s.leader_election import LeaderElector

START = 1_800_000_000.0
HOUR = 3600.0
DAY = 24 * HOUR
LEASE = ("leases", "backupsync-operator")
ANNOTATIONS_LIMIT = 256 * 1024
"""The API server's limit for all annotations of an object, in bytes."""


class World:
    """An API server, a clock, the jobs' states, and the current leader."""

    lease: LeaderElector
    store: SuspicionStore

    def __init__(self, server: FakeApi) -> None:
        self.server = server
        self.now = START
        self.jobs: dict[str, JobStatus] = {}

    @asynccontextmanager
    async def leader(self, identity: str = "a", seconds: float = DAY) -> AsyncIterator[None]:
        """Lead for the duration of the block. The Lease is renewed only on request."""
        api = Api(Configuration(host=self.server.url))
        self.lease = LeaderElector(api, "operators", LEASE[1], identity, seconds=DAY)
        await self.lease.acquire()
        self.store = SuspicionStore(self.lease, seconds, lambda: self.now)
        holding = asyncio.create_task(self.lease.hold())
        try:
            yield
            assert not holding.done()
        finally:
            holding.cancel()
            await asyncio.gather(holding, return_exceptions=True)
            await self.lease.release()
            await api.close()

    def suspect(self, job: str, node: str, weight: float = 1.0, evidence: str = "") -> None:
        memory = self.jobs.get(job, JobStatus())
        history = with_suspicion(memory.stragglers, node, self.now, weight, evidence)
        self.jobs[job] = structs.replace(memory, stragglers=history)
        self.report(job)

    def report(self, job: str) -> None:
        self.store.update(Key("lab", job), f"uid-{job}", self.jobs[job], annotates_nodes=False)

    def avoided_by(self, job: str) -> list[str]:
        memory = self.store.without_void(Key("lab", job), f"uid-{job}", self.jobs[job])
        return [found.node for found in memory.stragglers.nodes]

    def suspected(self) -> list[tuple[str, str]]:
        return sorted((found.node, found.job) for found in self.store.current())

    def annotations(self) -> Object:
        return self.server.get(*LEASE, "operators")["metadata"].get("annotations") or {}

    async def annotate(self, key: str, value: str) -> None:
        await self.server.change(*LEASE, {"metadata": {"annotations": {key: value}}}, "operators")

    async def clear(self, node: str) -> None:
        dismissed = [found for found in self.store.current() if found.node == node]
        await self.annotate(CLEARED_ANNOTATION, encode(with_cleared({}, dismissed)))

    async def renew(self) -> None:
        before = self.lease.renewed_at
        self.lease.renew_now()
        await until(lambda: self.lease.renewed_at != before)


def run(body: Callable[[World], Awaitable[None]]) -> None:
    async def main() -> None:
        async with FakeApi() as server:
            await body(World(server))

    asyncio.run(main())


def test_a_suspicion_is_stored_at_once_and_lasts_under_the_next_leader_until_it_expires():
    async def body(world: World) -> None:
        async with world.leader("a"):
            world.suspect("digits", "n1", evidence="worker 2 is 1.4 times slower")
            (stored,) = await until(lambda: read_suspicions(world.annotations()))
            assert (stored.evidence, stored.expires_at) == ("worker 2 is 1.4 times slower", START + DAY)
        async with world.leader("b"):
            world.now = START + DAY - 1
            assert world.store.current() == (stored,)
            world.now = START + DAY
            assert world.suspected() == world.avoided_by("digits") == []
            await world.renew()
            assert SUSPICIONS_ANNOTATION not in world.annotations()

    run(body)


def test_a_new_setting_applies_to_the_stored_suspicions():
    async def body(world: World) -> None:
        async with world.leader():
            world.suspect("digits", "n1")
        async with world.leader(seconds=HOUR):
            assert [found.expires_at for found in world.store.current()] == [START + HOUR]
        async with world.leader(seconds=0):
            world.suspect("digits", "n2")
            assert world.suspected() == []

    run(body)


def test_a_job_withdraws_only_its_own_suspicion_also_after_hours():
    async def body(world: World) -> None:
        async with world.leader():
            world.suspect("a", "n1")
            world.suspect("b", "n1")
            world.now += 5 * HOUR
            world.suspect("a", "n2")
            assert world.suspected() == [("n1", "lab/a"), ("n1", "lab/b"), ("n2", "lab/a")]
            world.suspect("a", "n1", weight=-1.0)
        async with world.leader():
            assert world.suspected() == [("n1", "lab/b"), ("n2", "lab/a")]

    run(body)


def test_a_cleared_node_returns_only_with_new_evidence():
    async def body(world: World) -> None:
        async with world.leader():
            world.suspect("digits", "n1")
            await world.clear("n1")
            await world.renew()
            assert world.suspected() == []
        async with world.leader("b"):
            world.now += 60
            world.suspect("digits", "n2")  # its history still has n1
            assert world.suspected() == [("n2", "lab/digits")]
            assert world.avoided_by("digits") == ["n2"]
            world.suspect("digits", "n1")
            assert world.suspected() == [("n1", "lab/digits"), ("n2", "lab/digits")]

    run(body)


def test_a_restored_job_does_not_repeat_its_suspicion():
    async def body(world: World) -> None:
        async with world.leader():
            world.suspect("digits", "n1")
            world.jobs["restored"] = structs.replace(world.jobs["digits"], origin="uid-digits")
            world.report("restored")
            assert world.suspected() == [("n1", "lab/restored")]

    run(body)


def test_the_store_is_bounded_and_one_node_does_not_displace_the_others():
    async def body(world: World) -> None:
        async with world.leader():
            world.suspect("first", "n0")
            for number in range(2 * MAX_SUSPICIONS):
                world.now += 1
                world.suspect(f"job-{number}", "n" * 253, evidence="🐌" * 10_000)
        stored = read_suspicions(world.annotations())
        assert len(stored) == MAX_SUSPICIONS
        assert {"lab/first", f"lab/job-{2 * MAX_SUSPICIONS - 1}"} < {found.job for found in stored}
        many = (structs.replace(stored[0], node=f"{number:0253}") for number in range(1000))
        cleared = with_cleared({}, many)
        assert len(cleared) == MAX_CLEARED_NODES
        assert len((encode(stored) + encode(cleared)).encode()) < ANNOTATIONS_LIMIT

    run(body)


@pytest.mark.parametrize("node", ["attempt 2", "n1\n", "N1", "n" * 254])
def test_a_name_that_no_pod_could_avoid_is_not_remembered(node):
    async def body(world: World) -> None:
        async with world.leader():
            world.suspect("digits", node)
            assert world.suspected() == []

    run(body)


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("key", [SUSPICIONS_ANNOTATION, CLEARED_ANNOTATION])
def test_a_malformed_annotation_is_reported_once_and_ignored(key, caplog):
    async def body(world: World) -> None:
        async with world.leader():
            pass
        await world.annotate(key, "[1")
        async with world.leader():
            world.suspect("digits", "n1")
            await world.renew()
            assert [found.node for found in read_suspicions(world.annotations())] == ["n1"]

    run(body)
    (warning,) = warnings_in(caplog)
    assert key in warning


def test_a_policy_that_forbids_the_annotation_costs_neither_the_lease_nor_the_suspicion(caplog):
    def refuse(verb: str, plural: str, name: str, lease: Object) -> Refusal | None:
        return Refusal(403, "Forbidden", "no annotations") if lease["metadata"].get("annotations") else None

    async def body(world: World) -> None:
        world.server.refuse = refuse
        async with world.leader():
            world.suspect("digits", "n1")
            await world.renew()
            await world.renew()
            assert world.suspected() == [("n1", "lab/digits")]
        assert world.server.get(*LEASE, "operators")["spec"]["holderIdentity"] == ""

    run(body)
    (warning,) = warnings_in(caplog)
    assert "no annotations" in warning


def test_a_lease_that_a_client_has_just_annotated_is_still_released():
    async def body(world: World) -> None:
        async with world.leader():
            await world.annotate("example.com/note", "kept")
        assert world.server.get(*LEASE, "operators")["spec"]["holderIdentity"] == ""
        assert world.annotations() == {"example.com/note": "kept"}

    run(body)
