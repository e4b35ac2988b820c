"""What the parameter stores do in the same way: collect an update's gradients, merge roles, and save."""

import math
from abc import ABC, abstractmethod

from backupsync.spec import JobSpec
from backupsync.wire.frames import Rejected
from backupsync.wire.messages import RefusalCode, Roles
from backupsync.wire.schema import Schema, union
from backupsync_aggregator.checkpoints.saver import Saver
from backupsync_aggregator.checkpoints.serialization import State
from backupsync_aggregator.round.effects import Apply, Contribution
from backupsync_aggregator.round.events import MemberId, Prepared
from backupsync_aggregator.store.incoming_gradients import IncomingGradients
from backupsync_aggregator.telemetry.clocks import UpdateStats
from backupsync_aggregator.tensors.gradient_mean import WeightedGradient
from backupsync_aggregator.tensors.learning_rate import LearningRate


class StoreBase(ABC):
    """The part of a `ParameterStore` that does not depend on where the parameters are."""

    gradients: IncomingGradients
    spec: JobSpec
    rate: LearningRate

    def __init__(self, saver: Saver) -> None:
        self._saver = saver

    @abstractmethod
    def _update(self, update: Apply, gradients: list[WeightedGradient]) -> UpdateStats:
        """Average the gradients, step the optimizer and publish the parameters."""

    @abstractmethod
    def _roles(self) -> Schema:
        """Return the schema in which gradients are averaged."""

    @abstractmethod
    def _adopt(self, schema: Schema) -> None:
        """Switch to a schema in which tensors have new roles."""

    def prepare(self, update: Apply) -> Prepared:  # noqa: ARG002
        """Do the work of an update that a lost shard can undo. Without shards there is none."""
        return Prepared()

    def apply(self, update: Apply) -> UpdateStats:
        """Average the update's gradients in order of place, step, publish, and free the gradients."""
        parts = sorted(update.contributions, key=lambda part: part.place)
        held = [self.gradients.held(part.member, part.ticket) for part in parts]
        weighted = self._weighted(parts)
        stats = self._update(update, weighted)
        for part in parts:
            self.gradients.release(part.member, part.ticket)
        logged = [
            (incoming.metrics, dict.fromkeys(incoming.metrics, gradient.share) | incoming.metric_weights)
            for incoming, gradient in zip(held, weighted, strict=True)
        ]
        mean_norm = sum(incoming.norm or 0.0 for incoming in held) / len(held)
        return stats._replace(gradient_norm=mean_norm if math.isfinite(mean_norm) else None, logged=logged)

    def _weighted(self, parts: list[Contribution]) -> list[WeightedGradient]:
        held = (self.gradients.held(part.member, part.ticket) for part in parts)
        return [
            WeightedGradient(
                incoming.flat,
                part.examples,
                part.scale,
                incoming.absent,
                incoming.buffers,
                part.weight,
                incoming.norm,
            )
            for part, incoming in zip(parts, held, strict=True)
        ]

    def change_roles(self, member: MemberId, roles: Roles) -> bool:
        """Merge a worker's tensor roles into the schema; return whether it changed. Raises Rejected."""
        old = self._roles()
        worker_schema = Schema(roles.schema)
        try:
            schema = union(old, worker_schema)
        except ValueError as error:
            raise Rejected(
                RefusalCode.MALFORMED, f"the worker's tensors do not match the job's model: {error}"
            ) from error
        changed = schema.hash != old.hash
        if changed:
            self._adopt(schema)
        self.gradients.expect_schema(member, roles.iteration, roles.ticket, worker_schema)
        return changed


class OptimizerStore(StoreBase):
    """A store that runs the manifest's optimizer, and so has the state that checkpoints contain."""

    parameters: State

    @abstractmethod
    def _migrate(self, schema: Schema) -> None:
        """Convert the parameters to a schema in which tensors have new roles."""

    def _roles(self) -> Schema:
        return self.parameters.schema

    def _adopt(self, schema: Schema) -> None:
        self._migrate(schema)
        buffers = self.parameters.buffers
        self.gradients.change_schema(schema, buffers.are_valid, lambda: buffers.section)

    def save_initial(self) -> None:
        """Write checkpoint 0. Raises CheckpointError, Fenced."""
        self._saver.save_or_raise(0, self.parameters)

    def save(self, iteration: int) -> bool:
        """Write a checkpoint; return whether that succeeded."""
        return self._saver.save(iteration, self.parameters)

    def save_when_due(self, iteration: int) -> None:
        """Write a checkpoint if one is due."""
        self._saver.save_when_due(iteration, self.parameters)

    def save_model(self, iteration: int) -> bool:
        """Write the final model files; return whether that succeeded."""
        return self._saver.save_model(self.parameters, iteration)
