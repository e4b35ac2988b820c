"""The `ParameterStore` protocol, through which the rest of the aggregator reaches tensors.

The store's own methods take decisions and return scalars. Tensor bytes pass only through its two parts:
`gradients` on the way in, and `parameters` on the way out.
"""

from collections.abc import Mapping
from typing import Protocol

import torch

from backupsync.spec import JobSpec
from backupsync.wire.frames import Buffer
from backupsync.wire.messages import Buffers, Chunk, Commit, Roles
from backupsync.wire.schema import Schema
from backupsync.wire.shared_memory import SharedMemory
from backupsync_aggregator.round.effects import Apply
from backupsync_aggregator.round.events import GradientResent, MemberId, Prepared
from backupsync_aggregator.store.shard_traffic import WorkerConnections
from backupsync_aggregator.telemetry.clocks import UpdateStats
from backupsync_aggregator.tensors.compression import QuantizedParameters
from backupsync_aggregator.tensors.learning_rate import LearningRate

NamedTensors = Mapping[str, torch.Tensor]


class GradientReceiver(Protocol):
    """Receives gradients and holds them until they are applied or dropped. Bad input raises Rejected."""

    discarded: int

    @property
    def largest_payload(self) -> int:
        """The maximum payload of one worker message, in bytes."""

    def expect(
        self, member: MemberId, iteration: int, ticket: int, memory: SharedMemory | None
    ) -> int | None:
        """Accept only this ticket's gradient from the worker; return its serial if it goes to shards."""

    def put(self, member: MemberId, chunk: Chunk | Buffers, payload: Buffer | None) -> None:
        """Store one chunk of a gradient or of its buffers."""

    def can_commit(self, member: MemberId, commit: Commit) -> bool:
        """Whether nothing more of this gradient is awaited."""

    def commit(self, member: MemberId, commit: Commit, payload: Buffer | None) -> tuple[bool, bool]:
        """Finish receiving a gradient; return (complete, finite)."""

    def take_resent(self) -> GradientResent | None:
        """Return the next gradient that has been sent again after a shard's failover."""

    def settle(self, member: MemberId, ticket: int, *, accepted: bool) -> None:
        """Keep a committed gradient for the update, or discard it."""

    def abandon(self, member: MemberId, iteration: int, ticket: int) -> None:
        """Discard the chunks of this ticket."""

    def leave(self, member: MemberId) -> None:
        """Discard a disconnected worker's partial gradient."""


class PublishedParameters(Protocol):
    """The current version of the parameters. With shards, its sections hold only the buffers."""

    schema: Schema
    updates: int

    @property
    def quantized(self) -> QuantizedParameters | None:
        """The quantized copy that workers have with Int8 compression."""

    @property
    def averaged(self) -> bool:
        """Whether evaluations use a moving average."""

    @property
    def shared_memory(self) -> SharedMemory | None:
        """The shared memory that holds `published()`, if any."""

    @property
    def frozen_digest(self) -> bytes:
        """The SHA-256 of the frozen section."""

    def published(self) -> memoryview:
        """Return the trainable tensors and buffers, which stay unchanged while the view is referenced."""

    def frozen_section(self) -> memoryview:
        """Return the frozen tensors."""

    def digest(self) -> str | None:
        """Return the SHA-256 of the newest parameters in hex; None if only a chief has them."""

    def knows(self, schema: Schema) -> bool:
        """Whether this is the current schema, or one from before tensor roles changed."""


class ParameterStore(Protocol):
    """Holds a job's tensors. It decides nothing: the round says which gradients make an update."""

    @property
    def gradients(self) -> GradientReceiver:
        """The incoming gradients."""

    @property
    def parameters(self) -> PublishedParameters:
        """The outgoing parameters. Do not keep the result: `change_roles` replaces it."""

    @property
    def shards(self) -> WorkerConnections | None:
        """Sends workers the parts of the parameters that shards hold; None without shards."""

    @property
    def spec(self) -> JobSpec:
        """The job's spec, with the reference N of the checkpoint that it resumed from."""

    @property
    def rate(self) -> LearningRate:
        """The learning-rate schedule and the gradient noise estimate."""

    def prepare(self, update: Apply) -> Prepared:
        """Make sure that the update can be applied to every part, even if a shard is lost meanwhile."""

    def apply(self, update: Apply) -> UpdateStats:
        """Average the update's gradients, step the optimizer and publish the new parameters."""

    def change_roles(self, member: MemberId, roles: Roles) -> bool:
        """Adopt a worker's new tensor roles; return whether the schema changed. Raises Rejected."""

    def save(self, iteration: int) -> bool:
        """Write a checkpoint; return whether that succeeded. Raises Fenced."""

    def save_when_due(self, iteration: int) -> None:
        """Write a checkpoint if the job's interval calls for one. Raises Fenced."""

    def save_model(self, iteration: int) -> bool:
        """Write the final model files; return whether that succeeded. Raises Fenced."""


class ModelStore(ParameterStore, Protocol):
    """A store that owns the model, so that workers can evaluate it and receive its final parameters."""

    def begin_evaluation(self, iteration: int) -> memoryview:
        """Return the parameters to evaluate, and keep them in case they are the best model."""

    def repeat_evaluation(self, state_dict: NamedTensors) -> memoryview:
        """Return the section to evaluate for these earlier parameters. Shards get their parts of it."""
