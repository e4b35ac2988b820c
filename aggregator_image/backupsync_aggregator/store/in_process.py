"""The parameter store that keeps the whole model in the aggregator's own process."""

import logging
from collections.abc import Mapping
from functools import partial
from typing import Self

import torch

from backupsync.errors import BackupSyncError
from backupsync.protocol.wire.frames import Rejected
from backupsync.protocol.wire.messages import RefusalCode
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import Schema
from backupsync.spec import JobSpec
from backupsync.trace import Noticed
from backupsync_aggregator.checkpoints.model_change_migration import (
    migrate_roles,
)
from backupsync_aggregator.checkpoints.model_files import named_tensors
from backupsync_aggregator.checkpoints.saver import Saver
from backupsync_aggregator.checkpoints.serialization import SavedState, restore
from backupsync_aggregator.checkpoints.tensor_files import Tensors, whole
from backupsync_aggregator.checkpoints.warm_start import WarmStartSource
from backupsync_aggregator.checkpoints.warm_start_state import initial_digest, warm_start
from backupsync_aggregator.network.reassembly import InitialState
from backupsync_aggregator.round.effects import Apply
from backupsync_aggregator.store.incoming_gradients import IncomingGradients
from backupsync_aggregator.store.parameter_store import ParameterStore
from backupsync_aggregator.telemetry.clocks import UpdateStats
from backupsync_aggregator.tensors.flat_storage import section_of
from backupsync_aggregator.tensors.gradient_mean import WeightedGradient
from backupsync_aggregator.tensors.model_state import ModelState

_log = logging.getLogger(__name__)


class InProcessStore(ParameterStore):
    """A parameter store that keeps the model, optimizer and gradients in the aggregator's own process."""

    parameters: ModelState
    shards = None

    def __init__(self, model: ModelState | SavedState, saver: Saver, threads: int) -> None:
        super().__init__(saver)
        self._threads = threads
        self._load(
            model if isinstance(model, ModelState) else restore(model.spec, model.document, model.tensors)
        )

    def _load(self, model: ModelState) -> None:
        self.parameters = model
        self.spec = model.spec
        self.rate = model.rate
        wire = model.spec.aggregation.wire
        self.gradients = IncomingGradients(model.schema, wire, model.buffers.are_valid, self._threads)
        if model.spec.aggregation.mode == "Async":
            self.gradients.buffers_of_stale = lambda: self.parameters.buffers

    @classmethod
    def from_worker(
        cls,
        state: InitialState,
        spec: JobSpec,
        program_optimizer: OptimizerDescription | None,
        saver: Saver,
        threads: int,
    ) -> Self:
        """Create a store from a worker's model. Raises BackupSyncError if the manifest does not fit it."""
        try:
            model = ModelState.initial(state.schema, spec, state.moving, state.frozen, program_optimizer)
        except (BackupSyncError, MemoryError):
            raise
        except Exception as error:
            _log.exception("cannot train the worker's model")
            raise Rejected(RefusalCode.UNSUPPORTED, f"the model cannot be trained: {error}"[:4096]) from error
        return cls(model, saver, threads)

    def warm_start(self, source: WarmStartSource, at: float) -> tuple[str, Noticed | None]:
        """Load `source`; return the model's SHA-256 (hex), and any warning about its optimizer state."""
        model, warning = warm_start(source, self.parameters, at)
        self._load(model)
        return initial_digest(model), warning

    def fill(self) -> None:
        """Do nothing: only a sharded store has to send its tensors to shards before training."""

    def share(self) -> None:
        """Put the parameters in shared memory from now on, where workers on this host can read them."""
        self.parameters.share()

    def _update(self, update: Apply, gradients: list[WeightedGradient]) -> UpdateStats:
        return self.parameters.apply(
            gradients,
            update.examples_before,
            self._threads,
            extra=update.extra,
            missing=update.missing(self.spec),
            mini_batches=len(update.tickets),
            scheduled=update.scheduled,
        )

    def _migrate(self, schema: Schema, added: Mapping[str, torch.Tensor]) -> None:
        model = migrate_roles(
            self.parameters, schema, {f"buffer.{name}": value for name, value in added.items()}
        )
        model.rate = self.rate
        if self.parameters.shared_memory is not None:
            model.share()
        self.parameters = model

    def _change_optimizer(self, program_optimizer: OptimizerDescription) -> None:
        self.parameters.change_optimizer(program_optimizer)

    def begin_evaluation(self, iteration: int) -> memoryview:
        """Return the bytes to evaluate, the EMA's if there is one, and hold them as a possible best model."""
        section = self.parameters.evaluation_section()
        state_dict = partial(named_tensors, self.parameters, section)
        self._saver.best.hold(state_dict, iteration, self.parameters.buffers.program_state())
        return section

    def repeat_evaluation(self, state_dict: Tensors) -> memoryview:
        """Return the bytes to send a worker so that it evaluates the earlier parameters in `state_dict`."""
        schema = self.parameters.schema
        tensors = {name: whole(tensor) for name, tensor in state_dict.items()}
        return section_of(schema, schema.moving, self.parameters.buffers.program_state() | tensors)
