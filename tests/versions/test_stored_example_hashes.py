"""A checkpoint of a stream holds a hash of examples, which must not depend on the version of Python."""

import datetime
import hashlib

from backupsync_worker.data.streams.state_encoding import example_bytes


def test_a_pickled_example_has_the_hash_that_python_3_11_stored():
    content = example_bytes([{"day": datetime.date(2024, 1, 2)}])
    assert hashlib.sha256(content).hexdigest()[:16] == "7528dccae310693e"
