"""Detecting that no operator is managing a job."""

from datetime import UTC, datetime, timedelta

import pytest
from message_facts import mentions
from sample_runs.explanations import cluster_status_lines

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


def test_a_lease_expires_after_its_own_duration():
    assert operator_warning(training(20), [lease(14)], NOW) == ""
    assert "no operator" in operator_warning(training(20), [lease(16)], NOW)
    assert operator_warning(training(20), [lease(59)._replace(seconds=60)], NOW) == ""


def test_a_stale_status_is_not_presented_as_current():
    state, warning, condition = cluster_status_lines(training(20), NOW, [lease(16)])
    assert mentions(state, "last recorded", "Running")
    assert mentions(warning, "no operator", "stale")
    assert mentions(condition, "last recorded", "Ready=True")


def test_the_lease_of_an_uninstalled_operator_does_not_count_once_another_has_updated_the_job():
    assert operator_warning(training(5), [lease(9000)], NOW) == ""


@pytest.mark.parametrize("leases", [None, [lease(3), lease(40)]], ids=["unreadable", "one of two expired"])
def test_explain_gives_the_age_of_a_status_whose_operator_is_unknown(leases):
    assert mentions(" ".join(cluster_status_lines(training(45), NOW, leases)), "45 s old", "last recorded")
    assert "last recorded" not in " ".join(cluster_status_lines(training(25), NOW, leases))


def put_lease(fake, path: str, age: float) -> None:
    renewed = datetime.now(UTC) - timedelta(seconds=age)
    spec = {"holderIdentity": "operator-1", "renewTime": renewed.isoformat(), "leaseDurationSeconds": 600}
    fake.put(path, {"metadata": {"labels": {"app.kubernetes.io/name": "backupsync"}}, "spec": spec})


@pytest.mark.parametrize("hours", [-2, 2])
@pytest.mark.parametrize(("age", "expired"), [(100, False), (700, True)])
def test_the_api_servers_clock_decides(client, fake, monkeypatch, hours, age, expired):
    class Skewed(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) + timedelta(hours=hours)

    monkeypatch.setattr("backupsync_client.cluster.connection.datetime", Skewed)
    fake.put(JOB, job_object("Pending"))
    put_lease(fake, LEASE, age)
    assert bool(client.unattended(client.get("digits"))) == expired


def test_a_user_of_one_namespace_sees_the_lease_of_its_operator(client, fake):
    fake.put(JOB, job_object("Pending"))
    put_lease(fake, LEASE.replace("platform", "team"), 700)
    fake.refusals.append(("GET", "/apis/coordination.k8s.io/v1/leases", 403, {"reason": "Forbidden"}))
    assert "team/backupsync-operator" in client.unattended(client.get("digits"))


def test_a_finished_job_needs_no_operator():
    assert operator_warning(job_of(job_object("Succeeded")), [lease(9000)], NOW) == ""


def test_status_and_explain_show_the_warning(client, fake):
    fake.put(JOB, job_object("Pending"))
    spec = {"holderIdentity": "operator-1", "renewTime": "2026-01-02T03:04:06.123456Z"}
    labels = {"app.kubernetes.io/name": "backupsync"}
    fake.put(LEASE, {"metadata": {"labels": labels}, "spec": spec})
    assert mentions(client.unattended(client.get("digits")), "active", "2026-01-02 03:04:06 UTC")
    assert any(line.startswith("no operator has been active since") for line in client.explain("digits"))
