"""The operator reads the exit of a DDP worker from its pod's deletion, if that is all that it sees."""

from collections.abc import Callable
from typing import Any

from documents import terminated
from kubernetes_fakes.operator_cluster import Cluster, job
from message_facts import mentions

from backupsync.runtime.termination_message import SAVE_FAILED
from backupsync_operator.k8s.informer_cache import InformerCache
from backupsync_operator.k8s.kinds import JOBS, PODS, Key

SAVES = {"script": "train.py", "ddp": True, "resumes": True, "savesOnSigterm": True}
WORKER = "digits-worker-0-1"


def test_a_failed_save_is_a_warning_in_the_events_and_the_status(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        manifest = job(checkpoint={"storage": "1Gi"})
        manifest["spec"] |= {"program": SAVES, "training": {}}
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", manifest)
            await cluster.until("training", lambda: cluster.state() == "Running")
            cluster.kubelet.stopped = True
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": True}}})
            pod = await cluster.until("the deletion", lambda: deleted_pod(cluster))
            # Changed in place, so that only the deletion carries the exit.
            pod["status"] = terminated("worker", 75, "Error", f"{SAVE_FAILED}: rank 0 raised OSError")
            await cluster.api.gone("pods", WORKER)
            await cluster.until("the warning", lambda: "SaveFailed" in events(cluster))
            cluster.kubelet.stopped = False
            await cluster.until("the suspension", lambda: "Suspended" in events(cluster))
        assert [events(cluster)[reason]["type"] for reason in ("SaveFailed", "Suspended")] == ["Warning"] * 2
        remarks = {remark["reason"]: remark["message"] for remark in cluster.status()["remarks"]}
        assert mentions(remarks["SaveFailed"], "rank 0", "OSError")

    run(body)


def deleted_pod(cluster: Cluster) -> dict[str, Any] | None:
    pod = cluster.api.get("pods", WORKER)
    return pod if pod is not None and "deletionTimestamp" in pod["metadata"] else None


def events(cluster: Cluster) -> dict[str, Any]:
    return {event["reason"]: event for event in cluster.api.all("events")}


def test_a_deleted_pod_is_kept_until_a_plan_has_seen_it_or_its_job_is_gone() -> None:
    cache = InformerCache()
    key = Key("default", "digits")
    owner = {"metadata": {"name": "digits", "namespace": "default", "uid": "job"}}
    cache.put(JOBS, owner)

    def delete_pod(name: str) -> None:
        owners = [{"kind": "BackupSyncJob", "name": "digits"}]
        pod = {"metadata": {"name": name, "namespace": "default", "uid": name, "ownerReferences": owners}}
        cache.put(PODS, pod)
        cache.remove(PODS, pod)

    delete_pod("before the plan")
    seen = cache.removed_pods(key)
    delete_pod("during the plan")
    cache.forget_removed_pods(key, seen)
    assert [pod["metadata"]["name"] for pod in cache.removed_pods(key)] == ["during the plan"]
    cache.remove(JOBS, owner)
    delete_pod("after the job")
    assert cache.removed_pods(key) == []
