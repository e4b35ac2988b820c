"""The rendered chart: images, environment, security, names and optional objects."""

import os
from pathlib import Path

import pytest
import yaml
from helm import Refused

from backupsync import __version__
from backupsync.planner.kube import names
from backupsync.spec.defaults import VOLUME_SIZE
from backupsync_operator.settings import Settings

EVERYTHING = yaml.safe_load((Path(__file__).parent / "everything.yaml").read_text())
SNAPSHOT = Path(__file__).parent / "default.snapshot.yaml"
DIGEST = "sha256:" + "0" * 64


def pod_of(objects):
    return objects.operator()["spec"]["template"]


def container_of(objects):
    (container,) = pod_of(objects)["spec"]["containers"]
    return container


def environment_of(objects):
    """Return the operator container's environment, with field paths for downward API values."""
    variables = container_of(objects)["env"]
    return {
        v["name"]: v["value"] if "value" in v else v["valueFrom"]["fieldRef"]["fieldPath"] for v in variables
    }


@pytest.fixture(scope="module")
def default(helm):
    return helm.template()


@pytest.fixture(scope="module")
def everything(helm):
    return helm.template(EVERYTHING)


def test_it_passes_helms_own_lint(helm):
    helm.run("lint", "--strict", str(helm.chart))
    helm.run("lint", "--strict", str(helm.chart), values=EVERYTHING)


def test_the_documented_selector_finds_the_operator():
    reported = dict(term.split("=") for term in names.OPERATOR_SELECTOR.split(","))
    objects = yaml.safe_load_all(SNAPSHOT.read_text())
    (labels,) = (o["spec"]["template"]["metadata"]["labels"] for o in objects if o["kind"] == "Deployment")
    assert reported.items() <= labels.items()
    assert not reported.items() <= names.job_labels("digits", "u").items()


def test_the_default_matches_the_snapshot(default):
    """A change of the default is seen in review: UPDATE_SNAPSHOT=1 writes the file again."""
    shown = [o for o in default if o["kind"] != "CustomResourceDefinition"]  # a file of its own
    text = yaml.safe_dump_all(shown, sort_keys=False)
    if os.environ.get("UPDATE_SNAPSHOT"):
        SNAPSHOT.write_text(text)
    assert text == SNAPSHOT.read_text()


@pytest.mark.parametrize(
    ("version", "taken"),
    [
        ("1.29.15", False),
        ("v1.29.15-eks-4096722", False),
        ("1.30.0", True),
        ("v1.30.0-eks-036c24b", True),
        ("v1.30.0+k3s1", True),
        ("v1.34.1-gke.1829001", True),
    ],
)
def test_a_cluster_that_is_too_old_is_refused(helm, version, taken):
    try:
        helm.template(None, "--kube-version", version)
    except Refused as refused:
        assert "chart requires kubeVersion: >=1.30.0-0" in str(refused)
        assert not taken
    else:
        assert taken


def test_the_packaged_chart_is_complete(helm, default, tmp_path):
    helm.run("package", str(helm.chart), "--destination", str(tmp_path))
    (package,) = tmp_path.glob("backupsync-*.tgz")
    packaged = helm._replace(chart=package)
    assert packaged.template() == default
    with pytest.raises(Refused, match="additional properties"):
        packaged.template({"misspelt": 1})


# ---- the operator's configuration


def test_the_operator_understands_every_variable_it_is_given(default, everything):
    for objects in (default, everything):
        reported = {k: v for k, v in environment_of(objects).items() if k.startswith("BACKUPSYNC_")}
        fields = {"BACKUPSYNC_" + name.upper() for name in Settings.model_fields}
        assert reported.keys() == fields
        Settings.from_environment(reported)


def test_the_default_spread_of_workers_can_be_turned_off(helm):
    objects = helm.template({"worker": {"podDefaults": {"topologySpreadConstraints": []}}})
    reported = {k: v for k, v in environment_of(objects).items() if k.startswith("BACKUPSYNC_")}
    assert Settings.from_environment(reported).worker_pods.topology_spread_constraints == ()


