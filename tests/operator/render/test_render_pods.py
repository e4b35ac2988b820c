"""Rendering pods: what the operator adds to a template, and which side takes precedence."""

import json
from typing import Any

import pytest
from kubernetes_fakes.pod_rendering import container, context_of, environment, render
from msgspec import json as msgjson

from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.launch_config import STORAGE_VARIABLE, AggregatorLaunch, ShardLaunch, WorkerLaunch
from backupsync.spec import BackupSyncJob
from backupsync_operator.render import pod

WORKER, AGGREGATOR = ReplicaId("worker", 3, 2), ReplicaId("aggregator", 0, 5)


def worker(**spec: Any) -> dict[str, Any]:
    return {"worker": {"template": {"spec": spec}}}


def test_a_job_without_templates_gets_complete_pods():
    rendered = render(WORKER)
    assert rendered["metadata"]["name"] == "digits-worker-3-2"
    assert rendered["metadata"]["namespace"] == "lab"
    assert rendered["metadata"]["labels"]["backupsync.dev/rank"] == "3"
    assert rendered["metadata"]["labels"]["backupsync.dev/attempt"] == "2"
    owner = rendered["metadata"]["ownerReferences"][0]
    assert (owner["uid"], owner["controller"], owner["blockOwnerDeletion"]) == ("u-1", True, True)
    assert container(rendered, "worker")["image"] == "worker:frozen"
    assert container(rendered, "worker")["command"] == ["python3", "-P", "-m", "backupsync_worker"]
    assert render(AGGREGATOR)["metadata"]["name"] == "digits-aggregator-5"


def test_a_worker_gets_its_identity_and_the_aggregators_address():
    launch = environment(render(WORKER), WorkerLaunch)
    assert (launch.job, launch.uid, launch.rank, launch.attempt, launch.start) == ("digits", "u-1", 3, 2, 0)
    assert launch.endpoint == "tcp://digits-aggregator.lab.svc:5555"
    assert launch.restart_in_place == "exec"
    BackupSyncJob.model_validate(launch.manifest)


def test_the_aggregator_gets_its_epoch_and_desired_state():
    launch = environment(render(AGGREGATOR), AggregatorLaunch)
    assert launch.epoch == 5
    assert launch.endpoint == "tcp://*:5555"
    assert len(launch.desired["members"]) == 3
    assert launch.begun is False
    assert (launch.http_host, launch.http_port) == ("*", 8080)


def test_a_port_of_the_users_choice_is_used_on_both_sides():
    spec = {"aggregation": {"workers": 2, "backupWorkers": 1, "wire": {"port": 7000}}}
    assert environment(render(WORKER, spec), WorkerLaunch).endpoint.endswith(":7000")
    rendered = render(AGGREGATOR, spec)
    assert {p["name"]: p["containerPort"] for p in container(rendered, "aggregator")["ports"]} == {
        "wire": 7000,
        "http": 8080,
    }


@pytest.mark.parametrize("text", ["$(HOME)", "a$$b", "$", "${x}", "$(unclosed", "$$(HOME)"])
def test_no_dollar_of_the_manifest_is_expanded_by_the_kubelet(text):
    spec = {"program": {"entrypoint": "digits:Digits", "args": {"text": text}}}
    raw = next(
        v["value"]
        for v in container(render(WORKER, spec), "worker")["env"]
        if v["name"] == "BACKUPSYNC_WORKER"
    )
    launch = msgjson.decode(expanded(raw), type=WorkerLaunch)
    assert launch.manifest["spec"]["program"]["args"] == {"text": text}


def expanded(text: str) -> str:
    """As a kubelet expands a value (kubernetes: third_party/forked/golang/expansion), no variable set."""
    out, at = "", 0
    while at < len(text):
        if text[at] != "$" or at + 1 == len(text):
            out, at = out + text[at], at + 1
        elif text[at + 1] == "$":
            out, at = out + "$", at + 2
        elif text[at + 1] == "(" and ")" in text[at + 2 :]:
            end = text.index(")", at + 2)
            out, at = (
                out + text[at : end + 1].upper(),
                end + 1,
            )  # an unset variable stays; upper case makes that visible
        else:
            out, at = out + text[at : at + 2], at + 2
    return out


