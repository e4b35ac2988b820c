"""The first examples of a stream show another stream and another order, but not a random sample."""

import random

import pytest

from backupsync.protocol.wire.stream_start import (
    COMPARED_EXAMPLES,
    SAVED_EXAMPLES,
    is_other_order,
    is_other_start,
    overlap,
)


def digests(numbers) -> bytes:
    return b"".join(number.to_bytes(8) for number in numbers)


@pytest.mark.parametrize(
    ("current", "is_other"),
    [
        (range(100), False),
        (range(500), False),
        ([*range(1000, 1010), *range(10, 100)], False),
        ([*range(1000, 1011), *range(11, 100)], True),
        (range(1, 101), True),
        (range(50), True),
    ],
)
def test_a_start_is_another_if_more_than_a_tenth_of_its_examples_differ(current, is_other):
    assert is_other_start(digests(range(100)), digests(current)) == is_other


def mixture(share, seed) -> bytes:
    draw = random.Random(seed)
    sources = (iter(range(10**6)), iter(range(10**6, 2 * 10**6)))
    return digests(next(sources[draw.random() < share]) for _ in range(SAVED_EXAMPLES))


def test_a_mixture_that_has_changed_by_three_percent_has_another_start():
    assert all(is_other_start(mixture(0.2, seed), mixture(0.23, seed)) for seed in range(100))


@pytest.mark.parametrize(("length", "count"), [(250, 128), (10**7, COMPARED_EXAMPLES)])
def test_two_shuffles_are_different_orders(length, count):
    orders = [digests(random.Random(seed).sample(range(length), count)) for seed in (1, 2)]
    assert is_other_order(*orders, are_whole=False)


@pytest.mark.parametrize(("count", "is_other"), [(240, False), (750, False), (850, True), (1000, True)])
def test_whole_passes_are_different_orders_only_if_they_have_mostly_the_same_examples(count, is_other):
    passes = [digests(random.Random(seed).sample(range(1000), count)) for seed in (1, 2)]
    assert is_other_order(*passes, are_whole=True) == is_other


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        (range(100, 200), "none"),
        (range(81, 181), "none"),
        (range(80, 180), "part"),
        (range(99, 0, -1), "most"),
    ],
)
def test_the_overlap_of_two_data_shards(second, expected):
    assert overlap(digests(range(100)), digests(second)) == expected


@pytest.mark.parametrize(("shifted", "is_other"), [(19, False), (20, True)])
def test_a_skipped_example_is_another_order_once_twenty_have_moved(shifted, is_other):
    assert (
        is_other_order(digests(range(shifted + 1)), digests(range(1, shifted + 1)), are_whole=True)
        == is_other
    )


@pytest.mark.parametrize("length", [10, 300, 3000, 30_000])
def test_samples_with_replacement_are_no_different_orders(length):
    draw = random.Random(0)
    for count in (32, 128, 512) * 20:
        samples = [digests(draw.choices(range(length), k=count)) for _ in range(2)]
        assert (is_other_order(*samples, are_whole=False), overlap(*samples)) == (False, "none")


def test_other_augmentation_is_no_different_order():
    draw = random.Random(0)
    augmented = [digests(2 * n + draw.randrange(2) for n in range(500)) for _ in range(2)]
    assert not is_other_order(*augmented, are_whole=False)
