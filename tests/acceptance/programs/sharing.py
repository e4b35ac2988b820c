"""Programs whose result shows what each process of a worker has done."""

import ctypes
import os
import sys
import threading
from pathlib import Path

import torch
from torch import nn

import backupsync
from backupsync_worker.session import current

HERE = Path(__file__).parent


class Counting(backupsync.Program):
    """With SGD at rate 1, element i of `seen` grows by 1 / size of each mini-batch that example i is in.

    Process 1 does `odd` in its third pass.
    """

    calls = 0  # on the class, so that each process counts its own

    def __init__(self, data="list", odd=""):
        self.data = data
        self.odd = odd if current().process == 1 else ""
        (HERE / f"pid-{os.getpid()}").touch()

    def model(self):
        model = nn.ParameterDict({name: torch.zeros(50) for name in ("seen", "late", "written", "both")})
        model["late"].requires_grad_(self.odd == "differs")
        model["written"].requires_grad_(False)
        model.register_buffer("mask", torch.tensor([-torch.inf, 0.1, 0.0]))
        return model

    def dataset(self):
        return {"list": Items(self), "stream": Stream(), "shares": Shares()}[self.data]

    def loss(self, model, batch):
        Counting.calls += 1
        model.mask[2] = 1
        backupsync.log(process=current().process)
        if self.calls == 3 and self.odd:
            self.be_odd(model)
        return -model["seen"][batch].mean() - model["late"].sum()

    def be_odd(self, model):
        match self.odd:
            case "raises":
                raise ValueError("the cat sat on it")
            case "segfaults":
                ctypes.string_at(0)
            case "hangs":
                threading.Event().wait()
            case "exits":
                sys.exit()
            case "finishes":
                backupsync.finish("good enough")
            case "reshapes":
                model.mask = torch.zeros(4)
            case "changes":
                model["late"].requires_grad_(True)
                model["written"].data += 7
                model["both"].data += 6

    def evaluate(self, model):
        return {"seen": model["seen"].sum()}


class Items:
    def __init__(self, program):
        self.program = program

    def __len__(self):
        return 24 if self.program.odd == "shorter" else 50

    def __getitem__(self, index):
        if self.program.odd == "misreads" and self.program.calls == 2:
            self.program.odd = ""
            raise OSError("a torn page")
        return index


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(range(50))


class Shares(Stream):
    def shard(self, rank, total):
        return range(rank, 50, total)


if __name__ == "__main__":
    with backupsync.join() as session:
        program, data, drawn = Counting(), list(range(50)), []
        model = session.attach(program.model())
        loader = torch.utils.data.DataLoader(data, 4, shuffle=session.args.get("shuffle"))
        for _, own in zip(session, loader, strict=False):
            drawn.append(own if session.args else session.batch(data))
            session.push(program.loss(model, drawn[-1]))
    torch.save((model["seen"].detach().clone(), torch.cat(drawn)), HERE / f"end-{session.process}.pt")
