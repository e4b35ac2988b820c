"""The parameter store whose shards hold the parameters, the optimizer state and the moving average.

An update is a command that all shards run at once. The aggregator waits for them only if they have mirrors,
or if it needs the norm of the mean, for clipping or for an adaptive learning rate.
"""

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import repeat
from typing import Final, Self

import torch

from backupsync.analysis.gradient_noise import NoiseSample
from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import Schema, Slot
from backupsync.spec import JobSpec
from backupsync.trace import Noticed
from backupsync_aggregator.checkpoints.saver import Saver
from backupsync_aggregator.checkpoints.serialization import SavedState, build_document, state_key
from backupsync_aggregator.checkpoints.tensor_files import Tensors, whole
from backupsync_aggregator.checkpoints.warm_start import WarmStartSource
from backupsync_aggregator.checkpoints.warm_start_state import load_with_warm_start
from backupsync_aggregator.network.reassembly import InitialState
from backupsync_aggregator.round.effects import Apply
from backupsync_aggregator.round.events import Prepared
from backupsync_aggregator.store.parameter_store import ParameterStore
from backupsync_aggregator.store.shard_parts import PartMoved
from backupsync_aggregator.store.shard_placement import ShardPlacement
from backupsync_aggregator.store.shard_traffic import ShardedGradients, WorkerConnections
from backupsync_aggregator.store.shard_transfer import Writer
from backupsync_aggregator.store.sharded_model import ShardedModel
from backupsync_aggregator.telemetry.clocks import UpdateStats
from backupsync_aggregator.tensors.flat_storage import copy_in, section_of, slot_view
from backupsync_aggregator.tensors.gradient_mean import WeightedGradient
from backupsync_aggregator.tensors.learning_rate import LearningRate
from backupsync_aggregator.tensors.training_spec_checks import refuse_infinite
from backupsync_aggregator.tensors.update_plan import depends_on_norm, needs_norm, plan_update, record_noise

_FEW_REPORTS: Final = 100
"""Up to this many gradients times shards, reports cost too little to be worth batching."""
_DELAY_SHARE: Final = 0.02
"""The share of an iteration for which a report may wait, which adds to the worker's measured time."""
_LONGEST_DELAY: Final = 0.1


@dataclass(slots=True)
class _NoiseProbe:
    """A noise sample that awaits the mean's norm, which shards report so that the update need not wait."""

    iteration: int
    gradients: list[WeightedGradient]
    squares: dict[int, float] = field(default_factory=dict)


