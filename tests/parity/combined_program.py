"""The program of the combination table, as a `Program` and as a script.

It has what features tend to break: dropout, buffers, a tensor with a tiny learning rate beside others, a
short last mini-batch, and micro-batches without a label.
"""

import time
from pathlib import Path

import torch
from msgspec import structs
from torch import nn
from training_cases.held_back import hold_back_parameters

import backupsync
from backupsync.protocol.wire.messages import Timing
from backupsync_worker.connection.membership import Membership

EXAMPLES = 37
GENERATOR = torch.Generator().manual_seed(0)
X, HELD_OUT = torch.randn(EXAMPLES, 4, generator=GENERATOR), torch.randn(16, 4, generator=GENERATOR)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.gain = nn.Parameter(torch.zeros(5))
        self.layers = nn.Sequential(nn.Linear(4, 24), nn.Tanh(), nn.Dropout(0.1), nn.Linear(24, 1))
        self.register_buffer("level", torch.zeros(4))
        self.register_buffer("passes", torch.tensor(0))

    def forward(self, x):
        if self.training:
            self.level.lerp_(x.mean(0), 0.1)
            self.passes += 1
        return self.layers(x).squeeze(1) + self.gain.sum()


def errors(model, x):
    return (model(x).float() - x.sum(1) - 2).square()


def measure(model, batch, weighted):
    """Return the loss, its weight or None, and the values to log."""
    number, x = batch
    counted = number % 3 > 0 if weighted else number >= 0
    loss = errors(model, x)[counted].mean()
    return (
        loss,
        counted.sum() if weighted else None,
        {"error": loss, "number": number[counted].float().mean()},
    )


def report_uneven_speeds():
    """Make worker 0 report twice the others' time per example, however loaded the machine is."""
    send = Membership.commit

    def commit(self, message, buffers):
        timing = Timing(compute=message.examples * (1e-4 if self._joiner._launch.rank else 2e-4))
        send(self, structs.replace(message, timing=timing), buffers)

    Membership.commit = commit


class Combined:
    def __init__(
        self, weighted=False, compiled=None, gate=None, log_after_push=False, held_back=False, uneven=False
    ):
        """`gate`: a count of forward passes, and a file that must exist before training goes beyond it."""
        if uneven:
            report_uneven_speeds()
        if held_back:
            hold_back_parameters()
        self.weighted, self.compiled, self.gate, self.log_after_push = (
            weighted,
            compiled,
            gate,
            log_after_push,
        )

    def model(self):
        model = Net()
        if self.compiled == "in place":
            model.compile(backend="aot_eager")
        return (
            torch.compile(model, backend="eager", fullgraph=True) if self.compiled == "fullgraph" else model
        )

    def dataset(self):
        return list(enumerate(X))

    def lengths(self, dataset):
        return [index % 7 + 1 for index, _ in dataset]

    def measure(self, model, batch):
        while self.gate and model.passes >= self.gate[0] and not Path(self.gate[1]).exists():
            time.sleep(0.005)
        return measure(model, batch, self.weighted)

    def loss(self, model, batch):
        loss, weight, values = self.measure(model, batch)
        backupsync.log(**values)
        return (loss, weight) if self.weighted else loss

    def evaluate(self, model):
        return {"held_out": errors(model, HELD_OUT).mean()}


def disturb(model, progress):
    model.level.add_(torch.randn(4), alpha=progress)


def decay(optimizer, rates, progress):
    for group, rate in zip(optimizer.param_groups, rates, strict=True):
        group["lr"], group["momentum"] = rate * (1 - progress / 2), 0.5 - progress / 4


def sgd(model, settings):
    groups = [
        {"params": [model.gain], "lr": settings["groups"][0]["lr"]},
        {"params": model.layers.parameters()},
    ]
    return torch.optim.SGD(groups, lr=settings["lr"], momentum=settings["momentum"])


class WithMethods(Combined):
    def __init__(self, optimizer, **args):
        super().__init__(**args)
        self.settings = optimizer

    def optimizer(self, model):
        return sgd(model, self.settings)

    def schedule(self, optimizer, step):
        decay(optimizer, [group["initial_lr"] for group in optimizer.param_groups], step.progress)

    def before_iteration(self, model, step):
        disturb(model, step.progress)


if __name__ == "__main__":
    with backupsync.join() as session:
        program = Combined(**session.args)
        model = session.attach(program.model(), program.dataset(), program.evaluate, lengths=program.lengths)
        for _ in session:
            loss, weight, values = program.measure(model, session.batch())
            session.log(**({} if program.log_after_push else values))
            session.push(loss, weight)
            session.log(**(values if program.log_after_push else {}))
