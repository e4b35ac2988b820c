"""`checkpoint.keepEverySeconds` keeps a second, sparser series, in a directory and in an object store."""

from itertools import accumulate, pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from backupsync.checkpoints.layout import DOCUMENT, CheckpointKey, complete_checkpoints
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.checkpoints.retention import Retention
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.object_store import CheckpointStore

from .test_checkpoints_in_a_store import model

HOUR = 3600


@pytest.fixture(params=["directory", "object store"])
def claimed(request, tmp_path):
    """Return the checkpoints in `tmp_path`, as the aggregator of an epoch has claimed them."""

    def claim(epoch, keep_every_seconds=HOUR):
        if request.param == "directory":
            checkpoints = CheckpointDirectory(tmp_path, 3, keep_every_seconds)
        else:
            checkpoints = CheckpointStore(f"file://{tmp_path}", 3, keep_every_seconds)
        checkpoints.claim(epoch, "job")
        return checkpoints

    return claim


def save_each_minute(checkpoints, minutes):
    """Save checkpoints of a job that takes one minute for an iteration."""
    for minute in minutes:
        checkpoints.save(minute, model(minute), {"at": 60.0 * minute})


def iterations_in(path):
    return sorted(key.iteration for key in complete_checkpoints(ObjectStore(str(path)).names()))


def test_both_series_are_kept_across_a_restart(claimed, tmp_path):
    save_each_minute(claimed(1), range(0, 150, 10))
    assert iterations_in(tmp_path) == [0, 60, 120, 130, 140]
    save_each_minute(claimed(2), range(150, 240, 10))
    assert iterations_in(tmp_path) == [60, 120, 180, 210, 220, 230]


def test_without_the_field_only_the_newest_are_kept(claimed, tmp_path):
    save_each_minute(claimed(1), range(0, 150, 10))
    save_each_minute(claimed(2, keep_every_seconds=None), [150])
    assert iterations_in(tmp_path) == [130, 140, 150]


def test_a_long_suspension_costs_the_series_only_one_checkpoint(claimed, tmp_path):
    save_each_minute(claimed(1), range(0, 170, 10))
    claimed(2).save(170, model(170), {"at": 1000.0 * HOUR})
    assert iterations_in(tmp_path) == [60, 120, 150, 160, 170]


def test_a_checkpoint_with_a_damaged_document_leaves_the_series(claimed, tmp_path):
    save_each_minute(claimed(1), range(0, 110, 10))
    (tmp_path / CheckpointKey(1, 60).name / DOCUMENT).write_text("{")
    save_each_minute(claimed(2), [110])
    assert iterations_in(tmp_path) == [0, 80, 90, 100, 110]


def test_a_full_volume_gives_up_the_sparser_series_last(tmp_path):
    directory = CheckpointDirectory(tmp_path, 3, HOUR)
    directory.claim(1, "job")
    save_each_minute(directory, range(0, 110, 10))
    order = [CheckpointKey.of(folder.name).iteration for folder in directory.checkpoints_by_usefulness()]
    assert order == [80, 90, 0, 60, 100]


@given(st.integers(1, 4), st.lists(st.integers(0, 150), min_size=1, max_size=40))
def test_pruning_after_each_checkpoint_keeps_what_pruning_once_would(keep, gaps):
    retention = Retention(keep, 100)
    times = {CheckpointKey(1, iteration): at for iteration, at in enumerate(accumulate(gaps))}
    kept = set()
    for key in times:
        kept = retention.kept({*kept, key}, times.get)
        assert len(kept) <= retention.most_checkpoints
    assert kept == retention.kept(times, times.get)
    series = retention.sparse_series(kept, times.get)
    assert all(times[later] - times[earlier] >= 100 for earlier, later in pairwise(series))
