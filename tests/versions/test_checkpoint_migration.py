"""What an old checkpoint does not record is inferred when it is read, and the job says what may differ."""

import json
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from message_facts import mentions

from backupsync.checkpoints.layout import trace_file
from backupsync.errors import BackupSyncError
from backupsync.spec import JobSpec
from backupsync.spec.resume import FixedSettings
from backupsync.trace import Header
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.migration import migrate_progress
from backupsync_aggregator.round.data.data_position import Batching
from backupsync_aggregator.service.saved_state import origin_from_progress

DATA = Path(__file__).parent / "data"


def spec_of(**training):
    training = {"iterations": 100, "batchSize": 8, "optimizer": {"lr": 0.1}} | training
    return JobSpec.model_validate(
        {"program": {"entrypoint": "train:Model"}, "aggregation": {"workers": 2}, "training": training}
    )


def stored_progress(sample):
    (document,) = (DATA / sample).glob("checkpoint-*/checkpoint.json")
    return json.loads(document.read_text())["progress"]


def reasons_of(migrated):
    return [warning.reason for warning in migrated.warnings]


@pytest.mark.parametrize("name", ["data-shards", "grouped", "int8", "keyed", "plain", "sharded", "stream"])
def test_a_checkpoint_of_f588b6e8_is_unchanged_and_gives_no_warning(name):
    stored = stored_progress(f"f588b6e8/checkpoints/{name}")
    assert migrate_progress(stored, spec_of()) == (stored, [])


@pytest.mark.parametrize(
    ("sample", "batch_size", "warnings"),
    [
        (".", 16, []),
        ("format-2", 8, []),
        ("twenty-million", 8, []),
        ("stream", 8, ["DataLoadingChanged"]),
        ("seeded-stream", 16, ["DataLoadingChanged"]),
        ("data-shards", 8, ["DataLoadingChanged"]),
    ],
)
def test_an_older_checkpoint_keeps_its_position_and_warns_if_it_is_in_a_stream(sample, batch_size, warnings):
    stored = stored_progress(sample)
    migrated = migrate_progress(stored, spec_of(batchSize=batch_size))
    origin = origin_from_progress(migrated.progress, 2)
    assert (origin.next_ticket, list(origin.returned)) == (stored["next_ticket"], stored["returned"])
    assert origin.batching.batch_size == batch_size
    assert migrated.progress["schedule"]["gradients"] == -(-stored["examples"] // batch_size)
    assert reasons_of(migrated) == warnings


@pytest.mark.parametrize(("finished", "warnings"), [(100, ["DataLoadingChanged"]), (0, [])])
def test_a_stream_that_f588b6e8_read_by_the_former_rules_warns_unless_it_is_unread(finished, warnings):
    stored = stored_progress("f588b6e8/checkpoints/stream")
    stored |= {"data_loading": 1, "next_ticket": finished, "returned": []}
    assert reasons_of(migrate_progress(stored, spec_of())) == warnings


@pytest.mark.parametrize(
    ("lacking", "positions", "warnings"),
    [("", [24, 19, 17], []), ("1", [24, 19, 17], []), ("12", [24, 18, 18], ["ShareTakenOver"])],
)
def test_the_data_shards_that_a_checkpoint_lacks_get_the_other_mini_batches(lacking, positions, warnings):
    stored = stored_progress("data-shards") | {"data_loading": 2}
    for index in lacking:
        del stored["stream"]["shards"][index]
    migrated = migrate_progress(stored, spec_of())
    stream = origin_from_progress(migrated.progress, 2).stream
    assert stream.total == 3
    assert [(shard.position, shard.trained) for shard in stream.shards.values()] == list(
        zip(positions, positions, strict=True)
    )
    assert stream.shards[0].state.first == 16
    assert reasons_of(migrated) == warnings


def test_the_settings_of_an_older_checkpoint_come_from_its_trace(tmp_path):
    head = CheckpointDirectory(tmp_path, keep=1).head
    assert "settings" not in migrate_progress({"epoch": 2}, spec_of(), None, head).progress
    spec = {"training": {"seed": 5}, "aggregation": {"localSteps": 4}}
    (tmp_path / trace_file(2)).write_text(json.dumps({"manifest": {"spec": spec}}) + "\n{}\n")
    settings = migrate_progress({"epoch": 2}, spec_of(), None, head).progress["settings"]
    assert msgspec.convert(settings, FixedSettings) == FixedSettings(seed=5, local_steps=4, init_from=None)


def batching_of(progress, current_size, first_size=None):
    manifest = {"spec": {"training": {"batchSize": first_size}}}
    header = Header(job="j", uid="u", manifest=manifest, started=0, initial_digest="", threads=1)
    migrated = migrate_progress(progress, spec_of(batchSize=current_size), header if first_size else None)
    return msgspec.convert(migrated.progress["batching"], Batching)


def older_progress(examples, gradients, per_epoch):
    schedule = {"gradients": gradients}
    return {
        "examples": examples,
        "next_ticket": gradients,
        "batches_per_epoch": per_epoch,
        "schedule": schedule,
    }


@pytest.mark.parametrize(
    ("progress", "current", "first", "expected"),
    [
        (older_progress(3232, 101, 200), 64, None, 32),
        (older_progress(1000, 40, 4), 32, None, 32),
        (older_progress(1000, 40, 4), 16, 32, 32),
        (older_progress(50 * 32 + 50 * 64, 100, 200), 64, 32, 64),
        ({"examples": 320, "next_ticket": 22}, 32, 16, 16),
        ({"examples": 320, "next_ticket": 22}, 32, None, 32),
    ],
)
def test_the_batch_size_of_an_older_checkpoint_is_inferred(progress, current, first, expected):
    assert batching_of(progress, current, first) == Batching(expected)


def test_an_older_checkpoint_with_divided_batches_names_its_size():
    found = batching_of({"divided_batch_size": 32}, 8)
    assert found == replace(Batching(32), divided=True)


def test_an_older_checkpoint_with_an_unknown_other_size_is_refused():
    with pytest.raises(BackupSyncError) as refused:
        batching_of(older_progress(1010, 40, 4), 64)
    assert mentions(str(refused.value), "spec.training.batchSize = 64", "previous batchSize")


@pytest.mark.parametrize(
    ("schedule", "iteration", "results", "due"),
    [
        ({"everyIterations": 20}, 40, 1, True),
        ({"everyIterations": 20}, 40, 2, False),
        ({"everyIterations": 20}, 41, 1, False),
        ({"everyIterations": 20}, 0, 0, False),
        ({"everyEpochs": 1}, 13, 0, True),
        ({"everyEpochs": 1}, 13, 1, False),
        ({"everyEpochs": 1}, 14, 0, False),
        ({}, 40, 0, False),
    ],
)
def test_an_older_checkpoint_shows_a_due_evaluation_by_its_missing_result(schedule, iteration, results, due):
    progress = {"iteration": iteration, "next_ticket": 2 * iteration, "batches_per_epoch": 25}
    progress["account"] = {"evaluated": results}
    assert migrate_progress(progress, spec_of(evaluation=schedule)).progress["evaluations"]["due"] is due
