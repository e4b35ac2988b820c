"""Trains a job of the combination table in a plain PyTorch loop. Each worker and process has a model copy.

From the product it takes only the seeds, and which examples the accepted tickets had.
"""

import copy
from typing import NamedTuple

import numpy as np
import torch
from combined_program import Combined, Net, decay, disturb, measure, sgd
from torch.utils.data import default_collate

from backupsync.protocol.batch_ranges import LengthGrouping
from backupsync_worker.data.batches import Batches
from backupsync_worker.tensors.seeding import seed_everything


class Sample(NamedTuple):
    """The loss and the logged values of a micro-batch, or their mean over several."""

    values: dict[str, float]
    weight: float


class Contribution(NamedTuple):
    """A worker's result. The gradient, or the parameter difference, is in the model."""

    model: Net
    sample: Sample
    examples: int


def mean(samples):
    total = sum(sample.weight for sample in samples)
    names = {name for sample in samples for name in sample.values}
    return Sample({n: sum(s.values[n] * s.weight for s in samples if s.weight) / total for n in names}, total)


@torch.no_grad()
def average_buffers(target, models, examples):
    target.level.copy_(sum(m.level * n for m, n in zip(models, examples, strict=True)) / sum(examples))
    target.passes.copy_(models[examples.index(max(examples))].passes)


def add_gradients(models, weights):
    """Return the weighted sum of the models' gradients, parameter by parameter."""
    grouped = zip(*(model.parameters() for model in models), strict=True)
    return [sum(p.grad * w for p, w in zip(group, weights, strict=True) if w) for group in grouped]


def step(optimizer, model, gradients):
    for parameter, gradient in zip(model.parameters(), gradients, strict=True):
        parameter.grad = gradient.clone()
    optimizer.step()
    optimizer.zero_grad()


class PlainLoop:
    def __init__(self, spec, grouping=None):
        """`spec`: the manifest's, as a dictionary. `grouping`: the windows in the trace's header, if any."""
        self.grouping = LengthGrouping(*grouping) if grouping else None
        self.training, self.aggregation, self.args = (
            spec["training"],
            spec["aggregation"],
            spec["program"]["args"],
        )
        self.steps, self.processes = self.aggregation.get("localSteps", 1), spec["worker"]["processes"]
        self.data = Combined().dataset()
        seed_everything(0, "init")
        self.model = Net()
        if "initFrom" in self.training:
            self.model.load_state_dict(torch.load(self.training["initFrom"]))
        self.initial, self.average = copy.deepcopy(self.model), copy.deepcopy(self.model)
        outer = torch.optim.SGD(self.model.parameters(), lr=1.0, momentum=0.5, nesterov=True)
        self.optimizer = outer if self.steps > 1 else self.new_optimizer(self.model)
        self.updates, self.evaluations = [], {}
        """The loss and the logged values of each update, and the evaluation after each."""
        self.restart_workers()

    def restart_workers(self):
        """Discard the state that only the worker processes hold."""
        self.inner_states, self.logged_late = {}, {}

    def new_optimizer(self, model):
        return sgd(model, self.args.get("optimizer") or self.training["optimizer"])

    def call_methods(self):
        progress = len(self.updates) / self.training["iterations"]
        seed_everything(0, "iteration", len(self.updates))
        disturb(self.model, progress)
        decay(
            self.optimizer, [group["lr"] for group in self.new_optimizer(self.model).param_groups], progress
        )

    def update(self, tickets):
        """Make one update from the accepted `tickets`, a dictionary by rank."""
        if "optimizer" in self.args:
            self.call_methods()
        models, samples, examples = zip(*map(self.work, tickets, tickets.values()), strict=True)
        whole = mean(samples)
        step(self.optimizer, self.model, add_gradients(models, [s.weight / whole.weight for s in samples]))
        average_buffers(self.model, models, examples)
        logged = whole.values
        if self.args.get("log_after_push"):  # each gradient carries the values of the worker's previous one
            logged = mean([self.logged_late[rank] for rank in tickets if rank in self.logged_late]).values
            self.logged_late |= dict(zip(tickets, samples, strict=True))
        self.updates.append({"loss": whole.values["error"], **logged})
        self.evaluate()

    @torch.no_grad()
    def evaluate(self):
        done = len(self.updates)
        decay = min(self.training.get("emaDecay", 0), done / (9 + done))
        for average, parameter in zip(self.average.parameters(), self.model.parameters(), strict=True):
            average.lerp_(parameter, 1 - decay)
        average_buffers(self.average, [self.model], [1])
        self.evaluations[done] = {n: float(v) for n, v in Combined().evaluate(self.average.eval()).items()}

    def work(self, rank, ticket):
        size, twins = self.training["batchSize"], [copy.deepcopy(self.model) for _ in range(self.processes)]
        optimizers, generators = [self.new_optimizer(twin) for twin in twins], []
        for process, optimizer in enumerate(optimizers):
            if rank in self.inner_states and self.aggregation.get("localState") == "Keep":
                optimizer.load_state_dict(copy.deepcopy(self.inner_states[rank]))
            seed_everything(0, "compute", ticket, *([process] if process else []))
            generators.append(torch.get_rng_state())
        samples, examples = [], [0] * self.processes
        batches = Batches(
            self.data,
            size * self.steps,
            seed=0,
            balanced="minBatchSize" in self.training,
            lengths=np.array(Combined().lengths(self.data)),
        )
        batches.set_order("list", self.grouping)
        for batch in torch.tensor(batches.indices(ticket)).split(size):
            parts = []
            for number, part in enumerate(batch.tensor_split(self.training["accumulate"] * self.processes)):
                process = number % self.processes
                torch.set_rng_state(generators[process])
                parts.append(self.backward(twins[process], part))
                generators[process] = torch.get_rng_state()
                examples[process] += len(part)
            samples.append(mean(parts))
            working = [twin for twin in twins if twin.gain.grad is not None]
            gradients = add_gradients(working, [1 / samples[-1].weight] * len(working))
            for twin, optimizer in zip(twins, optimizers, strict=True):
                step(optimizer, twin, gradients)
        self.inner_states[rank], reached = optimizers[0].state_dict(), twins[0]
        wire = getattr(torch, self.aggregation["wire"].get("dtype", "float32"))
        for before, after, gradient in zip(
            self.model.parameters(), reached.parameters(), gradients, strict=True
        ):
            after.grad = ((before - after).detach() if self.steps > 1 else gradient).to(wire).float()
        average_buffers(reached, twins, examples)
        return Contribution(reached, mean(samples), sum(examples))

    def backward(self, model, part):
        """Add the gradient of the micro-batch's summed loss."""
        with torch.autocast("cpu", torch.bfloat16, enabled="autocast" in self.training):
            batch = default_collate([self.data[index] for index in part])
            loss, weight, values = measure(model, batch, self.args.get("weighted"))
        weight = len(part) if weight is None else int(weight)
        if weight:
            (loss * weight).backward()
        return Sample({name: value.item() for name, value in values.items()}, weight)