def test_role_defaults_override_job_defaults(everything):
    reported = {k: v for k, v in environment_of(everything).items() if k.startswith("BACKUPSYNC_")}
    settings = Settings.from_environment(reported)
    shared = {"labels": {"team": "training"}, "node_selector": {"pool": "training"}}
    worker, aggregator = settings.worker_pods, settings.aggregator_pods
    for pods in (worker, aggregator):
        assert pods.model_dump(include=shared.keys()) == shared
    assert (worker.priority_class_name, aggregator.priority_class_name) == ("low", "high")
    assert [t["key"] for pods in (worker, aggregator) for t in pods.tolerations] == [
        "nvidia.com/gpu", "dedicated",
    ]  # fmt: skip
    assert worker.resources.requests == {"memory": "1Gi"}
    assert worker.resources.limits == {"nvidia.com/gpu": 1}
    assert aggregator.resources.requests == {"memory": "256Mi", "cpu": "100m"}
    assert aggregator.annotations == {"example.com/owner": "training", "karpenter.sh/do-not-disrupt": "true"}


@pytest.mark.parametrize(
    ("values", "variable", "value"),
    [
        ({}, "BACKUPSYNC_NAMESPACES", ""),
        ({"watch": {"namespaces": ["b", "a"]}}, "BACKUPSYNC_NAMESPACES", "b,a"),
        ({}, "BACKUPSYNC_WORKER_IMAGE", f"localhost/backupsync-worker:{__version__}"),
        ({"worker": {"image": {"tag": "x"}}}, "BACKUPSYNC_WORKER_IMAGE", "localhost/backupsync-worker:x"),
        (
            {"aggregator": {"image": {"tag": "x", "digest": DIGEST}}},
            "BACKUPSYNC_AGGREGATOR_IMAGE",
            f"localhost/backupsync-aggregator@{DIGEST}",
        ),
        ({}, "BACKUPSYNC_CHECKPOINT_STORAGE", VOLUME_SIZE),
        ({"jobs": {"checkpointStorage": None}}, "BACKUPSYNC_CHECKPOINT_STORAGE", VOLUME_SIZE),
        ({"jobs": {"checkpointStorage": "1Ti"}}, "BACKUPSYNC_CHECKPOINT_STORAGE", "1Ti"),
        ({"jobs": {"checkpointStorage": ""}}, "BACKUPSYNC_CHECKPOINT_STORAGE", ""),
        ({"jobs": {"imagePullPolicy": "Never"}}, "BACKUPSYNC_IMAGE_PULL_POLICY", "Never"),
        (
            {
                "aggregator": {
                    "podDefaults": {"annotations": None, "resources": None, "priorityClassName": "a"}
                }
            },
            "BACKUPSYNC_AGGREGATOR_PODS",
            '{"priorityClassName":"a"}',
        ),
        ({"worker": {"podDefaults": None}, "jobs": {"podDefaults": None}}, "BACKUPSYNC_WORKER_PODS", "{}"),
        (
            {"worker": {"podDefaults": None}, "jobs": {"podDefaults": {"gpuRuntimeClassName": "nvidia"}}},
            "BACKUPSYNC_WORKER_PODS",
            '{"gpuRuntimeClassName":"nvidia"}',
        ),
        ({"operator": {"workers": 3}}, "BACKUPSYNC_WORKERS", "3"),
        ({"operator": {"statusWritesPerSecond": 0.5}}, "BACKUPSYNC_STATUS_WRITES_PER_SECOND", "0.5"),
        ({"operator": {"progressSeconds": 60}}, "BACKUPSYNC_PROGRESS_SECONDS", "60"),
        ({"operator": {"leaseSeconds": 5}}, "BACKUPSYNC_LEASE_SECONDS", "5"),
        ({"operator": {"logFormat": "text"}}, "BACKUPSYNC_LOG_FORMAT", "text"),
        ({"operator": {"logLevel": "DEBUG"}}, "BACKUPSYNC_LOG_LEVEL", "DEBUG"),
        ({"keySecret": {"name": "mine"}}, "BACKUPSYNC_KEY_SECRET", "mine"),
        ({}, "BACKUPSYNC_PROMETHEUS_URL", ""),
        (
            {"prometheus": {"bundled": True}},
            "BACKUPSYNC_PROMETHEUS_URL",
            "http://backupsync-prometheus.system.svc:9090",
        ),
        ({"prometheus": {"url": "https://p/x", "bundled": True}}, "BACKUPSYNC_PROMETHEUS_URL", "https://p/x"),
        ({"prometheus": {"intervalSeconds": 60}}, "BACKUPSYNC_PROMETHEUS_INTERVAL_SECONDS", "60"),
        ({"prometheus": {"timeoutSeconds": 2.5}}, "BACKUPSYNC_PROMETHEUS_TIMEOUT_SECONDS", "2.5"),
        ({"prometheus": {"extraParams": {"dedup": "1"}}}, "BACKUPSYNC_PROMETHEUS_PARAMS", '{"dedup":"1"}'),
        ({"prometheus": {"headers": {"X-Org": "a"}}}, "BACKUPSYNC_PROMETHEUS_HEADERS", '{"X-Org":"a"}'),
        ({"prometheus": {"tls": {"insecureSkipVerify": True}}}, "BACKUPSYNC_PROMETHEUS_SKIP_VERIFY", "true"),
        ({}, "BACKUPSYNC_IDENTITY", "metadata.name"),
        ({}, "BACKUPSYNC_LEASE_NAMESPACE", "metadata.namespace"),
        ({"operator": {"extraEnv": [{"name": "TZ", "value": "UTC"}]}}, "TZ", "UTC"),
    ],
    ids=str,
)
def test_a_variable_follows_its_value(helm, values, variable, value):
    assert environment_of(helm.template(values))[variable] == value


