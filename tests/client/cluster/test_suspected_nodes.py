"""`backupsync nodes` lists and clears the suspicions in the operator's Lease."""

import json
import time
from datetime import UTC, datetime

import pytest
from message_facts import mentions
from typer.testing import CliRunner

from backupsync.planner.kube.suspicions import SUSPICIONS_ANNOTATION, StoredSuspicion, encode
from backupsync_client.cli.app import app
from backupsync_client.cluster.suspected_nodes import CLEAR_TRIES

ALL_LEASES = "/apis/coordination.k8s.io/v1/leases"
LEASE = "/apis/coordination.k8s.io/v1/namespaces/platform/leases/backupsync-operator"
FORBIDDEN = {"reason": "Forbidden", "message": 'leases.coordination.k8s.io is forbidden: User "me" cannot'}
FOUND = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC).timestamp()
EXPIRES = datetime(2999, 1, 3, 3, 4, 5, tzinfo=UTC).timestamp()


def suspicion(node, job="team/digits", evidence="worker 2 is 1.4 times slower", at=FOUND, until=EXPIRES):
    return StoredSuspicion(node=node, job=job, uid=job, found_at=at, expires_at=until, evidence=evidence)


def put_lease(fake, *suspicions, path=LEASE, text=None):
    annotations = fake.objects.get(path, {}).get("metadata", {}).get("annotations", {})
    annotations = annotations | {SUSPICIONS_ANNOTATION: text or encode(suspicions)}
    labels = {"app.kubernetes.io/name": "backupsync"}
    fake.put(path, {"metadata": {"labels": labels, "annotations": annotations}})


@pytest.fixture
def nodes(kubeconfig):
    return lambda *arguments: CliRunner().invoke(app, ["nodes", *arguments])


def listed(nodes, *arguments):
    return [(found["node"], found["job"]) for found in json.loads(nodes("-o", "json", *arguments).stdout)]


def test_the_list_has_the_evidence_of_each_job_and_no_expired_suspicion(fake, nodes):
    later = suspicion("n1", "lab/bert", "", at=FOUND + 60, until=EXPIRES + 60)
    put_lease(fake, later, suspicion("n1"), suspicion("n0", until=time.time() - 3600))
    assert nodes().stdout.splitlines() == [
        "n1: suspected until 2999-01-03 03:05 UTC",
        "  2026-01-02 03:04 UTC  team/digits: worker 2 is 1.4 times slower",
        "  2026-01-02 03:05 UTC  lab/bert: a worker was slow",
    ]
    assert json.loads(nodes("-o", "json").stdout)[0] == {
        "node": "n1",
        "job": "team/digits",
        "evidence": "worker 2 is 1.4 times slower",
        "found": "2026-01-02T03:04:05Z",
        "expires": "2999-01-03T03:04:05Z",
    }


def test_evidence_is_printed_as_text(fake, nodes):
    put_lease(fake, suspicion("n1", evidence="[red]x[/]\x1b[2J\nn2: suspected"))
    assert nodes().stdout.splitlines()[1].endswith(r"[red]x[/]\x1b[2J\nn2: suspected")


def test_no_suspicion_is_no_error_but_no_operator_is(fake, nodes):
    missing = nodes()
    assert missing.exit_code == 2
    assert mentions(missing.stderr, "no operator", "helm install")
    put_lease(fake)
    empty = nodes()
    assert (empty.exit_code, empty.stdout, empty.stderr) == (0, "", "no node is suspected\n")


def test_a_node_is_cleared_for_every_operator_until_there_is_new_evidence(fake, nodes):
    put_lease(fake, suspicion("n1"), suspicion("n2"), suspicion("n3"))
    put_lease(fake, suspicion("n1", "lab/bert"), path=LEASE.replace("platform", "lab"))
    assert mentions(nodes("--clear", "n1").stdout, "n1", "cleared")
    assert listed(nodes, "--clear", "n2") == [("n2", "team/digits")]
    assert listed(nodes) == [("n3", "team/digits")]
    put_lease(fake, suspicion("n1", at=FOUND + 1), suspicion("n2"))
    assert listed(nodes) == [("n1", "team/digits")]


def test_clearing_a_node_that_is_not_suspected_names_those_that_are(fake, nodes):
    put_lease(fake, suspicion("node-1"))
    result = nodes("--clear", "node1")
    assert result.exit_code == 2
    assert mentions(result.stderr, "--clear node1", "not suspected", "node-1")
    assert not fake.asked("PATCH")


@pytest.mark.parametrize(("renewals", "code"), [(CLEAR_TRIES - 1, 0), (CLEAR_TRIES, 2)])
def test_clearing_is_repeated_if_the_lease_has_changed(fake, nodes, renewals, code):
    put_lease(fake, suspicion("n1"))
    fake.refusals.extend([("PATCH", LEASE, 409, {"reason": "Conflict"})] * renewals)
    assert nodes("--clear", "n1").exit_code == code
    assert bool(listed(nodes)) == bool(code)
    assert all("resourceVersion" in request.body["metadata"] for request in fake.asked("PATCH"))


def test_a_user_of_some_namespaces_must_name_that_of_the_operator(fake, nodes):
    put_lease(fake, suspicion("n1"))
    fake.refusals.extend([("GET", ALL_LEASES, 403, FORBIDDEN)] * 3)
    assert mentions(nodes().stderr, "namespace team has no operator", "-n backupsync-system")
    assert listed(nodes, "-n", "platform") == [("n1", "team/digits")]
    fake.refusals.append(("GET", LEASE.rpartition("/")[0], 403, FORBIDDEN))
    assert mentions(nodes("-n", "platform").stderr, "list Leases", "namespace platform", "administrator")


def test_a_user_who_may_only_read_is_told_which_permission_is_missing(fake, nodes):
    put_lease(fake, suspicion("n1"))
    fake.refusals.append(("PATCH", LEASE, 403, FORBIDDEN))
    result = nodes("--clear", "n1")
    assert result.exit_code == 2
    assert mentions(result.stderr, "Lease platform/backupsync-operator", "patch", "administrator")


def test_an_expired_login_is_not_taken_for_a_missing_permission(fake, nodes):
    for path in (ALL_LEASES, ALL_LEASES.replace("/leases", "/namespaces/team/leases")):
        fake.refusals.append(("GET", path, 401, {"reason": "Unauthorized", "message": "Unauthorized"}))
    assert "log in again" in nodes().stderr


def test_a_malformed_annotation_is_named(fake, nodes):
    put_lease(fake, text='[{"node": 7}]')
    assert mentions(nodes().stderr, "platform/backupsync-operator", SUSPICIONS_ANNOTATION, "kubectl annotate")
