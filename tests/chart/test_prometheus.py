"""The bundled Prometheus and the PodMonitor identify pods in the same way, from service discovery."""

import re
import subprocess
from pathlib import Path

import pytest
import yaml
from helm import Refused
from tools import tool

from backupsync.planner.kube import names
from backupsync.planner.lifecycle.types.observed import ReplicaId

BUNDLED = {"prometheus": {"bundled": True}}
LISTED = BUNDLED | {"watch": {"namespaces": ["a", "b"]}}
MONITOR = {"metrics": {"podMonitor": {"enabled": True, "renderMode": "alwaysRender"}}}
CAMEL = {"sourceLabels": "source_labels", "targetLabel": "target_label"}
OBSERVED = "backupsync-observed-jobs"
JOBSET_NAME = "label_jobset_sigs_k8s_io_jobset_name"
JOB_INDEX = "label_jobset_sigs_k8s_io_job_index"
POD_INDEX = "annotation_batch_kubernetes_io_job_completion_index"


def config_of(objects):
    return yaml.safe_load(objects.one("ConfigMap", "-prometheus")["data"]["prometheus.yml"])


def scrape_of(objects, name="backupsync-jobs"):
    return next(job for job in config_of(objects)["scrape_configs"] if job["job_name"] == name)


def relabelled(rules, meta):
    """Apply `<relabel_config>` rules to discovered labels as Prometheus does. None means dropped."""
    labels = dict(meta)
    for rule in rules:
        value = ";".join(labels.get(name, "") for name in rule.get("source_labels", []))
        match = re.fullmatch(rule.get("regex", "(.*)"), value)
        action = rule.get("action", "replace")
        if action in ("keep", "drop"):
            if (match is None) == (action == "keep"):
                return None
        elif action == "labeldrop":
            labels = {name: v for name, v in labels.items() if not re.fullmatch(rule["regex"], name)}
        elif match is not None:
            labels[rule["target_label"]] = match.expand(rule.get("replacement", "$1").replace("$", "\\"))
    return {name: value for name, value in labels.items() if value and not name.startswith("__")}


def meta_of(replica, container=None, port="http", **more):
    """Return the Kubernetes service discovery labels for one port of a job's pod."""
    labels = names.replica_labels("digits", "uid-1", replica)
    own = {f"__meta_kubernetes_pod_label_{re.sub('[^a-zA-Z0-9_]', '_', k)}": v for k, v in labels.items()}
    return own | {
        "__address__": "10.1.2.3:8080",
        "__meta_kubernetes_namespace": "team",
        "__meta_kubernetes_pod_name": names.pod_name("digits", replica),
        "__meta_kubernetes_pod_node_name": "node1",
        "__meta_kubernetes_pod_phase": "Running",
        "__meta_kubernetes_pod_container_name": container or replica.role,
        "__meta_kubernetes_pod_container_port_name": port,
        **more,
    }


AGGREGATOR, WORKER = ReplicaId("aggregator", 0, 2), ReplicaId("worker", 3, 4)


@pytest.fixture(scope="module")
def bundled(helm):
    return helm.template(BUNDLED)


@pytest.fixture(scope="module")
def rules(bundled):
    return scrape_of(bundled)["relabel_configs"]


def test_an_aggregator_is_known_by_its_job_and_by_no_rank(rules):
    """It exports series for every rank, and a target label would rename theirs to `exported_rank`."""
    assert relabelled(rules, meta_of(AGGREGATOR)) == {
        "namespace": "team", "pod": "digits-aggregator-2", "node": "node1", "job_name": "digits",
        "job_uid": "uid-1", "role": "aggregator",
    }  # fmt: skip


def test_a_worker_is_known_by_its_rank_and_attempt_too(rules):
    assert relabelled(rules, meta_of(WORKER, port="metrics")) == {
        "namespace": "team", "pod": "digits-worker-3-4", "node": "node1", "job_name": "digits",
        "job_uid": "uid-1", "role": "worker", "rank": "3", "attempt": "4",
    }  # fmt: skip


@pytest.mark.parametrize(
    "meta",
    [
        meta_of(AGGREGATOR, port="wire"),
        meta_of(AGGREGATOR, port="metrics"),
        meta_of(AGGREGATOR, container="sidecar"),
        meta_of(WORKER, port="http"),
        meta_of(WORKER, container="sidecar", port="metrics"),
        meta_of(WORKER, port="metrics", __meta_kubernetes_pod_phase="Succeeded"),
        meta_of(AGGREGATOR, __meta_kubernetes_pod_phase="Failed"),
    ],
    ids=["wire", "foreign-port", "sidecar", "worker-http", "worker-sidecar", "succeeded", "failed"],
)
def test_nothing_else_of_a_pod_is_scraped(rules, meta):
    assert relabelled(rules, meta) is None


