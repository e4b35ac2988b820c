"""Rendering the Service, Secret, claim and budgets, and locating checkpoints."""

import base64
from typing import Any

import pytest
from kubernetes_fakes.pod_rendering import container, context_of, environment, render

from backupsync.checkpoints.state_dict_keys import source_field
from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import checkpoint_location, path_problem
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.protocol.launch_config import AggregatorLaunch, WorkerLaunch
from backupsync_operator.controller.job_spec import InvalidSpec
from backupsync_operator.render import budgets, claim, pod, secret, service

AGGREGATOR = ReplicaId("aggregator", 0, 1)


def test_the_service_selects_only_the_current_aggregator_even_before_it_is_ready():
    rendered = service(context_of(), 3)
    assert rendered["metadata"]["name"] == "digits-aggregator"
    assert rendered["spec"]["clusterIP"] == "None"
    assert rendered["spec"]["publishNotReadyAddresses"] is True
    labels = render(ReplicaId("aggregator", 0, 3))["metadata"]["labels"]
    assert rendered["spec"]["selector"].items() <= labels.items()
    for other in (ReplicaId("aggregator", 0, 2), ReplicaId("worker", 0, 3)):
        assert not rendered["spec"]["selector"].items() <= render(other)["metadata"]["labels"].items()


def test_a_new_epoch_changes_the_selector_alone():
    one, two = service(context_of(), 1), service(context_of(), 2)
    of_second = context_of().selector("aggregator") | {names.ATTEMPT_LABEL: "2"}
    assert one["spec"]["selector"] != two["spec"]["selector"] == of_second
    one["spec"]["selector"] = two["spec"]["selector"] = {}
    assert one == two


def test_the_secret_holds_the_key_and_never_changes():
    rendered = secret(context_of(), "ab" * 32)
    assert base64.b64decode(rendered["data"]["key"]) == b"ab" * 32
    assert rendered["immutable"] is True
    volume = next(v for v in render(AGGREGATOR)["spec"]["volumes"] if "secret" in v)
    assert volume["secret"] == {"secretName": rendered["metadata"]["name"], "defaultMode": 0o440}


def test_the_budget_leaves_n_workers_and_is_for_backups_only():
    [rendered] = budgets(context_of())
    assert rendered["spec"]["minAvailable"] == 2
    selector = rendered["spec"]["selector"]["matchLabels"]
    assert selector.items() <= render(ReplicaId("worker", 0, 1))["metadata"]["labels"].items()
    assert not selector.items() <= render(AGGREGATOR)["metadata"]["labels"].items()
    assert budgets(context_of({"aggregation": {"workers": 2}})) == []


CLAIM = {"spec": {"resources": {"requests": {"storage": "1Gi"}}, "storageClassName": "fast"}}


def test_a_claim_is_rendered_as_requested_and_outlives_the_job():
    template = {**CLAIM, "metadata": {"labels": {"a": "b"}, "annotations": {"c": "d"}}}
    rendered = claim(context_of({"checkpoint": {"volumeClaimTemplate": template}}))
    assert rendered is not None
    assert rendered["metadata"]["name"] == "digits-checkpoint"
    assert "ownerReferences" not in rendered["metadata"]
    assert rendered["metadata"]["labels"]["a"] == "b"
    assert rendered["metadata"]["annotations"] == {"c": "d", names.CLASS_ANNOTATION: "fast"}
    assert rendered["spec"] == {"accessModes": ["ReadWriteOnce"], **CLAIM["spec"]}


def test_argo_cd_finds_none_of_its_labels_on_a_retained_claim():
    labels = {"app.kubernetes.io/instance": "my-app", "argocd.argoproj.io/instance": "my-app"}
    template = {**CLAIM, "metadata": {"labels": labels}}
    rendered = claim(context_of({"checkpoint": {"volumeClaimTemplate": template}}))
    assert rendered is not None
    assert not labels.keys() & rendered["metadata"]["labels"].keys()
    assert rendered["metadata"]["labels"][names.JOB_LABEL] == "digits"


def test_both_ports_are_declared_as_tcp_for_istio():
    assert [port["appProtocol"] for port in service(context_of(), 1)["spec"]["ports"]] == ["tcp", "tcp"]


def test_a_claim_that_goes_with_its_job_has_an_owner():
    rendered = claim(context_of({"checkpoint": {"volumeClaimTemplate": CLAIM, "retention": "Delete"}}))
    assert rendered is not None
    assert rendered["metadata"]["ownerReferences"][0]["uid"] == "u-1"


def test_no_claim_where_none_is_asked_for():
    assert claim(context_of()) is None
    assert claim(context_of({"checkpoint": {"path": "out"}})) is None


def mounting(path: str, volume: dict[str, Any]) -> dict[str, Any]:
    mine = {"name": "aggregator", "volumeMounts": [{"name": "nfs", "mountPath": path}]}
    return {"template": {"spec": {"containers": [mine], "volumes": [{"name": "nfs", **volume}]}}}


NFS = {"nfs": {"server": "s", "path": "/"}}
SCRATCH = "/var/run/backupsync/checkpoint"


