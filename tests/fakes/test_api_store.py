"""The fake API server's store rejects requests and notifies watches like a real one."""

import json

import pytest
from kubernetes_fakes.api_errors import Refusal
from kubernetes_fakes.api_resources import discovery, target_of
from kubernetes_fakes.api_selectors import Selection
from kubernetes_fakes.api_store import ApiStore
from kubernetes_fakes.api_streams import watch

POD = ("pods", "default", "p")
JOB = ("backupsyncjobs", "default", "digits")
LEASE = ("leases", "operators", "term")


@pytest.fixture
def store():
    return ApiStore()


def create(store, key=POD, **body):
    return store.create(key, {"metadata": {"name": key[2], **body.pop("metadata", {})}, **body})


def refused(action, *arguments, **options):
    with pytest.raises(Refusal) as caught:
        action(*arguments, **options)
    return caught.value.code, caught.value.body["reason"], caught.value.body["message"]


def events_of(poll):
    lines, _ = poll()
    return [(event["type"], event["object"]["metadata"]["name"]) for event in map(json.loads, lines)]


def test_names_are_unique_and_missing_objects_cannot_be_changed(store):
    create(store, JOB)
    name = 'backupsyncjobs.backupsync.dev "digits"'
    assert refused(create, store, JOB) == (409, "AlreadyExists", f"{name} already exists")
    store.remove(JOB)
    assert refused(store.patch, JOB, {}) == (404, "NotFound", f"{name} not found")
    assert refused(store.delete, JOB, {})[0] == 404
    assert refused(store.create, ("pods", "default", ""), {})[:2] == (422, "Invalid")


def test_a_stale_resource_version_conflicts(store):
    old = create(store, LEASE, spec={"holder": "a"})
    store.replace(LEASE, {**old, "spec": {"holder": "b"}})
    assert refused(store.replace, LEASE, {**old, "spec": {"holder": "c"}})[:2] == (409, "Conflict")
    stale = {"metadata": {"resourceVersion": old["metadata"]["resourceVersion"]}}
    assert refused(store.patch, LEASE, stale)[:2] == (409, "Conflict")
    assert refused(store.replace, LEASE, {"metadata": {}, "spec": {}})[:2] == (422, "Invalid")
    assert refused(store.delete, LEASE, {"preconditions": {"uid": "another"}})[:2] == (409, "Conflict")
    assert store.get(LEASE)["spec"] == {"holder": "b"}


def test_status_changes_only_by_its_subresource_and_only_the_spec_bumps_the_generation(store):
    create(store, JOB, spec={"workers": 2}, status={"state": "Succeeded"})
    assert "status" not in store.get(JOB)
    store.patch(JOB, {"spec": {"workers": 3}, "status": {"state": "Running"}})
    assert "status" not in store.get(JOB)
    store.patch(JOB, {"spec": {"workers": 4}, "status": {"state": "Running"}}, "status")
    held = store.get(JOB)
    assert (held["spec"], held["status"], held["metadata"]["generation"]) == (
        {"workers": 3},
        {"state": "Running"},
        2,
    )


def test_a_no_op_update_creates_no_version_and_no_event(store):
    before = create(store, JOB, spec={"workers": 2})
    assert store.patch(JOB, {"spec": {"workers": 2, "gone": None}}) is before
    assert len(store.since(0)) == 1


def test_a_dry_run_is_validated_and_not_stored(store):
    assert store.create(JOB, {"metadata": {"name": "digits"}}, dry_run=True)["metadata"]["uid"]
    assert store.objects == {}
    create(store, JOB)
    assert refused(store.create, JOB, {"metadata": {"name": "digits"}}, dry_run=True)[0] == 409


def test_a_pod_stays_until_its_kubelet_confirms_unless_it_has_ended_or_is_forced(store):
    create(store)
    left = store.delete(POD, {"gracePeriodSeconds": 5})
    assert left["metadata"]["deletionGracePeriodSeconds"] == 5
    assert store.delete(POD, {}) is left
    store.delete(POD, {"gracePeriodSeconds": 0})
    assert POD not in store.objects
    create(store)
    store.patch(POD, {"status": {"phase": "Failed"}}, "status")
    store.delete(POD, {})
    assert POD not in store.objects


