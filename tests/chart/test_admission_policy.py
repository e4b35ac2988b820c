"""When the chart includes the admission policy, and what it covers. Its expressions are tested in e2e/."""

import re

import pytest
from helm import Refused

from backupsync.kube import names
from backupsync.kube.shared_claims import KEEP, PERMISSIONS_ANNOTATION
from backupsync.lifecycle.plan import MANAGER

POLICY = "ValidatingAdmissionPolicy"
BINDING = "ValidatingAdmissionPolicyBinding"
SERVED = ("--api-versions", f"admissionregistration.k8s.io/v1/{POLICY}")
"""What helm learns from a cluster that has the API."""
LISTED = {"watch": {"namespaces": ["a", "b"]}}
ON = {"admissionPolicy": {"enabled": True}}
OFF = {"admissionPolicy": {"enabled": False}}


@pytest.fixture(scope="module")
def rendered(helm):
    return helm.template(None, *SERVED)


@pytest.mark.parametrize(
    ("values", "arguments", "included"),
    [
        pytest.param({}, SERVED, True, id="by default"),
        pytest.param({"admissionPolicy": None}, SERVED, True, id="with the values of an older chart"),
        pytest.param(LISTED, SERVED, True, id="for some namespaces"),
        pytest.param(LISTED | {"rbac": {"aggregate": False}}, SERVED, False, id="without ClusterRoles"),
        pytest.param({"rbac": {"create": False}}, SERVED, False, id="without any roles"),
        pytest.param({}, (), False, id="for an unknown cluster"),
        pytest.param(OFF, SERVED, False, id="turned off"),
        pytest.param(ON | {"openshift": True}, SERVED, False, id="on OpenShift"),
        pytest.param(ON | {"rbac": {"create": False}}, (), True, id="turned on"),
    ],
)
def test_when_the_policy_is_included(helm, values, arguments, included):
    objects = helm.template(values, *arguments)
    assert len(objects.of(POLICY)) == len(objects.of(BINDING)) == included
    annotations = objects.operator()["metadata"].get("annotations", {})
    assert ("backupsync.dev/admission-policy" in annotations) == included


def test_another_word_than_auto_is_refused(helm):
    with pytest.raises(Refused, match="at '/admissionPolicy/enabled'"):
        helm.template({"admissionPolicy": {"enabled": "off"}})


def test_it_only_warns_and_only_about_new_jobs(rendered):
    policy = rendered.one(POLICY)
    binding = rendered.one(BINDING)
    assert binding["spec"] == {"policyName": policy["metadata"]["name"], "validationActions": ["Warn"]}
    assert policy["spec"]["failurePolicy"] == "Ignore"
    (rule,) = policy["spec"]["matchConstraints"]["resourceRules"]
    assert (rule["resources"], rule["operations"]) == ([names.PLURAL], ["CREATE"])


def test_its_constants_are_the_operators(rendered):
    spec = rendered.one(POLICY)["spec"]
    expressions = " ".join(part["expression"] for part in spec["matchConditions"] + spec["variables"])
    assert f"'{MANAGER}'" in expressions


def test_it_knows_the_annotation_that_the_installation_gives_each_role(helm):
    values = {
        "jobs": {"podDefaults": {"annotations": {PERMISSIONS_ANNOTATION: KEEP}}},
        "worker": {"podDefaults": {"annotations": {PERMISSIONS_ANNOTATION: "Change"}}},
    }
    variables = helm.template(values, *SERVED).one(POLICY)["spec"]["variables"]
    (expression,) = (variable["expression"] for variable in variables if variable["name"] == "changedClaims")
    of_worker_aggregator_and_shard = re.findall(rf"""orValue\("(\w*)"\) == '{KEEP}'""", expression)
    assert of_worker_aggregator_and_shard == ["Change", KEEP, KEEP]


def test_it_covers_only_the_watched_namespaces(helm):
    selector = helm.template(LISTED, *SERVED).one(BINDING)["spec"]["matchResources"]["namespaceSelector"]
    watched = {"key": "kubernetes.io/metadata.name", "operator": "In", "values": ["a", "b"]}
    assert selector == {"matchExpressions": [watched]}


def test_releases_of_one_name_in_two_namespaces_do_not_collide(helm, rendered):
    other = helm.template(None, *SERVED, "--namespace", "other")
    for kind in (POLICY, BINDING):
        assert other.one(kind)["metadata"]["name"] != rendered.one(kind)["metadata"]["name"]


@pytest.mark.parametrize(("values", "noted"), [({}, True), (ON, False), (OFF, False)], ids=str)
def test_the_notes_say_how_to_add_a_policy_that_was_left_out(helm, values, noted):
    notes = helm.run("install", "backupsync", str(helm.chart), "--dry-run=client", values=values)
    assert ("admissionPolicy.enabled=true" in notes.partition("\nNOTES:")[2]) == noted