@pytest.mark.parametrize(
    ("image", "name"),
    [
        ({}, f"localhost/backupsync-operator:{__version__}"),
        ({"repository": "r.example.com/op"}, f"r.example.com/op:{__version__}"),
        ({"tag": "2"}, "localhost/backupsync-operator:2"),
        ({"tag": "2", "digest": DIGEST}, f"localhost/backupsync-operator@{DIGEST}"),
    ],
    ids=str,
)
def test_the_image_is_chosen_by_tag_or_digest(helm, image, name):
    assert container_of(helm.template({"image": image}))["image"] == name


def test_probes_metrics_and_environment_name_one_port(default):
    container = container_of(default)
    (port,) = container["ports"]
    assert environment_of(default)["BACKUPSYNC_HTTP_PORT"] == str(port["containerPort"])
    probes = [container[probe]["httpGet"] for probe in ("livenessProbe", "readinessProbe")]
    assert [(p["path"], p["port"]) for p in probes] == [("/healthz", port["name"]), ("/readyz", port["name"])]
    (metrics,) = default.one("Service")["spec"]["ports"]
    assert metrics["targetPort"] == port["name"]


# ---- the pod


@pytest.mark.parametrize("which", ["default", "everything"])
def test_the_operator_satisfies_the_restricted_pod_security_level(which, request):
    pod = pod_of(request.getfixturevalue(which))["spec"]
    assert pod["securityContext"]["runAsNonRoot"] is True
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert not {"hostNetwork", "hostPID", "hostIPC"} & pod.keys()
    for container in pod["containers"]:
        context = container["securityContext"]
        assert context["allowPrivilegeEscalation"] is False
        assert context["readOnlyRootFilesystem"] is True
        assert context["capabilities"] == {"drop": ["ALL"]}
        assert container["resources"]["limits"]["memory"]
        assert [port for port in container["ports"] if "hostPort" in port] == []
    assert {kind for volume in pod["volumes"] for kind in volume} <= {"name", "emptyDir", "secret"}


def test_pod_values_reach_the_pod(everything):
    template = pod_of(everything)
    pod = template["spec"]
    for field in (
        "imagePullSecrets", "priorityClassName", "nodeSelector", "affinity",
        "terminationGracePeriodSeconds",
    ):  # fmt: skip
        assert pod[field] == EVERYTHING[field]
    assert EVERYTHING["podSecurityContext"].items() <= pod["securityContext"].items()
    assert EVERYTHING["securityContext"].items() <= pod["containers"][0]["securityContext"].items()
    assert pod["containers"][0]["resources"] == EVERYTHING["resources"]
    assert EVERYTHING["podAnnotations"].items() <= template["metadata"]["annotations"].items()
    assert EVERYTHING["podLabels"].items() <= template["metadata"]["labels"].items()
    (spread,) = pod["topologySpreadConstraints"]
    assert spread["labelSelector"] == everything.operator()["spec"]["selector"]


def test_a_spread_constraint_keeps_a_selector_of_its_own(helm):
    own = {"maxSkew": 1, "topologyKey": "zone", "labelSelector": {"matchLabels": {"a": "b"}}}
    (spread,) = pod_of(helm.template({"topologySpreadConstraints": [own]}))["spec"][
        "topologySpreadConstraints"
    ]
    assert spread["labelSelector"] == own["labelSelector"]


