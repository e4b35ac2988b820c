"""The aggregator of a job with a chief, whose script runs the optimizer and writes the checkpoints."""

from functools import partial
from typing import Any

from backupsync.launch_config import AggregatorLaunch
from backupsync.spec import JobSpec
from backupsync.trace import Resumed
from backupsync.wire.chief_messages import DataPosition
from backupsync_aggregator.checkpoints.saver import read_progress
from backupsync_aggregator.event_loop import desired_state_event
from backupsync_aggregator.handlers.chief import ChiefCallbacks, ChiefHandler
from backupsync_aggregator.handlers.key_value_store import KeyValueStore
from backupsync_aggregator.handlers.program_warnings import ChiefScriptReports
from backupsync_aggregator.memory_reporter import MemoryReporter
from backupsync_aggregator.network.chief_link import ChiefLink
from backupsync_aggregator.network.transport import Link
from backupsync_aggregator.round import Round
from backupsync_aggregator.round.events import ChiefJoined
from backupsync_aggregator.service.base import Claim, Service, origin_from_progress
from backupsync_aggregator.store.factory import AnyChiefStore


class ChiefService(Service):
    """The aggregator of a job in which a chief process runs the user's script with its own optimizer.

    It only averages the gradients, and continues from the step and the parameters that the chief sends.
    """

    _script_reports = ChiefScriptReports

    def __init__(self, launch: AggregatorLaunch, spec: JobSpec, claim: Claim, memory: MemoryReporter) -> None:
        super().__init__(launch, spec, claim.directory, read_progress(claim.directory), memory)
        self._follows_aggregator = claim.followed
        # The script may write a checkpoint at any step, so the order cannot wait for the next interval.
        self._order.on_keyed = lambda: self._saver.save_progress(self._round.iteration)

    def _create_round(self, progress: dict[str, Any]) -> Round:
        origin = origin_from_progress(progress, self._launch.epoch)
        return Round(
            self._spec,
            origin,
            desired_state_event(self._desired),
            self._real_clock.now(),
            prepares=self._spec.shards_fail_over,
        )

    def _listen_for_chief(self, link: Link, key: bytes) -> ChiefHandler:
        launch = self._launch
        spec = self._spec
        chief = ChiefLink(
            link, spec.aggregation.wire, launch.uid, key, launch.epoch, shares_memory=self._shares_memory
        )
        store = self._stores.for_chief(chief, self._position)
        callbacks = ChiefCallbacks(
            self._follow_chief,
            partial(self._train, store),
            self._feed,
            self._apply_desired,
            self._clock.now,
            self._compare_program,
            self._messenger.set_published,
            self._memory.on_schema,
        )
        values = KeyValueStore(link, chief, launch.uid, key, launch.epoch)
        return ChiefHandler(chief, store, values, self._executor, self._recorder, self._saver, callbacks)

    def _position(self) -> DataPosition:
        return DataPosition(self._round.examples, self._round.next_ticket, self._round.returned)

    def _follow_chief(self, iteration: int, position: DataPosition) -> None:
        """Continue at the step and the data position that the chief, which runs the optimizer, has sent.

        If the chief has only estimated the position, and the aggregator has saved one for that step, as after
        a suspension, the saved one is used.
        """
        if iteration and self._follows_aggregator:  # that one would have stored a keyed order
            self._order.use_list_unless_fixed()
        if position.estimated and iteration == self._round.iteration:
            position = self._position()
        self._feed(ChiefJoined(iteration, position.examples, position.next_ticket, position.returned))

    def _train(self, store: AnyChiefStore, batches_per_epoch: int | None) -> None:
        self._batches_per_epoch = batches_per_epoch
        self._open_trace()
        self._start(store)
        self._handshake.enter_all()

    def _open_trace(self) -> None:
        """Open the job's trace for this aggregator to write, keeping any earlier aggregator's lines."""
        attempt = self._launch.epoch
        iteration = self._round.iteration
        line = Resumed(
            at=self._clock.now(), epoch=attempt, iteration=iteration, next_ticket=self._round.next_ticket
        )
        header = None if attempt > 1 and self._recorder.exists else self._header()
        if attempt > 1 or iteration:
            self._recorder.open(header, line)
        else:
            self._recorder.open(header)
