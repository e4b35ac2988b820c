"""The full operator replaces a straggler, even if it is killed at any write in the process."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any

import pytest
from kubernetes_fakes.fake_api import Object, Refusal
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from message_facts import mentions
from monitoring.fake_prometheus import FakePrometheus, scraped_for_any_target
from monitoring.metrics_page import page

from backupsync.planner.kube import names
from backupsync_operator.controller import executor
from backupsync_operator.status.builder import memory_of

RULE = {
    "mode": "Enforce",
    "minimumPeers": 2,
    "warmUpWindows": 1,
    "patience": {"withSlack": 2, "withoutSlack": 1},
    "cooldown": {"seconds": 0.5, "factor": 1},
    "late": {"maximum": 0.8},
    "restartFirst": False,
}
SLOW = "digits-worker-1-1"
SUCCESSOR = "digits-worker-1-2"
STEPS = 5
"""Writes per replacement: status and pod, status and old pod, status. Each test kills at one of them."""

Run = Callable[..., Any]


class Windows:
    """A fake Prometheus that completes a window on each query, with the workers in `slow` being slow."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.number, self.slow = cluster, 0, frozenset[str]()

    def page(self) -> str:
        self.number += 1
        return page(self.number, self._busy())

    def _busy(self) -> Mapping[tuple[int, int], float]:
        busy = {}
        for pod in self.cluster.api.all("pods"):
            labels, name = pod["metadata"]["labels"], pod["metadata"]["name"]
            runs = (pod.get("status") or {}).get("phase") == "Running"
            if runs and labels[names.ROLE_LABEL] == "worker":
                pair = int(labels[names.RANK_LABEL]), int(labels[names.ATTEMPT_LABEL])
                busy[pair] = 0.4 if name in self.slow else 0.1
        return busy


@asynccontextmanager
async def watched(cluster: Cluster) -> AsyncIterator[tuple[Windows, dict[str, Any]]]:
    """Yield a fake Prometheus and the operator settings that point to it."""
    windows = Windows(cluster)
    async with FakePrometheus(scraped_for_any_target(windows.page)) as prometheus:
        yield windows, {"prometheus_url": prometheus.url, "prometheus_interval_seconds": 1.0}


def spec(**rule: Any) -> dict[str, Any]:
    return {**forever(durable=True), "stragglers": {**RULE, **rule}}


async def trained(cluster: Cluster, windows: Windows, **rule: Any) -> None:
    """Start a job and wait until it has been assessed as healthy."""
    await cluster.api.put("backupsyncjobs", job(**spec(**rule)))
    await cluster.until("training", lambda: cluster.state() == "Running")
    await cluster.until("a window", lambda: cluster.condition("StragglersPresent").get("status") == "False")
    windows.slow = frozenset({SLOW})


def steps(cluster: Cluster) -> list[tuple[str, int, int]]:
    return [(s.kind, s.rank, s.attempt) for s in memory_of(cluster.status()).stragglers.steps]


def events(cluster: Cluster) -> list[str]:
    return [event["reason"] for event in cluster.api.all("events")]


def rank(cluster: Cluster, number: int) -> dict[str, Any]:
    return next((r for r in cluster.status().get("ranks", []) if r["rank"] == number), {})


def created(cluster: Cluster) -> list[str]:
    """Return the worker pods in creation order, without rejected ones."""
    return [name for verb, plural, name in cluster.api.writes if (verb, plural) == ("POST", "pods")]


async def replaced(cluster: Cluster) -> None:
    await cluster.until("its successor alone", lambda: rank(cluster, 1).get("attempt") == 2)
    await cluster.until("the slow one's end", lambda: SLOW not in cluster.running_pods())
    await cluster.until("nothing under way", lambda: memory_of(cluster.status()).stragglers.under_way is None)
    await cluster.quiet()


def test_a_straggler_is_replaced_and_reported(run: Run) -> None:
    async def body(cluster: Cluster) -> None:
        async with (
            watched(cluster) as (windows, found_by),
            cluster.operator(**found_by, progress_seconds=0.5),
        ):
            await trained(cluster, windows)
            await cluster.api.change("pods", SLOW, {"spec": {"nodeName": "n1"}})
            await cluster.until("it is named", lambda: cluster.status().get("slow") == 1)
            assert rank(cluster, 1)["slow"] is True
            assert "times the median of its peers" in rank(cluster, 1)["reason"]
            assert cluster.condition("StragglersPresent")["status"] == "True"
            await replaced(cluster)
            affinity = cluster.api.get("pods", SUCCESSOR)["spec"]["affinity"]
            assert list(affinity) == ["podAntiAffinity"]
            await cluster.until("it has recovered", lambda: cluster.status().get("slow") == 0)
            await cluster.until("told", lambda: "StragglerRecovered" in events(cluster))
        assert steps(cluster) == [("Surge", 1, 1)]
        assert [name for name in created(cluster) if name.startswith("digits-worker-1-")] == [SLOW, SUCCESSOR]
        reported = events(cluster)
        for reason in ("StragglerDetected", "StragglerSurged", "CandidatePromoted", "StragglerReplaced"):
            assert reported.count(reason) == 1
        message = [d["text"] for d in cluster.status()["decisions"]]
        assert any(text.startswith("replace worker 1") for text in message)

    run(body)


