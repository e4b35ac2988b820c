"""The parameter store that keeps the whole model in the aggregator's own process."""

import logging
from functools import partial
from typing import Self

from backupsync.errors import BackupSyncError
from backupsync.spec import JobSpec
from backupsync.trace import Noticed
from backupsync.wire.frames import Rejected
from backupsync.wire.messages import RefusalCode
from backupsync.wire.schema import Schema
from backupsync_aggregator.checkpoints.model_change_migration import (
    buffers_reset_warning,
    migrate_names,
    migrate_roles,
)
from backupsync_aggregator.checkpoints.model_files import named_tensors
from backupsync_aggregator.checkpoints.saver import Saver
from backupsync_aggregator.checkpoints.serialization import SavedState, restore, saved_from
from backupsync_aggregator.checkpoints.warm_start import WarmStartSource
from backupsync_aggregator.checkpoints.warm_start_state import initial_digest, warm_start
from backupsync_aggregator.network.reassembly import InitialState
from backupsync_aggregator.round.effects import Apply
from backupsync_aggregator.store.base import OptimizerStore
from backupsync_aggregator.store.incoming_gradients import IncomingGradients
from backupsync_aggregator.store.interface import NamedTensors
from backupsync_aggregator.telemetry.clocks import UpdateStats
from backupsync_aggregator.tensors.flat_storage import section_of
from backupsync_aggregator.tensors.model_state import ModelState, WeightedGradient

_log = logging.getLogger(__name__)


class InProcessStore(OptimizerStore):
    """A `ParameterStore` made of one `ModelState` and the incoming `IncomingGradients`."""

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

    @classmethod
    def from_worker(cls, state: InitialState, spec: JobSpec, saver: Saver, threads: int) -> Self:
        """Create a store from a worker's model. Raises BackupSyncError if the manifest does not fit it."""
        try:
            model = ModelState.initial(state.schema, spec, state.moving, state.frozen)
        except (BackupSyncError, MemoryError):
            raise
        except Exception as error:
            _log.exception("cannot train the worker's model")
            raise Rejected(RefusalCode.UNSUPPORTED, f"the model cannot be trained: {error}"[:4096]) from error
        return cls(model, saver, threads)

    def warm_start(self, source: WarmStartSource, at: float, *, loaded: bool) -> tuple[str, Noticed | None]:
        """Load another job's weights before training; return their digest and any warning."""
        model, warning = warm_start(source, self.parameters, at, loaded=loaded)
        self._load(model)
        return initial_digest(model), warning

    def migrate_names(self, state: InitialState, at: float) -> Noticed | None:
        """Rename a first-version checkpoint's tensors after a worker's. Raises Rejected for another model."""
        try:
            model, reset = migrate_names(self.parameters, state.schema, state.moving)
        except ValueError as error:
            raise Rejected(
                RefusalCode.SCHEMA, f"the worker's model differs from the job's: {error}"
            ) from error
        self._load(model)
        return buffers_reset_warning(reset, at, model.updates) if reset else None

    def fill(self) -> None:
        """Do nothing: this store already holds its tensors."""

    def share(self) -> None:
        """Publish the parameters in shared memory from now on."""
        self.parameters.share()

    def saved(self) -> SavedState:
        """Return the state in the form of a checkpoint."""
        return saved_from(self.parameters)

    def _update(self, update: Apply, gradients: list[WeightedGradient]) -> UpdateStats:
        applied = self.parameters.apply(
            gradients,
            update.examples_before,
            self._threads,
            normalize=update.normalize,
            shared_blocks=update.shared_blocks,
            extra=update.extra,
            missing=update.missing(self.spec),
            mini_batches=len(update.tickets),
        )
        return UpdateStats(applied.learning_rate, applied.scale, applied.noise, applied.normalized)

    def _migrate(self, schema: Schema) -> None:
        model = migrate_roles(self.parameters, schema)
        model.rate = self.rate
        if self.parameters.shared_memory is not None:
            model.share()
        self.parameters = model

    def begin_evaluation(self, iteration: int) -> memoryview:
        """Return the parameters to evaluate, and keep them in case they are the best model."""
        section = self.parameters.evaluation_section()
        self._saver.best.hold(partial(named_tensors, self.parameters, section), iteration)
        return section

    def repeat_evaluation(self, state_dict: NamedTensors) -> memoryview:
        """Return the section to evaluate for these earlier parameters."""
        schema = self.parameters.schema
        return section_of(schema, schema.moving, state_dict)
