"""Makes a worker receive each chunk of its parameters only when it waits for one."""

import sys
from collections import deque
from functools import cache

from backupsync_worker.connection.membership import Membership
from backupsync_worker.connection.sections import Section
from backupsync_worker.training.worker_loop import WorkerLoop

OVERLAPPED = "a chunk arrived during the forward pass"


@cache
def hold_back_parameters() -> None:
    """Call it in the worker, whose log then has OVERLAPPED."""
    held, take, wait, leave = deque(), Section.take, Membership.wait, WorkerLoop._load_final_parameters

    def release_all():
        while held:
            take(*held.popleft())

    def hold(section, message, payload):
        if message.index:
            held.append((section, message, payload))
            return
        if any(section is other for other, *_ in held):
            release_all()
        take(section, message, payload)

    def release_one(member, seconds):
        if not held or member.inbox.arriving(held[0][1].iteration) is None:
            wait(member, seconds)
            return
        if member.inbox.overlaps is not None:
            print(OVERLAPPED, file=sys.stderr)
        held.remove(first := min(held, key=lambda one: one[1].index))
        take(*first)

    def load_final(loop, iteration):
        release_all()
        return leave(loop, iteration)

    Section.take, Membership.wait, WorkerLoop._load_final_parameters = hold, release_one, load_final


def overlapped(job) -> bool:
    """Whether any worker of this job has computed on incomplete parameters."""
    return any(OVERLAPPED in log.read_text() for log in job.directory.rglob("*.log"))
