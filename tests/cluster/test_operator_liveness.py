"""Detecting that no operator is managing a job."""

from datetime import UTC, datetime, timedelta

import pytest
from message_facts import mentions

from backupsync_client.cluster.explain import Lease, operator_warning
from backupsync_client.cluster.types import job_of

from .cluster_objects import JOB, job_object

NOW = datetime(2026, 1, 2, 5, 0, tzinfo=UTC)
LEASE = "/apis/coordination.k8s.io/v1/namespaces/platform/leases/backupsync-operator"


def lease(seconds: float, holder: str = "operator-1") -> Lease:
    return Lease("platform/backupsync-operator", holder, NOW - timedelta(seconds=seconds))


def training(seconds: float, ready: str = "True"):
    """Return a job whose progress was last written `seconds` ago."""
    written = (NOW - timedelta(seconds=seconds)).isoformat()
    conditions = [{"type": "Ready", "status": ready, "reason": "Training"}]
    return job_of(job_object("Running", conditions=conditions, progress={"lastUpdateTime": written}))


@pytest.mark.parametrize("state", ["Pending", "Running", "Suspended"])
def test_a_stale_lease_is_reported_with_its_time(state):
    message = operator_warning(job_of(job_object(state)), [lease(600), lease(9000)], NOW)
    assert mentions(message, "no operator", "2026-01-02 04:50:00 UTC", "platform/backupsync-operator")
    assert operator_warning(job_of(job_object(state)), [lease(5, holder="")], NOW), (
        "a released lease has no holder"
    )


def test_an_active_operator_causes_no_warning():
    assert operator_warning(training(5000), [lease(9000), lease(3)], NOW) == ""


def test_a_new_job_warns_that_the_operator_may_not_watch_its_namespace():
    message = operator_warning(job_of(job_object()), [lease(3)], NOW)
    assert "watches namespace team" in message


def test_without_access_to_leases_the_age_of_the_status_decides():
    assert mentions(operator_warning(training(1000), None, NOW), "updated", "2026-01-02 04:43:20 UTC")
    assert operator_warning(training(200), None, NOW) == ""
    assert operator_warning(training(1000, ready="Unknown"), None, NOW) == "", (
        "its aggregator is out of reach"
    )


def test_a_finished_job_needs_no_operator():
    assert operator_warning(job_of(job_object("Succeeded")), [lease(9000)], NOW) == ""


def test_status_and_explain_show_the_warning(client, fake):
    fake.put(JOB, job_object("Pending"))
    spec = {"holderIdentity": "operator-1", "renewTime": "2026-01-02T03:04:06.123456Z"}
    labels = {"app.kubernetes.io/name": "backupsync"}
    fake.put(LEASE, {"metadata": {"labels": labels}, "spec": spec})
    assert mentions(client.unattended(client.get("digits")), "active", "2026-01-02 03:04:06 UTC")
    assert any(line.startswith("no operator has been active since") for line in client.explain("digits"))