def test_the_pod_monitor_and_the_bundled_prometheus_have_the_same_relabelings(helm, rules):
    monitor = helm.template(MONITOR).one("PodMonitor")["spec"]
    assert [endpoint["port"] for endpoint in monitor["podMetricsEndpoints"]] == ["http", "metrics"]
    for endpoint in monitor["podMetricsEndpoints"]:
        spelt = [{CAMEL.get(k, k): v for k, v in rule.items()} for rule in endpoint["relabelings"]]
        assert spelt == rules
    # The labels that the Prometheus operator adds are dropped again.
    added = meta_of(AGGREGATOR) | {"container": "aggregator", "endpoint": "http"}
    assert not {"container", "endpoint"} & relabelled(rules, added).keys()
    assert not {"podTargetLabels", "jobLabel"} & monitor.keys()


def test_every_relabeling_states_its_action_so_that_the_crd_adds_none(helm):
    values = {"metrics": MONITOR["metrics"] | {"observedJobs": {"enabled": True}}}
    monitors = helm.template(values).of("PodMonitor")
    assert len(monitors) == 2
    for monitor in monitors:
        for endpoint in monitor["spec"]["podMetricsEndpoints"]:
            assert [rule for rule in endpoint["relabelings"] if "action" not in rule] == []


def test_a_pod_cannot_set_its_identity_or_timestamps(helm, bundled):
    scrape = scrape_of(bundled)
    assert scrape["honor_labels"] is False
    assert scrape["honor_timestamps"] is False
    monitor = helm.template(MONITOR).one("PodMonitor")["spec"]
    for endpoint in monitor["podMetricsEndpoints"]:
        assert (endpoint["honorLabels"], endpoint["honorTimestamps"]) == (False, False)
    assert (monitor["sampleLimit"], monitor["bodySizeLimit"]) == (
        scrape["sample_limit"], scrape["body_size_limit"],
    )  # fmt: skip


def test_both_select_the_pods_of_jobs(helm, bundled):
    labels = names.replica_labels("digits", "uid", WORKER)
    monitor = helm.template(MONITOR).one("PodMonitor")["spec"]["selector"]["matchLabels"]
    assert monitor.items() <= labels.items()
    (discovery,) = scrape_of(bundled)["kubernetes_sd_configs"]
    (selector,) = discovery["selectors"]
    assert dict(pair.split("=") for pair in selector["label"].split(",")) == monitor


def test_the_operators_own_series_keep_the_namespace_of_the_job(helm, bundled):
    assert scrape_of(bundled, "backupsync-operator")["honor_labels"] is True
    monitor = {"metrics": {"serviceMonitor": {"enabled": True, "renderMode": "alwaysRender"}}}
    (endpoint,) = helm.template(monitor).one("ServiceMonitor")["spec"]["endpoints"]
    assert endpoint["honorLabels"] is True
    pod = bundled.operator()["spec"]["template"]
    (discovery,) = scrape_of(bundled, "backupsync-operator")["kubernetes_sd_configs"]
    (selector,) = discovery["selectors"]
    chosen = dict(pair.split("=") for pair in selector["label"].split(","))
    assert chosen.items() <= pod["metadata"]["labels"].items()
    meta = {
        "__meta_kubernetes_pod_container_name": pod["spec"]["containers"][0]["name"],
        "__meta_kubernetes_pod_container_port_name": pod["spec"]["containers"][0]["ports"][0]["name"],
        "__meta_kubernetes_namespace": "system",
        "__meta_kubernetes_pod_name": "backupsync-1",
    }
    rules = scrape_of(bundled, "backupsync-operator")["relabel_configs"]
    assert relabelled(rules, meta) == {"namespace": "system", "pod": "backupsync-1"}


# ---- observed jobs


@pytest.fixture(scope="module")
def observing(helm):
    metrics = MONITOR["metrics"] | {"observedJobs": {"enabled": True}}
    return helm.template(LISTED | {"metrics": metrics})


def observed_target(objects, **changes):
    """Return the target labels of the first pod of a JobSet, with changed discovery labels."""
    of_pod = {
        "name": "llama-node-0-0-x",
        "uid": "pod-uid",
        "node_name": "node1",
        "phase": "Running",
        "container_port_name": "backupsync",
        "controller_kind": "Job",
        "controller_name": "llama-node-0",
        JOBSET_NAME: "llama",
        JOB_INDEX: "0",
        POD_INDEX: "0",
    }
    meta = {f"__meta_kubernetes_pod_{name}": value for name, value in (of_pod | changes).items()}
    rules = scrape_of(objects, OBSERVED)["relabel_configs"]
    return relabelled(rules, meta | {"__meta_kubernetes_namespace": "team"})


