"""Collects warnings about the user's program, and tracks which scripts have left their loop."""

import math
from collections.abc import Callable
from typing import Final

from backupsync import reasons
from backupsync.analysis.data_comparison import DataComparison
from backupsync.protocol.wire import messages as wire
from backupsync.reasons import Remark
from backupsync.spec import JobSpec
from backupsync.spec.aggregation import Mode
from backupsync_aggregator.handlers.own_loaders import LateLosses, SameBatches, SharedExamples
from backupsync_aggregator.round import AnyRound
from backupsync_aggregator.round.events import MemberId, WrongData
from backupsync_aggregator.telemetry.recorder import Recorder

_EQUAL_ITERATIONS: Final = 3
"""The iterations in which two workers must send the same loss and norm before a warning. The values must
differ between those iterations, to rule out coincidence.
"""
_SAME_GRADIENTS: Final = (
    "different workers send gradients with the same loss and norm, so they seem to train on the same "
    "mini-batches"
)
_SAME_GRADIENTS_REMEDY: Final = (
    "use session.batch(dataset), shuffle without a seeded generator, or add session.rank to the seed"
)


class ScriptReports:
    """Collects what workers report about the user's script, and warns about their data in the trace."""

    def __init__(
        self,
        recorder: Recorder,
        round_: AnyRound,
        clock: Callable[[], float],
        feed: Callable[[WrongData], None],
        spec: JobSpec,
    ) -> None:
        self._recorder = recorder
        self._round = round_
        self._clock = clock
        self._feed = feed
        self._script = spec.program.target is not None
        self._promises_requeues = spec.aggregation.requeues and spec.aggregation.mode != Mode.ASYNC
        self._after_loop: set[MemberId] = set()
        self._until_joined: dict[str, Remark] = {}
        self._anybody_joined = False
        self._same_batches = SameBatches()
        self._shared_examples = SharedExamples()
        self._late_losses = LateLosses()
        self._has_own_loader = False
        self._gradients: tuple[int, dict[tuple[float, float], int]] = (-1, {})
        """The latest iteration, and the first rank that sent each (loss, gradient norm) in it."""
        self._equal: dict[int, tuple[float, float]] = {}
        self._data = DataComparison()

    @property
    def after_loop(self) -> tuple[tuple[int, int], ...] | None:
        """The (rank, attempt) of each worker whose script has left its loop; None for a `Program`."""
        if not self._script:
            return None
        return tuple((member.rank, member.attempt) for member in sorted(self._after_loop))

    def startup_warnings(self, *, joined: bool) -> tuple[Remark, ...]:
        """Return the warnings that apply only until the first worker has `joined`."""
        self._anybody_joined = self._anybody_joined or joined
        return () if self._anybody_joined else tuple(self._until_joined.values())

    def from_former_member(self, member: MemberId, message: object) -> None:
        """Record a heartbeat or a warning that arrives from a worker after it was dismissed or lost."""
        if isinstance(message, wire.Heartbeat):
            self.heartbeat(member, message.phase)
        elif isinstance(message, wire.Noticed):
            self.record(Remark(reasons.Reason(message.reason), message.fact, message.remedy))

    def heartbeat(self, member: MemberId, phase: str) -> None:
        """Note a script that has left its loop, once training is over: until then it may start another."""
        if phase == wire.AFTER_LOOP and self._round.phase in ("Evaluating", "Succeeded"):
            self._after_loop.add(member)

    def note(self, note: wire.Note) -> None:
        """Record a warning that a worker's process has sent over a separate connection."""
        remark = Remark(reasons.Reason(note.reason), note.fact, note.remedy)
        if note.until_joined:
            self._until_joined.setdefault(note.reason, remark)
        else:
            self.record(remark)

    def own_batches(self, rank: int, message: wire.OwnBatches) -> None:
        """Compare the first mini-batches of a script's own loader with those of the other processes."""
        self._has_own_loader = True
        self.record(self._same_batches.add(rank, message))

    def own_examples(self, rank: int, message: wire.OwnExamples) -> None:
        """Compare the examples that a script's own loader has drawn with those of the other processes."""
        self.record(self._shared_examples.add(rank, message))

    def compare_data(self, rank: int, message: wire.DataFingerprint) -> None:
        """Record a hash of a worker's data, and warn if the workers' datasets differ or data repeats."""
        self.record(self._data.add(f"worker {rank}", message))

    def committed(self, rank: int, commit: wire.Commit) -> None:
        """Check what a gradient's loss and norm show about the data that workers train on."""
        self._compare_gradients(rank, commit)
        if self._has_own_loader and self._promises_requeues and commit.own_data and commit.finite:
            is_late = commit.iteration < self._round.iteration
            self.record(self._late_losses.add(commit.iteration, commit.loss, is_late=is_late))

    def _compare_gradients(self, rank: int, commit: wire.Commit) -> None:
        """Warn if workers keep sending equal losses and norms, as they do with the same mini-batches."""
        if not self._script or len(self._equal) >= _EQUAL_ITERATIONS or not 0 < commit.norm < math.inf:
            return
        if commit.iteration > self._gradients[0]:
            self._gradients = (commit.iteration, {})
        iteration, senders = self._gradients
        values = (commit.loss, commit.norm)
        repeated = commit.iteration == iteration and senders.setdefault(values, rank) != rank
        if repeated and values not in self._equal.values():
            self._equal[iteration] = values
            if len(self._equal) == _EQUAL_ITERATIONS:
                self.record(Remark(reasons.SAME_MINI_BATCHES, _SAME_GRADIENTS, _SAME_GRADIENTS_REMEDY))

    def record(self, remark: Remark | None) -> None:
        """Write any warning to the trace, once per reason, or fail the job if the reason is WrongData."""
        if remark is None:
            return
        if remark.reason == reasons.WRONG_DATA:
            self._feed(WrongData(remark.fact, remark.remedy))
        else:
            self._recorder.warn_once(remark, self._round.iteration, self._clock())
