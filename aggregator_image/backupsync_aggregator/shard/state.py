"""A shard's tensors: its part of the model, which is a `ModelState` of its own, and its snapshots."""

import copy
import tempfile
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import torch

from backupsync.checkpoints.background_write import BackgroundWrite
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.errors import CheckpointError
from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.schema import Schema
from backupsync.protocol.wire.schema import chunks as split_bytes
from backupsync.spec import JobSpec
from backupsync.spec.store_urls import is_store_url
from backupsync_aggregator.checkpoints.model_change_migration import migrate_roles
from backupsync_aggregator.checkpoints.serialization import restore, tensors_of
from backupsync_aggregator.checkpoints.tensor_files import Tensors, bytes_of, entry_of, write_tensors
from backupsync_aggregator.program_code import OPTIMIZER_FILES
from backupsync_aggregator.tensors.flat_storage import DTYPES, section_of
from backupsync_aggregator.tensors.gradient_mean import (
    GradientMean,
    LayoutConverter,
    WeightedGradient,
    sum_dtype,
)
from backupsync_aggregator.tensors.job_optimizer import only_elementwise
from backupsync_aggregator.tensors.model_state import ModelState
from backupsync_aggregator.tensors.parallel import EarlyRead
from backupsync_aggregator.tensors.update_plan import UpdatePlan


class CheckpointWriter:
    """Writes a shard's checkpoint files to the job's checkpoint directory or object store."""

    def __init__(self, location: str | None) -> None:
        self._location = location
        self._store: ObjectStore | None = None
        self._latest: BackgroundWrite[str] | None = None

    def write(self, name: str, tensors: Tensors) -> str:
        """Write tensors to the checkpoint file `name`; return its SHA-256 (hex). Raises CheckpointError."""
        self._wait_for_cancelled()
        return self._write(name, tensors)

    def start(self, name: str, tensors: Tensors) -> BackgroundWrite[str]:
        """Start writing tensors to the checkpoint file `name` on a thread; the result is its SHA-256."""
        self._wait_for_cancelled()
        self._latest = BackgroundWrite(partial(self._write, name, tensors))
        return self._latest

    def _wait_for_cancelled(self) -> None:
        """Wait until a cancelled background write has ended, as the next write may be to the same file."""
        if self._latest is not None:
            self._latest.wait()

    def _write(self, name: str, tensors: Tensors) -> str:
        try:
            if self._location is None:
                raise CheckpointError("the shard has no access to the job's checkpoints")
            if not is_store_url(self._location):  # the aggregator has created the folder
                return write_tensors(Path(self._location, name), tensors, {"format": "pt"})
            self._store = self._store or ObjectStore(self._location)
            with tempfile.TemporaryDirectory(prefix="backupsync-") as folder:
                digest = write_tensors(Path(folder, "state"), tensors, {"format": "pt"})
                self._store.upload(Path(folder, "state"), name)
        except OSError as error:
            raise CheckpointError(
                f"{error.filename or name}: cannot be written: {error.strerror or error}"
            ) from error
        return digest


