"""Reading a section of which only some chunks have arrived, as a copy to a GPU does across tensors."""

import pytest

from backupsync.protocol.wire.partition import Piece
from backupsync_worker.connection.sections import AGGREGATOR, ArrivingSection, Version


@pytest.fixture
def section():
    """Eight bytes, of which the third, the fourth and the last two are missing."""
    previous = Version(0, 8)
    for offset in range(0, 8, 2):
        previous.add(offset, b"--")
    version = Version(1, 8, previous.copy())
    version.add(4, b"ef")
    version.add(0, b"ab")
    return ArrivingSection({AGGREGATOR: version}, [Piece(AGGREGATOR, 0, 8)])


def read(section, begin, end):
    return b"".join(view.tobytes() for *_, view in section.between(begin, end))


def test_only_the_missing_bytes_of_a_range_read_as_zeros(section):
    assert read(section, 1, 7) == b"b\0\0ef\0"


def test_a_range_has_arrived_only_with_all_its_bytes(section):
    assert section.has([Piece(AGGREGATOR, 0, 2), Piece(AGGREGATOR, 4, 2)])
    assert not section.has([Piece(AGGREGATOR, 0, 5)])
