"""Programs and scripts that the check of `overlapForward` must stop, or must leave undisturbed."""

import ctypes
import itertools
import os
import random
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import torch
from torch import nn
from torch.nn.utils.parametrizations import spectral_norm

import backupsync
from backupsync_worker.training import overlap_check
from training_cases.held_back import hold_back_parameters
from training_cases.overlapping_programs import Plain

CODES = 512


class Codes(backupsync.Program):
    """The quantizer of a VQ-VAE, which searches the nearest code with NumPy."""

    codes = None

    def __init__(self):
        hold_back_parameters()

    def model(self):
        parts = {"encoder": torch.eye(64), "codes": torch.randn(CODES, 64), "uses": torch.zeros(CODES)}
        return nn.ParameterDict(parts)

    def dataset(self):
        return torch.randn(1024, 64)

    def loss(self, model, batch):
        if self.codes is None:
            self.codes = model["codes"].detach().numpy()  # a view, which follows the updates
        points = batch @ model["encoder"]
        distances = (self.codes**2).sum(1) - 2 * points.detach().numpy() @ self.codes.T
        index = torch.as_tensor(distances.argmin(1))
        return (model["codes"][index] - points).square().mean() - model["uses"][index].mean()


class ReadsAhead(Plain):
    """Scales its input by what `read` makes of the last weight, before any layer has run."""

    def loss(self, model, batch):
        return super().loss(model, batch * self.read(model[-1].weight))


class InThread(ReadsAhead):
    def read(self, weight):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(lambda: weight.sum().item()).result()


class ByAddress(ReadsAhead):
    address = None

    def read(self, weight):
        self.address = self.address or weight.data_ptr()
        return ctypes.c_float.from_address(self.address).value


class InExtension(ByAddress):
    """Like compiled code, it keeps the address where no search finds it."""

    def read(self, weight):
        self.address = self.address or str(weight.data_ptr())
        return ctypes.c_float.from_address(int(self.address)).value


class FailsInExtension(InExtension):
    """Raises an error if the weight has the same value twice."""

    def read(self, weight):
        first = super().read(weight)
        return first + 0 / (first - ctypes.c_float.from_address(int(self.address) + 4).value)


class DataAlias(ReadsAhead):
    alias = None

    def read(self, weight):
        self.alias = weight.data if self.alias is None else self.alias
        return self.alias.sum()


class LaterView(ReadsAhead):
    view = None

    def read(self, weight):
        if self.net.passes == 6:
            self.view = weight.detach().numpy()
        return 1.0 if self.view is None else float(self.view.sum())


class LaterInExtension(InExtension):
    """Reads from iteration 5 on, between the checks of iterations 2 and 8, and logs what it finds."""

    def __init__(self):
        super().__init__()
        overlap_check.MIN_CHECK_INTERVAL = 8
        overlap_check.MAX_CHECK_SHARE = float("inf")

    def read(self, weight):
        if self.address is None or self.net.passes >= 5:
            value = super().read(weight)
            backupsync.log(found=value, current=weight[0, 0])
        return 1.0 if self.net.passes < 5 else value


class LaterPenaltyInThread(Plain):
    """From iteration 5 on, which no check follows, reads a weight's exact value after its layer has run."""

    def loss(self, model, batch):
        loss = super().loss(model, batch)
        if model.passes <= 5:
            return loss
        with ThreadPoolExecutor(1) as pool:
            return loss + pool.submit(torch.linalg.norm, model[0].weight).result()


class WithoutCountOfViews(Plain):
    """Has a torch like Debian's 2.6."""

    def __init__(self):
        super().__init__()
        vars(torch._C).pop("_storage_Use_Count", None)


class NotDeterministic(Plain):
    def loss(self, model, batch):
        return super().loss(model, batch) + random.SystemRandom().random()


class SecondStream(Plain):
    def __init__(self):
        super().__init__()
        self.shifts = itertools.count()

    def loss(self, model, batch):
        return super().loss(model, batch + next(self.shifts) / 10)


class Stateful(Plain):
    """Each forward pass changes buffers, attributes, generators, its batch and the metrics."""

    total_calls = 0

    def __init__(self):
        super().__init__()
        self.calls = 0
        self.losses = []
        self.mean = torch.zeros(())
        self.generator = np.random.default_rng(7)

    def model(self):
        first = spectral_norm(nn.Linear(16, 64))
        second = nn.utils.spectral_norm(nn.Linear(64, 64))
        return nn.Sequential(first, nn.BatchNorm1d(64), nn.Dropout(), second, nn.Linear(64, 1))

    def loss(self, model, batch):
        self.calls += 1
        type(self).total_calls += 1
        batch.mul_(self.calls + self.total_calls + len(self.losses))
        loss = (model(batch) - self.mean.item() - self.generator.random() - random.random()).square().mean()
        self.losses.append(loss.item())
        self.mean.lerp_(loss.detach().float(), 0.1)
        backupsync.log(calls=self.calls)
        print("loss of call", self.calls, flush=True)
        return loss


class Counting(nn.Sequential):
    """Calls `read` with its last weight, and counts its calls."""

    calls = 0

    def __init__(self, read=lambda _: 1.0):
        super().__init__(nn.Linear(16, 64), nn.BatchNorm1d(64), nn.Dropout(), nn.Linear(64, 8))
        self.read = read

    def forward(self, inputs, *, scale):
        self.calls += 1
        return super().forward(inputs * scale * self.calls * self.read(self[-1].weight))


def run_script(model, read=lambda _: 1.0):
    """Train with `session.batch()`. `read` gets the last weight in the script's own lines."""
    hold_back_parameters()
    with backupsync.join() as session:
        model = session.attach(model(), torch.randn(40, 16))
        for count, _ in enumerate(session, 1):
            os.write(1, b"before forward\n")
            loss = model(session.batch(), scale=read(model[-1].weight) / count).square().mean()
            session.push(loss)
            os.write(1, b"after push\n")


def plain_script():
    run_script(Counting)


def script_with_an_extension_in_its_model():
    run_script(lambda: Counting(InExtension().read))


def script_with_a_thread():
    run_script(Counting, InThread().read)


def call_one_by_one(count):
    hold_back_parameters()
    with backupsync.join() as session:
        layers = session.attach(nn.ModuleList(nn.Linear(32, 32) for _ in range(count)), torch.randn(40, 32))
        for _ in session:
            state = session.batch()
            for layer in layers:
                state = layer(state).tanh()
            session.push(state.square().mean())


def script_with_eight_parts():
    call_one_by_one(8)


def script_with_nine_parts():
    call_one_by_one(9)


kept = {}


def script_with_an_address():
    def read(weight):
        if not kept:
            kept["address"] = weight.data_ptr()
        return ctypes.c_float.from_address(kept["address"]).value

    run_script(Counting, read)


def script_with_a_view():
    def read(weight):
        if not kept:
            kept["view"] = weight.detach().numpy()
        return float(kept["view"].sum())

    run_script(Counting, read)
