"""The aggregator and the shards of a job whose program defines the optimizer."""

from dataclasses import replace

import pytest
from kubernetes_fakes.operator_cluster import settings
from kubernetes_fakes.pod_rendering import container, context_of, environment, resource

from backupsync.planner.kube import names
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.launch_config import AggregatorLaunch, ShardLaunch
from backupsync_operator.controller.job_spec import job_of, pinned_images
from backupsync_operator.render import Images, pod, project
from backupsync_worker import bootstrap

SETTINGS = settings(worker_image="worker:2", aggregator_image="aggregator:2", installer_image="operator:2")
SHA256 = "ab" * 32
LAUNCHES = {"aggregator": AggregatorLaunch, "shard": ShardLaunch}
each_server = pytest.mark.parametrize("role", LAUNCHES)


def context_for(program=None, worker=None, workers_pod=None, **sections):
    template = {"spec": {"containers": [{"name": "worker", **(worker or {})}], **(workers_pod or {})}}
    document = resource(
        {"aggregation": {"workers": 2, "shards": 2}, "worker": {"template": template}} | sections
    )
    document["spec"]["program"] = {"entrypoint": "train:Net", **(program or {})}
    del document["spec"]["training"]["optimizer"]
    job = job_of(document)
    images = pinned_images(job, Images(worker="", aggregator=""), SETTINGS)
    return replace(context_of(), job=job, images=images)


def render(role, *arguments, **sections):
    return pod(context_for(*arguments, **sections), ReplicaId(role, 0, 1))


def template_of(role, main, **fields):
    return {role: {"template": {"spec": {"containers": [{"name": role, **main}], **fields}}}}


def mounted(made, main):
    """Return the source of each mount of a container by its path, and whether it is read-only."""
    sources = {volume["name"]: dict(volume) for volume in made["spec"]["volumes"]}
    assert len(sources) == len(made["spec"]["volumes"])
    for source in sources.values():
        del source["name"]
    return {m["mountPath"]: (sources[m["name"]], m.get("readOnly", False)) for m in main["volumeMounts"]}


def variables(main):
    return {variable["name"]: variable.get("value") for variable in main["env"]}


@each_server
def test_it_runs_the_stock_worker_image_with_the_config_map(role):
    made = render(role, {"configMap": "code"})

    main = container(made, role)
    assert (main["image"], main["workingDir"]) == ("worker:2", "/program")
    assert main["command"][-1].startswith("backupsync_aggregator")
    assert mounted(made, main)["/program"] == ({"configMap": {"name": "code"}}, True)
    assert environment(made, LAUNCHES[role]).program_directory == "."


@each_server
def test_with_the_manifests_optimizer_it_gets_nothing_of_the_program(role):
    program = {"entrypoint": "train:Net", "configMap": "code", "requirements": ["timm"]}
    made = pod(
        context_of({"aggregation": {"workers": 2, "shards": 2}, "program": program}), ReplicaId(role, 0, 1)
    )

    main = container(made, role)
    assert main["image"] == "aggregator:frozen"
    assert "initContainers" not in made["spec"]
    assert "/program" not in mounted(made, main)
    assert set(variables(main)) <= {
        "BACKUPSYNC_NODE",
        "BACKUPSYNC_STORAGE_BYTES",
        f"BACKUPSYNC_{role.upper()}",
    }
    assert "program_directory" not in variables(main)[f"BACKUPSYNC_{role.upper()}"]


