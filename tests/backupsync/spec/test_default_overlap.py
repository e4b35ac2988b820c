"""The default of `overlapForward`."""

import pytest
from documents import job_document

from backupsync.spec import BackupSyncJob
from backupsync.spec.defaults import Backend, resolve

CLUSTER = Backend(is_cluster=True)
TCP = {"aggregation": {"workers": 2, "wire": {"transport": "Tcp"}}}


@pytest.mark.parametrize(
    ("spec", "backend", "is_on"),
    [
        ({}, CLUSTER, True),
        ({}, Backend(), False),
        (TCP, Backend(), True),
        (TCP, Backend(is_virtual=True), False),
        ({"aggregation": {"workers": 2, "shards": 2}}, Backend(), True),
        ({"aggregation": {"workers": 2, "overlapForward": False}}, CLUSTER, False),
        ({"aggregation": {"workers": 2, "mode": "Async"}}, CLUSTER, False),
        ({"aggregation": {"workers": 2, "localSteps": 4}}, CLUSTER, False),
        ({"worker": {"processes": 2}}, CLUSTER, False),
    ],
)
def test_it_is_on_where_parameters_take_time_to_arrive_and_the_job_allows_it(spec, backend, is_on):
    job = BackupSyncJob.model_validate(job_document({"name": "job"}, spec))
    assert resolve(job, backend).get("aggregation.overlapForward", False) is is_on
