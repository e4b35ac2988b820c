"""Typos in templates are reported offline with a suggestion, and possibly newer fields are allowed."""

from typing import Any

import pytest
from documents import manifest_text

from backupsync.planner.kube.template_validation import (
    check_fields,
    suggest_field,
    template_problems,
    unknown_fields,
)
from backupsync.spec import BackupSyncJob, parse_manifest

MANIFEST = manifest_text("workers: 4")


def with_parts(**parts: Any) -> BackupSyncJob:
    job = parse_manifest(MANIFEST)
    spec = job.spec.model_copy(
        update={
            "worker": job.spec.worker.model_copy(update={"template": parts.get("worker")}),
            "aggregator": job.spec.aggregator.model_copy(update={"template": parts.get("aggregator")}),
            "checkpoint": job.spec.checkpoint.model_copy(
                update={"volume_claim_template": parts.get("claim")}
            ),
        }
    )
    return job.model_copy(update={"spec": spec})


def test_each_typo_is_reported_with_its_path_and_a_suggestion():
    container = {"name": "worker", "resources": {"limit": {"memory": "1Gi"}}, "env": [{"nmae": "A"}]}
    typos, warnings = check_fields(
        with_parts(
            worker={"spec": {"nodeSelecter": {"disktype": "ssd"}, "containers": [container]}},
            aggregator={"metadata": {"anotations": {"a": "b"}}},
            claim={"spec": {"storageClass": "fast", "resources": {"request": {"storage": "1Gi"}}}},
        )
    )
    assert {(typo.field, typo.remedy.split("`")[1]) for typo in typos} == {
        ("spec.worker.template.spec.nodeSelecter", "nodeSelector"),
        ("spec.worker.template.spec.containers[0].resources.limit", "limits"),
        ("spec.worker.template.spec.containers[0].env[0].nmae", "name"),
        ("spec.aggregator.template.metadata.anotations", "annotations"),
        ("spec.checkpoint.volumeClaimTemplate.spec.storageClass", "storageClassName"),
        ("spec.checkpoint.volumeClaimTemplate.spec.resources.request", "requests"),
    }
    assert warnings == []


@pytest.mark.parametrize(
    ("amount", "valid"),
    [(each, True) for each in (2, 0.5, 1e-07, "0", "500m", "1.5Gi", ".5k", "2e9", "1E", None)]
    + [(each, False) for each in ("10GB", "10gi", "1K", "10 Gi", "banana", "", True, "1e999999999", "NaN")],
)
def test_requests_and_limits_must_be_quantities(amount, valid):
    container = {"name": "worker", "resources": {"limits": {"memory": amount}}}
    claim = {"spec": {"resources": {"requests": {"storage": amount}}}}
    errors = template_problems(with_parts(worker={"spec": {"initContainers": [container]}}, claim=claim))
    fields = [
        "spec.worker.template.spec.initContainers[0].resources.limits.memory",
        "spec.checkpoint.volumeClaimTemplate.spec.resources.requests.storage",
    ]
    assert [error.field for error in errors] == ([] if valid else fields)


def test_a_field_that_may_be_newer_than_this_package_is_only_a_warning():
    typos, [warning] = check_fields(with_parts(worker={"spec": {"quantumAffinity": {"level": 1}}}))
    assert typos == []
    assert warning.startswith("spec.worker.template.spec.quantumAffinity: ")


@pytest.mark.parametrize(
    "template",
    [
        None,
        {},
        {"metadata": None, "spec": None},
        {"metadata": {"labels": {"any.thing/here": "x"}}, "spec": {"nodeSelector": {"any/label": "x"}}},
        {"spec": {"containers": [{"name": "w", "resources": {"limits": {"nvidia.com/gpu": 1}}}]}},
        {"spec": {"containers": "worker", "volumes": [None, 3]}},
    ],
)
def test_free_form_maps_and_malformed_values_have_no_unknown_fields(template: Any):
    assert list(unknown_fields(with_parts(worker=template))) == []


@pytest.mark.parametrize(
    ("name", "field"),
    [
        ("nodeselector", "nodeSelector"),
        ("node_selector", "nodeSelector"),
        ("toleration", "tolerations"),
        ("nodeSeletcor", "nodeSelector"),
        ("node", ""),
        ("serviceAcountName", "serviceAccountName"),
        ("hostnameOverrides", ""),  # new fields extend an old one's name
        ("x", ""),
    ],
)
def test_a_typo_is_close_to_a_known_field_and_does_not_extend_one(name: str, field: str):
    known = ("nodeSelector", "tolerations", "serviceAccountName", "hostname")
    assert suggest_field(name, dict.fromkeys(known, "")) == field
