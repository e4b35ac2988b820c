"""The Prometheus poller: when it enqueues a job, and when it stops polling."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from msgspec import structs
from waiting import until

from backupsync.errors import BackupSyncError
from backupsync.planner.stragglers.samples import Samples, unusable_samples
from backupsync_operator.k8s.kinds import Key
from backupsync_operator.prometheus.client import Server, server_of
from backupsync_operator.prometheus.poller import PrometheusPoller, relevant_fields
from backupsync_operator.prometheus.queries import JobQuery
from backupsync_operator.settings import Settings

KEY = Key("lab", "digits")
ASKED = JobQuery("lab", "digits", "u-1", 1, 60.0)
HEALTHY = Samples(at=1000.0, window_id=7, epoch=1)


class Prometheus:
    """A fake Prometheus with scripted responses."""

    def __init__(self) -> None:
        self.response: Samples | Exception = HEALTHY
        self.asked: list[JobQuery] = []
        self.woken: list[Key] = []
        self.poller = PrometheusPoller(self._samples, self.woken.append, interval=0.01)

    async def _samples(self, question: JobQuery) -> Samples:
        self.asked.append(question)
        if isinstance(self.response, Exception):
            raise self.response
        return self.response

    async def answers(self, count: int) -> None:
        """Wait until `count` more responses have been processed."""
        wanted = len(self.asked) + count + 1
        await until(lambda: len(self.asked) >= wanted)


def run(body: Callable[[Prometheus], Awaitable[None]]) -> None:
    async def main() -> None:
        prometheus = Prometheus()
        prometheus.poller.watch(KEY, ASKED)
        try:
            await body(prometheus)
        finally:
            await prometheus.poller.close()

    asyncio.run(main())


def test_before_the_first_response_the_reason_is_not_asked_yet() -> None:
    async def body(prometheus: Prometheus) -> None:
        before = prometheus.poller.latest(KEY)
        assert (before.reason, before.epoch, before.workers) == ("NotAskedYet", 1, ())
        await until(lambda: prometheus.poller.latest(KEY) == HEALTHY)

    run(body)


def test_only_a_new_window_or_a_different_error_enqueues_the_job() -> None:
    async def body(prometheus: Prometheus) -> None:
        await prometheus.answers(2)
        assert prometheus.woken == [KEY]
        prometheus.response = structs.replace(HEALTHY, at=1015.0)  # scraped again, the same window
        await prometheus.answers(3)
        assert prometheus.poller.latest(KEY).at == 1015.0
        assert prometheus.woken == [KEY]
        for count, response in enumerate(
            (
                structs.replace(HEALTHY, at=1030.0, window_id=8),
                unusable_samples("MetricsStale", "61 s", epoch=1),
                unusable_samples("MetricsMissing", "there are none", epoch=1),
                structs.replace(HEALTHY, at=1045.0, window_id=8),
            ),
            start=2,
        ):
            prometheus.response = response
            await prometheus.answers(2)
            assert prometheus.woken == [KEY] * count
        prometheus.response = unusable_samples("MetricsStale", "62 s", epoch=1)
        await prometheus.answers(1)
        woken = len(prometheus.woken)
        prometheus.response = unusable_samples("MetricsStale", "77 s", epoch=1)
        await prometheus.answers(3)
        assert prometheus.poller.latest(KEY).problem == "77 s"
        assert len(prometheus.woken) == woken

    run(body)


def test_a_dropped_job_is_no_longer_queried() -> None:
    async def body(prometheus: Prometheus) -> None:
        await prometheus.answers(1)
        prometheus.poller.drop(KEY)
        asked = len(prometheus.asked)
        other = Key("lab", "other")
        prometheus.poller.watch(other, ASKED._replace(job="other"))
        await prometheus.answers(3)
        assert {question.job for question in prometheus.asked[asked:]} == {"other"}
        assert prometheus.poller.latest(KEY).reason == "NotAskedYet"

    run(body)


def test_a_new_epoch_discards_the_samples_and_an_edit_does_not() -> None:
    async def body(prometheus: Prometheus) -> None:
        await prometheus.answers(1)
        prometheus.poller.watch(KEY, ASKED._replace(stale_after=5.0))
        assert prometheus.poller.latest(KEY) == HEALTHY
        prometheus.poller.watch(KEY, ASKED._replace(epoch=2))
        assert prometheus.poller.latest(KEY).reason == "NotAskedYet"
        await prometheus.answers(2)
        assert prometheus.asked[-1].epoch == 2

    run(body)


def test_watching_the_same_query_again_keeps_the_schedule() -> None:
    async def body(prometheus: Prometheus) -> None:
        slow = PrometheusPoller(
            prometheus._samples, prometheus.woken.append, interval=3600.0, draw=lambda: 0.0
        )
        for _ in range(50):
            slow.watch(Key("lab", "slow"), ASKED._replace(job="slow"))
            await asyncio.sleep(0)
        await slow.close()
        assert [question.job for question in prometheus.asked].count("slow") == 1

    run(body)


def test_an_internal_error_does_not_stop_polling() -> None:
    async def body(prometheus: Prometheus) -> None:
        prometheus.response = KeyError("of ours")
        await prometheus.answers(2)
        assert prometheus.poller.latest(KEY).reason == "AnswerInvalid"
        prometheus.response = HEALTHY
        await until(lambda: prometheus.poller.latest(KEY) == HEALTHY)

    run(body)


def test_the_settings_configure_the_connection(tmp_path: Path) -> None:
    given = {
        "PROMETHEUS_URL": "https://thanos.example/team",
        "PROMETHEUS_TIMEOUT_SECONDS": "2.5",
        "PROMETHEUS_PARAMS": '{"dedup": "true"}',
        "PROMETHEUS_HEADERS": '{"X-Scope-OrgID": "team"}',
        "PROMETHEUS_CREDENTIALS": str(tmp_path),
        "PROMETHEUS_CA": "/ca.crt",
        "PROMETHEUS_SKIP_VERIFY": "true",
    }
    assert server_of(settings_with(**given)) == Server(
        url="https://thanos.example/team",
        timeout_seconds=2.5,
        params={"dedup": "true"},
        headers={"X-Scope-OrgID": "team"},
        credentials=str(tmp_path),
        ca="/ca.crt",
        skip_verify=True,
    )
    assert server_of(settings_with()) == Server(url="")


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("PROMETHEUS_URL", "prometheus:9090", "string_pattern|match"),
        ("PROMETHEUS_URL", "http://user:word@prometheus", "match"),
        ("PROMETHEUS_URL", "http://prometheus/api?x=1", "match"),
        ("PROMETHEUS_PARAMS", '{"Query": "up"}', "Query is set by the operator itself"),
        ("PROMETHEUS_PARAMS", "dedup=true", "Expecting value"),
        ("PROMETHEUS_PARAMS", '{"dedup": 1}', "valid string"),
        (
            "PROMETHEUS_HEADERS",
            '{"AUTHORIZATION": "Bearer x"}',
            "AUTHORIZATION is set by the operator itself",
        ),
        ("PROMETHEUS_INTERVAL_SECONDS", "0.1", "greater than or equal to 1"),
        ("PROMETHEUS_TIMEOUT_SECONDS", "0", "greater than 0"),
    ],
)
def test_an_invalid_setting_is_named(name: str, value: str, message: str) -> None:
    with pytest.raises(BackupSyncError, match=message) as caught:
        settings_with(**{name: value})
    assert f"BACKUPSYNC_{name}" in str(caught.value)


def settings_with(**given: str) -> Settings:
    needed = {"WORKER_IMAGE": "w", "AGGREGATOR_IMAGE": "a", "LEASE_NAMESPACE": "operators"}
    return Settings.from_environment({f"BACKUPSYNC_{k}": v for k, v in {**needed, **given}.items()})


def test_of_two_replicas_the_later_scrape_counts() -> None:
    """Each query may reach another replica, and a lagging one still has the previous window."""

    async def body(prometheus: Prometheus) -> None:
        await prometheus.answers(2)
        for response, expected in (
            (structs.replace(HEALTHY, at=993.0, window_id=6), 7),
            (structs.replace(HEALTHY, at=1015.0, window_id=8), 8),
            (unusable_samples("PrometheusTimeout", "late", epoch=1), 0),
            (structs.replace(HEALTHY, at=1008.0, window_id=7), 8),
            (structs.replace(HEALTHY, at=1030.0, window_id=1), 1),  # its process restarted
        ):
            prometheus.response = response
            await prometheus.answers(2)
            assert prometheus.poller.latest(KEY).window_id == expected
        assert len(prometheus.woken) == 5

    run(body)


def test_scrapes_from_before_a_clock_reset_are_discarded() -> None:
    async def body(prometheus: Prometheus) -> None:
        await prometheus.answers(2)
        for back, window, expected in ((ASKED.stale_after, 8, 7), (86_400.0, 9, 9), (86_385.0, 10, 10)):
            prometheus.response = structs.replace(HEALTHY, at=HEALTHY.at - back, window_id=window)
            await prometheus.answers(2)
            assert prometheus.poller.latest(KEY).window_id == expected

    run(body)


def test_the_relevant_fields_are_the_window_and_the_error() -> None:
    assert relevant_fields(None) is None
    assert relevant_fields(HEALTHY) == relevant_fields(structs.replace(HEALTHY, at=1.0, iteration_p50=9.0))
    assert relevant_fields(HEALTHY) != relevant_fields(structs.replace(HEALTHY, epoch=2))
