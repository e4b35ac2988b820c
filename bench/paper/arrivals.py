"""The gradients that each update of a job takes, as the aggregator's round decides them in virtual time.

They depend on the step times only, so one list of updates serves every model and learning rate.
"""

from collections import defaultdict, deque
from typing import Final, NamedTuple

from backupsync import trace
from backupsync.inject import Profile
from backupsync.protocol.wire.messages import Commit
from backupsync.spec import JobSpec
from backupsync_aggregator.round import MemberId, Origin, VirtualRound, effects, events

_LENGTH: Final = 2**30
"""Mini-batches in an epoch. Without a length, the round would hand out dropped tickets again."""


class Gradient(NamedTuple):
    """An accepted gradient."""

    rank: int
    ticket: int
    iteration: int
    """The iteration of the parameters that it is computed on."""


class Update(NamedTuple):
    """An update, and the virtual time at which it happens."""

    seconds: float
    gradients: list[Gradient]


class Arrivals(NamedTuple):
    """All updates of a job."""

    updates: list[Update]


def arrivals_of(spec: JobSpec, profile: Profile) -> Arrivals:
    """Run the job's round with one process that answers every request at once, without computing."""
    round_, process = VirtualRound(spec, Origin(), profile, 1, 0.0), MemberId(0, 1)
    ready = events.MemberReady(process, -1, _LENGTH)
    pending = deque[events.Event]([events.DataLength(_LENGTH), events.MemberJoined(process, 0), ready])
    accepted: dict[int, list[Gradient]] = defaultdict(list)
    seconds: dict[int, float] = {}
    while True:
        for effect in round_.on(pending.popleft(), 0.0):
            match effect:
                case effects.AssignTicket(_, iteration, ticket):
                    commit = Commit(1, 1, iteration, ticket, 1.0, spec.training.batch_size, True, 1.0, 1.0)
                    pending += [events.Committed(process, commit, whole=True, finite=True), ready]
                case effects.Evaluate(_, iteration):
                    pending += [events.EvaluationDone(process, iteration, {}, 0.0, None), ready]
                case effects.Record(trace.Gradient() as line) if line.applied_at is not None:
                    accepted[line.applied_at].append(Gradient(line.rank, line.ticket, line.iteration))
                case effects.Record(trace.Iteration() as line):
                    seconds[line.iteration] = line.at
                case effects.Finish():
                    return Arrivals([Update(at, accepted[iteration]) for iteration, at in seconds.items()])
