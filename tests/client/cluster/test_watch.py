"""Waiting for a job: when a state counts as reached, and which outages the wait survives."""

import threading

import pytest
from kubernetes_fakes.api_errors import status
from message_facts import mentions

from backupsync_client.cluster import Ended, Forbidden, NotFound, TimedOut, connection, watch
from backupsync_client.cluster.types import job_of
from backupsync_client.cluster.watch import has_reached

from .cluster_objects import JOB, job_object

FAILED = [{"type": "Failed", "status": "True", "reason": "BackoffLimitExceeded", "message": "rank 1"}]
ACCEPTED = [{"type": "Accepted", "status": "True", "reason": "Accepted"}]


@pytest.mark.parametrize(
    ("until", "state", "reached"),
    [
        ("accepted", "Pending", False),
        ("accepted", "Running", True),
        ("running", "Pending", False),
        ("running", "Running", True),
        ("running", "Succeeded", True),
        ("running", "Suspended", False),
        ("suspended", "Suspended", True),
        ("succeeded", "Running", False),
        ("succeeded", "Succeeded", True),
        ("failed", "Failed", True),
        ("failed", "Running", False),
        ("finished", "Failed", True),
        ("finished", "Succeeded", True),
        ("deleted", "Succeeded", False),
    ],
)
def test_which_states_count_as_reached(until, state, reached):
    assert has_reached(until, job_of(job_object(state)), gone=False) is reached


def test_acceptance_is_a_condition():
    assert has_reached("accepted", job_of(job_object("Pending", conditions=ACCEPTED)), gone=False)


def test_waiting_for_a_rejected_job_ends_until_it_is_edited():
    refused = [
        {"type": "Accepted", "status": "False", "reason": "TemplateRefused", "message": "no such field"}
    ]
    for until in ("accepted", "running", "succeeded"):
        with pytest.raises(Ended, match=r"spec.*no such field"):
            has_reached(until, job_of(job_object("Pending", conditions=refused)), gone=False)
    edited = job_object("Pending", conditions=refused, observedGeneration=1)
    assert not has_reached("running", job_of(edited), gone=False), "the edited job may be accepted"
    assert not has_reached("succeeded", job_of(job_object("Running", conditions=refused)), gone=False)


@pytest.mark.parametrize(
    ("until", "state"),
    [("succeeded", "Failed"), ("running", "Failed"), ("failed", "Succeeded"), ("suspended", "Succeeded")],
)
def test_an_unreachable_state_is_reported_with_the_reason(until, state):
    conditions = FAILED if state == "Failed" else []
    with pytest.raises(Ended) as raised:
        has_reached(until, job_of(job_object(state, conditions=conditions)), gone=False)
    assert mentions(str(raised.value), "digits", state, "not reach", until)
    assert ("BackoffLimitExceeded: rank 1" in str(raised.value)) == (state == "Failed")


def test_a_job_that_is_deleted_will_not_succeed():
    with pytest.raises(Ended, match="job digits: was deleted"):
        has_reached("succeeded", job_of(job_object("Running")), gone=True)
    assert has_reached("deleted", job_of(job_object("Running")), gone=True)


class Waiting(threading.Thread):
    """A wait in a thread of its own."""

    def __init__(self, client, until="succeeded"):
        super().__init__(daemon=True)
        self.client, self.until, self.result, self.seen = client, until, None, []
        self.start()

    def run(self):
        try:
            self.result = self.client.wait(
                "digits", self.until, timeout=60, on_change=lambda job: self.seen.append(job.state)
            )
        except Exception as error:
            self.result = error

    def end(self):
        self.join(60)
        return self.result


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(watch, "_PAUSE_SECONDS", 0.01)


def watches(requests):
    return sum("watch" in request.query for request in requests)


def test_a_wait_sees_each_change_by_a_watch_and_ends_with_it(client, fake):
    fake.put(JOB, job_object("Pending"))
    waiter = Waiting(client)
    fake.wait_until(watches)
    fake.put(JOB, job_object("Running"))
    fake.put(JOB, job_object("Succeeded"))
    assert waiter.end().state == "Succeeded"
    assert waiter.seen == ["Pending", "Running", "Succeeded"]
    assert len(fake.asked("GET", JOB)) == 1, "one read, then only the watch"
    [watch] = [r for r in fake.requests if r.query.get("watch")]
    assert watch.query["fieldSelector"] == "metadata.name=digits"


def test_a_wait_survives_a_dropped_watch(client, fake):
    fake.put(JOB, job_object("Running"))
    waiter = Waiting(client)
    for count in (1, 2):
        fake.wait_until(lambda requests, count=count: watches(requests) >= count)
        fake.cut()
    fake.wait_until(lambda requests: watches(requests) >= 3)
    fake.put(JOB, job_object("Succeeded"))
    assert waiter.end().state == "Succeeded"


def test_a_silent_watch_is_restarted(client, fake, monkeypatch):
    """Its connection may have died without any error."""
    monkeypatch.setattr(watch, "_READ_TIMEOUT_SECONDS", 0.1)
    fake.put(JOB, job_object("Running"))
    waiter = Waiting(client)
    fake.wait_until(lambda requests: watches(requests) >= 3)
    fake.put(JOB, job_object("Succeeded"))
    assert waiter.end().state == "Succeeded"


def test_a_wait_survives_503_responses(client, fake):
    fake.put(JOB, job_object("Succeeded"))
    fake.refusals.append(("GET", JOB, 503, {"message": "starting", "reason": "ServiceUnavailable"}))
    assert client.wait("digits", timeout=30).state == "Succeeded"


@pytest.mark.parametrize(
    ("code", "body"),
    [
        (401, status(401, "Unauthorized", "no")),
        (403, status(403, "Forbidden", "no")),
        (404, b"404 page not found"),
        (502, b"<html><h1>502 Bad Gateway</h1></html>"),
    ],
)
def test_a_wait_survives_the_errors_of_a_restarting_api_server(client, fake, code, body):
    fake.put(JOB, job_object("Running"))
    waiter = Waiting(client)
    fake.wait_until(watches)
    fake.refusals.extend([("GET", JOB, code, body)] * 2)
    fake.cut()
    fake.wait_until(lambda requests: watches(requests) >= 2)
    fake.put(JOB, job_object("Succeeded"))
    assert waiter.end().state == "Succeeded"


def test_a_wait_ends_on_a_lasting_error(client, fake, monkeypatch):
    monkeypatch.setattr(connection, "REFUSED_SECONDS", 0.1)
    fake.put(JOB, job_object("Running"))
    waiter = Waiting(client)
    fake.wait_until(watches)
    fake.refusals.extend([("GET", JOB, 401, status(401, "Unauthorized", "no"))] * 10_000)
    fake.cut()
    assert isinstance(ended := waiter.end(), Forbidden)
    assert "log in again" in str(ended)


def test_a_wait_for_deletion_ends_with_it(client, fake):
    fake.put(JOB, job_object("Running"))
    waiter = Waiting(client, "deleted")
    fake.wait_until(watches)
    fake.remove(JOB)
    assert waiter.end().state == "Running", "as it was last seen"
    assert client.wait("digits", "deleted", timeout=0).name == "digits"


def test_waiting_for_a_missing_job_fails(client):
    with pytest.raises(NotFound):
        client.wait("digits", timeout=0)


def test_a_timeout_reports_the_state_of_the_job(client, fake):
    fake.put(JOB, job_object("Running"))
    with pytest.raises(TimedOut, match=r"succeeded.* 0 s.*Running"):
        client.wait("digits", timeout=0)