def test_no_value_can_break_the_deployments_selector(helm):
    overrides = {"app.kubernetes.io/name": "other", "app.kubernetes.io/component": "other"}
    objects = helm.template({"podLabels": overrides, "commonLabels": overrides, "replicas": 2})
    wanted = objects.operator()["spec"]["selector"]["matchLabels"]
    assert wanted.items() <= pod_of(objects)["metadata"]["labels"].items()
    assert objects.one("PodDisruptionBudget")["spec"]["selector"]["matchLabels"] == wanted
    assert objects.one("Service")["spec"]["selector"] == wanted


def test_an_update_starts_the_new_operator_before_the_old_one_ends(default):
    strategy = default.operator()["spec"]["strategy"]
    assert strategy == {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}


# ---- failed nodes

UNREACHABLE = "node.kubernetes.io/unreachable"
NOT_READY = "node.kubernetes.io/not-ready"


def seconds_on_failed_node(deployment, taint):
    """Return how long a pod stays on a node with a NoExecute taint, by the first toleration that matches."""
    for toleration in deployment["spec"]["template"]["spec"]["tolerations"]:
        if toleration.get("key", taint) == taint and toleration.get("effect", "NoExecute") == "NoExecute":
            return toleration.get("tolerationSeconds")
    return 300


def test_every_pod_of_the_chart_leaves_a_failed_node_early(helm):
    objects = helm.template({"prometheus": {"bundled": True}, "grafana": {"bundled": True}})
    for taint in (UNREACHABLE, NOT_READY):
        stays = {d["metadata"]["name"]: seconds_on_failed_node(d, taint) for d in objects.of("Deployment")}
        assert stays == {"backupsync": 10, "backupsync-prometheus": 60, "backupsync-grafana": 60}


@pytest.mark.parametrize(
    ("own", "seconds"),
    [
        ({"key": "dedicated", "operator": "Exists"}, 10),
        ({"operator": "Exists"}, 10),
        ({"key": UNREACHABLE, "operator": "Exists", "effect": "NoSchedule"}, 10),
        ({"key": UNREACHABLE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 99}, 99),
        ({"key": UNREACHABLE, "operator": "Exists"}, None),
    ],
)
def test_the_users_tolerations_are_kept_and_decide_only_about_the_taints_they_name(helm, own, seconds):
    objects = helm.template({"tolerations": [own]})
    assert own in pod_of(objects)["spec"]["tolerations"]
    assert seconds_on_failed_node(objects.operator(), UNREACHABLE) == seconds
    assert seconds_on_failed_node(objects.operator(), NOT_READY) == 10


# ---- optional objects


@pytest.mark.parametrize(("replicas", "budgets"), [(1, 0), (2, 1), (3, 1)])
def test_a_disruption_budget_comes_with_the_second_replica(helm, replicas, budgets):
    objects = helm.template({"replicas": replicas})
    assert objects.operator()["spec"]["replicas"] == replicas
    assert len(objects.of("PodDisruptionBudget")) == budgets


@pytest.mark.parametrize(
    ("values", "kind", "suffix"),
    [
        ({"serviceAccount": {"create": False}}, "ServiceAccount", ""),
        ({"crds": {"enabled": False}}, "CustomResourceDefinition", ""),
        ({"rbac": {"aggregate": False}}, "ClusterRole", "-view"),
        ({"metrics": {"service": {"enabled": False}}}, "Service", ""),
        ({"networkPolicy": {"operator": {"enabled": False}}}, "NetworkPolicy", ""),
        ({"replicas": 2, "podDisruptionBudget": {"enabled": False}}, "PodDisruptionBudget", ""),
    ],
    ids=str,
)
def test_a_switch_takes_its_objects_away(helm, default, values, kind, suffix):
    assert default.of(kind, suffix) or kind == "PodDisruptionBudget"
    assert helm.template(values).of(kind, suffix) == []


def test_an_account_that_exists_is_used(helm):
    objects = helm.template({"serviceAccount": {"create": False, "name": "given"}})
    assert pod_of(objects)["spec"]["serviceAccountName"] == "given"
    assert {s["name"] for o in objects.of("ClusterRoleBinding") for s in o["subjects"]} == {"given"}


