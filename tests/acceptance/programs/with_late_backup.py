"""Programs for N = 2 and b = 1 that surely drop a gradient. A short job may end before its backup starts."""

import time
from pathlib import Path

import data_kinds
import faulty
import varying_lengths

from backupsync_worker.session import current


class WaitsForThreeWorkers:
    def loss(self, model, batch):
        markers = [Path(__file__).with_name(f"computes-{rank}") for rank in range(3)]
        markers[current().rank].touch()
        while not all(marker.exists() for marker in markers):
            time.sleep(0.01)  # polls, as the workers share only this folder
        return super().loss(model, batch)


class Stream(WaitsForThreeWorkers, data_kinds.Stream):
    pass


class Rows(WaitsForThreeWorkers, data_kinds.Rows):
    pass


class Uneven(WaitsForThreeWorkers, faulty.Uneven):
    pass


class Texts(WaitsForThreeWorkers, varying_lengths.Texts):
    pass
