"""Whether an operator looks after a job, as far as a client can tell."""

from datetime import UTC, datetime, timedelta

import pytest

from backupsync_client.cluster.attendance import Holding, unattended
from backupsync_client.cluster.types import job_of

from .cluster_objects import JOB, job_object

NOW = datetime(2026, 1, 2, 5, 0, tzinfo=UTC)
LEASE = "/apis/coordination.k8s.io/v1/namespaces/platform/leases/backupsync-operator"


def lease(seconds: float, holder: str = "operator-1") -> Holding:
    return Holding("platform/backupsync-operator", holder, NOW - timedelta(seconds=seconds))


def training(seconds: float, ready: str = "True"):
    """A job whose progress was written so long ago."""
    written = (NOW - timedelta(seconds=seconds)).isoformat()
    conditions = [{"type": "Ready", "status": ready, "reason": "Training"}]
    return job_of(job_object("Running", conditions=conditions, progress={"lastUpdateTime": written}))


@pytest.mark.parametrize("state", ["Pending", "Running", "Suspended"])
def test_a_lease_that_nobody_renews_is_told_with_its_time(state):
    said = unattended(job_of(job_object(state)), [lease(600), lease(9000)], NOW)
    assert said.startswith(
        "no operator is active since 2026-01-02 04:50:00 UTC (Lease platform/backupsync-operator)"
    )
    assert unattended(job_of(job_object(state)), [lease(5, holder="")], NOW), "released: nobody holds it"


def test_an_operator_that_is_active_looks_after_what_it_has_seen():
    assert unattended(training(5000), [lease(9000), lease(3)], NOW) == ""


def test_of_a_new_job_it_asks_whether_the_active_one_watches_its_namespace():
    said = unattended(job_of(job_object()), [lease(3)], NOW)
    assert "does the one that is active watch namespace team?" in said


def test_who_may_not_see_leases_goes_by_the_age_of_what_was_written():
    assert "has written about it since 2026-01-02 04:43:20 UTC" in unattended(training(1000), None, NOW)
    assert unattended(training(200), None, NOW) == ""
    assert unattended(training(1000, ready="Unknown"), None, NOW) == "", "its aggregator is out of reach"


def test_a_job_that_has_ended_needs_nobody():
    assert unattended(job_of(job_object("Succeeded")), [lease(9000)], NOW) == ""


def test_status_and_explain_say_so(client, fake):
    fake.put(JOB, job_object("Pending"))
    spec = {"holderIdentity": "operator-1", "renewTime": "2026-01-02T03:04:06.123456Z"}
    labels = {"app.kubernetes.io/name": "backupsync"}
    fake.put(LEASE, {"metadata": {"labels": labels}, "spec": spec})
    assert "no operator is active since 2026-01-02 03:04:06 UTC" in client.unattended(client.get("digits"))
    assert any(line.startswith("no operator is active since") for line in client.explain("digits"))
