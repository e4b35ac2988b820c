"""The cache of a stream holds its limit in real memory, whatever the examples are."""

import json
import subprocess
import sys
import weakref

import numpy as np
import pytest
import torch

from backupsync_worker.data.streams import stream_cache
from backupsync_worker.data.streams.stream_cache import BatchCache, StreamExamples, size_of

LIMIT = 8 << 20
MEASURE = f"""
import json, os
import numpy as np, psutil, torch
from backupsync_worker.data.streams import stream_cache

stream_cache.CACHE_BYTES = {LIMIT}
ROWS = {{
    "tensors": (lambda n: (torch.zeros(16), torch.tensor(n)), 256),
    "arrays": (lambda n: {{"x": np.ones(4, np.float32), "y": np.int64(n)}}, 256),
    "numbers": (lambda n: [n + 0.5, str(n)], 256),
    "single numbers": (lambda n: n + 0.5, 1),
    "crops": (lambda n: np.ones(20_000, np.uint8)[:16], 16),
}}
for name, (row, batch_size) in ROWS.items():
    if os.fork():  # so that no kind of row reuses the memory of another
        os.wait()
        continue
    cache = stream_cache.BatchCache()
    row(0)
    before = psutil.Process().memory_info().rss
    number = 0
    while number == 0 or 0 in cache._batches:
        cache.add(number, stream_cache.StreamExamples(map(row, range(batch_size))))
        number += 1
    print(json.dumps([name, psutil.Process().memory_info().rss - before]), flush=True)
    os._exit(0)
"""


@pytest.mark.integration
def test_a_full_cache_takes_about_its_limit():
    output = subprocess.run([sys.executable, "-c", MEASURE], capture_output=True, text=True, check=True)
    growth = dict(map(json.loads, output.stdout.splitlines()))
    assert len(growth) == 5, output.stderr
    assert all(0.4 * LIMIT < size < 1.5 * LIMIT for size in growth.values()), growth


@pytest.mark.parametrize("zeros", [torch.zeros, np.zeros])
def test_rows_of_one_large_array_count_it_once_and_evict_at_most_half(monkeypatch, zeros):
    monkeypatch.setattr(stream_cache, "CACHE_BYTES", 1 << 20)
    cache = BatchCache()
    cache.add(0, StreamExamples([1]))
    table = zeros((1000, 1000))
    for number in range(1, 20):
        cache.add(number, StreamExamples([table[number]]))
    assert cache.get(0) == [1]


def test_small_views_do_not_keep_many_large_tensors_alive(monkeypatch):
    monkeypatch.setattr(stream_cache, "CACHE_BYTES", 1 << 20)
    cache = BatchCache()
    storages = []
    for number in range(50):
        image = torch.zeros(100_000, dtype=torch.uint8)
        storages.append(weakref.ref(image.untyped_storage()))
        cache.add(number, StreamExamples([image[:4]]))
    assert sum(storage() is not None for storage in storages) == 10


def test_a_large_image_or_object_counts_with_its_data():
    class Clip:
        def __init__(self):
            self.frames = torch.empty(8 << 20, dtype=torch.uint8)

    image = pytest.importorskip("PIL.Image").new("RGB", (2000, 1000))
    assert size_of(image) == 8_000_000
    assert size_of(Clip()) > 8 << 20
    assert size_of(object()) == 1 << 20
