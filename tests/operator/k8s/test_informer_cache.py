"""The informer cache: trimmed objects, indexed by job, that trigger only relevant reconciles."""

from typing import Any

import pytest

from backupsync.analysis.memory_needs import ContainerMemory
from backupsync.planner.kube import names
from backupsync_operator.k8s.informer_cache import InformerCache, strip_unused_fields
from backupsync_operator.k8s.kinds import JOBS, NODES, PODS, SERVICES, Key

KEY = Key("default", "digits")


def child(name: str, version: int = 1, uid: str = "", **more: Any) -> dict[str, Any]:
    labels = {names.JOB_LABEL: "digits", names.UID_LABEL: "uid-1"}
    meta = {
        "name": name,
        "namespace": "default",
        "uid": uid or f"uid of {name}",
        "resourceVersion": str(version),
        "labels": labels,
        "ownerReferences": [{"uid": "uid-1"}],
        "managedFields": [{"manager": "kubectl"}],
    }
    return {"metadata": meta, "spec": {"nodeName": "n1", "containers": [{"name": "worker"}]}, **more}


def node(name: str, ready: str, beat: str = "1") -> dict[str, Any]:
    conditions = [
        {"type": "Ready", "status": ready, "lastHeartbeatTime": beat},
        {"type": "DiskPressure", "status": "False", "lastHeartbeatTime": beat},
    ]
    return {
        "metadata": {"name": name, "uid": name, "resourceVersion": beat},
        "status": {"conditions": conditions},
    }


def test_a_pod_is_found_by_its_job_and_holds_only_what_is_read() -> None:
    store = InformerCache()
    assert store.put(PODS, child("p", status={"phase": "Running", "hostIP": "10.0.0.1"})) == (KEY,)
    held = store.owned(PODS, KEY, "uid-1")["p"]
    assert held["status"] == {"phase": "Running"}
    assert held["spec"] == {"nodeName": "n1"}
    assert "managedFields" not in held["metadata"]
    assert store.owned(PODS, KEY, "uid-2") == {}
    foreign = child("q")
    foreign["metadata"]["ownerReferences"] = [{"uid": "uid-2"}]
    assert store.put(PODS, foreign) == (KEY,)
    assert set(store.owned(PODS, KEY, "uid-1")) == {"p"}


@pytest.mark.parametrize("label", [None, "another"])
def test_a_pod_whose_label_was_edited_is_still_its_owners_and_its_end_is_seen(label: str | None) -> None:
    store = InformerCache()
    pod = child("p", status={"phase": "Running"})
    pod["metadata"]["ownerReferences"] = [{"kind": "BackupSyncJob", "name": "digits", "uid": "uid-1"}]
    store.put(PODS, pod)
    meta = {**pod["metadata"], "resourceVersion": "2", "labels": {names.UID_LABEL: "uid-1"}}
    if label:
        meta["labels"][names.JOB_LABEL] = label
    store.put(PODS, {**pod, "metadata": meta})
    ended = {**pod, "metadata": {**meta, "resourceVersion": "3"}, "status": {"phase": "Failed"}}
    assert store.put(PODS, ended) == (KEY,)
    assert store.owned(PODS, KEY, "uid-1")["p"]["status"] == {"phase": "Failed"}
    assert store.remove(PODS, ended) == (KEY,)
    assert store.owned(PODS, KEY, "uid-1") == {}


def test_changes_of_unused_fields_trigger_no_reconcile() -> None:
    store = InformerCache()
    store.put(PODS, child("p", status={"phase": "Running"}))
    assert store.put(PODS, child("p", 2, status={"phase": "Running", "qosClass": "Burstable"})) == ()
    assert store.put(PODS, child("p", 3, status={"phase": "Failed"})) == (KEY,)


def test_a_change_that_arrives_with_the_response_to_a_patch_still_triggers_a_reconcile() -> None:
    store = InformerCache()
    store.put(PODS, child("p", status={"phase": "Running"}))
    patched = child("p", 3, status={"phase": "Failed"})
    store.put_patched(PODS, patched)
    assert (store.put(PODS, patched), store.put(PODS, patched)) == ((KEY,), ())


