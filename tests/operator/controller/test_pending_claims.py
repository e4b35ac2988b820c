"""A job says why a claim of its pods has no volume, and does not warn about one that is merely slow."""

import asyncio

import pytest
from kubernetes_fakes.operator_cluster import forever, job
from message_facts import mentions

from backupsync.planner.lifecycle.roles.pending_pods import SETTLING_SECONDS
from backupsync_operator.controller.claim_diagnosis import diagnose, explained
from backupsync_operator.k8s.api import ApiError
from backupsync_operator.k8s.claim_observer import (
    MAX_CLAIMS_PER_READ,
    SELECTED_NODE,
    PendingClaim,
    PendingClaims,
)
from backupsync_operator.k8s.informer_cache import strip_unused_fields
from backupsync_operator.k8s.kinds import PODS
from backupsync_operator.k8s.pod_observer import EVENT_READ_SECONDS, replicas

OWN = "digits-checkpoint"
SHORT = {"checkpoint": {"storage": "10Gi"}}
LONG = {"checkpoint": {"volumeClaimTemplate": {"spec": {"resources": {"requests": {"storage": "1Gi"}}}}}}

SILENT = None
UNBOUND = ("Unschedulable", "0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims.")
FULL = ("Unschedulable", "0/2 nodes are available: 2 Insufficient nvidia.com/gpu.")
TIMED_OUT = (
    "SchedulerError",
    'running PreBind plugin "VolumeBinding": binding volumes: context deadline exceeded',
)
CONFLICT = (
    "SchedulerError",
    'running PreBind plugin "VolumeBinding": Operation cannot be fulfilled on persistentvolumeclaims '
    f'"{OWN}": the object has been modified; please apply your changes to the latest version and try again',
)


def event(kind, reason, message):
    return {"type": kind, "reason": reason, "message": message, "firstTimestamp": "1970-01-01T00:00:00Z"}


def failure(code, text):
    return event("Warning", "ProvisioningFailed", f"rpc error: code = {code} desc = {text}")


NO_SUCH_CLASS = event("Warning", "ProvisioningFailed", 'storageclass.storage.k8s.io "fast" not found')
NO_CLASS_SET = event(
    "Normal", "FailedBinding", "no persistent volumes available for this claim and no storage class is set"
)
NO_CONSUMER = event("Normal", "WaitForFirstConsumer", "waiting for first consumer to be created")
EXTERNAL = event(
    "Normal",
    "ExternalProvisioning",
    "Waiting for a volume to be created either by the external provisioner 'ebs.csi.aws.com' or manually",
)
PROVISIONING = event("Normal", "Provisioning", "External provisioner is provisioning volume")
SUCCEEDED = event("Normal", "ProvisioningSucceeded", "Successfully provisioned volume")
NO_QUOTA = failure("ResourceExhausted", "disk quota exceeded")
REFUSED = failure("InvalidArgument", "specified multi writer with mount access type")


def claim(name=OWN, phase="Pending", has_node=True, **spec):
    annotations = {SELECTED_NODE: "n1"} if has_node else {}
    return {
        "metadata": {"name": name, "namespace": "team", "uid": name, "annotations": annotations},
        "spec": {"storageClassName": "gp2", "accessModes": ["ReadWriteMany"]} | spec,
        "status": {"phase": phase},
    }


def pending_status(scheduler):
    if scheduler is SILENT:
        return {"phase": "Pending"}
    reason, message = scheduler
    scheduled = {"type": "PodScheduled", "status": "False", "reason": reason, "message": message}
    return {"phase": "Pending", "conditions": [scheduled]}


def volume(claim_name):
    return {"name": "data", "persistentVolumeClaim": {"claimName": claim_name}}


def pod(scheduler=SILENT, rank=0, **spec):
    metadata = {"name": f"digits-worker-{rank}-1", "namespace": "team"}
    spec = {"volumes": [volume(OWN)]} | spec
    return strip_unused_fields(
        PODS, {"metadata": metadata, "spec": spec, "status": pending_status(scheduler)}
    )