class ShardedStore(ParameterStore):
    """A store whose shards hold the parameters and run the optimizer. Its methods raise ShardLost."""

    parameters: ShardedModel
    gradients: ShardedGradients
    shards: WorkerConnections

    def __init__(self, saved: SavedState, placement: ShardPlacement, saver: Saver) -> None:
        """`fill` or `warm_start` must follow. Raises ManifestError if the manifest does not fit the model."""
        super().__init__(saver)
        self._saved: SavedState | None = saved
        self._parts = placement.parts
        self._placement = placement
        self.parameters = ShardedModel(self._parts, saved)
        spec = saved.spec
        self.spec = spec
        self.rate = LearningRate(
            spec.training, spec.reference_workers, spec.aggregation.steps, saved.program_optimizer
        )
        self.shards = WorkerConnections(self._parts, self.parameters)
        self._probe: _NoiseProbe | None = None
        self._updated_at: float | None = None
        self._written: dict[int, torch.Tensor] = {}
        self._rescaled: set[str] = set()
        """The results of `BufferState.average` for the update that is prepared."""

    @classmethod
    def from_worker(
        cls,
        state: InitialState,
        spec: JobSpec,
        program_optimizer: OptimizerDescription | None,
        placement: ShardPlacement,
        saver: Saver,
    ) -> Self:
        """Create a store from a worker's model. Raises ManifestError if the manifest does not fit it."""
        schema = state.schema
        tensors = _views(state.moving, schema.moving) | _views(state.frozen, schema.frozen)
        if spec.aggregation.steps > 1 or spec.aggregation.wire.compresses:
            refuse_infinite(
                [entry.name for entry in schema.trainable if tensors[state_key(entry)].isinf().any()], spec
            )
        saved = SavedState(spec, schema, build_document(spec, schema, program_optimizer, 0), tensors)
        return cls(saved, placement, saver)

    def fill(self) -> None:
        """Send the state to the shards and their mirrors, unless they have it. Raises CheckpointError."""
        if self._saved is not None:
            self._load(self._take_saved())
        with self._saver.busy():
            self._placement.fill_mirrors()

    def warm_start(self, source: WarmStartSource, at: float) -> tuple[str, Noticed | None]:
        """Load `source`; return the model's SHA-256 (hex), and any warning about its optimizer state."""
        warning = load_with_warm_start(source, self._take_saved(), self._load, at)
        return self.parameters.snapshot().digest("moving", "frozen"), warning

    def _take_saved(self) -> SavedState:
        self._parts.assign()
        saved = self._saved
        self._saved = None
        assert saved is not None, "the initial weights were sent to the shards a second time"
        return saved

    def _load(self, saved: SavedState) -> None:
        with self._saver.busy():
            self.parameters.load(saved)
        self.gradients = ShardedGradients(self._parts, self.parameters, self.shards)
        self._parts.on_report = self._on_report

    def prepare(self, update: Apply) -> Prepared:
        """Make the shards average the update's gradients, and send their means to any mirrors."""
        return self.gradients.prepare(update, partial(self._average, update))

    def _average(self, update: Apply, terms: tuple[shard.MeanTerm, ...]) -> None:
        """Average the buffers here while the shards average the gradients. Raises PartMoved."""
        model = self.parameters
        mean_bytes = 4 * model.schema.gradient_elements // self._parts.count
        _, gradients = self._gradients_of(update)
        try:
            with self._parts.averaging(terms, mean_bytes):
                self._written, self._rescaled = model.buffers.average(gradients)
        except PartMoved:  # the update may get other gradients
            model.buffers.section.copy_(copy_in(model.published()))
            raise

    def _update(self, update: Apply, gradients: list[WeightedGradient]) -> UpdateStats:
        model = self.parameters
        parts = self._parts
        noise = self._finish_probe()
        norm = None
        measure = needs_norm(self.spec, model.updates, gradients)
        if measure and depends_on_norm(self.spec):
            norm = math.sqrt(
                math.fsum(reply.squared_norm for reply in parts.ask_all(repeat(shard.SquaredNorm())))
            )
            noise = record_noise(self.rate, gradients, norm)
        elif measure:
            self._probe = _NoiseProbe(model.updates, gradients)
        sizes = [gradient.examples for gradient in gradients]
        plan = plan_update(
            self.spec,
            self.rate,
            model.schema,
            sizes,
            update.examples_before,
            norm,
            update.extra,
            update.missing(self.spec),
            len(update.tickets),
            update.scheduled,
        )
        for position, value in self._written.items():
            entry = model.schema.trainable[position]
            model.state.scatter(Writer(parts), f"written.{entry.name}", entry, value)
        self._written = {}
        delay = self._report_delay(len(gradients) - update.extra)
        parts.links.command(
            shard.Step(model.updates, plan.groups, plan.scale, self._probe is not None, delay)
        )
        model.updates += 1
        model.buffers.fit(
            self._rescaled, lambda position: model.state.fetch(model.schema.trainable[position])
        )
        model.publish_buffers()
        with self._saver.keep_alive():  # it may wait for a part to reach a new shard
            self._placement.after_update()
        return UpdateStats(plan.learning_rate, plan.scale, noise, bool(self._rescaled))

    def _report_delay(self, gradients: int) -> float:
        """Return for how many seconds shards may delay reporting a gradient, to batch their reports."""
        previous = self._updated_at
        self._updated_at = time.monotonic()
        # In virtual time, a few processes compute the gradients one after another.
        if previous is None or gradients * self._parts.count <= _FEW_REPORTS or len(self.shards) < gradients:
            return 0.0
        return min(_DELAY_SHARE * (self._updated_at - previous), _LONGEST_DELAY)

    def _finish_probe(self) -> NoiseSample | None:
        """Record the previous update's noise sample. A shard reports its norm before any later gradient."""
        probe = self._probe
        self._probe = None
        if probe is None or len(probe.squares) < self._parts.count:
            return None
        return record_noise(self.rate, probe.gradients, math.sqrt(math.fsum(probe.squares.values())))

    def _on_report(self, index: int, report: shard.Report) -> None:
        for step in report.steps:
            if self._probe is not None and self._probe.iteration == step.iteration:
                self._probe.squares[index] = step.squared_norm or 0.0
        self.gradients.on_report(index, report)

    def _migrate(self, schema: Schema, added: Mapping[str, torch.Tensor]) -> None:
        self.parameters.change_roles(schema, added)
        self.shards.renew_all()

    def _change_optimizer(self, program_optimizer: OptimizerDescription) -> None:
        self.rate.change_optimizer(program_optimizer)
        self.parameters.change_optimizer(program_optimizer)

    def begin_evaluation(self, iteration: int) -> memoryview:
        """Return the buffers to evaluate. The shards send the rest, and keep it if it may be the best."""
        if self.spec.watched_metrics:
            state_dict = self.parameters.snapshot(averaged=True).state_dict
            self._saver.best.hold(state_dict, iteration, self.parameters.buffers.program_state())
        return self.parameters.published()

    def repeat_evaluation(self, state_dict: Tensors) -> memoryview:
        """Send the shards their slices of an earlier `state_dict`, and return the bytes of its buffers."""
        schema = self.parameters.schema
        writer = Writer(self._parts)
        with self._saver.busy():
            for entry in schema.trainable:
                value = whole(state_dict[entry.name])
                self.parameters.state.scatter(writer, shard.EARLIER + entry.name, entry, value)
            tensors = {**self.parameters.buffers.program_state(), **state_dict}
            buffers = {entry.name: whole(tensors[entry.name]) for entry in schema.buffers}
        return section_of(schema, schema.buffer_slots, buffers)


def _views(section: Buffer, slots: tuple[Slot, ...]) -> dict[str, torch.Tensor]:
    """Return views of the tensors in the writable packed bytes `section`, by their checkpoint keys."""
    flat = torch.frombuffer(section, dtype=torch.uint8) if len(section) else torch.empty(0, dtype=torch.uint8)
    return {state_key(slot.entry): slot_view(flat, slot) for slot in slots}
