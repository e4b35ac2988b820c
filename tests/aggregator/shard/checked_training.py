"""A program with known gradients, whose job is compared with one `ModelState` as it trains."""

from collections import defaultdict, deque
from itertools import count

import torch
from simulations.simulated_sharded_job import Program, ShardedJob, Tensors, job_with

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.frames import decode
from backupsync.protocol.wire.messages import Outcome
from backupsync.protocol.wire.shard_messages import WORKER_TO_SHARD, GradientChunk
from backupsync_aggregator.checkpoints.model_change_migration import migrate_roles
from backupsync_aggregator.checkpoints.model_files import state_dict
from backupsync_aggregator.round.effects import Apply, Prepare, SendOutcome
from backupsync_aggregator.tensors.gradient_mean import WeightedGradient
from backupsync_aggregator.tensors.model_state import ModelState
from backupsync_worker.tensors.flat_model import FlatModel

EXACT, COMPRESSED = 1e-5, 4e-3
"""Tolerances. An update changes a parameter by about 0.1."""


class CheckedTraining(Program):
    """Fails as soon as a worker sees other parameters than the reference, or a bad gradient is accepted."""

    def __init__(self, *, adapter: bool = False, **settings) -> None:
        self._adapter, self._numbers = adapter, count()
        self.job = job = ShardedJob(self, **settings)
        self.plans: dict[int, deque[str]] = defaultdict(deque)
        """What each rank does with its next mini-batches: "unfreeze" or "skip"."""
        self.mistakes: list[int] = []
        """Iterations that were evaluated with other parameters. A worker would catch an exception."""
        self.applied: list[int] = []
        self.corrupts = False
        """The next chunk that arrives gets a NaN, which only its shard can notice."""
        self._computed: dict[tuple[int, int], dict[str, torch.Tensor]] = {}
        self._tolerance = COMPRESSED if job.spec.aggregation.wire.compresses else EXACT
        first = FlatModel(self.model(0), "float32", 4096)
        spec = job_with({"workers": job.desired.workers}, {"training": settings.get("training", {})}).spec
        self._reference = ModelState.initial(first.schema, spec, *first.initial())
        self.versions, self.averages = [], []
        self._record_version()
        job.on_service, job.network.on_delivered = self._watch, self._on_delivered

    def model(self, rank):
        return Tensors(rank, adapter=self._adapter)

    def loss(self, model, rank, step):
        right = same(model.state_dict(), self.versions[step.iteration], self._tolerance)
        assert right or self.job.steps[rank].current_task("loss").has_ended, (
            f"worker {rank} computes on other parameters than those of iteration {step.iteration}"
        )
        plan = self.plans[rank].popleft() if self.plans[rank] else ""
        if plan == "skip":
            return None
        if plan == "unfreeze":
            model.late.requires_grad_(True)
        generator = torch.Generator().manual_seed(next(self._numbers))
        trained = {name: one for name, one in model.named_parameters() if one.requires_grad}
        # Small integers, which bfloat16 holds exactly.
        made = {
            name: torch.randint(-2, 3, one.shape, generator=generator) * 1.0 for name, one in trained.items()
        }
        model.mean += torch.randn(16, generator=generator)
        self._computed[rank, step.ticket] = made | {"mean": model.mean.clone()}
        return sum((one * made[name]).sum() for name, one in trained.items())

    def evaluate(self, model, iteration):
        model()
        if not same(model.state_dict(), self.averages[iteration], EXACT):
            self.mistakes.append(iteration)
        return -float(iteration)

    def check_shards(self) -> None:
        """Each copy holds its slices of the reference, after as many updates as it has applied."""
        partition = self.job.store.parameters.partition
        copies = [(name, *one) for name, server in self.job.servers.items() for one in server.parts.items()]
        for name, index, part in copies:
            if (model := part._state._model) is not None:
                for key, held in state_dict(model, averaged=False).items():
                    (cut,) = (one for one in partition.slices[key] if one.shard == index)
                    wanted = self.versions[model.updates][key].flatten()[cut.start : cut.stop]
                    assert torch.allclose(held.flatten(), wanted, atol=EXACT), f"{name} differs in {key}"

    def _watch(self, service) -> None:
        execute = service._executor.execute

        def checked(effect) -> None:
            if isinstance(effect, SendOutcome) and effect.outcome is Outcome.ACCEPTED:
                self._check_accepted(effect)
            elif isinstance(effect, Apply):
                self._apply(effect)
            execute(effect)
            if isinstance(effect, Prepare) and service._executor.prepared.incomplete:
                buffers = self.job.store.parameters.buffers.section
                assert torch.equal(buffers, self._reference.buffers.section), (
                    "an update that was called off has changed the buffers"
                )

        service._executor.execute = checked

    def _on_delivered(self, client, frames) -> None:
        if client.up.ends[1].startswith("shard"):
            chunk, _ = decode([frame.buffer for frame in frames], 4096, WORKER_TO_SHARD)
            if isinstance(chunk, GradientChunk) and self.corrupts:
                frames[1].buffer[:4], self.corrupts = b"\xff" * 4, False

    def _check_accepted(self, effect: SendOutcome) -> None:
        serial = self.job.store.gradients.held(effect.member, effect.ticket).serial
        made = self._computed[effect.member.rank, effect.ticket]
        held = (self.job.servers[name].parts[index].workers for index, name in enumerate(self.job.live))
        chunks = [chunk for workers in held for chunk in workers.gradient(serial)]
        arrived = sum(map(len, chunks))
        assert arrived == sum(one.numel() for name, one in made.items() if name != "mean"), (
            "a gradient was accepted before all of it had reached the live shards"
        )
        assert all(chunk.isfinite().all() for chunk in chunks), "a gradient with a NaN was accepted"

    def _apply(self, update: Apply) -> None:
        assert len(update.contributions) == self.job.desired.workers + update.extra
        if (schema := self.job.store.parameters.schema).hash != self._reference.schema.hash:
            self._reference = migrate_roles(self._reference, schema)
        gradients = []
        self.applied += [part.ticket for part in update.contributions]
        for part in update.contributions:
            made = self._computed[part.member.rank, part.ticket]
            flat = [made.get(e.name, torch.zeros(e.shape)).flatten() for e in reversed(schema.trainable)]
            absent = tuple(at for at, entry in enumerate(schema.trainable) if entry.name not in made)
            buffers = made["mean"].numpy().tobytes()
            gradients.append(WeightedGradient(ChunkedArray([torch.cat(flat)]), 4, 1.0, absent, buffers))
        self._reference.apply(gradients, update.examples_before)
        self._record_version()

    def _record_version(self) -> None:
        self.versions.append(state_dict(self._reference, averaged=False))
        self.averages.append(state_dict(self._reference, averaged=True))


def same(found, wanted, tolerance: float = EXACT) -> bool:
    return found.keys() == wanted.keys() and all(
        torch.allclose(found[name], wanted[name], atol=tolerance) for name in wanted
    )