class Storage:
    """An API server whose claims all have the same events, and a job that observes them."""

    def __init__(self, events, *claims):
        self.events = events
        self.claims = {each["metadata"]["name"]: each for each in claims or [claim()]}
        self.requests = []
        self.is_down = False
        self.pending = PendingClaims()

    def _request(self, text):
        self.requests.append(text)
        if self.is_down:
            raise ApiError(503, "ServiceUnavailable", "down")

    async def find(self, _kind, _namespace, name):
        self._request(f"claim {name}")
        return self.claims.get(name, {})

    async def select(self, _kind, _namespace, fields):
        self._request(f"events {fields.removeprefix('involvedObject.uid=')}")
        events = [each | {"metadata": {"resourceVersion": index}} for index, each in enumerate(self.events)]
        return events[::-1]

    def observe(self, *pods, now=SETTLING_SECONDS, spec=SHORT):
        """Return the first pod as the planner gets it."""
        cached = {name: each for name, each in self.claims.items() if name == OWN}
        asyncio.run(self.pending.refresh(self, pods, cached, now))
        (replica,) = replicas(pods[:1], None, None, now, 30.0)
        return explained(replica, diagnose(self.pending.of_pod(pods[0]), job(**spec), now))


@pytest.mark.parametrize(
    ("newest", "storage_class", "spec", "facts"),
    [
        (NO_CLASS_SET, None, SHORT, ["no default StorageClass", "kubectl annotate"]),
        (NO_CLASS_SET, None, LONG, ["no default StorageClass", "kubectl annotate"]),
        (NO_CLASS_SET, "", LONG, ["is empty", "PersistentVolume"]),
        (NO_SUCH_CLASS, "fast", LONG, ['StorageClass "fast" does not exist']),
    ],
)
def test_a_missing_class_is_named_with_the_field_that_the_user_wrote(newest, storage_class, spec, facts):
    storage = Storage([newest], claim(has_node=False, storageClassName=storage_class))
    message = storage.observe(pod(UNBOUND), now=EVENT_READ_SECONDS, spec=spec).message
    assert mentions(message, OWN, *facts, "storageClassName", "kubectl get storageclass")
    assert ("spec.checkpoint.storage" in message) == (spec is SHORT)


@pytest.mark.parametrize(
    ("scheduler", "reason"),
    [
        (SILENT, "ClaimNotBound"),
        (CONFLICT, "ClaimNotBound"),
        (TIMED_OUT, "ClaimNotBound"),
        (UNBOUND, "Unschedulable"),
    ],
)
def test_a_missing_driver_is_named_once_the_class_exists(scheduler, reason):
    replica = Storage([NO_SUCH_CLASS, NO_CONSUMER, EXTERNAL]).observe(pod(scheduler))
    assert replica.reason == reason
    assert replica.message.startswith(f"PVC {OWN}")
    assert mentions(replica.message, "ebs.csi.aws.com", "gp2", "install", "CSI driver")


def test_a_missing_driver_is_named_while_the_pod_has_its_message_from_before_a_scale_up():
    replica = Storage([NO_CONSUMER, EXTERNAL]).observe(pod(FULL))
    assert replica.reason == "Unschedulable"
    assert mentions(replica.message, "Insufficient", "CSI driver")


@pytest.mark.parametrize(
    "text",
    [
        "specified multi writer with mount access type",
        "Volume capabilities not supported",
        "mountVolume is not supported for access mode: MULTI_NODE_MULTI_WRITER",
    ],
)
def test_a_refused_access_mode_is_not_hidden_by_the_events_of_the_next_try(text):
    replica = Storage([failure("InvalidArgument", text), PROVISIONING, EXTERNAL]).observe(pod(CONFLICT))
    assert mentions(replica.message, "gp2", "refuses ReadWriteMany", "storageClassName", "standard-rwx", text)


@pytest.mark.parametrize(
    ("newest", "cause"), [(NO_CLASS_SET, "no default StorageClass"), (REFUSED, "refuses ReadWriteMany")]
)
def test_a_default_volume_that_cannot_be_bound_says_at_once_what_to_set(newest, cause):
    resource = job() | {"status": {"defaults": {"checkpoint.storage": "25Gi"}}}
    diagnosis = diagnose([PendingClaim(claim(), [newest | {"metadata": {}}])], resource, now=0.0)
    assert diagnosis.is_stuck
    assert mentions(diagnosis.message, "default volume", cause, "volumeClaimTemplate.spec.storageClassName")


