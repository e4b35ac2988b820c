"""A large part of a job's time gets the setting that lowers it, and only if one does."""

import pytest
from documents import manifest_text
from message_facts import mentions

from backupsync.analysis.run_warnings import RunCounters
from backupsync.analysis.waiting.common_delays import JobFacts, with_common_delays
from backupsync.analysis.waiting.totals import Finding, TimeBreakdown
from backupsync.spec import parse_manifest
from backupsync.trace import Gradient, Iteration, Resumed, Traffic, Waiting

PROGRAM = parse_manifest(manifest_text("workers: 2")).spec.model_dump(mode="json", by_alias=True)


def spec_with(**sections):
    return PROGRAM | {name: PROGRAM[name] | values for name, values in sections.items()}


def remedies(spec=PROGRAM, iteration_seconds=1.0, seconds=100.0, facts=None, **measured):
    job = JobFacts(spec, iteration_seconds, **(facts or {}))
    breakdown = TimeBreakdown(seconds=seconds, **measured)
    return [finding.remedy for finding in with_common_delays(breakdown, job, breakdown).findings]


@pytest.mark.parametrize(
    ("part", "setting"),
    [
        ("loading_ratio", "training.loader.workers"),
        ("communication_ratio", "aggregation.shards: Auto"),
        ("evaluation_ratio", "aggregation.backupWorkers: 1"),
        ("checkpoint_ratio", "checkpoint.everyIterations"),
        ("missing_workers_ratio", "aggregation.backupWorkers"),
    ],
)
def test_a_part_over_a_fifth_gets_its_setting(part, setting):
    (remedy,) = remedies(**{part: 0.21})
    assert setting in remedy
    assert not remedies(**{part: 0.2})


def test_a_part_of_under_two_seconds_gets_no_advice():
    assert remedies(seconds=4.0, loading_ratio=0.5)
    assert not remedies(seconds=3.9, loading_ratio=0.5)


def test_a_batch_that_loads_in_under_five_milliseconds_needs_no_loader_process():
    assert remedies(iteration_seconds=0.01, loading_ratio=0.5)
    assert not remedies(iteration_seconds=0.009, loading_ratio=0.5)


def test_the_network_is_not_blamed_for_a_short_exchange_or_on_one_host():
    assert remedies(iteration_seconds=0.1, communication_ratio=0.5)
    assert not remedies(iteration_seconds=0.09, communication_ratio=0.5)
    assert not remedies(communication_ratio=0.9, facts={"is_on_one_host": True})


@pytest.mark.parametrize(
    ("ratio", "current", "wanted"), [(0.6, 0, 3), (0.84, 0, 7), (0.5, 2, 4), (0.99, 4, 16)]
)
def test_enough_loader_processes_are_recommended_to_keep_up(ratio, current, wanted):
    (remedy,) = remedies(spec_with(training={"loader": {"workers": current}}), loading_ratio=ratio)
    assert f"training.loader.workers: {wanted}," in remedy


@pytest.mark.parametrize(("current", "has_length"), [(1, False), (16, True)])
def test_no_more_loader_processes_are_recommended_than_can_work(current, has_length):
    spec = spec_with(training={"loader": {"workers": current}})
    (remedy,) = remedies(spec, loading_ratio=0.6, facts={"has_length": has_length})
    assert "loader.workers" not in remedy


def test_the_start_of_the_loader_is_not_reported_twice():
    start = Finding(cause="data", ratio=0.5, remedy="persistent_workers")
    assert remedies(loading_ratio=0.6, findings=(start,)) == ["persistent_workers"]


def test_the_recommended_interval_brings_the_pauses_down_to_a_twentieth():
    spec = spec_with(training={"evaluation": {"everyIterations": 8}})
    (remedy,) = remedies(spec, evaluation_ratio=0.7)
    assert "training.evaluation.everyIterations: 400" in remedy
    spec = spec_with(checkpoint={"everyIterations": None, "everySeconds": 10})
    assert "checkpoint.everySeconds: 200;" in remedies(spec, checkpoint_ratio=0.5)[0]


def test_the_advice_for_the_network_is_a_setting_that_the_job_lacks():
    sharded = spec_with(aggregation={"shards": 2})
    assert "Int8" in remedies(sharded, communication_ratio=0.5, facts={"link_bytes": 1e6})[0]


@pytest.mark.parametrize(("shards", "copies_on_the_link"), [(1, 8), (8, 7 / 8)])
@pytest.mark.parametrize(("gigabits", "is_advised"), [(1, True), (2.4, True), (2.6, False), (100, False)])
def test_int8_is_advised_only_for_a_slow_link(gigabits, is_advised, shards, copies_on_the_link):
    model_bytes = round(gigabits * 1e9 / 8 * 0.5 / 2 / copies_on_the_link)  # both ways take half a second
    advice = advice_on_the_network(model_bytes, workers=8, shards=shards)
    assert ("Int8" in advice, "faster network" in advice) == (is_advised, True)


