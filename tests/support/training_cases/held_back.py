"""Makes a worker receive each chunk of its parameters only when it waits for one."""

import re
import sys
from collections import deque
from functools import cache

from backupsync_worker.connection.membership import Membership
from backupsync_worker.connection.sections import Section
from backupsync_worker.training.worker_loop import WorkerLoop

OVERLAPPED = "a chunk arrived after the ticket had begun, in the phase"

held = deque()
members = set()
take = Section.take


def release_parameters() -> None:
    """Let all chunks arrive that have been held back so far."""
    while held:
        take(*held.popleft())


def receive_all_parameters() -> None:
    """Wait until the running ticket has all its parameters, also those that are still on their way."""
    release_parameters()
    for member in members:
        while (
            member.inbox.overlapped_iteration is not None
            and not member.inbox.arriving(member.inbox.overlapped_iteration).complete
        ):
            member.wait(1.0)
            member.poll()
            release_parameters()


@cache
def hold_back_parameters() -> None:
    """Call it in the worker, whose log then has OVERLAPPED."""
    wait = Membership.wait
    leave = WorkerLoop._load_final_parameters

    def hold(section, message, payload):
        if message.index:
            held.append((section, message, payload))
            return
        if any(section is other for other, *_ in held):
            release_parameters()
        take(section, message, payload)

    def release_one(member, seconds):
        members.add(member)
        if not held or member.inbox.arriving(held[0][1].iteration) is None:
            wait(member, seconds)
            return
        if member.inbox.overlapped_iteration is not None:
            print(OVERLAPPED, member._metrics.phase, file=sys.stderr)
        held.remove(first := min(held, key=lambda one: one[1].index))
        take(*first)

    def load_final(loop, iteration):
        release_parameters()
        return leave(loop, iteration)

    Section.take, Membership.wait, WorkerLoop._load_final_parameters = hold, release_one, load_final


def overlapped(job) -> bool:
    """Whether any worker of this job has computed on incomplete parameters."""
    return bool(phases_of_arrival(job))


def phases_of_arrival(job) -> set[str]:
    """Return the phases of a ticket, such as `data`, in which a worker has waited for parameters."""
    logs = "".join(log.read_text() for log in job.directory.rglob("*.log"))
    return set(re.findall(rf"{OVERLAPPED} (\w+)", logs))