@pytest.mark.parametrize(("error", "mode"), [(NO_QUOTA, "ReadWriteMany"), (REFUSED, "ReadWriteOnce")])
def test_any_other_error_is_quoted(error, mode):
    events = [failure("Internal", "an earlier error"), error, EXTERNAL]
    replica = Storage(events, claim(accessModes=[mode])).observe(pod())
    assert replica.reason == "ClaimNotBound"
    assert error["message"] in replica.message
    assert "ReadWriteMany" not in replica.message


@pytest.mark.parametrize("scheduler", [SILENT, CONFLICT])
@pytest.mark.parametrize(
    ("events", "now", "message"),
    [
        ([EXTERNAL], 0, "to be scheduled"),
        ([NO_CONSUMER], 600, "to be scheduled"),
        ([EXTERNAL], SETTLING_SECONDS - 1, "ebs.csi.aws.com"),
        ([NO_QUOTA], SETTLING_SECONDS - 1, "quota"),
        ([NO_CONSUMER, EXTERNAL | {"firstTimestamp": "1970-01-01T00:09:59Z"}], 600, "ebs.csi.aws.com"),
        ([PROVISIONING, EXTERNAL], 600, "is provisioning"),
        ([failure("DeadlineExceeded", "still creating"), EXTERNAL], 600, "still creating"),
        ([NO_QUOTA, SUCCEEDED], 600, "Successfully"),
    ],
)
def test_a_claim_that_may_still_be_bound_gives_no_reason_to_warn(scheduler, events, now, message):
    replica = Storage(events).observe(pod(scheduler), now=now)
    assert replica.reason == ""
    assert message in replica.message


def test_a_slow_immediate_claim_keeps_the_schedulers_words():
    message = Storage([PROVISIONING]).observe(pod(UNBOUND)).message
    assert mentions(message, "unbound immediate", OWN, "is provisioning")


def test_a_full_cluster_is_not_blamed_on_the_claim_and_costs_no_request():
    storage = Storage([NO_CONSUMER], claim(has_node=False))
    replica = storage.observe(pod(FULL))
    assert (replica.reason, replica.message) == FULL
    assert storage.requests == []
    assert not storage.pending.needs_refresh


@pytest.mark.parametrize("spec", [{"volumes": []}, {"nodeName": "n1"}])
def test_a_pod_that_does_not_wait_for_the_claim_is_left_alone(spec):
    assert Storage([EXTERNAL]).observe(pod(**spec), pod(rank=1)).reason == ""


def test_the_remedy_for_a_claim_of_the_users_does_not_name_the_checkpoints():
    message = Storage([REFUSED], claim("corpus")).observe(pod(volumes=[volume("corpus")])).message
    assert mentions(message, "PVC corpus", "storageClassName")
    assert "checkpoint" not in message


def test_a_shared_claim_is_read_once_in_each_interval():
    storage = Storage([EXTERNAL])
    pods = [pod(rank=rank) for rank in range(64)]
    for intervals, reads in ((0.9, 0), (1, 1), (1.9, 1), (2, 2)):
        storage.observe(*pods, now=intervals * EVENT_READ_SECONDS)
        assert storage.requests == reads * [f"events {OWN}"]
        assert storage.pending.needs_refresh


def test_a_bound_claim_of_the_users_is_read_only_once():
    storage = Storage([EXTERNAL], claim("corpus", "Bound"))
    for now in (100, 200):
        assert storage.observe(pod(volumes=[volume("corpus")]), now=now).reason == ""
    assert storage.requests == ["claim corpus"]
    assert not storage.pending.needs_refresh


def test_ephemeral_claims_are_read_a_few_at_a_time():
    ephemeral = {"name": "data", "ephemeral": {"volumeClaimTemplate": {}}}
    pods = [pod(rank=rank, volumes=[ephemeral]) for rank in range(64)]
    claims = [claim(f"digits-worker-{rank}-1-data") for rank in range(64)]
    claims[0]["metadata"]["ownerReferences"] = [{"kind": "Pod"}]
    storage = Storage([EXTERNAL], *claims)
    for reads in (1, 2):
        assert mentions(storage.observe(*pods, now=100 * reads).message, "CSI driver", "ephemeral volume")
        assert len(set(storage.requests)) == reads * 2 * MAX_CLAIMS_PER_READ


