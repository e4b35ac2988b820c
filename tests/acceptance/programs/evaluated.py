"""Programs whose evaluations are slow or wrong."""

import os
import signal
import time
from pathlib import Path

import torch

import backupsync

FOLDER = Path(__file__).parent


class BestAtForty(backupsync.Program):
    """Its first evaluation of iteration 40 lasts until it is aborted."""

    def model(self):
        model = torch.nn.Linear(4, 1)
        model.register_buffer("step", torch.tensor(0))
        return model

    def dataset(self):
        return list(torch.ones(64, 4))

    def loss(self, model, batch):
        model.step += 1
        return model(batch).square().mean()

    def evaluate(self, model):
        marker = FOLDER / "evaluating-40"
        if model.step == 40 and not marker.exists():
            marker.touch()
            while True:
                model(torch.ones(4))
                time.sleep(0.01)
        return {"error": abs(model.step - 40)}


class KilledAtForty(BestAtForty):
    """Its first evaluation of iteration 40 kills its worker."""

    def evaluate(self, model):
        marker = FOLDER / "evaluating-40"
        if model.step == 40 and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return super().evaluate(model)


class OneValuePerClass(BestAtForty):
    """Its evaluation raises until the file `corrected` exists."""

    def evaluate(self, model):
        if not (FOLDER / "corrected").exists():
            raise NameError("name 'test_set' is not defined")
        return {"error": 1.0, "per_class": torch.ones(3)}