@each_server
def test_it_installs_into_the_users_image_and_gets_no_gpu(role):
    worker = {"image": "mine:latest", "resources": {"limits": {"nvidia.com/gpu": 8}}}
    workers_pod = {"imagePullSecrets": [{"name": "mine"}], "nodeSelector": {"pool": "gpu"}}
    made = render(role, {"requirements": ["timm"]}, worker, workers_pod)

    main = container(made, role)
    (init,) = made["spec"]["initContainers"]
    assert (main["image"], init["image"]) == ("mine:latest", "operator:2")
    assert "imagePullPolicy" not in main, "as for the workers, Kubernetes pulls :latest again"
    assert made["spec"]["imagePullSecrets"] == [{"name": "mine"}]
    assert main["command"] == ["python3", f"{init['command'][-1]}/bootstrap.py"]
    assert variables(main)[bootstrap.REQUIREMENTS_VARIABLE] == '["timm"]'
    (launch,) = bootstrap.SERVER_MODULES.keys() & variables(main).keys()
    assert bootstrap.SERVER_MODULES[launch] == container(render(role), role)["command"][-1]
    assert variables(main)["NVIDIA_VISIBLE_DEVICES"] == "void"
    assert "nvidia.com/gpu" not in str([main, init])
    assert "pool" not in made["spec"].get("nodeSelector", {})


def test_the_aggregator_has_more_time_to_start_if_pip_runs_first():
    def startup_seconds(program):
        probe = container(render("aggregator", program), "aggregator")["startupProbe"]
        return probe["periodSeconds"] * probe["failureThreshold"]

    assert startup_seconds({}) == 600
    assert startup_seconds({"requirements": ["flash-attn"]}) == 3600


@each_server
def test_the_aggregators_own_image_wins(role):
    made = render(role, {}, {"image": "mine:1"}, **template_of("aggregator", {"image": "small:1"}))
    assert container(made, role)["image"] == "small:1"


def test_a_shard_gets_the_manifests_threads_for_either_kind_of_optimizer():
    def threads_with(name):
        training = {"iterations": 1, "batchSize": 1, "optimizer": {"name": name, "lr": 0.1}}
        context = context_of({"aggregation": {"workers": 2, "shards": 2}, "training": training})
        return environment(pod(context, ReplicaId("shard", 0, 1)), ShardLaunch).threads

    launch = environment(render("shard"), ShardLaunch)
    assert (
        (launch.threads, launch.elementwise_threads)
        == (threads_with("Muon"), threads_with("AdamW"))
        == (1, 4)
    )


def test_arguments_do_not_start_the_worker_images_entry_point():
    made = render("aggregator", **template_of("aggregator", {"args": ["--verbose"]}))
    assert container(made, "aggregator")["command"][-1] == "backupsync_aggregator"


@each_server
@pytest.mark.parametrize(
    ("requirements", "expected"),
    [
        (None, {"ROOT", "PYTHONPATH"}),
        (
            ["mine @ https://${TOKEN}@example.com/m.whl"],
            {"ROOT", "PYTHONPATH", "PIP_INDEX_URL", "KEY", "TOKEN"},
        ),
    ],
)
def test_it_gets_only_the_variables_that_find_or_install_code(role, requirements, expected):
    given = {
        "ROOT": "/code",
        "PYTHONPATH": "$(ROOT)/src",
        "PIP_INDEX_URL": "https://me:${KEY}@example.com/simple",
        "KEY": "1",
        "TOKEN": "2",
        "AWS_ACCESS_KEY_ID": "3",
    }
    sources = [{"secretRef": {"name": "all"}}]
    worker = {"env": [{"name": name, "value": value} for name, value in given.items()], "envFrom": sources}

    main = container(render(role, {"requirements": requirements}, worker), role)

    assert variables(main).keys() & given.keys() == expected
    assert main.get("envFrom") == (sources if requirements else None)


def claim(name):
    return {"name": name, "persistentVolumeClaim": {"claimName": name}}


