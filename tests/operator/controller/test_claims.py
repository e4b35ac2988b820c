"""A job does not train on a claim that is being deleted or differs from its request, and reports why."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from kubernetes_fakes.api_errors import status
from kubernetes_fakes.fake_api import Object
from kubernetes_fakes.operator_cluster import Cluster, forever, job, settings
from kubernetes_fakes.pod_rendering import environment, resource
from message_facts import mentions
from msgspec import UNSET

from backupsync.planner.kube import names
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.launch_config import AggregatorLaunch
from backupsync_operator.controller.checkpoint_claims import claim_problem, parse_quantity
from backupsync_operator.controller.child_objects import ChildObjects
from backupsync_operator.controller.job_spec import job_context, job_of
from backupsync_operator.k8s.kinds import CLAIMS, Key
from backupsync_operator.render import pod
from backupsync_operator.status.writer import JobRecord

CLAIM = "digits-checkpoint"


def claim_spec(storage: str = "1Gi", **spec: Any) -> Object:
    """Return spec fields for a job that trains on such a claim until the test stops it."""
    template = {"spec": {"resources": {"requests": {"storage": storage}}, **spec}}
    return forever() | {"checkpoint": {"volumeClaimTemplate": template}}


def left_claim(owner: str = "", **spec: Any) -> Object:
    """Return a claim left by an earlier job of the same name, with an optional owner uid."""
    made: Object = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": CLAIM, "namespace": "default", "labels": names.job_labels("digits", "old")},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, **spec},
        "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}},
    }
    if owner:
        made["metadata"]["ownerReferences"] = [
            {"apiVersion": "backupsync.dev/v1alpha1", "kind": "BackupSyncJob", "name": "digits", "uid": owner}
        ]
    return made


def warnings(cluster: Cluster) -> set[str]:
    return {event["reason"] for event in cluster.api.all("events") if event["type"] == "Warning"}


def test_a_job_waits_without_warnings_until_an_earlier_jobs_claim_is_deleted(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        old = await cluster.api.put("persistentvolumeclaims", left_claim(owner="old-uid"))
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**claim_spec()))
            await cluster.until("a reconcile", lambda: cluster.condition("Ready"))
            await cluster.quiet()
            assert cluster.pods() == set()
            assert warnings(cluster) == set()
            await cluster.api.gone("persistentvolumeclaims", CLAIM)
            await cluster.until("training", lambda: cluster.state() == "Running")
            made = cluster.api.get("persistentvolumeclaims", CLAIM)
            assert made is not None
            assert made["metadata"]["uid"] != old["metadata"]["uid"]

    run(body)


@pytest.mark.parametrize("remedy", ["another claim", "another manifest"])
def test_a_job_does_not_start_on_a_mismatched_claim_until_it_is_fixed(
    run: Callable[..., Any], remedy: str
) -> None:
    async def body(cluster: Cluster) -> None:
        await cluster.api.put("persistentvolumeclaims", left_claim(storageClassName="slow"))
        async with cluster.operator():
            wanted = claim_spec("500Gi", storageClassName="fast", accessModes=["ReadWriteMany"])
            await cluster.api.put("backupsyncjobs", job(**wanted))
            await cluster.until("the refusal", lambda: cluster.condition("Accepted").get("status") == "False")
            refused = cluster.condition("Accepted")
            assert refused["reason"] == "ClaimDiffers"
            for text in ("slow, not fast", "not ReadWriteMany", "1Gi, not 500Gi"):
                assert text in refused["message"]
            assert f"kubectl delete pvc {CLAIM} -n default" in refused["message"]
            assert cluster.pods() == set()
            assert "startTime" not in cluster.status(), "the CRD's rules let the manifest be edited"
            if remedy == "another claim":
                await cluster.api.gone("persistentvolumeclaims", CLAIM)
            else:
                same = claim_spec(storageClassName="slow", accessModes=None)["checkpoint"]
                await cluster.api.change("backupsyncjobs", "digits", {"spec": {"checkpoint": same}})
            await cluster.until("training", lambda: cluster.state() == "Running")
            assert cluster.condition("Accepted")["status"] == "True"

    run(body)


def test_a_claim_deleted_during_training_is_reported_and_named_in_the_failure(
    run: Callable[..., Any],
) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**claim_spec()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            aggregator = cluster.kubelet.aggregator("digits-aggregator-1")
            assert aggregator is not None
            await cluster.until("an iteration", lambda: aggregator.iteration > 0)
            going = {
                "deletionTimestamp": "2026-01-01T00:00:00Z",
                "finalizers": ["kubernetes.io/pvc-protection"],
            }
            await cluster.api.change("persistentvolumeclaims", CLAIM, {"metadata": going})
            await cluster.until(
                "it is reported", lambda: cluster.condition("Accepted")["reason"] == "CheckpointsDoomed"
            )
            assert "backupsync get-model digits -n default" in cluster.condition("Accepted")["message"]
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": True}}})
            await cluster.until(
                "refused", lambda: cluster.condition("Suspended")["reason"] == "SuspendRefused"
            )
            assert "is being deleted" in cluster.condition("Suspended")["message"]
            await cluster.api.gone("pods", "digits-aggregator-1")
            await cluster.until("the end", lambda: cluster.state() == "Failed")
            assert cluster.condition("Failed")["reason"] == "NoCheckpoint"
            assert f"PVC {CLAIM} is being deleted" in cluster.condition("Failed")["message"]

    run(body)


def test_a_claim_that_is_deleted_in_the_middle_of_a_reconcile_is_not_created_again(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(cluster: Cluster) -> None:
        prepare = ChildObjects.prepare
        deleted: list[Object] = []

        async def deletion_arrives_meanwhile(self: ChildObjects, record: Any, *arguments: Any) -> None:
            if record.memory.begun and not deleted:
                deleted.append(cluster.api.get("persistentvolumeclaims", CLAIM))
                await cluster.api.gone("persistentvolumeclaims", CLAIM)
                # The cache has it when `prepare` begins, and loses it before any task that `prepare` starts.
                self._store.put(CLAIMS, deleted[0])
                asyncio.get_running_loop().call_soon(self._store.remove, CLAIMS, deleted[0])
            await prepare(self, record, *arguments)

        monkeypatch.setattr(ChildObjects, "prepare", deletion_arrives_meanwhile)
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**claim_spec()))
            await cluster.until("the deletion", lambda: deleted)
            await cluster.quiet()
            assert cluster.api.get("persistentvolumeclaims", CLAIM) is None

    run(body)


def test_a_job_whose_claim_was_deleted_while_suspended_reports_a_fresh_start(
    run: Callable[..., Any],
) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**claim_spec()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            aggregator = cluster.kubelet.aggregator("digits-aggregator-1")
            assert aggregator is not None
            await cluster.until("an iteration", lambda: aggregator.iteration > 0)
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": True}}})
            await cluster.until("suspended", lambda: cluster.state() == "Suspended" and not cluster.pods())
            await cluster.api.gone("persistentvolumeclaims", CLAIM)
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": False}}})
            await cluster.until("training again", lambda: cluster.state() == "Running")
            [resumed] = [e for e in cluster.api.all("events") if e["reason"] == "Resumed"]
            text = resumed.get("message") or resumed.get("note")
            assert mentions(text, "from the beginning", CLAIM, "deleted")
            assert cluster.api.get("persistentvolumeclaims", CLAIM) is not None

    run(body)


def wanted_claim(storage: str = "1Gi", **spec: Any) -> Object:
    return {
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": storage}}, **spec}
    }


@pytest.mark.parametrize("storage", ["1Gi", "1024Mi", "1e9", "500M"])
def test_a_claim_that_meets_or_exceeds_the_request_is_usable(storage: str) -> None:
    assert claim_problem(left_claim(storageClassName="standard"), wanted_claim(storage), "new") is None


def test_a_claim_that_the_cluster_modified_is_not_a_mismatch() -> None:
    assert (
        claim_problem(left_claim(storageClassName="by-policy"), wanted_claim(storageClassName="x"), "old")
        is None
    )


def requested(cluster: Cluster) -> str:
    return cluster.api.get("persistentvolumeclaims", CLAIM)["spec"]["resources"]["requests"]["storage"]


def refuse_expansion(cluster: Cluster) -> None:
    """Let the API server refuse the next patch of the claim."""
    refusal = status(403, "Forbidden", "the storageclass that provisions the pvc must support resize")
    cluster.api.refusals.append(
        ("PATCH", f"/api/v1/namespaces/default/persistentvolumeclaims/{CLAIM}", 403, refusal)
    )


def test_a_job_expands_the_smaller_claim_of_an_earlier_job(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        await cluster.api.put("persistentvolumeclaims", left_claim())
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**claim_spec("2Gi")))
            await cluster.until("training", lambda: cluster.state() == "Running")
            assert (requested(cluster), warnings(cluster)) == ("2Gi", set())

    run(body)


def test_a_job_does_not_start_on_a_smaller_claim_that_cannot_be_expanded(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        await cluster.api.put("persistentvolumeclaims", left_claim())
        refuse_expansion(cluster)
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**claim_spec("2Gi")))
            await cluster.until("the refusal", lambda: cluster.condition("Accepted").get("status") == "False")
            assert mentions(cluster.condition("Accepted")["message"], "1Gi, not 2Gi", "allowVolumeExpansion")
            assert cluster.pods() == set()

    run(body)


def test_a_job_that_resumes_is_never_told_to_delete_its_claim(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        await cluster.api.put("persistentvolumeclaims", left_claim())
        refuse_expansion(cluster)
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(checkpoint={"storage": "2Gi", "resumeFrom": "old"}))
            await cluster.until("the refusal", lambda: cluster.condition("Accepted").get("status") == "False")
            message = cluster.condition("Accepted")["message"]
            assert mentions(message, "1Gi, not 2Gi", "Do not delete")
            assert "kubectl delete" not in message

    run(body)


def test_a_running_jobs_claim_grows_and_a_refusal_only_warns(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async def raise_storage(size: str) -> None:
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"checkpoint": {"storage": size}}})

        def refusals() -> list[str]:
            return [e["message"] for e in cluster.api.all("events") if e["reason"] == "VolumeNotExpanded"]

        def annotations() -> Object:
            return cluster.api.get("persistentvolumeclaims", CLAIM)["metadata"].get("annotations", {})

        await cluster.api.put("persistentvolumeclaims", left_claim())
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever(), checkpoint={"storage": "1Gi"}))
            await cluster.until("training", lambda: names.RESUME_ANNOTATION in annotations())
            pods = cluster.pods()
            refuse_expansion(cluster)
            await raise_storage("2Gi")
            [refusal] = await cluster.until("the warning", refusals)
            assert mentions(refusal, CLAIM, "from 1Gi to 2Gi", "must support resize", "allowVolumeExpansion")
            await raise_storage("3Gi")
            await cluster.until("the expansion", lambda: requested(cluster) == "3Gi")
            assert (cluster.state(), cluster.pods()) == ("Running", pods)

    run(body)


def test_an_unbound_claim_is_reported_as_safe_to_delete() -> None:
    held = left_claim(storageClassName="typo") | {"status": {"phase": "Pending"}}
    held["metadata"]["annotations"] = {names.CLASS_ANNOTATION: "typo"}
    found = claim_problem(held, wanted_claim(), "new")  # asks for the cluster's default
    assert found is not None
    assert mentions(str(found), "no data", f"`kubectl delete pvc {CLAIM} -n default`")


def test_quantities_are_compared_as_numbers() -> None:
    assert parse_quantity("1.5Gi") == 1.5 * 2**30
    assert parse_quantity("2e3") == parse_quantity("2k") == parse_quantity(2000)
    with pytest.raises(ValueError, match="much"):
        parse_quantity("much")


OWN_VOLUME = {
    "containers": [{"name": "aggregator", "volumeMounts": [{"name": "own", "mountPath": "/data"}]}],
    "volumes": [{"name": "own", "hostPath": {"path": "/data"}}],
}


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        ({"checkpoint": {"storage": "1Gi"}}, "spec.checkpoint.storage"),
        ({}, "spec.checkpoint.storage"),
        (
            claim_spec(),
            f"the storage request of PVC {CLAIM}, or of a new job's spec.checkpoint.volumeClaimTemplate,",
        ),
        ({"checkpoint": {"path": "/data"}, "aggregator": {"template": {"spec": OWN_VOLUME}}}, UNSET),
    ],
    ids=["storage", "no volume", "volumeClaimTemplate", "own volume"],
)
def test_the_aggregator_learns_which_field_sets_the_size_of_its_volume(spec: Object, field: object) -> None:
    stored = resource(spec)
    context = job_context(settings(), JobRecord(Key("lab", "digits"), stored), job_of(stored), JobStatus())
    assert environment(pod(context, ReplicaId("aggregator", 0, 1)), AggregatorLaunch).storage_field == field
