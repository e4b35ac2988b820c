"""Invalid manifests are rejected by the API server's validation rules, or by the operator with a reason."""

import pytest

from support.api import ApiError, Object
from support.job import Job
from support.manifest import job_manifest, merged, pod_template, worker_template
from support.namespace import Namespace
from support.waiting import wait

REFUSED = [
    ("a name too long", {"metadata": {"name": "n" * 46}}, "45"),
    ("no workers", {"spec": {"aggregation": {"workers": 0}}}, "workers"),
    ("two training lengths", {"spec": {"training": {"epochs": 3}}}, "exactly one"),
    ("backups in Sync", {"spec": {"aggregation": {"mode": "Sync", "backupWorkers": 1}}}, "backup"),
    ("entrypoint and script", {"spec": {"program": {"script": "train.py"}}}, "exactly one"),
    ("an unknown mode", {"spec": {"aggregation": {"mode": "Sometimes"}}}, "Sometimes"),
]


@pytest.mark.parametrize(("change", "output"), [case[1:] for case in REFUSED], ids=[c[0] for c in REFUSED])
def test_the_api_server_rejects_with_the_rules_message(ns: Namespace, change: Object, output: str) -> None:
    with pytest.raises(ApiError) as caught:
        ns.api.create("job", ns.name, merged(job_manifest("bad"), change), dry_run=True)
    assert caught.value.code == 422
    assert output in caught.value.message


def test_immutable_fields_cannot_be_changed_on_a_running_job(ns: Namespace) -> None:
    job = ns.start("fixed", runPolicy={"suspend": True})
    with pytest.raises(ApiError) as caught:
        job.patch(training={"seed": 7})
    assert caught.value.code == 422
    assert "immutable" in caught.value.message or "cannot" in caught.value.message


@pytest.mark.allow_warnings("InvalidSpec")
def test_a_spec_that_only_the_operator_rejects_gets_no_pods_until_it_is_fixed(ns: Namespace) -> None:
    wire = {"wire": {"transport": "Ipc"}}
    job = ns.start("misguided", aggregation=wire)
    job.wait(lambda: job.condition("Accepted")["status"] == "False")
    assert "Ipc" in job.condition("Accepted")["message"]
    assert job.pods() == []
    _edit(job, {"spec": {"aggregation": {"wire": {"transport": "Auto"}}}})
    job.wait_until_succeeded()
    assert job.holds("Accepted")


@pytest.mark.allow_warnings("Forbidden")
def test_an_invalid_pod_template_shows_the_api_servers_message(ns: Namespace) -> None:
    broken = worker_template({"priorityClassName": "no-such-class"})
    job = ns.start("broken", worker={"template": broken})
    job.wait(lambda: "no-such-class" in _condition_text(job))
    assert not job.pods("worker")
    assert job.state == "Pending"


@pytest.mark.allow_warnings("Invalid", "BadRequest")
def test_a_misspelt_field_is_reported_and_blocks_the_job_until_it_is_fixed(ns: Namespace) -> None:
    """By default the API server silently drops such fields."""
    limit = {"resources": {"limit": {"memory": "1Gi"}}}
    template = worker_template({"nodeSelecter": {"disktype": "ssd"}}, limit)
    job = ns.start("misspelt", worker={"template": template})
    job.wait(lambda: job.condition("Accepted")["status"] == "False")
    refused = job.condition("Accepted")
    assert refused["reason"] == "TemplateRefused"
    assert "spec.worker.template.spec.nodeSelecter: " in refused["message"]
    assert "spec.worker.template.spec.containers[0].resources.limit: " in refused["message"]
    assert "did you mean `limits`?" in refused["message"]
    assert job.pods() == []
    corrected = worker_template()
    corrected["spec"]["nodeSelecter"] = None
    _edit(job, {"spec": {"worker": {"template": corrected}}})
    job.wait_until_succeeded()


@pytest.mark.full
@pytest.mark.allow_warnings("Forbidden")
def test_a_template_that_pod_security_forbids_is_reported_and_can_be_fixed(ns: Namespace) -> None:
    template = pod_template("aggregator", {"hostNetwork": True})
    job = ns.start("forbidden", aggregator={"template": template})
    job.wait(lambda: "hostNetwork" in _condition_text(job) or "host namespaces" in _condition_text(job))
    job.patch(runPolicy={"suspend": True})
    wait(lambda: job.state == "Suspended", explain=job.explain)
    job.patch(aggregator={"template": {"spec": {"hostNetwork": None}}})
    job.patch(runPolicy={"suspend": False})
    job.wait_until_succeeded()


@pytest.mark.full
@pytest.mark.allow_warnings("ProgramRefused")
def test_a_missing_program_is_reported(ns: Namespace) -> None:
    job = ns.start("nobody", program={"entrypoint": "nothing:Here"})
    condition = job.wait_until_failed()
    assert condition["reason"] == "ProgramRefused"
    assert "nothing" in condition["message"]


def _edit(job: Job, change: Object) -> None:
    job.api.patch("job", job.namespace, job.name, change)


def _condition_text(job: Job) -> str:
    return " ".join(f"{c['reason']} {c['message']}" for c in job.status.get("conditions", []))
