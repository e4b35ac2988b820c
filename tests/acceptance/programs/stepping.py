"""Programs whose result shows what local steps have done."""

import torch
from torch import nn

import backupsync
from backupsync_worker.session import current


class Counting(backupsync.Program):
    """With SGD at rate 1, element i of `seen` counts how often example i was trained on."""

    calls = 0  # on the class, so that each process counts its own

    def __init__(self, stream=False, broken=None, dtype="float32"):
        self.stream, self.broken, self.dtype = stream, broken, getattr(torch, dtype)

    def model(self):
        model = nn.ParameterDict(
            {name: torch.zeros(50, dtype=self.dtype) for name in ("seen", "late", "written")}
        )
        model["late"].requires_grad_(False)
        return model

    def dataset(self):
        return Stream() if self.stream else list(range(50))

    def loss(self, model, batch):
        Counting.calls += 1
        model["late"].requires_grad_(self.calls > 1)
        model["written"].data += 1
        loss = -model["seen"][batch].sum() - model["late"].sum()
        return loss * torch.nan if self.broken in batch.tolist() else loss


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(range(50))


class Large(backupsync.Program):
    """A linear fit with 1 MB of trainable parameters, 4 MB of frozen ones, and a buffer."""

    def __init__(self, alike=True):
        self.alike = alike

    def model(self):
        model = nn.Sequential(nn.BatchNorm1d(512), nn.Linear(512, 512))
        own = 0.0 if self.alike else float(current().rank)
        model.table = nn.Parameter(torch.full([1 << 20], own), requires_grad=False)
        return model

    def dataset(self):
        return list(torch.randn(256, 512, generator=torch.Generator().manual_seed(0)))

    def loss(self, model, batch):
        backupsync.log(table=model.table[-1].item())
        return (model(batch) - batch).square().mean()


class Spectral:
    def model(self):
        return nn.Sequential(nn.utils.parametrizations.spectral_norm(nn.Linear(8, 9)), nn.Linear(9, 8))

    def dataset(self):
        return list(torch.randn(256, 8, generator=torch.Generator().manual_seed(0)))

    def loss(self, model, batch):
        return (model(batch) - batch).square().mean()


if __name__ == "__main__":
    program = Counting()
    with backupsync.join() as session:
        model = session.attach(program.model(), program.dataset())
        for _ in session:
            session.push(program.loss(model, session.batch()))