def test_a_large_job_with_long_args_fits_into_the_environment():
    spec = {
        "program": {"entrypoint": "digits:Digits", "args": {"text": "a$" * 45_000}},
        "aggregation": {"workers": 800, "backupWorkers": 200},
    }
    rendered = render(AGGREGATOR, spec)
    assert len(environment(rendered, AggregatorLaunch).desired["members"]) == 1000
    reported = [expanded(v.get("value", "")) for v in container(rendered, "aggregator")["env"]]
    assert max(len(value.encode()) for value in reported) < 128 * 1024 - 100, "with its name"


def test_templates_and_foreign_annotations_stay_out_of_the_launch():
    spec = {
        **worker(tolerations=[{"key": "secret-pool"}]),
        "checkpoint": {"volumeClaimTemplate": {"spec": {}}},
    }
    metadata = {"annotations": {"kubectl.kubernetes.io/last-applied-configuration": "whole-manifest"}}
    text = json.dumps(container(render(WORKER, spec, metadata=metadata), "worker")["env"])
    assert "secret-pool" not in text
    assert "whole-manifest" not in text


def test_the_aggregator_gets_its_trace_size_limit():
    rendered = render(AGGREGATOR, {"trace": {"limitMebibytes": 3}})
    launch = environment(rendered, AggregatorLaunch)
    assert launch.trace_limit == 3 << 20
    reported = {"valueFrom": {"resourceFieldRef": {"resource": "limits.ephemeral-storage"}}}
    assert {"name": STORAGE_VARIABLE, **reported} in container(rendered, "aggregator")["env"]
    kept = render(AGGREGATOR, {"checkpoint": {"volumeClaimTemplate": {"spec": {}}}})
    assert STORAGE_VARIABLE not in {v["name"] for v in container(kept, "aggregator")["env"]}


def test_labels_and_annotations_of_job_and_template_pass_and_ours_win():
    spec = {
        "worker": {
            "template": {
                "metadata": {
                    "labels": {"team": "template", "backupsync.dev/rank": "99"},
                    "annotations": {"note": "template"},
                }
            }
        }
    }
    metadata = {
        "labels": {"team": "job", "cost": "42", "kueue.x-k8s.io/queue-name": "q"},
        "annotations": {"kubectl.kubernetes.io/last-applied-configuration": "x", "owner": "me"},
    }
    rendered = render(WORKER, spec, metadata=metadata)["metadata"]
    assert rendered["labels"]["team"] == "template"
    assert rendered["labels"]["cost"] == "42"
    assert rendered["labels"]["backupsync.dev/rank"] == "3"
    assert "kueue.x-k8s.io/queue-name" not in rendered["labels"], "its pods would be gated one by one"
    assert rendered["annotations"] == {"owner": "me", "note": "template"}


def test_fields_of_the_users_container_take_precedence():
    mine = {
        "name": "worker",
        "image": "mine:1",
        "command": ["/run"],
        "terminationMessagePolicy": "File",
        "securityContext": {"runAsUser": 1000, "readOnlyRootFilesystem": False},
    }
    rendered = container(render(WORKER, worker(containers=[mine])), "worker")
    assert (rendered["image"], rendered["command"]) == ("mine:1", ["/run"])
    assert "imagePullPolicy" not in rendered, "the API's own default follows the tag"
    assert rendered["terminationMessagePolicy"] == "File"
    assert rendered["securityContext"]["runAsUser"] == 1000
    assert rendered["securityContext"]["readOnlyRootFilesystem"] is False
    assert rendered["securityContext"]["allowPrivilegeEscalation"] is False


def test_arguments_alone_go_to_the_images_own_entry_point():
    rendered = container(render(WORKER, worker(containers=[{"name": "worker", "args": ["x"]}])), "worker")
    assert "command" not in rendered


