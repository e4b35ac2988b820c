"""A new job with a chief is refused with the upgrade step, and a stored one can still be read."""

import json

import pytest
from feature_jobs import changed, document_with
from message_facts import mentions
from pydantic import ValidationError

from backupsync.spec import BackupSyncJob, ManifestError, parse_manifest, stored_job
from backupsync.spec.manifest import check_manifest
from backupsync.spec.retired import UPGRADE_STEP, is_retired

SCRIPT = document_with({})
DDP = document_with({"program.ddp": True})
CHIEF = SCRIPT | {"spec": {"program": {"script": "train.py", "chief": True}, "aggregation": {"workers": 2}}}
TEMPLATE = {"template": {"spec": {"nodeSelector": {"pool": "stable"}}}}


@pytest.mark.parametrize(
    ("document", "field"),
    [
        (CHIEF, "spec.program.chief"),
        (changed(CHIEF, {"chief": TEMPLATE, "training.seed": 1}), "spec.program.chief"),
        (changed(DDP, {"program.chief": True}), "spec.program.chief"),
        (changed(SCRIPT, {"chief": TEMPLATE}), "spec.chief"),
        (changed(DDP, {"chief": {}}), "spec.chief"),
    ],
)
def test_the_only_error_of_a_new_job_is_the_upgrade_step(document, field):
    with pytest.raises(ManifestError) as refusal:
        parse_manifest(json.dumps(document))
    (problem,) = refusal.value.problems
    assert problem.field == field
    assert mentions(problem.remedy, "program.ddp", "backupsync.join()", "CHANGELOG.md")


@pytest.mark.parametrize("document", [SCRIPT, DDP])
@pytest.mark.parametrize("value", [False, None])
def test_false_and_null_are_accepted(document, value):
    spec = document["spec"] | {"program": document["spec"]["program"] | {"chief": value}, "chief": None}
    assert not is_retired(document | {"spec": spec})
    assert parse_manifest(json.dumps(document | {"spec": spec})).spec.program.script == "train.py"


def test_an_existing_job_may_have_a_template_that_it_never_used():
    assert check_manifest(changed(SCRIPT, {"chief": TEMPLATE})).spec.training.iterations == 100


def test_no_process_accepts_a_stored_job_with_a_chief():
    with pytest.raises(ValidationError) as refusal:
        BackupSyncJob.model_validate(changed(SCRIPT, {"program.chief": True}))
    assert UPGRADE_STEP in str(refusal.value)


def test_a_stored_job_with_a_chief_is_read_with_its_values():
    settings = {"aggregation.shards": 4, "training.seed": 7, "worker.processes": 2, "chief": TEMPLATE}
    document = changed(CHIEF, settings)
    document["spec"]["program"] = {"module": "package.train", "chief": True}

    job = stored_job(document)

    assert (job.spec.program.target, job.spec.aggregation.shards) == ("package.train", 4)
    assert (job.spec.training.seed, job.spec.is_ddp) == (7, False)
    assert stored_job(job.model_dump(mode="json", by_alias=True)) == job


@pytest.mark.parametrize("document", [SCRIPT, DDP])
def test_any_other_stored_job_is_read_as_it_is(document):
    assert stored_job(document) == check_manifest(document)
