"""The data shards of a Hugging Face stream stay apart from each other, and from held-out examples."""

from itertools import chain

import pytest
from message_facts import mentions
from torch.utils.data import IterableDataset

from backupsync.errors import ProgramError

from .test_stream_states import BATCH, Worker

datasets = pytest.importorskip("datasets", reason="datasets is not installed")
split_dataset_by_node = pytest.importorskip("datasets.distributed").split_dataset_by_node

ROWS = 960
BUFFER = 40


def rows(files):
    return datasets.Dataset.from_dict({"row": range(ROWS)}).to_iterable_dataset(num_shards=files)


def shuffled(stream):
    return stream.shuffle(seed=1, buffer_size=BUFFER, max_buffer_input_shards=1)


class EveryNth(IterableDataset):
    def __init__(self, stream, rank, total):
        self.stream = stream
        self.rank = rank
        self.total = total
        self.count = 0

    def __iter__(self):
        for example in self.stream:
            self.count += 1
            if self.count % self.total == self.rank:
                yield example

    def state_dict(self):
        return {"count": self.count, "stream": self.stream.state_dict()}

    def load_state_dict(self, state):
        self.count = state["count"]
        self.stream.load_state_dict(state["stream"])


class Sharded(IterableDataset):
    def __init__(self, stream, how):
        self.stream = stream
        self.how = how

    def __iter__(self):
        return iter(self.stream)

    def shard(self, rank, total):
        if self.how == "own stride":
            return EveryNth(self.stream, rank, total)
        if self.how == "own files":
            return self.stream.shard(total, rank)
        return split_dataset_by_node(self.stream, rank=rank, world_size=total, strategy=self.how)


def worker_of(stream, how) -> Worker:
    return Worker(Sharded(stream, how), total=2, passes=1, reading="first")


@pytest.mark.parametrize(
    ("files", "how", "is_exact"),
    [
        (3, "auto", True),
        (4, "examples", True),
        (4, "own stride", True),
        (4, "auto", False),
        (3, "shards", False),
    ],
)
def test_a_restored_data_shard_has_only_its_own_examples_and_loses_at_most_its_buffer(files, how, is_exact):
    first = worker_of(shuffled(rows(files)), how)
    expected = first.read(0)
    second = worker_of(shuffled(rows(files)), how).in_shard(first.state_before(60), 60)
    trained = list(chain(*expected[:60], *second.read(0)))
    own = set(chain(*expected))
    assert set(trained) <= own
    assert len(own - set(trained)) <= (0 if is_exact else 2 * BUFFER + BATCH)
    assert [reason for reason, _, _ in second.warnings] == [
        "StreamReadAgain" if is_exact else "ShareTakenOver"
    ]


@pytest.mark.parametrize("how", ["auto", "shards", "own files"])
@pytest.mark.parametrize("part", ["skip", "take"])
def test_a_split_by_files_that_divides_a_count_is_refused(part, how):
    worker = worker_of(shuffled(getattr(rows(4), part)(100)), how)
    with pytest.raises(ProgramError) as refused:
        worker.batches.begin(job_has_trained=False)
    assert mentions(str(refused.value), "skip() or take()", "held-out", "whole files")


@pytest.mark.parametrize(("files", "how"), [(3, "auto"), (4, "examples"), (4, "own stride")])
def test_a_split_by_examples_holds_out_what_the_stream_skips(files, how):
    worker = worker_of(shuffled(rows(files).skip(100)), how)
    worker.batches.begin(job_has_trained=False)
    trained = list(chain(*worker.read(0)))
    assert (len(trained), min(trained) >= 100) == ((ROWS - 100) // 2, True)