def test_a_crash_ends_the_pod_whatever_the_template_says():
    mine = {"name": "worker", "restartPolicy": "Always", "restartPolicyRules": [{"action": "Restart"}]}
    sidecar = {"name": "proxy", "image": "p", "restartPolicy": "Always"}
    rendered = render(WORKER, worker(restartPolicy="Always", containers=[mine], initContainers=[sidecar]))
    assert rendered["spec"]["restartPolicy"] == "Never"
    assert "restartPolicy" not in container(rendered, "worker")
    assert "restartPolicyRules" not in container(rendered, "worker")
    assert rendered["spec"]["initContainers"][0].items() >= sidecar.items(), "a native sidecar keeps its own"


def test_variables_of_ours_cannot_be_set_and_others_may_refer_to_them():
    mine = {
        "name": "worker",
        "env": [{"name": "BACKUPSYNC_WORKER", "value": "x"}, {"name": "A", "value": "b"}],
    }
    rendered = container(render(WORKER, worker(containers=[mine])), "worker")["env"]
    assert [v["name"] for v in rendered] == ["BACKUPSYNC_NODE", "BACKUPSYNC_WORKER", "PYTHONHASHSEED", "A"]
    assert rendered[1]["value"] != "x"


@pytest.mark.parametrize(("own", "seed"), [([], "0"), ([{"name": "PYTHONHASHSEED", "value": "7"}], "7")])
def test_all_workers_of_a_job_have_one_hash_seed(own, seed):
    rendered = container(render(WORKER, worker(containers=[{"name": "worker", "env": own}])), "worker")["env"]
    assert [v["value"] for v in rendered if v["name"] == "PYTHONHASHSEED"] == [seed]


def test_a_custom_termination_message_path_is_passed_to_the_process():
    mine = {"name": "worker", "terminationMessagePath": "/tmp/end"}
    rendered = container(render(WORKER, worker(containers=[mine])), "worker")["env"]
    assert {"name": "BACKUPSYNC_TERMINATION_LOG", "value": "/tmp/end"} in rendered


@pytest.mark.parametrize(
    ("resources", "threads"),
    [
        ({}, 1),
        ({"limits": {"cpu": "2500m"}}, 3),
        ({"limits": {"cpu": 4}}, 4),
        ({"limits": {"cpu": "1.5"}}, 2),
        ({"limits": {"cpu": "100m"}}, 1),
        ({"requests": {"cpu": "2"}}, 2),
        ({"limits": {"memory": "1Gi"}, "requests": {"cpu": "3"}}, 3),
        ({"limits": {"cpu": None, "nvidia.com/gpu": None}}, 1),
        ({"limits": {"cpu": "2000000u"}}, 2),
    ],
)
def test_threads_follow_the_cpus_of_the_container(resources, threads):
    spec = worker(containers=[{"name": "worker", "resources": resources}])
    assert environment(render(WORKER, spec), WorkerLaunch).threads == threads
    assert environment(render(AGGREGATOR, spec), AggregatorLaunch).worker_threads == threads


@pytest.mark.parametrize(
    ("resources", "threads"),
    [
        ({}, 4),
        ({"requests": {"cpu": "100m"}, "limits": {"memory": "2Gi"}}, 4),
        ({"requests": {"cpu": "6"}}, 6),
        ({"limits": {"cpu": "500m"}}, 1),
    ],
)
def test_a_shard_without_a_cpu_limit_has_several_threads(resources, threads):
    spec = {
        "aggregation": {"workers": 2, "shards": 2},
        "shard": {"template": {"spec": {"containers": [{"name": "shard", "resources": resources}]}}},
    }
    assert environment(render(ReplicaId("shard", 0, 1), spec), ShardLaunch).threads == threads


def test_a_shard_that_steps_whole_tensors_gets_no_further_threads():
    training = {"iterations": 1, "batchSize": 1, "optimizer": {"name": "Adafactor", "lr": 0.1}}
    spec = {"aggregation": {"workers": 2, "shards": 2}, "training": training}
    assert environment(render(ReplicaId("shard", 0, 1), spec), ShardLaunch).threads == 1