def test_observed_jobs_are_not_scraped_by_default(helm, bundled):
    assert OBSERVED not in [scrape["job_name"] for scrape in config_of(bundled)["scrape_configs"]]
    assert not helm.template(MONITOR).of("PodMonitor", "-observed")


@pytest.mark.parametrize(
    ("changes", "job_name"),
    [
        ({}, "JobSet/llama"),
        ({JOBSET_NAME: "", JOB_INDEX: ""}, "Job/llama-node-0"),
        (
            dict.fromkeys((JOBSET_NAME, JOB_INDEX, POD_INDEX, "controller_kind", "controller_name"), ""),
            "Pod/llama-node-0-0-x",
        ),
    ],
)
def test_an_observed_job_has_a_name_that_no_backupsyncjob_can_have(observing, changes, job_name):
    assert observed_target(observing, **changes) == {
        "namespace": "team", "pod": "llama-node-0-0-x", "node": "node1", "job_name": job_name,
        "job_uid": "pod-uid", "role": "aggregator",
    }  # fmt: skip


@pytest.mark.parametrize(
    "changes",
    [
        {POD_INDEX: "1"},
        {POD_INDEX: "10"},
        {JOB_INDEX: "1"},
        {"container_port_name": ""},
        {"container_port_name": "metrics"},
        {"phase": "Pending"},
        {"phase": "Succeeded"},
    ],
    ids=str,
)
def test_a_port_that_does_not_answer_is_no_target_and_so_is_never_down(observing, changes):
    assert observed_target(observing, **changes) is None


def test_the_pod_monitor_scrapes_observed_jobs_as_the_bundled_prometheus_does(observing):
    scrape = scrape_of(observing, OBSERVED)
    monitor = observing.one("PodMonitor", "-observed")["spec"]
    (endpoint,) = monitor["podMetricsEndpoints"]
    spelt = [{CAMEL.get(k, k): v for k, v in rule.items()} for rule in endpoint["relabelings"]]
    assert spelt == scrape["relabel_configs"]
    assert (endpoint["port"], endpoint["honorLabels"], scrape["honor_labels"]) == ("backupsync", False, False)
    (discovery,) = scrape["kubernetes_sd_configs"]
    assert discovery["selectors"] == [{"role": "pod", "label": "backupsync.dev/observe=true"}]
    assert monitor["selector"] == {"matchLabels": {"backupsync.dev/observe": "true"}}
    assert monitor["namespaceSelector"]["matchNames"] == discovery["namespaces"]["names"] == ["a", "b"]


# ---- optional objects and their permissions


def test_the_bundled_prometheus_is_off_by_default(helm):
    assert [n for _, n in helm.template().names() if n.endswith("-prometheus")] == []


def test_it_finds_pods_and_may_do_nothing_else(helm, bundled):
    finds = [{"apiGroups": [""], "resources": ["pods"], "verbs": ["list", "watch"]}]
    assert bundled.one("ClusterRole", "-prometheus")["rules"] == finds
    listed = helm.template(LISTED)
    assert listed.of("ClusterRole", "-prometheus") == listed.of("ClusterRoleBinding", "-prometheus") == []
    roles = {o["metadata"]["namespace"]: o["rules"] for o in listed.of("Role", "-prometheus")}
    assert roles == {"a": finds, "b": finds, "system": finds}
    for binding in [
        *listed.of("RoleBinding", "-prometheus"),
        bundled.one("ClusterRoleBinding", "-prometheus"),
    ]:
        (subject,) = binding["subjects"]
        assert subject == {"kind": "ServiceAccount", "name": "backupsync-prometheus", "namespace": "system"}
    (discovery,) = scrape_of(listed)["kubernetes_sd_configs"]
    assert discovery["namespaces"] == {"names": ["a", "b"]}
    denied = helm.template(LISTED | {"rbac": {"create": False}})
    assert denied.of("Role", "-prometheus") == []
    assert denied.one("ServiceAccount", "-prometheus")


def test_its_pod_is_restricted_and_selected_by_its_service(bundled):
    deployment = bundled.one("Deployment", "-prometheus")
    pod = deployment["spec"]["template"]
    assert pod["spec"]["securityContext"]["runAsNonRoot"] is True
    (container,) = pod["spec"]["containers"]
    assert container["securityContext"] == {
        "allowPrivilegeEscalation": False, "readOnlyRootFilesystem": True, "capabilities": {"drop": ["ALL"]},
    }  # fmt: skip
    assert container["resources"]["limits"]["memory"]
    assert deployment["spec"]["strategy"] == {"type": "Recreate"}
    service = bundled.one("Service", "-prometheus")["spec"]
    assert service["selector"] == deployment["spec"]["selector"]["matchLabels"]
    assert service["selector"].items() <= pod["metadata"]["labels"].items()
    assert [port["targetPort"] for port in service["ports"]] == [port["name"] for port in container["ports"]]
    flags = " ".join(container["args"])
    assert not re.search("admin-api|lifecycle|remote-write-receiver", flags), "nothing can write to it"


