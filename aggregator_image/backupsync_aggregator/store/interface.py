"""The `ParameterStore` protocol, through which the rest of the aggregator reaches tensors.

The store's own methods take decisions and return scalars. Tensor bytes pass only through its two parts:
`gradients` on the way in, and `parameters` on the way out.
"""

from collections.abc import Mapping
from typing import Protocol

from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import Buffers, Chunk, Commit, Roles
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import Schema
from backupsync.protocol.wire.shared_memory import SharedMemory
from backupsync.spec import JobSpec
from backupsync_aggregator.checkpoints.tensor_files import Tensors
from backupsync_aggregator.round.effects import Apply
from backupsync_aggregator.round.events import GradientResent, MemberId, Prepared
from backupsync_aggregator.store.shard_traffic import WorkerConnections
from backupsync_aggregator.telemetry.clocks import UpdateStats
from backupsync_aggregator.tensors.compression import QuantizedParameters
from backupsync_aggregator.tensors.learning_rate import LearningRate


class GradientReceiver(Protocol):
    """Holds workers' gradients until they are applied or dropped. A malformed message raises Rejected."""

    discarded: int

    @property
    def largest_payload(self) -> int:
        """The maximum payload of one worker message, in bytes."""

    def expect(
        self, member: MemberId, iteration: int, ticket: int, memory: SharedMemory | None
    ) -> int | None:
        """Expect only the gradient of `ticket`, in chunks or `memory`. With shards, return its serial."""

    def put(self, member: MemberId, chunk: Chunk | Buffers, payload: Buffer | None) -> None:
        """Store a chunk of a gradient or its buffers, unless it is not of the worker's current ticket."""

    def can_commit(self, member: MemberId, commit: Commit) -> bool:
        """Whether a COMMIT can be handled now, or must wait for the shards to receive its gradient."""

    def commit(self, member: MemberId, commit: Commit, payload: Buffer | None) -> tuple[bool, bool]:
        """Finish receiving a gradient, with any buffers in `payload`; return if it is (complete, finite)."""

    def take_resent(self) -> GradientResent | None:
        """Return the event for the next gradient that was resent after a failover, or None."""

    def settle(self, member: MemberId, ticket: int, *, accepted: bool) -> None:
        """Keep a fully received gradient for the update if it is `accepted`, and otherwise free it."""

    def abandon(self, member: MemberId, iteration: int, ticket: int) -> None:
        """Discard the partly received gradient of the mini-batch `ticket`, which the worker has given up."""

    def leave(self, member: MemberId) -> None:
        """Discard a disconnected worker's partial gradient."""


class PublishedParameters(Protocol):
    """The current parameters as they are sent to workers. With shards, its bytes are only the buffers."""

    schema: Schema
    updates: int

    @property
    def optimizer(self) -> OptimizerDescription:
        """The optimizer that updates the parameters, whether the manifest or the program defines it."""

    @property
    def program_optimizer(self) -> OptimizerDescription | None:
        """The same if the program defines it, and otherwise None."""

    @property
    def quantized(self) -> QuantizedParameters | None:
        """The parameters as workers have them after compressed transfers; None without compression."""

    @property
    def averaged(self) -> bool:
        """Whether the job keeps a moving average (EMA) of the parameters, which evaluations then use."""

    @property
    def shared_memory(self) -> SharedMemory | None:
        """The shared memory from which workers on this host read the current parameters, or None."""

    @property
    def frozen_digest(self) -> bytes:
        """The SHA-256 of the frozen tensors, by which a worker's own copy is recognized as identical."""

    def published(self) -> memoryview:
        """Return the moving section, which stays unchanged while the view is referenced."""

    def frozen_section(self) -> memoryview:
        """Return the packed bytes of the model's frozen tensors; empty if shards hold them."""

    def digest(self) -> str:
        """Return the SHA-256 of the newest parameters in hex."""

    def knows(self, schema: Schema) -> bool:
        """Whether `schema` is the job's current one, or one from before tensors were frozen or unfrozen."""


class ParameterStore(Protocol):
    """Holds a job's parameters and gradients, and applies updates, in this process or on shards.

    It decides nothing: the round says which gradients make an update. Saving raises Fenced after a takeover.
    """

    @property
    def gradients(self) -> GradientReceiver:
        """The object that receives workers' gradients, and holds them until they are applied or dropped."""

    @property
    def parameters(self) -> PublishedParameters:
        """The parameters that are sent to workers. Do not keep the result: `change_roles` replaces it."""

    @property
    def shards(self) -> WorkerConnections | None:
        """Sends workers the parts of the parameters that shards hold; None without shards."""

    @property
    def spec(self) -> JobSpec:
        """The job's spec; after a resume, an unset `referenceWorkers` has the checkpoint's value."""

    @property
    def rate(self) -> LearningRate:
        """The learning-rate schedule and the gradient noise estimate."""

    def prepare(self, update: Apply) -> Prepared:
        """Have any shards average the gradients, so that `apply` can step even if one is lost meanwhile."""

    def apply(self, update: Apply) -> UpdateStats:
        """Average the update's gradients, step the optimizer and publish the new parameters."""

    def wrote_model(self, member: MemberId, ticket: int) -> bool:
        """Whether the program wrote to buffers or parameters for a gradient that has arrived whole."""

    def change_roles(self, member: MemberId, roles: Roles, added: Mapping[str, Buffer]) -> bool:
        """Adopt a worker's roles and `added` buffers; return if the schema changed. Raises Rejected."""

    def adopt_optimizer(self, program_optimizer: OptimizerDescription) -> None:
        """Continue with the workers' optimizer. Raises CheckpointError if the saved state does not fit it."""

    def save(self, iteration: int) -> bool:
        """Write a checkpoint; return whether that succeeded."""

    def save_when_due(self, iteration: int) -> None:
        """Write a checkpoint if the job's checkpoint interval calls for one."""

    def save_model(self, iteration: int) -> bool:
        """Write the final model files; return whether that succeeded."""

    def begin_evaluation(self, iteration: int) -> memoryview:
        """Return the packed parameters to evaluate, and keep them in case they are the best model."""

    def repeat_evaluation(self, state_dict: Tensors) -> memoryview:
        """Return the bytes to send a worker so that it evaluates the earlier parameters in `state_dict`."""