@pytest.mark.parametrize(
    ("model_bytes", "workers", "is_advised"), [(1000, 3, False), (15_624, 2, False), (15_625, 2, True)]
)
def test_the_network_is_not_blamed_for_a_slow_exchange_of_few_bytes(model_bytes, workers, is_advised):
    advice = advice_on_the_network(model_bytes, workers, shards=1)
    assert ("Int8" in advice, "faster network" in advice) == (is_advised, is_advised)


def advice_on_the_network(model_bytes, workers, shards):
    """The advice for a job that communicates for half of each iteration of one second."""
    counters = RunCounters()
    counters.take(
        Traffic(at=0, iteration=0, gradient_bytes=model_bytes, parameter_bytes=model_bytes, shards=shards)
    )
    for rank in range(workers):
        counters.take(
            Gradient(
                at=0, iteration=0, rank=rank, attempt=0, ticket=rank, outcome="accepted", compute_seconds=0.5
            )
        )
    sizes = {"required": workers, "accepted": workers, "live": workers, "examples": 0}
    counters.take(Iteration(at=0, iteration=0, seconds=1.0, apply_seconds=0.0, **sizes))
    counters.take(Waiting(at=0, iteration=1, seconds=100, communication_seconds=50, loading_seconds=0))
    manifest = {"spec": spec_with(aggregation={"shards": shards})}
    return " ".join(finding.remedy for finding in counters.breakdown(manifest, 100).findings)


def test_a_ddp_job_is_advised_to_change_its_script():
    assert mentions(
        " ".join(remedies(None, loading_ratio=0.3, communication_ratio=0.3)), "num_workers", "no_sync"
    )


@pytest.mark.parametrize(("backups", "is_advised"), [(0, True), (1, False)])
def test_a_job_that_waits_for_one_slow_machine_is_told_of_backup_workers(backups, is_advised):
    slow = Finding(cause="compute", ratio=0.65, ranks=(1,), remedy="check it")
    (remedy,) = remedies(spec_with(aggregation={"backupWorkers": backups}), findings=(slow,))
    assert ("backupWorkers: 1" in remedy) == is_advised


@pytest.mark.parametrize(
    ("loading_after", "is_first_manifest", "remedy"),
    [
        (None, False, ""),
        (5, False, ""),
        (50, False, "set training.loader.workers: 8"),
        (50, True, "raise training.loader.workers"),
    ],
)
def test_after_a_resume_the_remedy_follows_only_from_the_time_since(loading_after, is_first_manifest, remedy):
    def loading(seconds):
        return Waiting(at=0, iteration=0, seconds=100, communication_seconds=0, loading_seconds=seconds)

    counters = RunCounters()
    counters.take(loading(70))
    counters = RunCounters.load(counters.dump())
    counters.take(Resumed(at=0, epoch=2, iteration=0, next_ticket=0))
    if loading_after is not None:
        counters.take(loading(loading_after))
    manifest = {"spec": spec_with(training={"loader": {"workers": 4}})}
    (finding,) = counters.breakdown(manifest, 100, is_first_manifest=is_first_manifest).findings
    assert finding.remedy.partition(",")[0] == remedy
    assert ("before the job was last resumed" in finding.message) == (not remedy)


def test_the_advice_for_the_network_names_shards_unless_the_job_has_declined_them():
    (remedy,) = remedies(spec_with(aggregation={"backupWorkers": 1}), communication_ratio=0.5)
    assert "set aggregation.shards: Auto, or" in remedy
    (remedy,) = remedies(spec_with(aggregation={"shards": 1}), communication_ratio=0.5)
    assert "shards" not in remedy


UNEVEN = (Finding(cause="batches", ratio=0.3, remedy="a sampler"),)


@pytest.mark.parametrize(
    ("spec", "has_length", "facts"),
    [
        (PROGRAM, True, ("training.loader.groupByLength: true", "the Program a method lengths(dataset)")),
        (spec_with(program={"entrypoint": None, "script": "train.py"}), True, ("pass attach() a function",)),
        (spec_with(aggregation={"droppedBatches": "Discard"}), True, ("remove aggregation.droppedBatches",)),
        (spec_with(training={"loader": {"groupByLength": True}}), True, ("already grouped",)),
        (PROGRAM, False, ("pack the examples",)),
        (None, True, ("a sampler",)),
    ],
    ids=["program", "script", "Discard", "grouped", "stream", "DDP"],
)
def test_uneven_batches_get_a_remedy_that_the_job_can_follow(spec, has_length, facts):
    (remedy,) = remedies(spec, facts={"has_length": has_length}, findings=UNEVEN)
    assert mentions(remedy, *facts)
