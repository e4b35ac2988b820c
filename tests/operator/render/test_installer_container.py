"""Pods that install BackupSync and the program's requirements into the user's image."""

import json
from dataclasses import replace

import pytest
from kubernetes_fakes.operator_cluster import settings
from kubernetes_fakes.pod_rendering import container, context_of, resource

from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync_operator.controller.job_spec import InvalidSpec, job_of, pinned_images
from backupsync_operator.render import Images, pod
from backupsync_worker.bootstrap import REQUIREMENTS_VARIABLE

SETTINGS = settings(worker_image="worker:2", aggregator_image="aggregator:2", installer_image="operator:2")
UNRECORDED = Images(worker="", aggregator="")
WORKER, AGGREGATOR = ReplicaId("worker", 0, 1), ReplicaId("aggregator", 0, 1)


def own_image(pod_fields=None, **fields):
    spec = {"containers": [{"name": "worker", "image": "pytorch:2.8", **fields}], **(pod_fields or {})}
    return {"worker": {"installBackupSync": True, "template": {"spec": spec}}}


def render(replica, spec):
    context = context_of(spec)
    return pod(replace(context, images=pinned_images(context.job, UNRECORDED, SETTINGS)), replica)


def test_the_worker_runs_the_script_that_the_first_init_container_copies():
    made = render(WORKER, own_image({"initContainers": [{"name": "fetch", "image": "curl"}]}))

    init, own = made["spec"]["initContainers"]
    main = container(made, "worker")
    assert (init["image"], own["name"], main["image"]) == ("operator:2", "fetch", "pytorch:2.8")
    assert main["command"] == ["python3", f"{init['command'][-1]}/bootstrap.py"]
    (shared,) = init["volumeMounts"]
    assert shared in main["volumeMounts"]
    assert init["command"][-1].startswith(f"{shared['mountPath']}/")


def test_the_init_container_has_the_workers_user_and_resources_but_no_gpu_or_privileges():
    resources = {"limits": {"cpu": "4", "memory": "8Gi", "nvidia.com/gpu": 1}, "claims": [{"name": "gpu"}]}
    spec = own_image(resources=resources, securityContext={"runAsUser": 0, "privileged": True})

    (init,) = render(WORKER, spec)["spec"]["initContainers"]

    assert init["resources"] == {"limits": {"cpu": "4", "memory": "8Gi"}}
    assert init["securityContext"]["runAsUser"] == 0
    assert not {"privileged", "runAsNonRoot"} & init["securityContext"].keys()


def test_the_aggregator_installs_nothing():
    assert "initContainers" not in render(AGGREGATOR, own_image())["spec"]


def test_a_custom_image_alone_gets_no_init_container():
    spec = own_image()
    del spec["worker"]["installBackupSync"]
    assert "initContainers" not in render(WORKER, spec)["spec"]


def test_requirements_reach_only_the_installer_and_stay_text():
    wanted = ["peft>=0.15", "mine @ https://example.com/$(HOME)/mine.whl"]
    spec = {"program": {"script": "train.py", "requirements": wanted}}

    worker = render(WORKER, spec)

    (value,) = (v["value"] for v in container(worker, "worker")["env"] if v["name"] == REQUIREMENTS_VARIABLE)
    assert json.loads(value) == [wanted[0], wanted[1].replace("$", "$$")]
    assert worker["spec"]["initContainers"]


@pytest.mark.parametrize(
    "given", ["peft", ["--index-url", "x"], ["-r requirements.txt"], ["a\nb"], [""], [1]]
)
def test_requirements_must_be_a_list_of_packages(given):
    with pytest.raises(InvalidSpec, match=r"spec\.program\.requirements.*such as"):
        job_of(resource({"program": {"script": "train.py", "requirements": given}}))


@pytest.mark.parametrize("given", ["peft transformers", "peft,accelerate", "transformers=4.57", "peft>="])
def test_a_malformed_requirement_is_rejected_before_a_pod_starts(given):
    with pytest.raises(InvalidSpec, match="is not a requirement"):
        job_of(resource({"program": {"script": "train.py", "requirements": [given]}}))


def test_every_usual_form_of_a_requirement_is_accepted():
    forms = ["trl[peft,vllm] >= 1.2, <2", "a==1.*", "b~=1.0+cu128; python_version < '3.13'", "./vendor/c.whl"]
    forms += ["d @ git+https://git.example/d@main", "git+https://git.example/e.git", "/program/f"]
    assert job_of(resource({"program": {"script": "t.py", "requirements": forms}})).spec.installs_packages


def test_a_running_job_keeps_its_installer_across_an_operator_upgrade():
    recorded = replace(UNRECORDED, installer="operator:1")
    assert pinned_images(job_of(resource(own_image())), recorded, SETTINGS).installer == "operator:1"
    assert pinned_images(job_of(resource()), recorded, SETTINGS).installer == ""


@pytest.mark.parametrize("role", ["worker", "aggregator", "shard"])
def test_on_openshift_no_pod_or_init_container_sets_an_id(role):
    context = context_of(own_image() | {"aggregation": {"workers": 2, "shards": 2}})
    for openshift, expected in ((False, {"runAsUser", "runAsGroup", "fsGroup"}), (True, set())):
        spec = pod(replace(context, openshift=openshift), ReplicaId(role, 0, 1))["spec"]
        parts = (spec, *spec["containers"], *spec.get("initContainers", ()))
        assert {
            key for part in parts for key, id_ in part["securityContext"].items() if id_ == 65532
        } == expected


def test_on_openshift_a_templates_own_id_is_kept():
    context = replace(context_of(own_image(securityContext={"runAsUser": 7})), openshift=True)
    spec = pod(context, WORKER)["spec"]
    assert {c["securityContext"]["runAsUser"] for c in spec["containers"] + spec["initContainers"]} == {7}
