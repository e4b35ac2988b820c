"""The network policies select pods by the labels that they really have."""

import pytest
from helm import Refused

from backupsync.planner.kube import names
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync_operator.settings import Settings

BUNDLED = {"prometheus": {"bundled": True}, "grafana": {"bundled": True}}
JOBS = {"watch": {"namespaces": ["a", "b"]}, "networkPolicy": {"jobs": {"enabled": True}}}


def selects(selector, labels):
    return selector["matchLabels"].items() <= labels.items()


@pytest.fixture(scope="module")
def policies(helm):
    return helm.template(JOBS)


@pytest.mark.parametrize("replica", [ReplicaId("worker", 3, 2), ReplicaId("aggregator", 0, 1)])
def test_the_policy_of_jobs_selects_their_pods_and_admits_them(policies, replica):
    labels = names.replica_labels("digits", "uid", replica)
    for policy in policies.of("NetworkPolicy", "-jobs"):
        assert selects(policy["spec"]["podSelector"], labels)
        (same_namespace,) = policy["spec"]["ingress"][0]["from"]
        assert selects(same_namespace["podSelector"], labels)
        assert "namespaceSelector" not in same_namespace


def test_the_policy_of_jobs_leaves_other_pods_alone(policies):
    for policy in policies.of("NetworkPolicy", "-jobs"):
        assert not selects(policy["spec"]["podSelector"], {"app.kubernetes.io/part-of": "shop"})


def test_the_operator_is_admitted_to_the_control_port_alone(policies):
    (policy, _) = policies.of("NetworkPolicy", "-jobs")
    rule = policy["spec"]["ingress"][1]
    (peer,) = rule["from"]
    pod = policies.operator()["spec"]["template"]["metadata"]["labels"]
    assert selects(peer["podSelector"], pod)
    assert peer["namespaceSelector"] == {"matchLabels": {"kubernetes.io/metadata.name": "system"}}
    assert rule["ports"] == [{"port": "http"}]


def test_there_is_one_in_every_watched_namespace_or_in_those_named(helm, policies):
    assert [p["metadata"]["namespace"] for p in policies.of("NetworkPolicy", "-jobs")] == ["a", "b"]
    named = helm.template({"networkPolicy": {"jobs": {"enabled": True, "namespaces": ["c"]}}})
    assert [p["metadata"]["namespace"] for p in named.of("NetworkPolicy", "-jobs")] == ["c"]
    with pytest.raises(Refused, match="list the namespaces"):
        helm.template({"networkPolicy": {"jobs": {"enabled": True}}})


def test_prometheus_alone_scrapes_when_it_is_named(helm):
    peer = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
    objects = helm.template({**JOBS, "networkPolicy": {"jobs": {"enabled": True}, "prometheus": [peer]}})
    (operator,) = objects.of("NetworkPolicy", "backupsync")
    assert operator["spec"]["ingress"] == [{"ports": [{"port": "http"}], "from": [peer]}]
    for policy in objects.of("NetworkPolicy", "-jobs"):
        scrape = policy["spec"]["ingress"][2]
        assert scrape == {"ports": [{"port": "http"}, {"port": "metrics"}], "from": [peer]}


def operator_settings(objects):
    (container,) = objects.operator()["spec"]["template"]["spec"]["containers"]
    return Settings.from_environment({entry["name"]: entry.get("value", "pod") for entry in container["env"]})


def test_the_bundled_prometheus_and_grafana_admit_only_the_charts_pods(helm):
    objects = helm.template(BUNDLED)
    grafana = objects.one("NetworkPolicy", "-grafana")["spec"]
    assert (grafana["policyTypes"], "ingress" in grafana) == (["Ingress"], False)
    (rule,) = objects.one("NetworkPolicy", "-prometheus")["spec"]["ingress"]
    operator = objects.operator()["spec"]["selector"]
    assert rule["from"] == [{"podSelector": operator}, {"podSelector": grafana["podSelector"]}]


@pytest.mark.parametrize(("value", "is_on"), [(True, True), (None, True), (False, False)])
def test_one_value_turns_the_default_policies_off(helm, value, is_on):
    objects = helm.template(BUNDLED | {"networkPolicy": {"defaultPolicies": value}})
    assert len(objects.of("NetworkPolicy")) == (3 if is_on else 1)
    settings = operator_settings(objects)
    assert (settings.network_policies, settings.scrapers) == (is_on, ())


def test_the_policies_of_ddp_jobs_admit_the_same_scrapers(helm):
    peer = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
    objects = helm.template(BUNDLED | {"networkPolicy": {"prometheus": [peer]}})
    bundled, named = operator_settings(objects).scrapers
    pod = objects.one("Deployment", "-prometheus")["spec"]["template"]["metadata"]["labels"]
    assert selects(bundled["podSelector"], pod)
    assert named == peer
