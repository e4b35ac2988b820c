"""The chart's ConfigMaps for Grafana, and its PrometheusRule."""

import json
from pathlib import Path

import pytest
import yaml
from helm import Refused

CHART = Path(__file__).parents[2] / "charts" / "backupsync"
EVERYTHING = yaml.safe_load((Path(__file__).parent / "everything.yaml").read_text())
GROUPS = yaml.safe_load((CHART / "alerts" / "backupsync.yaml").read_text())["groups"]
ALERTS = [rule for group in GROUPS for rule in group["rules"]]
RULES = {"alerts": {"enabled": True, "renderMode": "alwaysRender"}}


def rules_of(groups):
    return {rule["alert"]: rule for group in groups for rule in group["rules"]}


def test_by_default_there_are_neither(helm):
    rendered = helm.template()
    assert not rendered.of("PrometheusRule")
    assert not rendered.of("ConfigMap")


def test_grafanas_sidecar_finds_the_dashboards_and_their_folder(helm):
    it = helm.template({"dashboards": {"enabled": True}}).one("ConfigMap")
    assert it["metadata"]["labels"]["grafana_dashboard"] == "1"
    assert it["metadata"]["annotations"] == {"grafana_folder": "BackupSync"}
    assert it["metadata"]["namespace"] == "system"
    # The sidecar puts the files of every ConfigMap into one folder, so their names must be unique.
    assert it["data"].keys() == {"backupsync-job.json", "backupsync-platform.json"}
    for name, text in it["data"].items():
        committed = (CHART / "dashboards" / name.removeprefix("backupsync-")).read_text()
        assert json.loads(text) == json.loads(committed)


def test_the_dashboards_are_small_enough_for_kubectl_apply(helm):
    rendered = helm.template(EVERYTHING)
    for suffix in ("-dashboards", "-grafana"):
        applied = json.dumps(rendered.one("ConfigMap", suffix))
        assert len(applied) < 250_000, "kubectl copies the object into an annotation, which holds 256 KiB"


def test_labels_folder_and_namespace_of_the_dashboards_are_values(helm):
    metadata = helm.template(EVERYTHING).one("ConfigMap", "-dashboards")["metadata"]
    assert metadata["namespace"] == "team-b"
    assert metadata["labels"]["dashboards"] == "grafana"
    assert metadata["annotations"]["folder"] == "Training"


def test_the_rule_has_every_alert_with_its_runbook(helm):
    rules = rules_of(helm.template(RULES).one("PrometheusRule")["spec"]["groups"])
    assert len(rules) == len(ALERTS)
    for written in ALERTS:
        rendered = rules[written["alert"]]
        page = rendered["annotations"].pop("runbook_url")
        assert page == f"docs/runbooks/{written['alert']}.md"
        assert rendered == written, "nothing but the address of the runbook is added"


def test_runbooks_may_be_elsewhere_and_alerts_left_out(helm):
    rule = helm.template(EVERYTHING).one("PrometheusRule")
    rules = rules_of(rule["spec"]["groups"])
    assert rules.keys() == {a["alert"] for a in ALERTS} - {"BackupSyncIterationSlowdown"}
    for name, rendered in rules.items():
        assert rendered["annotations"]["runbook_url"] == f"https://runbooks.example.com/backupsync/{name}.md"
    assert rule["metadata"]["labels"]["release"] == "prometheus"


def test_severities_can_be_overridden(helm):
    severities = {"BackupSyncJobStalled": "critical"}
    rule = helm.template({"alerts": RULES["alerts"] | {"severities": severities}}).one("PrometheusRule")
    rendered = {name: rule["labels"]["severity"] for name, rule in rules_of(rule["spec"]["groups"]).items()}
    assert rendered == {a["alert"]: a["labels"]["severity"] for a in ALERTS} | severities


def test_a_group_without_alerts_is_left_out(helm):
    (last,) = [group for group in GROUPS if group["name"] == "backupsync-operator"]
    disabled = [rule["alert"] for rule in last["rules"]]
    groups = helm.template({"alerts": RULES["alerts"] | {"disabled": disabled}}).one("PrometheusRule")[
        "spec"
    ]["groups"]
    assert [group["name"] for group in groups] == ["backupsync-jobs", "backupsync-stragglers"]


@pytest.mark.parametrize(
    ("alerts", "message"),
    [
        ({"disabled": ["BackupSyncJobStaled"]}, r"BackupSyncJobStaled.*not an alert.*one of"),
        ({"severities": {"JobStalled": "info"}}, r"alerts.severities.* JobStalled.*not an alert"),
        ({"runbookUrl": "runbooks/"}, "runbookUrl"),
        ({"renderMode": "failIfMissing"}, "monitoring.coreos.com/v1"),
    ],
)
def test_unknown_alert_names_are_refused(helm, alerts, message):
    with pytest.raises(Refused, match=message):
        helm.template({"alerts": RULES["alerts"] | alerts})


def test_the_bundled_prometheus_has_the_rules_and_restarts_when_they_change(helm):
    def bundled(**alerts):
        return helm.template({"prometheus": {"bundled": True}, "alerts": alerts})

    def checksum(rendered):
        template = rendered.one("Deployment", "-prometheus")["spec"]["template"]
        return template["metadata"]["annotations"]["checksum/config"]

    rendered = bundled()
    data = rendered.one("ConfigMap", "-prometheus")["data"]
    assert yaml.safe_load(data["prometheus.yml"])["rule_files"] == ["alerts.yaml"]
    assert rules_of(yaml.safe_load(data["alerts.yaml"])["groups"]).keys() == {a["alert"] for a in ALERTS}
    assert checksum(rendered) == checksum(bundled()) != checksum(bundled(disabled=["BackupSyncJobStalled"]))


def test_the_bundled_grafana_has_the_dashboards_and_may_query_prometheus(helm):
    rendered = helm.template(EVERYTHING)
    files = rendered.one("ConfigMap", "-grafana")["data"]
    pod = rendered.one("Deployment", "-grafana")["spec"]["template"]
    assert {item["key"] for item in pod["spec"]["volumes"][0]["configMap"]["items"]} == files.keys()
    for name in ("job.json", "platform.json"):
        assert json.loads(files[name]) == json.loads((CHART / "dashboards" / name).read_text())
    (source,) = yaml.safe_load(files["datasources.yaml"])["datasources"]
    service = rendered.one("Service", "-prometheus")["metadata"]
    assert source["url"] == f"http://{service['name']}.{service['namespace']}.svc:9090"
    own = rendered.one("NetworkPolicy", "-grafana")["spec"]
    assert "ingress" not in own
    assert own["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    (rule,) = rendered.one("NetworkPolicy", "-prometheus")["spec"]["ingress"]
    assert {"podSelector": own["podSelector"]} in rule["from"]


def test_the_bundled_grafana_needs_the_bundled_prometheus(helm):
    with pytest.raises(Refused, match=r"set prometheus\.bundled=true"):
        helm.template({"grafana": {"bundled": True}})
