"""A DDP job refuses the fields that have no meaning in it. The CRD's tests have a case for each kind."""

import pytest
from documents import job_document

from backupsync.spec.manifest import ManifestError, check_manifest

DDP = {"program": {"script": "train.py", "ddp": True}, "training": {}}


def test_each_unused_field_is_reported_with_its_path_and_value():
    aggregation = {"workers": 2, "shards": 4, "wire": {"compression": "Int8"}}
    spec = {"aggregation": aggregation, "training": {"seed": 3}, "runPolicy": {"afterLoopSeconds": 1.5}}
    with pytest.raises(ManifestError) as caught:
        check_manifest(job_document({}, DDP | spec))
    assert {problem.field: problem.value for problem in caught.value.problems} == {
        "spec.aggregation.shards": "4",
        "spec.aggregation.wire.compression": "'Int8'",
        "spec.training.seed": "3",
        "spec.runPolicy.afterLoopSeconds": "1.5",
    }
    assert all("remove the field" in problem.remedy for problem in caught.value.problems)


def test_a_job_with_its_defaults_filled_in_is_valid():
    job = check_manifest(job_document({}, DDP | {"worker": {"processes": 8}}))
    assert check_manifest(job.model_dump(mode="json", by_alias=True)) == job


def test_only_the_evaluation_deadline_that_an_earlier_crd_has_stored_is_accepted():
    def check(seconds):
        evaluation = {"everyIterations": 0, "deadlineSeconds": seconds}
        return check_manifest(job_document({}, DDP | {"training": {"evaluation": evaluation}}))

    check(300)
    with pytest.raises(ManifestError, match="remove the field"):
        check(301)
