"""The `ParameterStore` protocol, through which the rest of the aggregator reaches tensors.

The store's own methods take decisions and return scalars. Tensor bytes pass only through its two parts:
`gradients` on the way in, and `parameters` on the way out.
"""

from collections.abc import Mapping
from typing import Protocol

from backupsync.spec import JobSpec
from backupsync.wire.frames import Buffer
from backupsync.wire.messages import Buffers, Chunk, Commit, Roles
from backupsync.wire.optimizer_description import OptimizerDescription
from backupsync.wire.schema import Schema
from backupsync.wire.shared_memory import SharedMemory
from backupsync_aggregator.checkpoints.tensor_files import Tensors
from backupsync_aggregator.round.effects import Apply
from backupsync_aggregator.round.events import GradientResent, MemberId, Prepared
from backupsync_aggregator.store.shard_traffic import WorkerConnections
from backupsync_aggregator.telemetry.clocks import UpdateStats
from backupsync_aggregator.tensors.compression import QuantizedParameters
from backupsync_aggregator.tensors.learning_rate import LearningRate


class GradientReceiver(Protocol):
    """Receives workers' gradients, and holds them until they are applied or dropped.

    Its methods raise Rejected for a malformed message, and that error is sent back to the worker.
    """

    discarded: int

    @property
    def largest_payload(self) -> int:
        """The maximum payload of one worker message, in bytes."""

    def expect(
        self, member: MemberId, iteration: int, ticket: int, memory: SharedMemory | None
    ) -> int | None:
        """Prepare to receive a worker's gradient for the mini-batch `ticket`, and no other from that worker.

        `memory` is the shared memory to which the worker may write it instead of sending chunks. Returns the
        serial number under which the worker must send it to the shards, or None in a job without shards.
        """

    def put(self, member: MemberId, chunk: Chunk | Buffers, payload: Buffer | None) -> None:
        """Store one chunk of a worker's gradient, or of the model buffers that it sends with it.

        `chunk` is the message and `payload` its data. A chunk for any but the worker's current mini-batch is
        ignored. Raises Rejected if the data is missing or malformed.
        """

    def can_commit(self, member: MemberId, commit: Commit) -> bool:
        """Whether a worker's COMMIT message, which ends its gradient, can be handled now.

        It must wait while shards have yet to receive their parts of a gradient that could still be accepted.
        """

    def commit(self, member: MemberId, commit: Commit, payload: Buffer | None) -> tuple[bool, bool]:
        """Finish receiving a gradient; return whether all of it arrived, and whether it is finite.

        `commit` is the message that ends the gradient, and `payload` holds any model buffers sent in it.
        """

    def take_resent(self) -> GradientResent | None:
        """Remove and return the next notice that a worker has resent a gradient, or None if there is none.

        A worker resends the part of its gradient that was lost in a shard's failover.
        """

    def settle(self, member: MemberId, ticket: int, *, accepted: bool) -> None:
        """Keep a fully received gradient for the update if it is `accepted`, and otherwise free it.

        `ticket` identifies the gradient's mini-batch.
        """

    def abandon(self, member: MemberId, iteration: int, ticket: int) -> None:
        """Discard the partly received gradient of the mini-batch `ticket`, which the worker has given up."""

    def leave(self, member: MemberId) -> None:
        """Discard a disconnected worker's partial gradient."""


class PublishedParameters(Protocol):
    """The current parameters in the form in which they are sent to workers.

    With shards, the bytes that it returns hold only the model's buffers, because the shards send the rest.
    """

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
        """Return the packed bytes of the trainable tensors and the buffers, to send to workers.

        They stay unchanged while the view is referenced.
        """

    def frozen_section(self) -> memoryview:
        """Return the packed bytes of the model's frozen tensors; empty if shards hold them."""

    def digest(self) -> str:
        """Return the SHA-256 of the newest parameters in hex."""

    def knows(self, schema: Schema) -> bool:
        """Whether `schema` is the job's current one, or one from before tensors were frozen or unfrozen."""


class ParameterStore(Protocol):
    """Holds a job's parameters and gradients, and applies updates, in this process or on shards.

    It decides nothing: the training state machine says which gradients make an update.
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
        """Make the shards average an update's gradients, as the first phase of that update.

        `apply` can then step the optimizer even if a shard is lost meanwhile. The result names the workers
        whose gradients a shard's failover has left incomplete, if any. Without shards, this does nothing.
        """

    def apply(self, update: Apply) -> UpdateStats:
        """Average the update's gradients, step the optimizer and publish the new parameters.

        Returns the step's statistics, such as its learning rate and gradient norm.
        """

    def wrote_model(self, member: MemberId, ticket: int) -> bool:
        """Whether the program wrote to buffers or parameters for a gradient that has arrived whole."""

    def change_roles(self, member: MemberId, roles: Roles, added: Mapping[str, Buffer]) -> bool:
        """Adopt a worker's change of which tensors are trained or synchronized, such as an unfrozen layer.

        `added` has the initial bytes of new buffers. Returns whether the job's schema has changed. Raises
        Rejected if the tensors do not match the job's model.
        """

    def adopt_optimizer(self, program_optimizer: OptimizerDescription) -> None:
        """Continue with the workers' optimizer. Raises CheckpointError if the saved state does not fit it."""

    def save(self, iteration: int) -> bool:
        """Write a checkpoint; return whether that succeeded.

        Raises Fenced if a newer aggregator has taken over the checkpoint directory.
        """

    def save_when_due(self, iteration: int) -> None:
        """Write a checkpoint if the job's checkpoint interval calls for one.

        Raises Fenced if a newer aggregator has taken over the checkpoint directory.
        """

    def save_model(self, iteration: int) -> bool:
        """Write the final model files; return whether that succeeded.

        Raises Fenced if a newer aggregator has taken over the checkpoint directory.
        """

    def begin_evaluation(self, iteration: int) -> memoryview:
        """Return the packed parameters to evaluate, and keep them in case they are the best model."""

    def repeat_evaluation(self, state_dict: Tensors) -> memoryview:
        """Return the bytes to send a worker so that it evaluates the earlier parameters in `state_dict`.

        With shards, these are only the buffers, and the shards are sent their slices of the rest.
        """