@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("write", range(STEPS))
def test_killed_in_the_middle_it_is_replaced_once(run: Run, write: int, moment: str) -> None:
    async def body(cluster: Cluster) -> None:
        async with watched(cluster) as (windows, found_by):
            operator, dying, count = cluster.start(**found_by), asyncio.Event(), 0
            await trained(cluster, windows)

            def killed(_: str, plural: str, __: str) -> None:
                nonlocal count
                if plural not in ("leases", "events"):
                    if count == write:
                        cluster.sever(operator)
                        dying.set()
                    count += 1

            setattr(cluster.api, moment, killed)
            await cluster.until("its death", dying.is_set)
            setattr(cluster.api, moment, lambda *_: None)
            await cluster.kill(operator)
            async with cluster.operator(**found_by):
                await replaced(cluster)
        assert steps(cluster) == [("Surge", 1, 1)]
        assert [n for n in cluster.running_pods() if "worker-1" in n] == [SUCCESSOR]
        assert [n for n in dict.fromkeys(created(cluster)) if "worker-1" in n] == [SLOW, SUCCESSOR]
        assert not memory_of(cluster.status()).restarts

    run(body)


def test_a_pause_defers_the_replacement_until_it_is_lifted(run: Run) -> None:
    """An annotation does not change the generation, but still triggers a reconcile."""

    async def body(cluster: Cluster) -> None:
        async with (
            watched(cluster) as (windows, found_by),
            cluster.operator(**found_by, progress_seconds=0.5),
        ):
            await trained(cluster, windows)
            await pause(cluster, "true")
            await cluster.until("it is named", lambda: cluster.status().get("slow") == 1)
            seen = windows.number
            await cluster.until("windows pass", lambda: windows.number > seen + 2)
            assert steps(cluster) == []
            assert mentions(rank(cluster, 1)["reason"], "annotation", "pauses")
            await pause(cluster, None)
            await replaced(cluster)

    run(body)


async def pause(cluster: Cluster, value: str | None) -> None:
    annotations = {"backupsync.dev/pause-stragglers": value}
    await cluster.api.change("backupsyncjobs", "digits", {"metadata": {"annotations": annotations}})


def test_an_unschedulable_replacement_is_withdrawn(run: Run) -> None:
    async def body(cluster: Cluster) -> None:
        async with watched(cluster) as (windows, found_by), cluster.operator(**found_by):
            await trained(cluster, windows, surge={"pendingSeconds": 2})
            cluster.kubelet.runs = lambda pod: pod["metadata"]["name"] != SUCCESSOR
            await cluster.until("its successor", lambda: SUCCESSOR in cluster.pods())
            windows.slow = frozenset()
            await cluster.until("withdrawn", lambda: "SurgeCancelled" in events(cluster))
            await cluster.until("gone", lambda: SUCCESSOR not in cluster.pods())
            assert SLOW in cluster.running_pods()
            assert cluster.state() == "Running"
            pod = cluster.api.get("pods", SLOW)
            assert pod is not None
            assert "deletionTimestamp" not in pod["metadata"]

    run(body)


def test_a_suspension_in_the_middle_leaves_nothing_behind(run: Run) -> None:
    async def body(cluster: Cluster) -> None:
        async with watched(cluster) as (windows, found_by), cluster.operator(**found_by):
            await trained(cluster, windows)
            cluster.kubelet.runs = lambda pod: pod["metadata"]["name"] != SUCCESSOR
            await cluster.until("its successor", lambda: SUCCESSOR in cluster.pods())
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": True}}})
            await cluster.until("rest", lambda: cluster.state() == "Suspended" and not cluster.pods())
            assert memory_of(cluster.status()).stragglers.under_way is None

    run(body)


def test_a_job_scaled_to_too_few_peers_keeps_training_and_reports_that_detection_is_off(run: Run) -> None:
    async def body(cluster: Cluster) -> None:
        async with (
            watched(cluster) as (windows, found_by),
            cluster.operator(**found_by, progress_seconds=0.5),
        ):
            await trained(cluster, windows)
            windows.slow = frozenset()
            scaled = {"spec": {"aggregation": {"workers": 1}}}
            await cluster.api.change("backupsyncjobs", "digits", scaled)
            await cluster.until("two workers", lambda: cluster.status()["workers"]["running"] == 2)
            facts = "only 1", "stragglers.minimumPeers", "2"
            await cluster.until("why", lambda: mentions(str(rank(cluster, 1).get("reason")), *facts))
            assert rank(cluster, 1)["verdict"] == "Uncertain"
            assert cluster.condition("Accepted")["status"] == "True"
            assert cluster.state() == "Running"

    run(body)


def test_a_rejected_replacement_blocks_no_other_pod(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor, "rejection_backoff", lambda rejected: 3600.0)

    def refuse(verb: str, plural: str, name: str, body: Object) -> Refusal | None:
        refused = (verb, plural, name) == ("POST", "pods", SUCCESSOR)
        return Refusal(403, "Forbidden", "exceeded quota: team") if refused else None

    async def body(cluster: Cluster) -> None:
        async with (
            watched(cluster) as (windows, found_by),
            cluster.operator(**found_by, progress_seconds=0.5),
        ):
            await trained(cluster, windows)
            cluster.api.refuse = refuse
            await cluster.until("it is reported", lambda: "Forbidden" in events(cluster))
            await cluster.api.gone("pods", "digits-worker-0-1")
            await cluster.until("the next", lambda: "digits-worker-0-2" in cluster.running_pods())
            assert created(cluster).count(SUCCESSOR) <= 1, "and its own backoff is kept"

    run(body)