@pytest.mark.parametrize("monitor", ["serviceMonitor", "podMonitor"])
def test_monitors_come_with_the_crds_of_prometheus(helm, monitor):
    kind = monitor[0].upper() + monitor[1:]
    known = ("--api-versions", "monitoring.coreos.com/v1")

    def rendered(mode, *arguments):
        values = {"metrics": {monitor: {"enabled": True, "renderMode": mode}}}
        return len(helm.template(values, *arguments).of(kind))

    assert rendered("skipIfMissing") == 0
    assert rendered("skipIfMissing", *known) == rendered("failIfMissing", *known) == 1
    assert rendered("alwaysRender") == 1
    with pytest.raises(Refused, match="the CRDs of the Prometheus operator"):
        rendered("failIfMissing")


# ---- names and labels


@pytest.mark.parametrize("release", ["a", "backupsync", "r" * 53])
def test_names_fit_whatever_the_release_is_called(helm, release):
    for values in ({}, EVERYTHING | {"fullnameOverride": ""}, {"fullnameOverride": "f" * 50}):
        for kind, name in helm.template(values, release=release).names():
            assert len(name) <= 63, (kind, name)
            assert not name.endswith("-"), (kind, name)


def test_every_object_has_the_labels_and_annotations_of_the_release(everything):
    for o in everything:
        labels = o["metadata"]["labels"]
        assert labels["app.kubernetes.io/managed-by"] == "Helm"
        assert labels["app.kubernetes.io/instance"] == "backupsync"
        assert labels["team"] == "training", o["kind"]
        assert o["metadata"]["annotations"]["example.com/owner"] == "training", o["kind"]


def test_the_notes_say_what_was_installed_and_what_comes_next(helm):
    def notes(values):
        return helm.run("install", "backupsync", str(helm.chart), "--dry-run=client", values=values)

    assert "runs jobs in every namespace" in notes({})
    message = notes({"watch": {"namespaces": ["a", "b"]}, "crds": {"enabled": False}})
    assert "runs jobs in a, b" in message
    assert "crds.enabled: false" in message
    assert "kubectl get backupsyncjobs --watch" in message
    assert "Straggler detection is off. Set prometheus.url" in message
    message = notes({"prometheus": {"bundled": True}})
    assert "mode: Observe" in message
    assert "uses the Prometheus at http://backupsync-prometheus.default.svc:9090" in message
    assert "has no volume" in message
    assert "metrics.podMonitor is not enabled" in notes({"prometheus": {"url": "http://prometheus:9090"}})


# ---- the CRD


def test_the_crd_is_the_file_with_labels_and_annotations(default, crd):
    rendered = default.one("CustomResourceDefinition")
    assert rendered["spec"] == crd["spec"]
    assert rendered["metadata"]["name"] == crd["metadata"]["name"]
    assert rendered["metadata"]["annotations"] == {"helm.sh/resource-policy": "keep"}


def test_the_crd_goes_with_the_release_only_when_asked(everything):
    annotations = everything.one("CustomResourceDefinition")["metadata"]["annotations"]
    assert "helm.sh/resource-policy" not in annotations
    assert annotations["example.com/crd"] == "yes"


def test_the_crd_is_a_template_so_that_an_upgrade_updates_it(chart):
    assert not (chart / "crds").exists()


def test_openshift_removes_the_ids_from_both_deployments_and_reaches_the_operator(helm):
    rendered = helm.template({"openshift": True, "prometheus": {"bundled": True}})
    contexts = [one["spec"]["template"]["spec"]["securityContext"] for one in rendered.of("Deployment")]
    assert contexts == [{"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}] * 2
    (container,) = rendered.operator()["spec"]["template"]["spec"]["containers"]
    assert Settings.from_environment({v["name"]: v.get("value", "pod") for v in container["env"]}).openshift


@pytest.mark.parametrize("size", ["", "8Gi"])
def test_no_empty_dir_keeps_cluster_autoscaler_from_removing_a_node(helm, size):
    values = {"prometheus": {"bundled": True, "storage": {"size": size}}, "grafana": {"bundled": True}}
    pods = [deployment["spec"]["template"] for deployment in helm.template(values).of("Deployment")]
    assert len(pods) == 3
    for pod in pods:
        local = [volume["name"] for volume in pod["spec"]["volumes"] if "emptyDir" in volume]
        evictable = pod["metadata"]["annotations"].get(
            "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes", ""
        )
        assert evictable == ",".join(local)
