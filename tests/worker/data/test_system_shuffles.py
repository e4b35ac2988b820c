"""A stream that shuffles with `SystemRandom` has one order in all workers, and other draws stay secret."""

import random
import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
from torch.utils.data import IterableDataset

from backupsync.protocol.wire.messages import StreamStart
from backupsync_worker.data.streams import stream_cursor
from backupsync_worker.data.streams.stream_cursor import Cursor, StreamBatching
from backupsync_worker.data.streams.system_shuffles import seeded_system_shuffles
from backupsync_worker.tensors.seeding import seed_everything

from .test_stream_states import Worker

LENGTH = 64
LIBRARY = {"__file__": "/site-packages/hosts.py", "random": random}


def sampled():
    return random.SystemRandom().sample(range(LENGTH), LENGTH)


def shuffled():
    numbers = list(range(LENGTH))
    random.SystemRandom().shuffle(numbers)
    return numbers


def sampled_in_another_thread():
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(sampled).result()


def sampled_by_a_library():
    return eval("random.SystemRandom().sample(range(64), 64)", LIBRARY)


class Ordered(IterableDataset):
    def __init__(self, order):
        self.order = order

    def __iter__(self):
        return iter(self.order())


def two_passes(order, *, seed=0, data_shard=None):
    cursor = Cursor(Ordered(order), StreamBatching(seed, LENGTH, 1, data_shard, 2), 0, 0, LENGTH)
    first, _, second = (list(cursor.read()) for _ in range(3))
    return first, second


@pytest.mark.parametrize("order", [sampled, shuffled])
def test_the_order_follows_from_the_seed_and_differs_between_passes(order):
    first, second = two_passes(order)
    assert sorted(first) == sorted(second) == list(range(LENGTH))
    assert first != second
    assert two_passes(order) == (first, second)
    assert two_passes(order, seed=1)[0] != first


def test_two_shuffles_for_one_mini_batch_differ():
    with seeded_system_shuffles():
        assert sampled() != sampled()


def test_data_shards_and_code_outside_a_read_keep_the_entropy():
    assert two_passes(sampled, data_shard=0) != two_passes(sampled, data_shard=0)
    assert not {"sample", "shuffle"} & set(vars(random.SystemRandom))


@pytest.mark.parametrize("draw", [secrets.token_bytes, sampled_in_another_thread, sampled_by_a_library])
def test_other_draws_keep_the_entropy(draw):
    seed_everything(0)
    with seeded_system_shuffles():
        first = draw()
    seed_everything(0)
    with seeded_system_shuffles():
        assert draw() != first


def test_a_checkpoint_with_an_unseeded_order_resumes(monkeypatch):
    with monkeypatch.context() as before:
        before.setattr(stream_cursor, "seeded_system_shuffles", nullcontext)
        stopped = Worker(Ordered(sampled), reading="first")
        stopped.read(0)
    start = [message for message in stopped.sent if isinstance(message, StreamStart)][-1]
    assert start.digests
    assert Worker(Ordered(sampled)).batches.has_stream_changed(start) is False
