"""Runs a round with given times for loading, forward and backward, of which only backward is interrupted."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from backupsync.protocol.wire.messages import Timing
from backupsync.trace import Iteration
from backupsync_aggregator.round import events
from backupsync_aggregator.round.effects import AssignTicket

from ..round_dsl import Effects, Job

_CHUNKS = 4
"""A worker notices that it is late between the chunks of its backward pass."""


class Step(NamedTuple):
    """The seconds of each part of a step, and the size of its mini-batch."""

    data: float | None
    """None if the script reads its own loader."""
    forward: float
    backward: float
    size: int = 0

    def times(self, factor: float) -> "Step":
        data = None if self.data is None else self.data * factor
        return Step(data, self.forward * factor, self.backward * factor, self.size)


def _compute(job: Job, assigned: AssignTicket, step: Step) -> Iterator[float]:
    """Send a worker's messages for one ticket, and yield the seconds between them."""
    rank = assigned.member.rank
    ticket = (assigned.member, assigned.iteration, assigned.ticket)
    if step.data is not None:
        yield step.data
        job.on(events.Progress(*ticket, step.size, None))
    yield step.forward
    job.on(events.Progress(*ticket, 0, step.backward))
    for _ in range(_CHUNKS):
        if assigned.iteration < job.round.iteration and not assigned.to_the_end:
            job.abandon(rank)
            job.ready(rank)
            return
        yield step.backward / _CHUNKS
    job.push(rank, timing=Timing(compute=step.forward + step.backward))


def run(job: Job, step_of: Callable[[AssignTicket], Step]) -> list[Iteration]:
    """Run a job to its end, and return its iterations."""
    resumes_at: dict[Iterator[float], float] = {}
    seen = 0
    job.start()
    while job.round.phase == "Training":
        for assigned in Effects(job.emitted.effects[seen:]).all(AssignTicket):
            resumes_at[_compute(job, assigned, step_of(assigned))] = job.now
        seen = len(job.emitted.effects)
        task = min(resumes_at, key=resumes_at.__getitem__)
        deadline = job.round.deadline
        if deadline is not None and deadline < resumes_at[task]:
            job.now = deadline
            job.tick()
            continue
        job.now = resumes_at.pop(task)
        seconds = next(task, None)
        if seconds is not None:
            resumes_at[task] = job.now + seconds
    return job.emitted.lines(Iteration)
