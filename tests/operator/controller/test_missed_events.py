"""Resyncs recover from events that a watch missed."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from kubernetes_fakes.api_errors import status
from kubernetes_fakes.fake_api import Refusal
from kubernetes_fakes.operator_cluster import Cluster, forever, job, settings

JOBS = "/apis/backupsync.dev/v1alpha1/backupsyncjobs"


def test_missed_deletions_are_detected(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator() as operator:
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            await cluster.quiet()
            await cluster.api.gone("pods", "digits-worker-1-1", unseen=True)
            await cluster.quiet()
            assert "digits-worker-1-2" not in cluster.pods()
            operator.request_resync()
            await cluster.until("its successor runs", lambda: "digits-worker-1-2" in cluster.running_pods())

    run(body)


def test_the_watches_survive_a_restart_of_the_server_with_its_history_gone(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            cluster.api.forget_history()
            cluster.api.cut_watches()
            await cluster.kubelet.exit("digits-worker-1-1", 1, "a crash")
            await cluster.until("its successor runs", lambda: "digits-worker-1-2" in cluster.running_pods())
            await cluster.api.put("backupsyncjobs", job("second"))
            await cluster.until("the second has succeeded", lambda: cluster.state("second") == "Succeeded")

    run(body)


@pytest.mark.parametrize("code", [401, 403, 500])
@pytest.mark.parametrize("path", [JOBS, "/api/v1/pods"])
def test_a_list_that_fails_is_tried_again_soon(run: Callable[..., Any], path: str, code: int) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator() as operator:
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            await cluster.quiet()
            await cluster.api.gone("pods", "digits-worker-1-1", unseen=True)
            cluster.api.refusals += [("GET", path, code, status(code, "NotNow", "NotNow"))] * 2
            operator.request_resync()
            await cluster.until("its successor runs", lambda: "digits-worker-1-2" in cluster.running_pods())

    run(body)


def test_a_missed_aggregator_deletion_is_detected_when_it_stops_responding(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever(durable=True)))
            await cluster.until("training", lambda: cluster.state() == "Running")
            await cluster.quiet()
            stub = cluster.kubelet.aggregator("digits-aggregator-1")
            assert stub is not None
            stub.mute = True
            await cluster.api.gone("pods", "digits-aggregator-1", unseen=True)
            await cluster.until("the next epoch", lambda: "digits-aggregator-2" in cluster.running_pods())

    run(body)


@pytest.mark.parametrize("namespaces", [(), ("default",)])
@pytest.mark.parametrize(("code", "reason"), [(401, "Unauthorized"), (404, "NotFound"), (400, "BadRequest")])
def test_an_unexpected_response_to_one_watch_only_restarts_it(
    run: Callable[..., Any], namespaces: tuple[str, ...], code: int, reason: str
) -> None:
    where = "/namespaces/default" if namespaces else ""

    async def body(cluster: Cluster) -> None:
        async with cluster.operator(namespaces=namespaces):
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            await cluster.quiet()
            refusal = "GET", f"/api/v1{where}/pods", code, status(code, reason, reason)
            cluster.api.refusals.append(refusal)
            cluster.api.cut_watches()
            await cluster.until("the answer", lambda: not cluster.api.refusals)
            await cluster.kubelet.exit("digits-worker-1-1", 1, "a crash")
            await cluster.until("its successor runs", lambda: "digits-worker-1-2" in cluster.running_pods())

            watchers = [task.get_name() for task in asyncio.all_tasks() if "watcher for" in task.get_name()]
            assert len(watchers) == len(set(watchers)) > 3  # no old watch outlives its replacement

    run(body)


@pytest.mark.parametrize("code", [401, 404])
def test_each_write_survives_one_unexpected_response(run: Callable[..., Any], code: int) -> None:
    """A 404 that names no object, from a load balancer or a server that has not loaded its CRDs yet."""
    odd: set[tuple[str, str]] = set()

    def refuse(verb: str, plural: str, *_: Any) -> Refusal | None:
        known = (verb, plural) in odd
        odd.add((verb, plural))
        return None if known else Refusal(code, "", "not now")

    async def body(cluster: Cluster) -> None:
        cluster.api.refuse = refuse
        key = f"/api/v1/namespaces/operators/secrets/{settings().key_secret}"
        cluster.api.refusals.append(("GET", key, code, b"not now"))
        async with cluster.operator(lease_seconds=12.0):
            await cluster.api.put("backupsyncjobs", job())
            await cluster.until("success", lambda: cluster.state() == "Succeeded")
            await cluster.until("it is reported", lambda: event_reasons(cluster) >= {"Running", "Completed"})
        assert odd >= {("POST", "pods"), ("PATCH", "backupsyncjobs"), ("POST", "events"), ("PUT", "leases")}
        assert not cluster.api.refusals

    run(body)


def event_reasons(cluster: Cluster) -> set[str]:
    """Reasons of the events that were written."""
    return {event["reason"] for event in cluster.api.all("events")}
