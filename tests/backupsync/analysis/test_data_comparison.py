"""When the fingerprints of workers' data call for a warning."""

import pytest
from message_facts import mentions

from backupsync.analysis.data_comparison import MIN_REPEATS, RECENT_BATCHES, REMEMBERED, DataComparison
from backupsync.protocol.wire.messages import DataFingerprint


def of_stream(number: int, digest: bytes = b"same") -> DataFingerprint:
    return DataFingerprint("stream", digest, number)


def test_the_first_difference_in_a_stream_is_a_warning_with_the_remedies():
    comparison = DataComparison()
    assert comparison.add("worker 0", of_stream(12)) is None
    assert comparison.add("worker 1", of_stream(12)) is None
    assert comparison.add("worker 1", of_stream(13, b"other")) is None
    remark = comparison.add("worker 2", of_stream(12, b"other"))
    assert remark.reason == "DataDiffers"
    assert mentions(remark.fact, "worker 0", "worker 2", "mini-batch 12")
    assert mentions(remark.remedy, "seed", "retry", "shard(rank, total)", "augmentation")


def test_a_worker_that_joins_late_is_compared_from_the_start_and_memory_is_bounded():
    comparison = DataComparison()
    for number in range(2 * REMEMBERED):
        comparison.add("worker 0", of_stream(number))
    differs = [
        comparison.add("worker 1", of_stream(n, b"other")) is not None for n in (0, 64, 65, REMEMBERED + 9)
    ]
    assert differs == [True, True, False, True]


def test_streams_are_not_compared_once_a_script_has_switched_its_dataset():
    comparison = DataComparison()
    comparison.add("worker 0", of_stream(0))
    comparison.add("worker 0", DataFingerprint("other-dataset"))
    assert comparison.add("worker 1", of_stream(0, b"other")) is None


def warns(batches: list[tuple[int, int, int]]) -> bool:
    """Each batch is an epoch, a number and its contents."""
    comparison = DataComparison()
    messages = [
        DataFingerprint("batch", b"%d" % contents, number, epoch) for epoch, number, contents in batches
    ]
    return any(comparison.add("worker 0", message) for message in messages)


@pytest.mark.parametrize(
    ("batches", "expected"),
    [
        ([(0, number, 7) for number in range(MIN_REPEATS + 1)], True),
        ([(0, number, 7) for number in range(MIN_REPEATS)], False),
        ([(0, number, number // 2) for number in range(8)], True),
        ([(number, number, 7) for number in range(20)], False),
        ([(0, 5, 7)] * 20, False),
        ([(0, number, number if number % (RECENT_BATCHES // 2) else 0) for number in range(200)], False),
    ],
    ids=["stuck", "two repeats", "two workers", "one per epoch", "requeued", "a few duplicates"],
)
def test_only_frequent_repeats_within_one_epoch_are_a_warning(batches, expected):
    assert warns(batches) is expected


def test_two_different_examples_show_that_workers_have_different_datasets():
    comparison = DataComparison()
    for number in range(3):
        assert comparison.add("worker 0", DataFingerprint("example", b"same", number)) is None
    for sender in ("worker 1", "worker 2"):
        assert comparison.add(sender, DataFingerprint("example", b"other", 0)) is None
    assert comparison.add("worker 2", DataFingerprint("example", b"other", 2)).reason == "WrongData"


def test_examples_that_change_fail_the_job_only_if_they_change_alike_in_two_workers():
    comparison = DataComparison()
    assert comparison.add("worker 0", DataFingerprint("changing", b"a")) is None
    assert comparison.add("worker 1", DataFingerprint("changing", b"b")) is None
    assert comparison.add("worker 2", DataFingerprint("changing", b"a")).reason == "WrongData"