@each_server
def test_it_mounts_the_workers_code_read_only_and_not_their_data(role):
    paths = {"home": "/home", "libraries": "/libraries", "data": "/data", "ends": "/home-of-data"}
    worker = {
        "workingDir": "/home/me/project",
        "env": [{"name": "PYTHONPATH", "value": "src:/libraries/lion"}],
        "volumeMounts": [{"name": name, "mountPath": path} for name, path in paths.items()],
    }
    made = render(role, {}, worker, {"volumes": [claim(name) for name in paths]})

    main = container(made, role)
    found = mounted(made, main)
    assert main["workingDir"] == "/home/me/project"
    assert found.keys() & set(paths.values()) == {"/home", "/libraries"}
    assert found["/home"] == ({"persistentVolumeClaim": {"claimName": "home", "readOnly": True}}, True)
    assert "data" not in str(made["spec"]["volumes"])


def test_a_claim_with_the_code_and_the_checkpoints_is_listed_once():
    worker = {"volumeMounts": [{"name": "shared", "mountPath": "/program", "subPath": "code"}]}
    own = template_of(
        "aggregator",
        {"volumeMounts": [{"name": "results", "mountPath": "/results"}]},
        volumes=[claim("shared") | {"name": "results"}],
    )
    made = render("aggregator", {}, worker, {"volumes": [claim("shared")]}, **own)

    found = mounted(made, container(made, "aggregator"))
    source = {"persistentVolumeClaim": {"claimName": "shared"}}
    assert (found["/program"], found["/results"]) == ((source, True), (source, False))
    assert str(made["spec"]["volumes"]).count("'shared'") == 1


@each_server
def test_it_runs_the_init_container_that_clones_the_code(role):
    code = {"name": "code", "mountPath": "/program"}
    data = {"name": "data", "mountPath": "/data"}
    clone = {
        "name": "clone",
        "image": "git",
        "resources": {"limits": {"cpu": "1", "nvidia.com/gpu": 1}},
        "volumeMounts": [code, {"name": "key", "mountPath": "/ssh"}],
    }
    workers_pod = {
        "initContainers": [clone, {"name": "download", "image": "curl", "volumeMounts": [data]}],
        "volumes": [
            {"name": "code", "emptyDir": {}},
            {"name": "data", "emptyDir": {}},
            {"name": "key", "secret": {"secretName": "git"}},
        ],
    }
    context = context_for({}, {"volumeMounts": [code, data]}, workers_pod)
    worker_before = pod(context, ReplicaId("worker", 0, 1))

    made = pod(context, ReplicaId(role, 0, 1))

    (init,) = made["spec"]["initContainers"]
    main = container(made, role)
    assert (init["name"], init["resources"]) == ("clone", {"limits": {"cpu": "1"}})
    assert init["volumeMounts"][0] in main["volumeMounts"]
    assert mounted(made, init)["/ssh"] == ({"secret": {"secretName": "git"}}, True)
    assert not {"/ssh", "/data"} & mounted(made, main).keys()
    assert pod(context, ReplicaId("worker", 0, 1)) == worker_before


@pytest.mark.parametrize("checkpoint", [{}, {"storage": "1Gi"}])
def test_the_aggregator_unpacks_the_large_project_that_it_serves_to_the_shards(checkpoint):
    context = context_for({"archive": {"sha256": SHA256}}, checkpoint=checkpoint)
    aggregator = pod(context, ReplicaId("aggregator", 0, 1))
    launch = environment(aggregator, AggregatorLaunch)

    (init,) = aggregator["spec"]["initContainers"]
    assert init["command"][-4:] == ["unpack", launch.project_archive, SHA256, "/program"]
    volumes = mounted(aggregator, init)
    assert "persistentVolumeClaim" in volumes[launch.project_archive.partition("/.project")[0]][0]
    assert volumes["/program"] == ({"emptyDir": {}}, False)
    assert launch.working_directory == names.WORKING_DIRECTORY
    assert "initContainers" not in project.upload_pod(context, aggregator)["spec"]

    (of_shard,) = pod(context, ReplicaId("shard", 0, 1))["spec"]["initContainers"]
    (of_worker,) = pod(context, ReplicaId("worker", 0, 1))["spec"]["initContainers"]
    assert of_shard["command"] == of_worker["command"]