def test_threads_of_the_manifest_win():
    spec = {
        **worker(containers=[{"name": "worker", "resources": {"limits": {"cpu": "8"}}}]),
        "training": {"iterations": 1, "batchSize": 1, "optimizer": {"lr": 0.1}, "threads": 2},
    }
    assert environment(render(WORKER, spec), WorkerLaunch).threads == 2


def test_the_pod_satisfies_the_restricted_level_by_itself():
    for rendered, role in ((render(WORKER), "worker"), (render(AGGREGATOR), "aggregator")):
        security = container(rendered, role)["securityContext"]
        assert security["runAsNonRoot"] is True
        assert security["allowPrivilegeEscalation"] is False
        assert security["capabilities"] == {"drop": ["ALL"]}
        assert security["seccompProfile"] == {"type": "RuntimeDefault"}
        assert security["readOnlyRootFilesystem"] is True
        assert rendered["spec"]["automountServiceAccountToken"] is False


def test_what_the_pod_says_about_security_holds_for_our_container_too():
    rendered = render(WORKER, worker(securityContext={"runAsUser": 7, "fsGroup": 8}))
    assert "runAsUser" not in container(rendered, "worker")["securityContext"]
    assert rendered["spec"]["securityContext"]["runAsUser"] == 7
    assert rendered["spec"]["securityContext"]["fsGroup"] == 8


@pytest.mark.parametrize("where", ["pod", "container"])
def test_run_as_non_root_is_omitted_for_a_root_user(where):
    root = {"runAsUser": 0}
    spec = (
        worker(securityContext=root)
        if where == "pod"
        else worker(containers=[{"name": "worker", "securityContext": root}])
    )
    assert "runAsNonRoot" not in container(render(WORKER, spec), "worker")["securityContext"]


def test_a_privileged_container_stays_privileged():
    spec = worker(containers=[{"name": "worker", "securityContext": {"privileged": True}}])
    assert "allowPrivilegeEscalation" not in container(render(WORKER, spec), "worker")["securityContext"]


def test_every_mounted_volume_exists_and_users_may_mount_their_own_tmp():
    mine = {"name": "worker", "volumeMounts": [{"name": "big", "mountPath": "/tmp/"}]}
    for rendered in (
        render(WORKER),
        render(AGGREGATOR),
        render(WORKER, worker(containers=[mine], volumes=[{"name": "big"}])),
    ):
        names = [v["name"] for v in rendered["spec"]["volumes"]]
        assert len(names) == len(set(names))
        mounts = [m for c in rendered["spec"]["containers"] for m in c["volumeMounts"]]
        assert {m["name"] for m in mounts} <= set(names)
        paths = [m["mountPath"].rstrip("/") for m in mounts]
        assert len(paths) == len(set(paths))


def test_workers_see_no_checkpoints():
    assert "backupsync-checkpoint" not in json.dumps(
        render(WORKER, {"checkpoint": {"volumeClaimTemplate": {"spec": {}}}})
    )


def test_the_aggregator_is_probed_where_the_template_has_no_probe():
    mine = {"name": "aggregator", "livenessProbe": {"exec": {"command": ["true"]}}}
    rendered = container(
        render(AGGREGATOR, {"aggregator": {"template": {"spec": {"containers": [mine]}}}}), "aggregator"
    )
    assert rendered["livenessProbe"] == mine["livenessProbe"]
    assert rendered["readinessProbe"]["httpGet"]["path"] == "/healthz"
    assert "livenessProbe" not in container(render(WORKER), "worker")


def test_rendering_is_deterministic_and_does_not_modify_the_job():
    context = context_of(
        worker(containers=[{"name": "worker", "env": [{"name": "A", "value": "b"}]}], volumes=[{"name": "v"}])
    )
    before = context.job.model_dump_json()
    assert pod(context, WORKER) == pod(context, WORKER)
    assert context.job.model_dump_json() == before
