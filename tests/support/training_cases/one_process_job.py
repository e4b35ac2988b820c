"""The tensor code of workers and aggregator in one process, and the plain PyTorch loop it must equal."""

import copy
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.schema import Schema, union
from backupsync.spec import JobSpec
from backupsync_aggregator.checkpoints.model_change_migration import migrate_roles
from backupsync_aggregator.checkpoints.model_files import state_dict
from backupsync_aggregator.tensors.gradient_mean import LayoutConverter, WeightedGradient
from backupsync_aggregator.tensors.model_state import ModelState
from backupsync_worker.tensors.accumulation import Accumulation
from backupsync_worker.tensors.flat_model import FlatModel

Loss = Callable[[nn.Module, Any], Tensor]


def to_schema(gradient: WeightedGradient, theirs: Schema, ours: Schema, own: Tensor) -> WeightedGradient:
    """Convert `gradient` from the layout of `theirs` to that of `ours`; `own` holds our buffers."""
    relay = LayoutConverter(theirs, ours)
    flat, absent = relay.gradient(gradient.flat), relay.absent(gradient.absent)
    buffers = relay.buffers(gradient.buffers, own)
    return WeightedGradient(flat, gradient.examples, gradient.scale, absent, buffers, gradient.weight)


def spec_of(workers: int = 1, **optimizer: Any) -> JobSpec:
    return JobSpec.model_validate(
        {
            "program": {"entrypoint": "program:Program"},
            "aggregation": {"workers": workers},
            "training": {
                "iterations": 100,
                "batchSize": 4,
                "optimizer": {"name": "SGD", "lr": 0.1} | optimizer,
            },
        }
    )


class Worker:
    """One worker's model, and the layout that it knows."""

    def __init__(self, job: "Job", model: nn.Module, loss: Loss) -> None:
        self.job, self.loss = job, loss
        self.flat = FlatModel(model, "float32", 4096, program=getattr(loss, "__self__", None))
        assert self.flat.changes is not None
        self.flat.changes.on_schema_change = lambda schema: job.hear(schema, self.flat.loaded_values)
        self.loaded = False

    def load(self) -> None:
        state = self.job.state
        if self.flat.schema != state.schema or not self.loaded:
            self.flat.adopt(state.schema)
            self.flat.load("frozen", state.frozen_section())
            self.loaded = True
        self.flat.load("moving", bytes(state.published()))

    def abandon(self, batch: Any) -> None:
        """Run a forward pass, and give up its gradient as late."""
        self.load()
        making = Accumulation(self.flat, 0, 0, lambda *_: None, lambda: None)
        self.loss(self.flat.model, batch)
        making.abandon()

    def compute(self, batch: Any, ticket: int) -> tuple[WeightedGradient, Schema]:
        self.load()
        chunks = list[tuple[int, bytes]]()
        making = Accumulation(
            self.flat, 0, ticket, lambda at, data: chunks.append((at, bytes(data))), lambda: None
        )
        making.add(self.loss(self.flat.model, batch), len(batch), 1.0, last=True)
        done = making.finish()
        data = bytearray(b"".join(data for _, data in sorted(chunks)))
        flat = ChunkedArray([torch.frombuffer(data, dtype=torch.float32)])
        return WeightedGradient(flat, done.examples, 1.0, done.absent, self.flat.buffers()), self.flat.schema


class Job:
    """Workers and aggregator, taking turns."""

    def __init__(self, models: Sequence[nn.Module], losses: Sequence[Loss], spec: JobSpec) -> None:
        first = FlatModel(models[0], "float32", 4096)
        self.state = ModelState.initial(first.schema, spec, *first.initial())
        self.workers = [Worker(self, model, loss) for model, loss in zip(models, losses, strict=True)]

    def hear(self, schema: Schema, buffers: dict[str, Tensor]) -> None:
        """Merge a worker's schema into the job's; `buffers` has the values of any new ones."""
        merged = union(self.state.schema, schema)
        new = merged.entries[len(self.state.schema.entries) :]
        self.state = migrate_roles(
            self.state, merged, {f"buffer.{one.name}": buffers[one.name] for one in new}
        )

    def step(self, batches: Sequence[Any], ticket: int = 0) -> None:
        """Run one update with one mini-batch per worker."""
        sent = [worker.compute(batch, ticket) for worker, batch in zip(self.workers, batches, strict=True)]
        ours, own = self.state.schema, self.state.buffers.section
        gradients = [g if theirs == ours else to_schema(g, theirs, ours, own) for g, theirs in sent]
        self.state.apply(gradients, self.state.updates * 4)

    @property
    def model(self) -> dict[str, Tensor]:
        """What `model.safetensors` would hold now."""
        return state_dict(self.state, averaged=False)


def train_in_plain_pytorch(
    model: nn.Module, loss: Loss, batches: Sequence[Any], **optimizer: Any
) -> nn.Module:
    """Train a copy in plain PyTorch."""
    model = copy.deepcopy(model)
    stepper = torch.optim.SGD(model.parameters(), **{"lr": 0.1} | optimizer)
    for batch in batches:
        stepper.zero_grad()
        loss(model, batch).backward()
        stepper.step()
    return model
