"""What holds for all defaults, whatever their values."""

import pytest
from documents import job_document, merged

from backupsync.spec import BackupSyncJob, defaults, stored_job
from backupsync.spec.defaults import Backend, defaults_of, fill_in, resolve, with_defaults
from backupsync.spec.job import DEFAULT_LABEL_PREFIX, NewJob

EAGER = {
    "checkpoint.storage": "25Gi",
    "checkpoint.everySeconds": 300,
    "aggregation.droppedBatches": "Requeue",
    "aggregation.shards": "Auto",
    "aggregation.overlapForward": True,
    "aggregation.belowQuorum.policy": "Redistribute",
    "stragglers.mode": "Enforce",
}
FEATURES = [
    {"program": {"entrypoint": None, "script": "train.py", "ddp": True}, "training": None},
    {"aggregation": {"mode": "Async", "backupWorkers": 0}},
    {"aggregation": {"localSteps": 2}},
    {"aggregation": {"shards": 2, "mirrorShards": True}},
    {"stragglers": {"rule": "Threshold"}},
    {"checkpoint": {"volumeClaimTemplate": {"spec": {}}}},
]


@pytest.fixture(autouse=True)
def _eager_rules(monkeypatch):
    """Rules that propose their value for every job."""
    rules = [rule._replace(choose=lambda *_, path=rule.path: EAGER[path]) for rule in defaults.RULES]
    monkeypatch.setattr(defaults, "RULES", rules)


def document_of(spec):
    document = job_document({"name": "digits"}, {"aggregation": {"workers": 2, "backupWorkers": 1}})
    document["spec"] = {
        name: part for name, part in merged(document["spec"], spec).items() if part is not None
    }
    return document


def job_of(spec):
    return BackupSyncJob.model_validate(document_of(spec))


def test_unset_fields_get_their_values_and_are_marked():
    job = defaults.resolved_job(job_of({}), Backend())
    assert defaults_of(job) == EAGER
    assert job.spec.checkpoint.every_iterations is None


@pytest.mark.parametrize("spec", FEATURES, ids=str)
def test_no_default_makes_a_job_invalid(spec):
    resolved = resolve(job_of(spec), Backend())
    assert resolved != EAGER
    document = document_of(spec)
    assert fill_in(document["spec"], resolved) == resolved
    NewJob.model_validate(document)


def test_a_default_that_the_backend_refuses_gives_way():
    backend = Backend(problems=lambda job: ["no"] if job.spec.aggregation.redistributes else [])
    assert resolve(job_of({}), backend) == EAGER | {"aggregation.belowQuorum.policy": "Wait"}


@pytest.mark.parametrize(
    ("spec", "path"),
    [
        ({"aggregation": {"belowQuorum": {"policy": "Wait"}}}, "aggregation.belowQuorum.policy"),
        ({"stragglers": {"mode": "Observe"}}, "stragglers.mode"),
        ({"aggregation": {"overlapForward": False}}, "aggregation.overlapForward"),
        ({"aggregation": {"shards": 1}}, "aggregation.shards"),
        ({"checkpoint": {"everyIterations": 100}}, "checkpoint.everySeconds"),
    ],
)
def test_a_default_yields_to_a_value_that_is_set_before_or_after_the_start(spec, path):
    others = {name: value for name, value in EAGER.items() if name != path}
    assert resolve(job_of(spec), Backend()) == others
    assert defaults_of(with_defaults(job_of(spec), EAGER)) == others
    assert fill_in(document_of(spec)["spec"], EAGER) == others


def test_only_the_volume_outlives_a_resume():
    earlier = {"checkpoint.storage": "5Gi", "checkpoint.everySeconds": 7}
    assert resolve(job_of({}), Backend(), earlier) == EAGER | {"checkpoint.storage": "5Gi"}


def test_a_copied_label_does_not_make_a_value_a_default():
    document = document_of({"aggregation": {"shards": "Auto"}})
    document["metadata"]["labels"] = {f"{DEFAULT_LABEL_PREFIX}aggregation.shards": "true"}
    job = defaults.resolved_job(BackupSyncJob.model_validate(document), Backend())
    assert not job.is_default("aggregation.shards")


def test_a_stored_job_has_the_defaults_of_its_status():
    job = stored_job(document_of({}) | {"status": {"defaults": {"checkpoint.storage": "5Gi"}}})
    assert defaults_of(job) == {"checkpoint.storage": "5Gi"}
