"""Kubernetes objects of a sample job."""

from documents import job_document, training

from backupsync.planner.kube import names
from backupsync.planner.lifecycle.types.observed import ReplicaId

JOBS = "/apis/backupsync.dev/v1alpha1/namespaces/team/backupsyncjobs"
JOB = f"{JOBS}/digits"
PODS = "/api/v1/namespaces/team/pods"


def job_object(state=None, name="digits", **status):
    held = {"name": name, "namespace": "team", "uid": f"uid-{name}", "generation": 2}
    document = job_document(
        held | {"creationTimestamp": "2026-01-02T03:04:05Z"}, {"training": training(20, 8)}
    )
    return document | ({"status": {"state": state, "observedGeneration": 2} | status} if state else {})


def pod_object(role="worker", rank=0, attempt=1, state="running", job="digits"):
    """A pod; state: waiting, running, terminated."""
    replica = ReplicaId(role, rank, attempt)
    phase = {"waiting": "Pending", "running": "Running", "terminated": "Failed"}[state]
    reported = {
        "waiting": {"reason": "ContainerCreating"},
        "running": {},
        "terminated": {"exitCode": 1, "reason": "Error"},
    }
    return {
        "metadata": {"labels": names.replica_labels(job, f"uid-{job}", replica)},
        "status": {"phase": phase, "containerStatuses": [{"name": role, "state": {state: reported[state]}}]},
    }


def pod_path(role="worker", rank=0, attempt=1, job="digits"):
    return f"{PODS}/{names.pod_name(job, ReplicaId(role, rank, attempt))}"
