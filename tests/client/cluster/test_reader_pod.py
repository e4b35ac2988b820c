"""Mounts and security settings of the pod that reads a checkpoint volume."""

import pytest

from backupsync.planner.kube.checkpoint_storage import checkpoint_location
from backupsync_client.cluster import ClusterError
from backupsync_client.cluster.checkpoint_volume import parse_job, reader_pod, temporary_reader

from .cluster_objects import job_object

CLAIM = {"volumeClaimTemplate": {"spec": {"accessModes": ["ReadWriteOnce"]}}}


def build(**sections):
    job = job_object("Succeeded")
    job["spec"] |= sections
    place = checkpoint_location(parse_job(job), job["metadata"]["uid"])
    return place, reader_pod(job, place, "digits-get-model-abc", "aggregator:1")


def test_a_claim_is_mounted_read_only_where_the_aggregator_sees_it():
    place, pod = build(checkpoint=CLAIM)
    [container], [volume] = pod["spec"]["containers"], pod["spec"]["volumes"]
    assert volume["persistentVolumeClaim"] == {"claimName": "digits-checkpoint", "readOnly": True}
    assert container["volumeMounts"] == [
        {"name": "checkpoint", "mountPath": "/var/run/backupsync/checkpoint", "readOnly": True}
    ]
    assert place.directory == "/var/run/backupsync/checkpoint/uid-digits"
    assert container["image"] == "aggregator:1"


def test_the_pod_is_restricted_short_lived_and_owned_by_the_job():
    _, pod = build(checkpoint=CLAIM)
    security = pod["spec"]["containers"][0]["securityContext"]
    assert security["runAsNonRoot"]
    assert not security["allowPrivilegeEscalation"]
    assert security["capabilities"] == {"drop": ["ALL"]}
    assert security["seccompProfile"] == {"type": "RuntimeDefault"}
    assert pod["spec"]["activeDeadlineSeconds"] == 3600
    assert not pod["spec"]["automountServiceAccountToken"]
    assert [owner["uid"] for owner in pod["metadata"]["ownerReferences"]] == ["uid-digits"]
    assert "backupsync.dev/job" not in pod["metadata"]["labels"], (
        "the operator must not mistake it for a replica"
    )


def test_a_users_claim_is_attached_read_only_so_that_its_permissions_stay():
    pod_spec = {
        "volumes": [{"name": "team", "persistentVolumeClaim": {"claimName": "team"}}],
        "containers": [{"name": "aggregator", "volumeMounts": [{"name": "team", "mountPath": "/team"}]}],
    }
    _, pod = build(checkpoint={"path": "/team/digits"}, aggregator={"template": {"spec": pod_spec}})
    assert pod["spec"]["volumes"][0]["persistentVolumeClaim"] == {"claimName": "team", "readOnly": True}


def test_a_users_inline_volume_is_read_without_an_fs_group():
    pod_spec = {
        "volumes": [{"name": "team", "csi": {"driver": "files"}}],
        "containers": [{"name": "aggregator", "volumeMounts": [{"name": "team", "mountPath": "/team"}]}],
    }
    _, pod = build(checkpoint={"path": "/team/digits"}, aggregator={"template": {"spec": pod_spec}})
    assert "fsGroup" not in pod["spec"]["securityContext"]


def test_a_user_defined_volume_is_mounted_as_in_the_template():
    template = {
        "spec": {
            "nodeSelector": {"disk": "here"},
            "tolerations": [{"operator": "Exists"}],
            "securityContext": {"runAsUser": 1000, "fsGroup": 1000},
            "volumes": [{"name": "data", "emptyDir": {}}, {"name": "keep", "hostPath": {"path": "/srv"}}],
            "containers": [
                {
                    "name": "aggregator",
                    "volumeMounts": [
                        {"name": "data", "mountPath": "/data"},
                        {"name": "keep", "mountPath": "/data/keep", "subPath": "a"},
                    ],
                }
            ],
        }
    }
    _, pod = build(checkpoint={"path": "/data/keep/digits"}, aggregator={"template": template})
    spec = pod["spec"]
    assert spec["volumes"] == [{"name": "keep", "hostPath": {"path": "/srv"}}]
    assert spec["containers"][0]["volumeMounts"] == [
        {"name": "keep", "mountPath": "/data/keep", "subPath": "a", "readOnly": True}
    ]
    assert (spec["nodeSelector"], spec["tolerations"]) == ({"disk": "here"}, [{"operator": "Exists"}])
    assert spec["securityContext"]["runAsUser"] == 1000, "it runs as the user who wrote the files"
    assert "runAsUser" not in spec["containers"][0]["securityContext"]


def test_a_volume_missing_from_the_template_is_reported():
    job = job_object("Succeeded")
    place = checkpoint_location(parse_job(job), "u")._replace(kind="Template", directory="/elsewhere")
    with pytest.raises(ClusterError, match=r"/elsewhere.*not on any volume"):
        reader_pod(job, place, "x", "image")


PODS = "/api/v1/namespaces/team/pods"
UID_RANGE = {"metadata": {"annotations": {"openshift.io/sa.scc.uid-range": "1000680000/10000"}}}
OUT_OF_RANGE = {"reason": "Forbidden", "message": ".containers[0].runAsUser: Invalid value: 65532"}


@pytest.mark.parametrize(
    ("responses", "sets_ids"),
    [
        ([], [True]),
        ([("GET", "/api/v1/namespaces/team", 200, UID_RANGE)], [False]),
        ([("POST", PODS, 403, OUT_OF_RANGE)], [True, False]),
    ],
)
def test_the_ids_are_left_to_a_cluster_that_assigns_them(fake, client, responses, sets_ids):
    fake.refusals.extend([*responses, ("POST", PODS, 403, {"reason": "Forbidden", "message": "over quota"})])
    deleted_job = {"metadata": {"name": "digits", "namespace": "team"}, "spec": {}}
    place, _ = build(checkpoint=CLAIM)
    reader = temporary_reader(client._connection, deleted_job, place, "image")
    with pytest.raises(ClusterError, match="over quota"), reader:
        pass
    assert ["65532" in str(request.body["spec"]) for request in fake.asked("POST", PODS)] == sets_ids
