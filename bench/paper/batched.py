"""Trains a job from its list of updates, and computes the gradients in flight together with `torch.vmap`.

The result equals that of `backupsync run --virtual` up to rounding, but needs about a tenth of the CPU time
for small models, whose cost is that of calling PyTorch's operators.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple, Protocol

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from backupsync.report.model import EvaluationPoint
from backupsync.spec import JobSpec
from backupsync_aggregator.tensors.learning_rate import LearningRate
from backupsync_worker.tensors.seeding import fork_rng, seed_everything
from paper.arrivals import Gradient, Update

EVALUATIONS: Final = 24
"""Evaluations of a run, at equal numbers of applied gradients."""


class Curve(NamedTuple):
    """The evaluations of a run. After it has diverged, they are those of the untrained model."""

    evaluations: list[EvaluationPoint]
    iterations: int
    diverged: bool


class Replicas(nn.Module):
    """A model with one row of flat weights for each worker, or with one vector for all of them."""

    def __init__(self, model: nn.Module, weights: Tensor) -> None:
        super().__init__()
        self.model, self._dimension = model, 0 if weights.dim() == 2 else None
        shapes = {name: parameter.shape for name, parameter in self.named_parameters()}
        parts = weights.split([shape.numel() for shape in shapes.values()], -1)
        self._weights = {
            name: part.unflatten(-1, shape) for (name, shape), part in zip(shapes.items(), parts, strict=True)
        }

    def forward(self, function: Callable[[nn.Module, Any], Any], inputs: Any) -> Any:
        """Return `function(model, inputs)`, so that `functional_call` can run any function."""
        return function(self.model, inputs)

    def map(self, function: Callable[[nn.Module, Any], Any], inputs: Any) -> Any:
        """Return `function(model, inputs)` for each worker; `inputs` has one row for each."""

        def one(weights: dict[str, Tensor], row: Any) -> Any:
            return torch.func.functional_call(self, weights, (function, row))

        with sdpa_kernel(SDPBackend.MATH):  # vmap would loop over the fused kernel
            return torch.vmap(one, (self._dimension, 0), randomness="different")(self._weights, inputs)


class Task(Protocol):
    """A model with its data, loss and evaluation."""

    model: nn.Module

    def losses(self, replicas: Replicas, gradients: Sequence[Gradient]) -> Tensor:
        """Return the loss of each gradient's mini-batch."""

    def evaluate(self) -> dict[str, float]:
        """Return the metrics of `model`."""


def train(task: Task, spec: JobSpec, updates: Sequence[Update]) -> Curve:
    """Apply the updates and evaluate the moving average of the weights."""
    torch.set_num_threads(1)
    training = spec.training
    average = parameters_to_vector(task.model.parameters()).detach()
    untrained = _evaluate(task, average, training.seed)
    steps, points = _steps(task, spec, updates, average.clone()), []
    total, applied, diverged = sum(len(update.gradients) for update in updates), 0, False
    for iteration, update in enumerate(updates):
        if not diverged:
            decay = min(training.ema_decay or 0.0, (1 + iteration) / (10 + iteration))
            diverged = not math.isfinite(average.lerp_(next(steps), 1 - decay).sum())
        applied += len(update.gradients)
        if applied * EVALUATIONS >= (len(points) + 1) * total:
            metrics = untrained if diverged else _evaluate(task, average, training.seed)
            diverged = diverged or not all(map(math.isfinite, metrics.values()))
            point = EvaluationPoint(
                wall_seconds=update.seconds,
                iteration=iteration + 1,
                examples=applied * training.batch_size,
                metrics=untrained if diverged else metrics,
            )
            points.append(point)
    return Curve(points, len(updates), diverged)


def _evaluate(task: Task, weights: Tensor, seed: int) -> dict[str, float]:
    vector_to_parameters(weights.clone(), task.model.parameters())
    with fork_rng(), torch.no_grad():
        seed_everything(seed, "evaluate")
        return task.evaluate()


def _steps(task: Task, spec: JobSpec, updates: Sequence[Update], weights: Tensor) -> Iterator[Tensor]:
    """Yield the weights after each update."""
    training = spec.training
    optimizer = getattr(torch.optim, training.optimizer.name)([weights], **training.optimizer.keywords)
    rate, gradients = LearningRate(training, spec.reference_workers), _Gradients(task, spec, updates)
    for iteration, update in enumerate(updates):
        count = len(update.gradients)
        weights.grad = gradients.mean(iteration, update.gradients, weights)
        optimizer.param_groups[0]["lr"] = rate.at(rate.examples, count).base
        optimizer.step()
        rate.applied(count, [training.batch_size] * count)
        yield weights


class _Gradients:
    """Keeps the weights that each worker has read, until the first of those gradients is needed."""

    def __init__(self, task: Task, spec: JobSpec, updates: Sequence[Update]) -> None:
        self._task, self._clip_norm = task, spec.training.clip_norm
        self._readers: dict[int, list[Gradient]] = defaultdict(list)
        for update in updates:
            for gradient in update.gradients:
                self._readers[gradient.iteration].append(gradient)
        self._in_flight: dict[Gradient, Tensor] = {}
        self._computed: dict[Gradient, Tensor] = {}

    def mean(self, iteration: int, needed: list[Gradient], weights: Tensor) -> Tensor:
        """Return the mean gradient of this iteration, whose parameters are `weights`."""
        readers = self._readers.pop(iteration, [])
        if readers == needed and self._clip_norm is None:
            return self._of_sum(weights, needed) / len(needed)
        self._in_flight |= dict.fromkeys(readers, weights.clone())
        if any(gradient in self._in_flight for gradient in needed):
            rows = self._of_sum(torch.stack([*self._in_flight.values()]), [*self._in_flight])
            if self._clip_norm is not None:
                rows *= (self._clip_norm / rows.norm(dim=1, keepdim=True)).clamp(max=1)
            self._computed |= zip(self._in_flight, rows, strict=True)
            self._in_flight.clear()
        return torch.stack([self._computed.pop(gradient) for gradient in needed]).mean(0)

    def _of_sum(self, weights: Tensor, gradients: list[Gradient]) -> Tensor:
        weights = weights.detach().requires_grad_()
        losses = self._task.losses(Replicas(self._task.model, weights), gradients)
        return torch.autograd.grad(losses.sum(), weights)[0]
