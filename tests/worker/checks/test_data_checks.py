"""What a worker hashes for the checks of its data, and how often."""

from itertools import pairwise

import numpy as np
import pytest
import torch

from backupsync_worker.checks import data_checks
from backupsync_worker.checks.data_checks import DataChecks
from backupsync_worker.data.fingerprints import fingerprint
from backupsync_worker.data.streams import stream_sampler
from backupsync_worker.data.streams.stream_sampler import StreamSampler


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def sampled(monkeypatch, read_seconds, hash_seconds, count):
    """Return when each sampled mini-batch was read, by its number."""
    clock = Clock()
    times = {}

    def slow_hash(_):
        times[number] = clock.now
        clock.now += hash_seconds
        return b""

    monkeypatch.setattr(stream_sampler, "fingerprint", slow_hash)
    sampler = StreamSampler(clock)
    for number in range(count):
        clock.now += read_seconds(number)
        sampler.add(number, [number], begins_epoch=False)
    return times, clock.now


@pytest.mark.parametrize(("read_seconds", "hash_seconds"), [(0.01, 0.0002), (0.3, 0.04), (5, 0.001)])
def test_workers_share_a_sample_every_minute_at_under_one_percent(monkeypatch, read_seconds, hash_seconds):
    count = int(1000 / read_seconds)
    times, total = sampled(monkeypatch, lambda _: read_seconds, hash_seconds, count)
    of_other, _ = sampled(
        monkeypatch, lambda n: read_seconds * (0.4 + 1.2 * (n % 2)), hash_seconds / 20, count
    )
    common = [times[number] for number in sorted(times.keys() & of_other.keys())]
    assert {0, 1, 2, 4} <= times.keys()
    assert max(later - earlier for earlier, later in pairwise([*common, total])) <= 60
    assert len(times) * hash_seconds <= 0.01 * total


def test_a_worker_that_has_caught_up_samples_at_the_pace_of_the_job(monkeypatch):
    times, _ = sampled(monkeypatch, lambda number: 0.0001 if number < 70_000 else 1, 0, 70_030)
    assert sum(number >= 70_000 for number in times) >= 10


def sent_batches(batches, seconds=0.0, hash_seconds=0.0, monkeypatch=None):
    sent = []
    clock = Clock()
    checks = DataChecks(sent.append, clock=clock)
    if monkeypatch:

        def slow_hash(batch, whole):
            clock.now += hash_seconds
            return fingerprint(batch, whole=whole)

        monkeypatch.setattr(data_checks, "fingerprint", slow_hash)
    for number, batch in enumerate(batches):
        clock.now += seconds
        checks.hash_batch(0, number, batch)
    return [message.number for message in sent]


def test_a_worker_hashes_its_first_batches_and_then_two_in_a_row_now_and_then(monkeypatch):
    stuck = [torch.arange(2)] * 30
    assert sent_batches(stuck, seconds=1) == [0, 1, 2, 3, 13, 14, 24, 25]
    assert sent_batches(stuck, 1, 0.05, monkeypatch) == [0, 1, 2, 3, 23, 24]


def test_a_stream_that_starts_over_by_itself_is_not_taken_for_a_stuck_one():
    batches = [torch.arange(2) + number % 13 for number in range(30)]
    assert sent_batches(batches, seconds=1) == [0, 1, 2, 3]


@pytest.mark.parametrize("kind", [torch.tensor, np.array, list])
def test_the_last_bits_of_floats_matter_only_to_a_whole_fingerprint(kind):
    first, second = kind([0.5, 0.3]), kind([0.49999997, 0.3000001])
    assert fingerprint(first) == fingerprint(second) != fingerprint(kind([0.5, 0.31]))
    assert fingerprint(first, whole=True) != fingerprint(second, whole=True)


def test_data_with_only_one_example_is_not_compared_but_single_examples_are():
    assert sent_batches([{"x": torch.ones(4, 2), "name": ["a"] * 4}] * 4) == []
    assert sent_batches([torch.tensor([number]) for number in range(4)]) == [1, 2, 3]


@pytest.mark.parametrize(
    "create",
    [
        lambda n: torch.full((3, 500), n, dtype=torch.bfloat16).T,
        lambda n: {"tokens": [n] * 1000, "text": "a"},
        lambda n: np.array([str(n)] * 300, dtype=object),
        lambda n: pytest.importorskip("PIL.Image").new("L", (20, 20), n),
        lambda n: type("Row", (), {"__init__": lambda self: vars(self).update(n=n, other=object())})(),
    ],
)
@pytest.mark.parametrize("whole", [False, True])
def test_a_fingerprint_follows_values_and_not_addresses(create, whole):
    first, same, other = (fingerprint(create(n), whole=whole) for n in (1, 1, 2))
    assert first == same != other
