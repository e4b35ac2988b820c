"""Encrypted connections that are cut, or stay open but carry nothing: each worker behind a proxy."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import msgspec
import pytest
from real_jobs.tcp_proxy import Proxy
from real_jobs.threaded_job import ThreadedJob

from backupsync.trace import Membership
from backupsync_client.local.launch_config import LaunchBuilder


class Scenario(NamedTuple):
    """The job, and the iterations in which workers rejoined."""

    job: ThreadedJob
    proxies: dict[int, Proxy]
    pids: dict[int, int | None]
    joined_after_cut: int
    joined_after_silence: int
    pids_at_the_end: dict[int, int | None]


@pytest.fixture(scope="module")
def proxies() -> Iterator[dict[int, Proxy]]:
    made: dict[int, Proxy] = {}
    yield made
    for proxy in made.values():
        proxy.close()


@pytest.fixture(scope="module")
def scenario(module_jobs: Callable[[str], ThreadedJob], proxies: dict[int, Proxy]) -> Iterator[Scenario]:
    plain = LaunchBuilder.worker

    def behind_a_proxy(self: LaunchBuilder, job: Any, replica: Any, starts: int) -> Any:
        spawn = plain(self, job, replica, starts)
        if replica.rank not in proxies:
            proxies[replica.rank] = Proxy(int(spawn.launch.endpoint.rpartition(":")[2]))
        endpoint = f"tcp://127.0.0.1:{proxies[replica.rank].port}"
        return spawn._replace(launch=msgspec.structs.replace(spawn.launch, endpoint=endpoint))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LaunchBuilder, "worker", behind_a_proxy)
        yield inject_fault(module_jobs("cut-connections"), proxies)


def inject_fault(job: ThreadedJob, proxies: dict[int, Proxy]) -> Scenario:
    job.write(
        program={"entrypoint": "faulty:Uneven"},
        aggregation={
            "workers": 2,
            "backupWorkers": 1,
            "wire": {"transport": "Tcp", "heartbeatSeconds": 0.5, "timeoutSeconds": 3},
        },
        training={"iterations": 100_000},
        security={"encryption": "Curve"},
    ).start()
    job.wait(lambda: len(job.live()) == 3)
    pids = {rank: job.worker_pid(rank) for rank in range(3)}
    joined_after_cut = rejoin(job, proxies[0], 0, proxies[0].cut)
    joined_after_silence = rejoin(job, proxies[1], 1, proxies[1].silence)
    at_the_end = {rank: job.worker_pid(rank) for rank in range(3)}
    assert job.stop() == 130, job.explain()
    return Scenario(job, proxies, pids, joined_after_cut, joined_after_silence, at_the_end)


def rejoin(job: ThreadedJob, proxy: Proxy, rank: int, inject_fault: Callable[[], None]) -> int:
    """Inject a fault into the rank's connection, and wait until it reconnects and is accepted again."""

    def joins() -> list[int]:
        return [m.iteration for m in job.lines(Membership) if (m.rank, m.event) == (rank, "joined")]

    job.wait_until_accepted(rank, 1)
    connections, before = proxy.accepted, len(joins())
    inject_fault()
    job.wait(lambda: proxy.accepted > connections and len(joins()) > before)
    job.wait_until_accepted(rank, 1, since=joins()[-1] + 1)
    return joins()[-1]


def test_a_worker_whose_connection_is_cut_joins_again_and_is_accepted(scenario: Scenario) -> None:
    assert scenario.job.accepted(0, 1, since=scenario.joined_after_cut)


def test_a_worker_behind_a_half_open_connection_finds_out_and_joins_again(scenario: Scenario) -> None:
    assert scenario.joined_after_silence > scenario.joined_after_cut
    assert scenario.job.accepted(1, 1, since=scenario.joined_after_silence)


def test_no_process_is_replaced_for_a_bad_connection(scenario: Scenario) -> None:
    assert None not in scenario.pids.values()
    assert scenario.pids_at_the_end == scenario.pids


def test_training_continues_meanwhile(scenario: Scenario) -> None:
    updates = scenario.job.updates()
    assert [u.iteration for u in updates] == list(range(len(updates)))
    assert {u.accepted for u in updates} == {2}


def test_an_eavesdropper_sees_neither_the_job_nor_its_tensors(scenario: Scenario) -> None:
    uid = scenario.job.home.read_settings().uid
    for proxy in scenario.proxies.values():
        assert b"CURVE" in proxy.seen
        assert len(proxy.seen) > 1000
        assert uid.encode() not in proxy.seen
        assert b"weight" not in proxy.seen