@pytest.mark.parametrize("name", [OWN, "corpus"])
def test_the_reason_outlasts_a_failed_read_and_ends_when_the_claim_is_bound(name):
    storage = Storage([EXTERNAL], claim(name))
    waiting = pod(volumes=[volume(name)])
    storage.observe(waiting)
    storage.is_down = True
    assert storage.observe(waiting, now=100).reason == "ClaimNotBound"
    storage.is_down = False
    storage.claims[name] = claim(name, "Bound")
    assert storage.observe(waiting, now=200).reason == ""


async def keep_pending(cluster, pod_name, claim_name, scheduler, claim_event):
    """Do what Kubernetes does for a pod whose claim gets no volume."""
    await cluster.until("the pod", lambda: cluster.api.get("pods", pod_name))
    pending = await cluster.api.change("persistentvolumeclaims", claim_name, {"status": {"phase": "Pending"}})
    await cluster.api.change("pods", pod_name, {"status": pending_status(scheduler) | {"message": "pending"}})
    await cluster.until("a condition", lambda: cluster.condition("Accepted"))
    about = {"kind": "PersistentVolumeClaim", "name": claim_name, "uid": pending["metadata"]["uid"]}
    await cluster.api.put("events", {"metadata": {"name": "failed"}, "involvedObject": about, **claim_event})


@pytest.mark.parametrize(
    ("scheduler", "claim_event", "reason", "cause"),
    [(UNBOUND, NO_SUCH_CLASS, "Unschedulable", '"fast"'), (SILENT, EXTERNAL, "ClaimNotBound", "CSI driver")],
)
def test_a_job_names_the_cause_and_trains_once_its_pod_starts(
    run, monkeypatch, scheduler, claim_event, reason, cause
):
    monkeypatch.setattr("backupsync_operator.k8s.pod_observer.EVENT_READ_SECONDS", 0.05)

    async def body(cluster):
        cluster.kubelet.runs = lambda pod: "worker" in pod["metadata"]["name"]
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever(), **LONG))
            await keep_pending(cluster, "digits-aggregator-1", OWN, scheduler, claim_event)
            await cluster.until("the cause", lambda: cause in cluster.condition("Ready")["message"])
            assert cluster.condition("Ready")["reason"] == reason
            cluster.kubelet.runs = lambda _: True
            await cluster.until("training", lambda: cluster.state() == "Running")

    run(body)


def test_a_ddp_job_says_that_its_class_refuses_a_shared_volume(run, monkeypatch):
    monkeypatch.setattr("backupsync_operator.k8s.pod_observer.EVENT_READ_SECONDS", 0.05)
    manifest = job(program={"script": "train.py", "ddp": True, "resumes": True}, **SHORT)
    del manifest["spec"]["training"]

    async def body(cluster):
        cluster.kubelet.runs = lambda _: False
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", manifest)
            await keep_pending(cluster, "digits-worker-1-1", OWN, CONFLICT, REFUSED)
            await cluster.until("the reason", lambda: cluster.condition("Ready")["reason"] == "ClaimNotBound")
            message = cluster.condition("Ready")["message"]
            assert message.count("refuses ReadWriteMany") == 1
            assert "modified" not in message

    run(body)


@pytest.mark.parametrize(
    ("spec", "claim_name", "scheduler", "claim_event", "cause"),
    [(LONG, OWN, UNBOUND, NO_SUCH_CLASS, '"fast"'), ({}, "digits-upload", SILENT, EXTERNAL, "CSI driver")],
)
def test_a_job_that_waits_for_its_upload_names_the_cause(
    run, monkeypatch, spec, claim_name, scheduler, claim_event, cause
):
    monkeypatch.setattr("backupsync_operator.k8s.pod_observer.EVENT_READ_SECONDS", 0.05)

    async def body(cluster):
        program = {"entrypoint": "digits:Digits", "archive": {"sha256": "a" * 64}}
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(program=program, **spec))
            await keep_pending(cluster, "digits-upload", claim_name, scheduler, claim_event)
            await cluster.until("the cause", lambda: cause in cluster.condition("Accepted")["message"])
            assert cluster.condition("Accepted")["reason"] == "UploadPending"

    run(body)
