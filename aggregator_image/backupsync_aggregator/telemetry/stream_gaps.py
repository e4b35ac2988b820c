"""Finds the workers that read their stream no faster than the job trains, and so never catch up."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from backupsync_aggregator.round import MemberView
from backupsync_aggregator.round.events import MemberId

MIN_ADVANCE: Final = 100
"""The mini-batches by which the job must advance before it checks again whether a worker that is behind in
its data stream is catching up. The job moves in jumps of a whole iteration, so a shorter comparison would
show only those."""


class _Measurement(NamedTuple):
    position: int
    job_position: int
    accepted: int
    """The number of the worker's accepted gradients at this measurement. If that changes, the worker has
    caught up with its data stream in between."""
    is_gap_lasting: bool = False


class StreamGaps:
    """Finds workers that lag behind the job's position in a data stream, and are not catching up."""

    def __init__(self) -> None:
        self._measurements: dict[MemberId, _Measurement] = {}

    def update(self, members: Mapping[MemberId, MemberView], job_position: int | None) -> bool:
        """Record how far workers are behind in their data stream; return whether one is not catching up.

        That means that it reads on, but no faster than the job advances. `job_position` is the number of the
        job's next mini-batch in a stream that all workers share. If it is None, the mini-batch to which each
        worker is skipping ahead is used instead, although that changes only when the worker has reached it.
        """
        self._measurements = {
            member: earlier
            for member, earlier in self._measurements.items()
            if member in members and members[member].accepted == earlier.accepted
        }
        behind = [member for member, view in members.items() if view.catching_up]
        for member in behind:
            self._measure(member, members[member], job_position)
        return any(self._measurements[member].is_gap_lasting for member in behind)

    def _measure(self, member: MemberId, view: MemberView, job_position: int | None) -> None:
        assert view.catching_up is not None
        position, target = view.catching_up
        now = _Measurement(position, target if job_position is None else job_position, view.accepted)
        earlier = self._measurements.setdefault(member, now)
        job_advance = now.job_position - earlier.job_position
        worker_advance = position - earlier.position
        if job_advance >= MIN_ADVANCE:
            is_gap_lasting = 0 < worker_advance <= job_advance  # during a restore, the position stands still
            self._measurements[member] = now._replace(is_gap_lasting=is_gap_lasting)
