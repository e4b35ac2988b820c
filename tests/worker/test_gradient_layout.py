"""The messages of a gradient's chunk follow what is narrowed in it."""

import numpy as np

from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.partition import Partition
from backupsync.protocol.wire.schema import Schema
from backupsync.spec import WireSpec
from backupsync_worker.connection.gradient_layout import GradientLayout

SCHEMA = Schema(tuple(TensorEntry(name, "float32", (32,), "trainable") for name in ("first", "second")))
CHUNK = np.arange(256, dtype=np.uint8).data


def sent(layout, narrowed):
    messages = layout.messages(0, len(CHUNK), narrowed)
    return {message.receiver: (message.narrowed, list(message.values(CHUNK))) for message in messages}


def test_the_same_chunk_is_divided_anew_when_other_pieces_are_narrowed():
    layout = GradientLayout(SCHEMA, WireSpec(), Partition(SCHEMA, {"first": (0, 1), "second": (0, 1)}, 2))
    wide = {0: ((), [*range(64), *range(128, 192)]), 1: ((), [*range(64, 128), *range(192, 256)])}
    assert sent(layout, []) == wide
    assert sent(layout, [range(32, 64)]) == {
        0: ((False, True), [*range(64), *range(128, 160)]),
        1: ((False, True), [*range(64, 128), *range(160, 192)]),
    }
    assert sent(layout, []) == wide
