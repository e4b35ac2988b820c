"""Which jobs requeue late mini-batches, and redistribute the work of missing workers, by default."""

import pytest
from documents import job_document, merged

from backupsync.spec import BackupSyncJob
from backupsync.spec.defaults import Backend, resolve

POLICY = "aggregation.belowQuorum.policy"
DROPPED = "aggregation.droppedBatches"
SCRIPT = {"entrypoint": None, "script": "train.py"}


def defaults_for(changes, **facts):
    job = BackupSyncJob.model_validate(merged(job_document({}, {}), {"spec": changes}))
    return resolve(job, Backend(**facts))


@pytest.mark.parametrize("is_cluster", [False, True])
@pytest.mark.parametrize(
    ("changes", "policy", "dropped"),
    [
        ({}, "Redistribute", "Requeue"),
        ({"training": {"clipMeanNorm": 1}}, "Redistribute", "Requeue"),
        ({"training": {"clipNorm": 1}}, "Wait", "Requeue"),
        ({"program": SCRIPT}, "Wait", "Requeue"),
        ({"aggregation": {"localSteps": 4}}, "Wait", "Requeue"),
        ({"aggregation": {"mode": "Async", "backupWorkers": 0}}, "Wait", "Requeue"),
        ({"program": SCRIPT | {"ddp": True}, "training": None}, None, None),
        ({"aggregation": {"belowQuorum": {"policy": "Wait"}, "droppedBatches": "Discard"}}, None, None),
    ],
)
def test_the_policies_of_a_job(changes, policy, dropped, is_cluster):
    defaults = defaults_for(changes, is_cluster=is_cluster)
    assert (defaults.get(POLICY), defaults.get(DROPPED)) == (policy, dropped)


def test_simulated_workers_are_never_missing():
    assert defaults_for({}, is_virtual=True)[POLICY] == "Wait"
