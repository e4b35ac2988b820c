"""Validation accepts every setting that a warning or a report recommends to a job."""

import re

import pytest
import yaml
from feature_jobs import EIGHT_GPUS, changed, document_with, is_valid, valid_documents
from hypothesis import example, given, settings
from hypothesis_examples import examples

from backupsync.analysis.run_warnings import RankOutcomes, RunContext, warnings_for
from backupsync.analysis.run_warnings.counters import RunningStats
from backupsync.analysis.waiting.balancing_advice import server_option
from backupsync.spec import BackupSyncJob, suggestions
from backupsync.spec.short_forms import auto_shard_count, with_shards
from tests.backupsync.analysis.run_warnings.test_bottleneck import run

AUTO = document_with({"worker.processes": "Auto", "worker.template": EIGHT_GPUS})
EVERY_FIELD = {
    "aggregation.adaptiveWait",
    "aggregation.belowQuorum.policy",
    "aggregation.droppedBatches",
    "aggregation.mirrorShards",
    "aggregation.shards",
    "training.minBatchSize",
}


def troubled(counters):
    """Add dropped mini-batches that were only just late and have a higher loss, and shrunk updates."""
    counters.ranks[8] = RankOutcomes(dropped=200)
    counters.wait_gains = RunningStats(count=200, mean=1.0)
    counters.dropped_losses = RunningStats(count=200, mean=1.0)
    counters.shrunk = 1
    return counters


RUNS = [troubled(run(transfer=1.28)), troubled(run(compute=1.0, transfer=0.4, shards=8))]
"""One run that needs shards, and one that has them."""


def recommended_changes(document):
    """Return the settings in each remedy that the job gets for the runs, read as a user reads them."""
    manifest = BackupSyncJob.model_validate(document).model_dump(mode="json", by_alias=True)
    context = RunContext.of(manifest, over=True, length=400)
    remedies = [warning.remedy for counters in RUNS for warning in warnings_for(counters, context)]
    if option := server_option(manifest, batches_per_epoch=400):
        remedies.append(option.instruction)
    return [
        {path: yaml.safe_load(value) for path, value in re.findall(r"(\w+\.[\w.]+): (\w+)", remedy)}
        for remedy in remedies
    ]


def test_the_runs_cause_advice_on_every_field():
    assert set().union(*recommended_changes(document_with({}))) == EVERY_FIELD


@settings(max_examples=examples(60), deadline=None)
@given(valid_documents())
@example(AUTO)
def test_a_job_accepts_all_that_is_recommended_to_it(document):
    spec = BackupSyncJob.model_validate(document).spec
    suggested = [
        suggestions.adaptive_wait(spec),
        suggestions.adaptive_wait_for_balancing(spec, backups=1),
        suggestions.auto_shards(spec),
        suggestions.int8_compression(spec),
        suggestions.process_per_gpu(spec),
    ]
    for changes in suggested + recommended_changes(document):
        assert is_valid(changed(document, changes)), changes


@pytest.mark.parametrize(("local_steps", "policy"), [(None, "Redistribute"), (8, "Wait")])
def test_a_job_that_has_shrunk_is_told_the_best_policy_that_it_allows(local_steps, policy):
    document = document_with(
        {"aggregation.belowQuorum.policy": "Shrink", "aggregation.localSteps": local_steps}
    )
    assert {"aggregation.belowQuorum.policy": policy} in recommended_changes(document)


def test_a_job_declines_the_adaptive_wait_by_setting_it_to_false_unless_balancing_needs_it():
    declined = document_with({"aggregation.adaptiveWait": False})["spec"]
    assert suggestions.adaptive_wait(declined) == {}
    assert suggestions.balancing(declined, 12, backups=0) == {"training.minBatchSize": 12}
    assert suggestions.instruction(suggestions.balancing(declined, 12, backups=1)) == (
        "set training.minBatchSize: 12 and aggregation.adaptiveWait: true"
    )


@pytest.mark.parametrize(
    ("settings", "also_changed"),
    [
        ({}, {}),
        ({"program.ddp": True}, {}),
        ({"training.batchSize": 100}, {"training.batchSize": 96}),
        ({"training.batchSize": 2}, {"training.batchSize": 8}),
        ({"training.accumulate": 2, "training.minBatchSize": 24}, {"training.minBatchSize": 16}),
        ({"training.device": "cuda:0"}, {"training.device": "auto"}),
    ],
)
def test_a_process_per_gpu_is_recommended_with_the_changes_that_it_needs(settings, also_changed):
    document = document_with({"worker.template": EIGHT_GPUS, **settings})
    changes = suggestions.process_per_gpu(BackupSyncJob.model_validate(document).spec)
    assert changes == {"worker.processes": "Auto", **also_changed}
    assert is_valid(changed(document, changes))
    assert is_valid(changed(document, {"worker.processes": "Auto"})) == (not also_changed)


def test_an_instruction_names_the_fields_to_remove():
    changes = {"aggregation.adaptiveWait": True, "aggregation.droppedBatches": None}
    assert suggestions.instruction(changes) == (
        "set aggregation.adaptiveWait: true and remove aggregation.droppedBatches"
    )


@pytest.mark.parametrize("mirrors", [None, False])
def test_no_advice_gives_a_job_shards_without_mirrors(mirrors):
    document = document_with({"aggregation.mirrorShards": mirrors})
    measured = [changes for changes in recommended_changes(document) if "aggregation.shards" in changes]
    assert measured
    for changes in (suggestions.auto_shards(document["spec"]), *measured):
        job = BackupSyncJob.model_validate(changed(document, changes))
        if job.has_auto_shards:
            job = with_shards(job, auto_shard_count(job.spec))
        assert job.spec.has_mirrors, changes
