"""A job keeps the version of data loading with which it began."""

import pytest

from backupsync.trace import Header
from backupsync.wire.messages import DATA_LOADING, Hello
from backupsync_aggregator.handlers.data_loading import KEY, DataLoading


def hello(protocol: int) -> Hello:
    return Hello("job", 0, 1, 0, bytes(32), protocol, bytes(32), bytes(32))


def header(**versions: str) -> Header:
    return Header(
        job="job", uid="uid", manifest={}, started=0, initial_digest="", threads=1, versions=versions
    )


@pytest.mark.parametrize(("first", "is_legacy"), [(DATA_LOADING, False), (DATA_LOADING - 1, True)])
def test_the_first_worker_fixes_the_version_of_a_new_job_also_for_a_resume(first, is_legacy):
    loading = DataLoading({})
    for protocol in (first, DATA_LOADING, DATA_LOADING - 1):
        loading.admit(hello(protocol))
    assert loading.is_legacy() is is_legacy
    assert DataLoading({"iteration": 3, KEY: loading.version}).is_legacy() is is_legacy


def test_a_checkpoint_or_trace_without_a_version_has_the_first():
    resumed = DataLoading({"iteration": 0})
    resumed.admit(hello(DATA_LOADING))
    assert resumed.is_legacy()
    assert DataLoading({}, header()).is_legacy()
    assert not DataLoading({}, header(**{KEY: "2"})).is_legacy()
