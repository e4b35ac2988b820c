"""Leader election with a Lease."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from types import SimpleNamespace
from typing import Any

import pytest
from kubernetes.aio.client import Configuration
from kubernetes_fakes.fake_api import FakeApi, Refusal
from real_jobs.tcp_proxy import Proxy
from waiting import until

from backupsync_operator.k8s.api import Api
from backupsync_operator.k8s.leader_election import (
    DEADLINE_FRACTION,
    RETRY_FRACTION,
    LeaderElector,
    LeaseLost,
)


def run(body: Callable[[FakeApi, Callable[..., LeaderElector]], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(60), FakeApi() as server:
            apis: list[Api] = []

            def lease(identity: str, seconds: float = 120.0) -> LeaderElector:
                apis.append(Api(Configuration(host=server.url)))
                return LeaderElector(apis[-1], "operators", "backupsync-operator", identity, seconds, 0.05)

            try:
                await body(server, lease)
            finally:
                for api in apis:
                    await api.close()

    asyncio.run(main())


def spec(server: FakeApi) -> dict[str, Any]:
    held = server.get("leases", "backupsync-operator", "operators")
    assert held is not None
    return dict(held["spec"])


def test_the_first_operator_creates_the_lease_with_a_term_of_at_least_the_unix_time() -> None:
    async def body(server: FakeApi, lease: Callable[..., LeaderElector]) -> None:
        started = int(time.time())
        assert await lease("a").acquire() >= started
        assert spec(server)["holderIdentity"] == "a"
        held = server.get("leases", "backupsync-operator", "operators")
        assert held is not None
        assert held["metadata"]["labels"] == {"app.kubernetes.io/name": "backupsync"}, "clients look for it"

    run(body)


def test_a_standby_takes_over_at_once_when_the_holder_releases_and_under_a_higher_term() -> None:
    async def body(server: FakeApi, lease: Callable[..., LeaderElector]) -> None:
        first, second = lease("a"), lease("b")
        term = await first.acquire()
        waiting = asyncio.create_task(second.acquire())
        renewing = asyncio.create_task(first.hold())
        for _ in range(5):
            await until(lambda before=first.renewed_at: first.renewed_at != before)
        assert not waiting.done()
        assert not renewing.done()
        renewing.cancel()
        await first.release()
        assert await waiting == term + 1
        assert (spec(server)["holderIdentity"], first.term) == ("b", 0)

    run(body)


def test_a_standby_takes_over_when_the_holder_is_dead_but_not_before() -> None:
    async def body(server: FakeApi, lease: Callable[..., LeaderElector]) -> None:
        term = await lease("a", 2.0).acquire()
        started = time.monotonic()
        assert await lease("b", 2.0).acquire() == term + 1
        assert time.monotonic() - started >= 2.0  # it waited for the full lease duration

    run(body)


def test_the_same_operator_restarted_waits_for_nothing_and_still_gets_a_higher_term() -> None:
    async def body(server: FakeApi, lease: Callable[..., LeaderElector]) -> None:
        term = await lease("a").acquire()
        assert await lease("a").acquire() == term + 1

    run(body)


def test_a_recreated_lease_does_not_lower_the_term(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(time=lambda: 1_800_000_000.0)
    monkeypatch.setattr("backupsync_operator.k8s.leader_election.time", clock)

    async def body(server: FakeApi, lease: Callable[..., LeaderElector]) -> None:
        term = await lease("a").acquire()
        await server.gone("leases", "backupsync-operator", "operators")
        clock.time = lambda: 1_800_000_001.0
        assert await lease("b").acquire() > term

    run(body)


def test_exactly_one_of_many_candidates_becomes_leader() -> None:
    async def body(server: FakeApi, lease: Callable[..., LeaderElector]) -> None:
        leases = [lease(name) for name in "abcdef"]
        tasks = [asyncio.create_task(one.acquire()) for one in leases]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        tried = len(server.reads)
        await until(lambda: len(server.reads) >= tried + 5 * len(leases))  # the others keep trying
        assert sum(lease.term > 0 for lease in leases) == 1
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    run(body)


@pytest.mark.parametrize("taker", ["b", "a"])
def test_a_leader_that_finds_another_holder_gives_up(taker: str) -> None:
    async def body(server: FakeApi, lease: Callable[..., LeaderElector]) -> None:
        first = lease("a")
        await first.acquire()
        change = {"holderIdentity": taker, "leaseTransitions": first.term + 1}
        await server.change("leases", "backupsync-operator", {"spec": change}, "operators")
        with pytest.raises(LeaseLost, match=f"is now held by {taker}"):
            await first.hold()
        assert first.term == 0

    run(body)


def test_a_holder_that_cannot_renew_gives_up_before_another_may_take_over() -> None:
    async def body(server: FakeApi, lease: Callable[..., LeaderElector]) -> None:
        first = lease("a", 2.0)
        await first.acquire()
        server.refuse = lambda *_: Refusal(500, "InternalError", "etcd has no leader")
        with pytest.raises(LeaseLost, match="not renewed in time"):
            await first.hold()

    run(body)
    assert DEADLINE_FRACTION + RETRY_FRACTION < 1


def test_a_silently_dropped_connection_does_not_lose_the_lease() -> None:
    async def body(server: FakeApi, _: Callable[..., LeaderElector]) -> None:
        proxy = Proxy(int(server.url.rpartition(":")[2]))
        api = Api(Configuration(host=f"http://127.0.0.1:{proxy.port}"))
        held = LeaderElector(api, "operators", "backupsync-operator", "a", 6.0, 0.05)
        await held.acquire()
        proxy.silence()
        renewing = asyncio.create_task(held.hold())
        first = held.renewed_at
        try:
            while held.renewed_at == first:
                assert not renewing.done(), renewing.result()
                await asyncio.sleep(0.01)
        finally:
            renewing.cancel()
            await api.close()
            proxy.close()
        assert proxy.accepted == 2

    run(body)


def test_a_lost_response_does_not_lose_the_lease() -> None:
    async def body(server: FakeApi, lease: Callable[..., LeaderElector]) -> None:
        first = lease("a")
        await first.acquire()
        # A renewal whose response was lost leaves a new version with the same holder and term.
        await server.change("leases", "backupsync-operator", {"spec": {"renewTime": "later"}}, "operators")
        renewed, before = asyncio.create_task(first.hold()), first.renewed_at
        while first.renewed_at == before:
            assert not renewed.done()
            await asyncio.sleep(0.01)
        renewed.cancel()

    run(body)
