"""The base class of the parameter stores, through which the rest of the aggregator reaches tensors.

Tensor bytes pass only through a store's two parts: `gradients` on the way in, `parameters` on the way out.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping

import torch

from backupsync.errors import CheckpointError
from backupsync.protocol.wire.frames import Buffer, Rejected
from backupsync.protocol.wire.messages import RefusalCode, Roles, TensorEntry
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import Schema, union
from backupsync.spec import JobSpec
from backupsync_aggregator.checkpoints.saver import Saver
from backupsync_aggregator.checkpoints.tensor_files import Tensors
from backupsync_aggregator.round.effects import Apply
from backupsync_aggregator.round.events import MemberId, Prepared
from backupsync_aggregator.store.incoming_gradients import IncomingGradient, IncomingGradients
from backupsync_aggregator.store.shard_traffic import WorkerConnections
from backupsync_aggregator.store.sharded_model import ShardedModel
from backupsync_aggregator.telemetry.clocks import UpdateStats
from backupsync_aggregator.tensors.flat_storage import DTYPES, copy_in
from backupsync_aggregator.tensors.gradient_mean import WeightedGradient
from backupsync_aggregator.tensors.learning_rate import LearningRate
from backupsync_aggregator.tensors.model_state import ModelState
from backupsync_aggregator.tensors.optimizer_trial import state_mismatch


class ParameterStore(ABC):
    """Holds a job's parameters and gradients, and applies updates, in this process or on shards.

    It decides nothing: the round says which gradients make an update. Saving raises Fenced after a takeover.
    """

    parameters: ModelState | ShardedModel
    """Do not keep it, because `change_roles` may replace it."""
    gradients: IncomingGradients
    shards: WorkerConnections | None
    spec: JobSpec
    """After a resume, an unset `referenceWorkers` has the checkpoint's value."""
    rate: LearningRate

    def __init__(self, saver: Saver) -> None:
        self._saver = saver

    @abstractmethod
    def begin_evaluation(self, iteration: int) -> memoryview:
        """Return the packed parameters to evaluate, and keep them in case they are the best model."""

    @abstractmethod
    def repeat_evaluation(self, state_dict: Tensors) -> memoryview:
        """Return the bytes to send a worker so that it evaluates the earlier parameters in `state_dict`."""

    @abstractmethod
    def _update(self, update: Apply, gradients: list[WeightedGradient]) -> UpdateStats:
        """Average the gradients, step the optimizer, publish the parameters; return the step's statistics."""

    @abstractmethod
    def _migrate(self, schema: Schema, added: Mapping[str, torch.Tensor]) -> None:
        """Convert the parameters and optimizer state to `schema`. `added` has its new buffers."""

    @abstractmethod
    def _change_optimizer(self, program_optimizer: OptimizerDescription) -> None:
        """Build the optimizer and the schedule from another description, and keep their state."""

    def adopt_optimizer(self, program_optimizer: OptimizerDescription) -> None:
        """Continue with the workers' edited optimizer. Raises CheckpointError if the state does not fit."""
        saved = self.parameters.program_optimizer
        if saved is None or saved == program_optimizer:
            return
        if why := state_mismatch(saved, program_optimizer, self.parameters.schema.trainable):
            raise CheckpointError(
                f"checkpoint: does not fit what Program.optimizer now returns: {why}; undo that change, or "
                "start a new job whose spec.checkpoint.from takes the weights"
            )
        self._change_optimizer(program_optimizer)

    def prepare(self, update: Apply) -> Prepared:  # noqa: ARG002
        """Have any shards average the gradients, so that `apply` can step even if one is lost meanwhile."""
        return Prepared()

    def apply(self, update: Apply) -> UpdateStats:
        """Average the gradients in the order of their `place`, step the optimizer, and free them."""
        held, weighted = self._gradients_of(update)
        stats = self._update(update, weighted)
        for part in update.contributions:
            self.gradients.release(part.member, part.ticket)
        logged = [
            (incoming.metrics, dict.fromkeys(incoming.metrics, gradient.share) | incoming.metric_weights)
            for incoming, gradient in zip(held, weighted, strict=True)
        ]
        mean_norm = sum(incoming.norm or 0.0 for incoming in held) / len(held)
        return stats._replace(gradient_norm=mean_norm if math.isfinite(mean_norm) else None, logged=logged)

    def _gradients_of(self, update: Apply) -> tuple[list[IncomingGradient], list[WeightedGradient]]:
        parts = sorted(update.contributions, key=lambda part: part.place)
        held = [self.gradients.held(part.member, part.ticket) for part in parts]
        weighted = [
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
        return held, weighted

    def wrote_model(self, member: MemberId, ticket: int) -> bool:
        """Whether the program wrote to buffers or parameters for a gradient that has arrived whole."""
        buffers = self.gradients.held(member, ticket).buffers
        return buffers is not None and self.parameters.buffers.were_written(buffers)

    def change_roles(self, member: MemberId, roles: Roles, added: Mapping[str, Buffer]) -> bool:
        """Merge a worker's roles and `added` buffers into the schema, and return whether it changed."""
        old = self.parameters.schema
        worker_schema = Schema(roles.schema)
        try:
            schema = union(old, worker_schema)
            new_entries = schema.entries[len(old.entries) :]
            values = {entry.name: _initial_value(entry, added.get(entry.name)) for entry in new_entries}
        except ValueError as error:
            raise Rejected(
                RefusalCode.MALFORMED, f"the worker's tensors do not match the job's model: {error}"
            ) from error
        changed = schema.hash != old.hash
        if changed:
            self._adopt(schema, values)
        self.gradients.expect_schema(member, roles.iteration, roles.ticket, worker_schema)
        return changed

    def _adopt(self, schema: Schema, added: Mapping[str, torch.Tensor]) -> None:
        self._saver.finish_write()  # the conversion needs the memory of its copy
        self._migrate(schema, added)
        buffers = self.parameters.buffers
        self.gradients.change_schema(schema, buffers.are_valid, lambda: buffers.section)

    def save_initial(self) -> None:
        """Write the checkpoint of iteration 0. Raises CheckpointError or Fenced."""
        self._saver.save_or_raise(0, self.parameters)

    def save(self, iteration: int) -> bool:
        """Write a checkpoint of the state after `iteration` updates; return whether that succeeded."""
        return self._saver.save(iteration, self.parameters)

    def save_when_due(self, iteration: int) -> None:
        """Write or begin a checkpoint if the checkpoint interval calls for one after `iteration` updates."""
        self._saver.save_when_due(iteration, self.parameters)

    def save_model(self, iteration: int) -> bool:
        """Write the final model's files after `iteration` updates; return whether that succeeded."""
        return self._saver.save_model(self.parameters, iteration)


def _initial_value(entry: TensorEntry, data: Buffer | None) -> torch.Tensor:
    """Return a new buffer with the bytes `data`, or with zeros. Raises ValueError for another size."""
    value = torch.zeros(entry.shape, dtype=DTYPES[entry.dtype])
    if data is None:
        return value
    if len(data) != value.nbytes:
        raise ValueError(f"buffer {entry.name!r} has {len(data)} bytes instead of {value.nbytes}")
    return copy_in(data).view(value.dtype).view(entry.shape)
