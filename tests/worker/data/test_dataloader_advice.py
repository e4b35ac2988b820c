"""The refusal of a DataLoader names the settings that its dataset alone would lose."""

import pytest
from message_facts import mentions
from torch.utils import data

from backupsync.errors import ProgramError
from backupsync_worker.data.batches import Batches

ROWS = list(range(8))
WEIGHTED = data.WeightedRandomSampler(ROWS, 8)


def refusal(**settings):
    with pytest.raises(ProgramError) as raised:
        Batches(data.DataLoader(ROWS, **settings), 4, seed=0)
    return str(raised.value)


@pytest.mark.parametrize(
    ("settings", "facts"),
    [
        ({"sampler": WEIGHTED, "drop_last": True}, ["WeightedRandomSampler", "training.loader.dropLast"]),
        ({"batch_sampler": data.BatchSampler(WEIGHTED, 2, True)}, ["WeightedRandomSampler", "dropLast"]),
        ({"batch_sampler": [[0], [1, 2]]}, ["batch_sampler"]),
        ({"sampler": data.RandomSampler(ROWS, replacement=True)}, ["RandomSampler"]),
        ({"sampler": data.RandomSampler(ROWS, num_samples=2)}, ["RandomSampler"]),
        ({"sampler": data.SubsetRandomSampler([1])}, ["SubsetRandomSampler", "Subset"]),
        ({}, ["shuffle=False"]),
        ({"batch_size": None}, ["batch_size=None"]),
        ({"collate_fn": list}, ["collate_fn", "collate()"]),
        ({"num_workers": 1, "worker_init_fn": print}, ["training.loader.workers", "worker_init_fn"]),
    ],
)
def test_what_is_lost_is_named(settings, facts):
    assert mentions(refusal(**settings), ".dataset", "loses", *facts, "DDP mode")


@pytest.mark.parametrize("settings", [{"shuffle": True}, {"sampler": data.DistributedSampler(ROWS, 2, 0)}])
def test_a_loader_that_only_shuffles_loses_nothing(settings):
    message = refusal(batch_size=2, **settings)
    assert mentions(message, "batchSize to 2")
    assert "loses" not in message