class ShardState:
    """Holds a shard's slice of the model and optimizer, averages its gradients and steps the optimizer."""

    def __init__(
        self, spec: JobSpec, threads: int, writer: CheckpointWriter, elementwise_threads: int
    ) -> None:
        self._spec = spec
        self._whole_tensor_threads = threads
        self._elementwise_threads = max(threads, elementwise_threads)
        self.writer = writer
        self.wire = spec.aggregation.wire
        """The manifest's settings, with the dtype that the aggregator has chosen for the model."""
        self._pool = ThreadPoolExecutor(self._elementwise_threads)
        self._model: ModelState | None = None
        self._received: dict[str, torch.Tensor] = {}
        """The tensors of `Write` messages, until a command such as a restore or a step uses them."""
        self._snapshots: dict[str, Buffer] = {}
        self._tensors: dict[str, torch.Tensor] | None = None
        """The result of `tensors`, until they change."""
        self._mean: GradientMean | None = None

    @property
    def _threads(self) -> int:
        if only_elementwise(self.model.optimizer):
            return self._elementwise_threads
        return self._whole_tensor_threads

    @property
    def _current_mean(self) -> GradientMean:
        assert self._mean is not None, "the shard was asked to use the mean gradient before it had one"
        return self._mean

    @property
    def mean_dtype(self) -> torch.dtype:
        """The dtype of the mean gradient."""
        return sum_dtype(DTYPES[self.wire.gradient_dtype])

    @property
    def filled(self) -> bool:
        """Whether the shard holds a part of the model."""
        return self._model is not None

    @property
    def model(self) -> ModelState:
        """The shard's part of the model."""
        assert self._model is not None, (
            "the aggregator used this shard before it had sent it the model's weights"
        )
        return self._model

    def write(self, message: shard.Write, payload: Buffer | None) -> None:
        """Store a received piece of a tensor, for a later command such as `restore` to use."""
        entry = message.tensor
        if entry.name not in self._received:
            self._received[entry.name] = torch.zeros(entry.shape, dtype=DTYPES[entry.dtype])
        if payload is not None:
            bytes_of(self._received[entry.name])[message.offset : message.offset + len(payload)] = payload

    def restore(self, message: shard.Restore) -> None:
        """Replace the state with the tensors that have arrived through `write`. Raises BackupSyncError."""
        tensors = self._take_received()
        self._model = None
        self._tensors = None
        self._snapshots = {
            key: bytes_of(tensor) for key, tensor in tensors.items() if key.startswith("snapshot.")
        }
        OPTIMIZER_FILES.expect(message.files)
        self._model = restore(self._spec, message.document, tensors)
        self.wire = self.wire.model_copy(update={"dtype": message.dtype})

    def change_roles(self, message: shard.ChangeRoles) -> None:
        """Convert the state after a change of which tensors are trained or frozen. Raises BackupSyncError."""
        self._tensors = None
        self._model = migrate_roles(self.model, Schema(message.schema), self._take_received(), message.groups)

    def change_optimizer(self, message: shard.ChangeOptimizer) -> None:
        """Continue with the edited optimizer of a resumed job. Raises BackupSyncError."""
        self._tensors = None
        OPTIMIZER_FILES.expect(message.files)
        self.model.change_optimizer(message.optimizer)

    def list_state(self, *, snapshots: bool = True) -> shard.Reply:
        """Return the answer to `ListState`, without the number of its request."""
        entries = [entry_of(key, tensor.dtype, tensor.shape) for key, tensor in self.tensors().items()]
        if snapshots:
            entries += [entry_of(key, torch.uint8, (len(data),)) for key, data in self._snapshots.items()]
        _, scalars = self.model.optimizer_state()
        return shard.Reply(0, tensors=tuple(entries), scalars=scalars, groups=self.model.group_state())

    def read(self, message: shard.Read) -> Buffer:
        """Return the requested byte range of one of the shard's tensors or snapshots, without a copy."""
        return self.bytes_of(message.key)[message.offset : message.offset + message.size]

    def bytes_of(self, key: str) -> Buffer:
        """Return the bytes of the tensor or parameter snapshot that the shard holds as `key`, uncopied."""
        return self._snapshots[key] if key in self._snapshots else bytes_of(self.tensors()[key])

    def save(self, message: shard.Save) -> str:
        """Write the shard's checkpoint file, and return its SHA-256 (hex). Raises CheckpointError."""
        return self.writer.write(message.file, self.tensors())

    def take_snapshot(self, message: shard.TakeSnapshot) -> None:
        """Keep the parameters or their average. Nothing is copied, as the next update writes elsewhere."""
        moving = self.model.evaluation_section() if message.averaged else self.model.published()
        self._snapshots[shard.snapshot_key(message.snapshot, "moving")] = moving
        self._snapshots[shard.snapshot_key(message.snapshot, "frozen")] = self.model.frozen_section()

    def release_snapshot(self, message: shard.ReleaseSnapshot) -> None:
        """Free the older parameters that `take_snapshot` has kept under the message's number."""
        self._snapshots.pop(shard.snapshot_key(message.snapshot, "moving"), None)
        self._snapshots.pop(shard.snapshot_key(message.snapshot, "frozen"), None)

    def take_earlier(self) -> memoryview:
        """Take the earlier moving section that the aggregator has sent to repeat an evaluation."""
        schema = self.model.schema
        tensors = {key.removeprefix(shard.EARLIER): value for key, value in self._take_received().items()}
        return section_of(schema, schema.moving, tensors)

    def average(self, terms: Sequence[shard.MeanTerm], chunks: Sequence[Sequence[torch.Tensor]]) -> None:
        """Set up the mean of the accepted gradients, which is computed piece by piece when it is used."""
        schema = self.model.schema
        dtype = DTYPES[self.wire.gradient_dtype]
        gradients = [_gradient_of(schema, dtype, *term) for term in zip(terms, chunks, strict=True)]
        self._mean = GradientMean(schema, gradients)

    def flatten_mean(self, send: Callable[[Buffer, bool], None]) -> torch.Tensor:
        """Compute the flat mean now, and `send` each finished piece, and whether it is the last."""
        flat = torch.empty(self.model.schema.gradient_elements, dtype=self.mean_dtype)
        data = bytes_of(flat)
        unsent = deque(transfer_pieces(data))

        def send_finished(elements: int) -> None:
            while unsent and sum(unsent[0]) <= elements * flat.element_size():
                offset, size = unsent.popleft()
                send(data[offset : offset + size], not unsent)

        self._current_mean.write_flat(flat, self._pool, self._threads, send_finished)
        return flat

    def set_mean(self, terms: Sequence[shard.MeanTerm], chunks: Sequence[torch.Tensor]) -> None:
        """Use a computed mean for the next step. With the same bytes, a mirror steps like its primary."""
        absent = set.intersection(*(set(term.absent) for term in terms))
        self.average([shard.MeanTerm(0, 1, 1.0, None, tuple(absent))], [chunks])

    def squared_norm(self) -> float:
        """Return the squared 2-norm of this shard's slice of the mean gradient."""
        return self.model.squared_norm(self._current_mean, self._threads)

    def step(self, message: shard.Step, reads: Sequence[EarlyRead] = ()) -> shard.StepResult:
        """Step the optimizer, and call each of `reads` as soon as its range has been updated."""
        assert message.iteration == self.model.updates, "the shard has missed an optimizer update"
        began = time.perf_counter()
        self._tensors = None
        plan = UpdatePlan(0.0, message.groups, message.scale)
        clipped_mean = copy.copy(self._current_mean)  # the reported norm is that before clipping
        self.model.step(clipped_mean, plan, self._take_overwritten(), self._threads, reads=reads)
        squared_norm = self.squared_norm() if message.report_norm else None
        self._mean = None
        return shard.StepResult(message.iteration, time.perf_counter() - began, squared_norm)

    def _take_overwritten(self) -> Mapping[int, torch.Tensor]:
        """Take the values that the program wrote directly into trainable tensors, by tensor index."""
        written = self._take_received()
        if not written:
            return {}
        keys = (f"written.{entry.name}" for entry in self.model.schema.trainable)
        return {position: written[key] for position, key in enumerate(keys) if key in written}

    def _take_received(self) -> dict[str, torch.Tensor]:
        received = self._received
        self._received = {}
        return received

    def tensors(self) -> dict[str, torch.Tensor]:
        """Return the live tensors under their keys in a checkpoint."""
        if self._tensors is None:
            self._tensors = tensors_of(self.model)
        return self._tensors


def transfer_pieces(data: Buffer) -> list[tuple[int, int]]:
    """Return the offset and size of each message to a mirror. Empty data gets one empty message."""
    return list(split_bytes(len(data), shard.TRANSFER_BYTES)) or [(0, 0)]


def _gradient_of(
    schema: Schema, dtype: torch.dtype, term: shard.MeanTerm, chunks: Sequence[torch.Tensor]
) -> WeightedGradient:
    """Build an accepted gradient from its `chunks`. `dtype` is used only if there are none."""
    flat = ChunkedArray(chunks or [torch.empty(0, dtype=dtype)])
    if omitted := set(term.omitted):
        sent_schema = Schema(tuple(entry for entry in schema.trainable if entry.name not in omitted))
        flat = LayoutConverter(sent_schema, schema).gradient(flat)
    names = set(term.absent)
    absent = (
        tuple(position for position, entry in enumerate(schema.trainable) if entry.name in names)
        if names
        else ()
    )
    return WeightedGradient(flat, term.examples, term.scale, absent, weight=term.weight)