def test_status_writes_trigger_no_reconcile_but_edits_do() -> None:
    store = InformerCache()
    job = child("digits", uid="uid-1", status={})
    assert store.put(JOBS, job) == (KEY,)
    assert store.put(JOBS, {**child("digits", 2, "uid-1"), "status": {"state": "Running"}}) == ()
    edited = child("digits", 3, "uid-1", status={"state": "Running"})
    edited["spec"]["runPolicy"] = {"suspend": True}
    assert store.put(JOBS, edited) == (KEY,)
    found = store.job(KEY)
    assert found is not None
    assert found["metadata"]["resourceVersion"] == "3"


def test_an_older_version_does_not_overwrite_a_newer_one() -> None:
    store = InformerCache()
    store.put(PODS, child("p", 10, status={"phase": "Running"}))
    assert store.put(PODS, child("p", 9, status={"phase": "Pending"})) == ()
    assert store.children(PODS, KEY)["p"]["status"]["phase"] == "Running"


def test_the_deletion_of_a_predecessor_leaves_its_successor() -> None:
    store = InformerCache()
    store.put(SERVICES, child("s", uid="new"))
    assert store.remove(SERVICES, child("s", uid="old")) == ()
    assert "s" in store.children(SERVICES, KEY)
    assert store.remove(SERVICES, child("s", uid="new")) == (KEY,)
    assert store.children(SERVICES, KEY) == {}


def test_a_node_change_enqueues_its_jobs_but_a_heartbeat_does_not() -> None:
    store = InformerCache()
    store.put(PODS, child("p", status={"phase": "Running"}))
    assert store.put(NODES, node("n2", "True")) == ()
    assert store.put(NODES, node("n1", "True")) == (KEY,)
    assert store.put(NODES, node("n1", "True", beat="2")) == ()
    assert store.put(NODES, node("n1", "Unknown", beat="3")) == (KEY,)
    assert store.remove(NODES, node("n1", "Unknown")) == (KEY,)


def test_only_a_node_that_was_seen_counts_as_deleted_and_only_until_it_returns() -> None:
    store = InformerCache()
    store.put(PODS, child("p", status={"phase": "Running"}))
    store.remove(NODES, node("n1", "True"))
    assert not store.deleted_nodes
    for name in ("n1", "without pods"):
        store.put(NODES, node(name, "True"))
    store.prune(NODES, None, {"n1", "without pods"}, set())
    assert store.deleted_nodes == {"n1"}
    store.put(NODES, node("n1", "True"))
    assert not store.deleted_nodes


def test_objects_missing_from_a_list_are_pruned_unless_added_meanwhile() -> None:
    store = InformerCache()
    for name in ("old", "kept"):
        store.put(PODS, child(name))
    before = {"uid of old", "uid of kept"}
    store.put(PODS, child("fresh"))
    assert store.prune(PODS, None, before, {"uid of kept"}) == (KEY,)
    assert set(store.children(PODS, KEY)) == {"kept", "fresh"}
    assert store.prune(PODS, "elsewhere", {"uid of kept"}, set()) == ()


def test_a_late_response_does_not_resurrect_a_deleted_object() -> None:
    """An unscheduled pod is deleted at once, so the watch event arrives before the DELETE response."""
    store = InformerCache()
    store.put(PODS, child("p"))
    store.remove(PODS, child("p", 2))
    assert store.put(PODS, child("p", 2)) == ()
    assert store.owned(PODS, KEY, "uid-1") == {}
    assert store.put(PODS, child("p", 3, uid="its successor")) == (KEY,)


def test_a_cached_pod_keeps_the_memory_limit_that_an_oom_kill_is_reported_with():
    container = {"name": "worker", "image": "i", "resources": {"limits": {"memory": "700Mi", "cpu": "2"}}}
    cached = strip_unused_fields(PODS, {"metadata": {"name": "p"}, "spec": {"containers": [container]}})
    assert ContainerMemory.of(cached, "worker").limit == "700Mi"
    assert "cpu" not in str(cached)