@pytest.mark.parametrize(
    ("spec", "kind", "directory", "durable"),
    [
        ({}, "Scratch", SCRATCH, False),
        ({"checkpoint": {"path": "out/digits"}}, "Scratch", f"{SCRATCH}/out/digits", False),
        ({"checkpoint": {"volumeClaimTemplate": CLAIM}}, "Claim", f"{SCRATCH}/u-1", True),
        ({"checkpoint": {"volumeClaimTemplate": CLAIM, "path": "a"}}, "Claim", f"{SCRATCH}/a/u-1", True),
        ({"checkpoint": {"path": "/mnt/x"}, "aggregator": mounting("/mnt", NFS)}, "Template", "/mnt/x", True),
        ({"checkpoint": {"path": "/mnt"}, "aggregator": mounting("/mnt/", NFS)}, "Template", "/mnt", True),
        (
            {"checkpoint": {"path": "/m/x"}, "aggregator": mounting("/m", {"emptyDir": {}})},
            "Template",
            "/m/x",
            False,
        ),
        ({"aggregator": mounting(SCRATCH, NFS)}, "Template", SCRATCH, True),
        (
            {"checkpoint": {"path": "a"}, "aggregator": mounting(SCRATCH, NFS)},
            "Template",
            f"{SCRATCH}/a",
            True,
        ),
    ],
)
def test_checkpoint_location_and_durability(spec, kind, directory, durable):
    context = context_of(spec)
    place = checkpoint_location(context.job, "u-1")
    assert (place.kind, place.directory, place.durable) == (kind, directory, durable)
    assert place.message
    launch = environment(render(AGGREGATOR, spec), AggregatorLaunch)
    assert launch.checkpoint_directory == directory
    traces = directory if durable else "/var/run/backupsync/scratch"
    assert launch.trace_file == f"{traces}/trace-epoch-{AGGREGATOR.attempt:08d}.jsonl"
    mounts = {
        m["mountPath"].rstrip("/"): m["name"]
        for m in container(render(AGGREGATOR, spec), "aggregator")["volumeMounts"]
    }
    assert any(directory == at or directory.startswith(f"{at}/") for at in mounts)


@pytest.mark.parametrize("path", ["/mnt2/x", "/elsewhere", "../x", "a/../../b", "~/x"])
def test_a_path_that_no_volume_holds_is_refused(path):
    job = context_of({"aggregator": mounting("/mnt", NFS)}).job
    checkpoint = job.spec.checkpoint.model_copy(update={"path": path})
    job = job.model_copy(update={"spec": job.spec.model_copy(update={"checkpoint": checkpoint})})
    problem = path_problem(job)
    assert problem is not None
    assert path in problem


OWN = {"volumeClaimTemplate": {"spec": {}}}
EARLIER = "/var/run/backupsync/earlier"


@pytest.mark.parametrize(
    ("checkpoint", "directory", "claim"),
    [
        ({"from": {"job": "old"}}, EARLIER, "old-checkpoint"),
        ({"from": {"claim": "models", "path": "team/best"}}, f"{EARLIER}/team/best", "models"),
        ({"from": {"job": "digits"}, **OWN}, SCRATCH, None),
        ({"from": {"path": "/mnt/best"}}, "/mnt/best", None),
    ],
    ids=["a job", "a path in a claim", "an earlier job of the same name", "a volume of the template"],
)
def test_only_the_aggregator_mounts_the_warm_start_source(checkpoint, directory, claim):
    spec = {"checkpoint": checkpoint, "aggregator": mounting("/mnt", NFS)}
    rendered = render(AGGREGATOR, spec)
    reported = environment(rendered, AggregatorLaunch).manifest["spec"]["checkpoint"]
    assert reported["from"] == {"path": directory}
    claims = {
        v["name"]: v.get("persistentVolumeClaim", {}).get("claimName") for v in rendered["spec"]["volumes"]
    }
    assert claims.get("backupsync-earlier") == claim
    if claim is not None:
        (mount,) = (m for m in container(rendered, "aggregator")["volumeMounts"] if m["mountPath"] == EARLIER)
        assert (mount["name"], mount["readOnly"]) == ("backupsync-earlier", True)
    worker = render(ReplicaId("worker", 0, 1), spec)
    assert "backupsync-earlier" not in str(worker)


def test_every_worker_of_a_warm_start_fetches_the_starting_weights():
    """Its model must load them itself, also after training has begun."""
    begun = JobStatus(
        progress=AggregatorStatus(job="digits", uid="u-1", epoch=1, phase="Training", iteration=5)
    )
    context = context_of({"checkpoint": {"from": {"job": "earlier"}}}, status=begun)
    for replica, kind in ((ReplicaId("worker", 0, 2), WorkerLaunch), (AGGREGATOR, AggregatorLaunch)):
        spec = environment(pod(context, replica), kind).parsed_job.spec
        assert source_field(spec) == "spec.checkpoint.from"


@pytest.mark.parametrize("earlier", [{"path": "best"}, {"path": "/x"}, {"claim": "models", "path": "../x"}])
def test_a_warm_start_path_outside_all_volumes_is_rejected(earlier):
    with pytest.raises(InvalidSpec, match=rf"spec\.checkpoint\.from\.path = '{earlier['path']}'"):
        context_of({"aggregator": mounting("/mnt", NFS), "checkpoint": {"from": earlier}})