def test_dependents_are_deleted_with_their_last_owner_and_pods_gracefully(store):
    uids = [create(store, ("configmaps", "default", name))["metadata"]["uid"] for name in ("first", "second")]
    both = {"ownerReferences": [{"uid": uid} for uid in uids]}
    create(store, metadata=both)
    create(store, ("services", "default", "s"), metadata=both)
    store.delete(("configmaps", "default", "first"), {})
    assert len(store.objects) == 3
    store.delete(("configmaps", "default", "second"), {})
    assert list(store.objects) == [POD]
    assert "deletionTimestamp" in store.get(POD)["metadata"]


def test_a_watch_starts_at_the_given_version_or_with_the_current_objects(store):
    version = create(store)["metadata"]["resourceVersion"]
    create(store, ("pods", "other", "q"))
    target = target_of("/api/v1/pods")
    assert events_of(watch(store, target, {"resourceVersion": version})) == [("ADDED", "q")]
    assert events_of(watch(store, target, {})) == [("ADDED", "p"), ("ADDED", "q")]
    assert events_of(watch(store, target_of("/api/v1/namespaces/other/pods"), {})) == [("ADDED", "q")]
    store.forget()
    lines, over = watch(store, target, {"resourceVersion": version})()
    assert (json.loads(lines[0])["object"]["code"], over) == (410, True)


def test_objects_enter_and_leave_a_selection(store):
    poll = watch(store, target_of("/api/v1/pods"), {"labelSelector": "team=a"})
    create(store)
    assert events_of(poll) == []
    store.patch(POD, {"metadata": {"labels": {"team": "a"}}})
    store.patch(POD, {"spec": {"nodeName": "n1"}})
    store.patch(POD, {"metadata": {"labels": {"team": "b"}}})
    store.remove(POD)
    assert events_of(poll) == [("ADDED", "p"), ("MODIFIED", "p"), ("DELETED", "p")]


@pytest.mark.parametrize(
    ("selector", "holds"),
    [
        ("team=a", True),
        ("team==a", True),
        ("team=b", False),
        ("team!=b", True),
        ("role!=b", True),
        ("team", True),
        ("role", False),
        ("!role", True),
        ("!team", False),
        ("team=a,role", False),
    ],
)
def test_label_selectors_match(store, selector, holds):
    held = create(store, metadata={"labels": {"team": "a"}})
    query = {"labelSelector": selector, "fieldSelector": "metadata.name=p"}
    assert (held in Selection(target_of("/api/v1/pods"), query)) is holds
    assert held not in Selection(target_of("/api/v1/pods"), {"fieldSelector": "spec.nodeName=n1"})


def test_an_unsupported_selector_is_refused():
    assert refused(Selection, target_of("/api/v1/pods"), {"labelSelector": "team in (a,b)"})[0] == 400


def test_paths_agree_with_discovery():
    assert target_of("/api/v1/namespaces/other/pods/p/status").label == "pods/status"
    assert target_of("/api/v1/namespaces/other").key == ("namespaces", "", "other")
    for path in ("/api/v1/namespaces/n/pods/x/scale", "/apis/v1/pods", "/api/v1/leases", "/apis", "/metrics"):
        assert target_of(path) is None, path
    groups = discovery("/apis")["groups"]
    roots = [f"/apis/{group['name']}/{group['versions'][0]['version']}" for group in groups]
    for root in ("/api/v1", *roots):
        for resource in discovery(root)["resources"]:
            plural, _, sub = resource["name"].partition("/")
            found = target_of(f"{root}/namespaces/n/{plural}/x/{sub}".rstrip("/"))
            assert found is not None, resource
            assert found.resource.kind == resource["kind"]
