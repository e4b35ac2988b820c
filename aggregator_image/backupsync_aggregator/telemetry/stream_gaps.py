"""Finds the workers that read their stream no faster than the job trains, and so never catch up."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from backupsync_aggregator.round import MemberView
from backupsync_aggregator.round.events import MemberId

MIN_ADVANCE: Final = 100
"""The mini-batches between two checks. The job moves in jumps of an iteration, which fewer would show."""


class _Measurement(NamedTuple):
    position: int
    job_position: int
    accepted: int
    """If the worker's number of accepted gradients changes, it has caught up in between."""
    is_gap_lasting: bool = False


class StreamGaps:
    """Finds workers that lag behind the job's position in a data stream, and are not catching up."""

    def __init__(self) -> None:
        self._measurements: dict[MemberId, _Measurement] = {}

    def update(self, members: Mapping[MemberId, MemberView], job_position: int | None) -> bool:
        """Record the workers' positions, and return whether one reads no faster than the job advances.

        Without the `job_position` in a shared stream, each worker's target is used, although that changes
        only when the worker has reached it.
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