def test_no_selector_of_the_operator_matches_its_pod(bundled):
    labels = bundled.one("Deployment", "-prometheus")["spec"]["template"]["metadata"]["labels"]
    assert not bundled.operator()["spec"]["selector"]["matchLabels"].items() <= labels.items()


@pytest.mark.parametrize("size", ["", "8Gi"])
def test_data_persists_only_on_a_volume(helm, size):
    objects = helm.template({"prometheus": {"bundled": True, "storage": {"size": size}}})
    volumes = objects.one("Deployment", "-prometheus")["spec"]["template"]["spec"]["volumes"]
    data = next(volume for volume in volumes if volume["name"] == "data")
    claims = objects.of("PersistentVolumeClaim", "-prometheus")
    if size:
        assert claims[0]["spec"]["resources"]["requests"]["storage"] == size
        assert data["persistentVolumeClaim"]["claimName"] == claims[0]["metadata"]["name"]
    else:
        assert (claims, data["emptyDir"]) == ([], {})


def test_a_configuration_change_replaces_the_pod(helm, bundled):
    def checksum(objects):
        template = objects.one("Deployment", "-prometheus")["spec"]["template"]
        return template["metadata"]["annotations"]["checksum/config"]

    later = helm.template({"prometheus": {"bundled": True, "retention": "30d"}})
    assert config_of(later)["storage"]["tsdb"]["retention"] == {"time": "30d"}
    assert checksum(later) != checksum(bundled) == checksum(helm.template(BUNDLED))


# ---- the operator's connection to Prometheus


def test_secrets_are_mounted_and_never_part_of_the_environment(helm):
    values = {
        "prometheus": {"url": "https://p", "auth": {"secret": "s"}, "tls": {"caSecret": "c", "caKey": "k"}}
    }
    pod = helm.template(values).operator()["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    reported = {v["name"]: v.get("value") for v in container["env"]}
    places = {mount["mountPath"]: mount for mount in container["volumeMounts"]}
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    credentials = places[reported["BACKUPSYNC_PROMETHEUS_CREDENTIALS"]]
    assert volumes[credentials["name"]]["secret"] == {"secretName": "s"}
    authority = Path(reported["BACKUPSYNC_PROMETHEUS_CA"])
    assert volumes[places[str(authority.parent)]["name"]]["secret"] == {
        "secretName": "c", "items": [{"key": "k", "path": authority.name}],
    }  # fmt: skip
    assert not any("subPath" in mount for mount in places.values()), "it would not follow the Secret"


def test_scrapers_and_clients_are_admitted(helm):
    peer = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
    policy = {"jobs": {"enabled": True}, "prometheus": [peer], "prometheusClients": [peer]}
    objects = helm.template(LISTED | {"networkPolicy": policy})
    scraper = objects.one("Deployment", "-prometheus")["spec"]["template"]["metadata"]["labels"]
    (operator,) = objects.of("NetworkPolicy", "backupsync")
    for rule in [operator["spec"]["ingress"][0]] + [
        p["spec"]["ingress"][2] for p in objects.of("NetworkPolicy", "-jobs")
    ]:
        bundled, other = rule["from"]
        assert bundled["podSelector"]["matchLabels"].items() <= scraper.items()
        assert bundled["namespaceSelector"]["matchLabels"] == {"kubernetes.io/metadata.name": "system"}
        assert other == peer
    asked = objects.one("NetworkPolicy", "-prometheus")["spec"]
    assert asked["podSelector"]["matchLabels"].items() <= scraper.items()
    (rule,) = asked["ingress"]
    client = objects.operator()["spec"]["template"]["metadata"]["labels"]
    assert rule["from"][0]["podSelector"]["matchLabels"].items() <= client.items()
    assert (rule["ports"], rule["from"][1]) == ([{"port": "http"}], peer)


def test_a_url_with_credentials_is_refused(helm):
    with pytest.raises(Refused, match="/prometheus/url"):
        helm.template({"prometheus": {"url": "http://user:word@prometheus:9090"}})


@pytest.mark.parametrize("values", [BUNDLED, LISTED], ids=["cluster", "namespaces"])
def test_promtool_finds_no_fault_in_the_configuration(helm, values, tmp_path):
    binary = tool("promtool")
    for name, text in helm.template(values).one("ConfigMap", "-prometheus")["data"].items():
        (tmp_path / name).write_text(text)
    file = tmp_path / "prometheus.yml"
    done = subprocess.run(
        [str(binary), "check", "config", str(file)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
