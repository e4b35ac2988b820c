"""A chunked array returns any range, whether it spans one chunk or many."""

import weakref

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from backupsync.protocol.wire import chunked_array as module
from backupsync.protocol.wire.chunked_array import ChunkedArray


@given(st.lists(st.integers(0, 9), max_size=9), st.data())
def test_a_range_equals_the_same_slice_of_one_array(sizes, data):
    whole = np.arange(sum(sizes))
    parts = ChunkedArray(np.split(whole, np.cumsum(sizes)[:-1]) if sizes else [])
    begin = data.draw(st.integers(0, len(whole)))
    end = data.draw(st.integers(begin, len(whole)))
    found = np.full(end - begin, -1)
    for start, stop, view in parts.between(begin, end):
        assert view.base is not None
        found[start - begin : stop - begin] = view
    assert len(parts) == len(whole)
    np.testing.assert_array_equal(found, whole[begin:end])


def test_the_cache_of_views_is_bounded(monkeypatch):
    monkeypatch.setattr(module, "_KEPT", 8)
    parts = ChunkedArray([np.arange(100)])
    assert parts.between(0, 50) is parts.between(0, 50)
    views = [weakref.ref(parts.between(at, at + 1)[0][2]) for at in range(100)]
    assert sum(view() is not None for view in views) <= 8
