"""An error of code that needs `get_worker_info()` has a remedy."""

import pytest
from training_cases.worker_info_data import LacksAFile, SplitsItself, seeded_collate

from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.batches import Batches
from backupsync_worker.data.worker_info import WORKER_INFO_REMEDY


@pytest.mark.parametrize("loader_processes", [0, pytest.param(1, marks=pytest.mark.integration)])
@pytest.mark.parametrize(
    ("dataset", "collate", "kind", "remedies"),
    [
        (SplitsItself(), None, AttributeError, 1),
        ([1, 2], seeded_collate, ValueError, 1),
        (LacksAFile(), None, FileNotFoundError, 0),
    ],
    ids=["stream", "collate", "another cause"],
)
def test_the_remedy_is_added_only_if_it_may_help(dataset, collate, kind, remedies, loader_processes):
    loader = LoaderSpec(workers=loader_processes)
    with Batches(dataset, 2, 1, collate, loader) as batches, pytest.raises(kind) as caught:
        batches.get(0)
    assert getattr(caught.value, "__notes__", []).count(WORKER_INFO_REMEDY) == remedies
