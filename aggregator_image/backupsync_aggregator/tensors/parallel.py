"""Runs the pieces of an update on several threads, and lets the caller use each result early."""

from collections.abc import Callable, Sequence
from concurrent.futures import Executor, wait
from typing import NamedTuple, TypeVar

Task = TypeVar("Task")
Scratch = TypeVar("Scratch")


class EarlyRead(NamedTuple):
    """A byte range of the parameters, and a callback that gets it as soon as a step has updated it."""

    offset: int
    size: int
    receive: Callable[[memoryview], None]


def run_in_order(
    work: Callable[[Task, Scratch], None],
    tasks: Sequence[Task],
    pool: Executor,
    scratch: Sequence[Scratch],
    on_progress: Callable[[int], None] = lambda _: None,
) -> None:
    """Call `work` for each task, starting them in order on one thread per `scratch`, and wait for all.

    The first thread is the caller's. `on_progress` runs on it, and so may use its sockets, with the number of
    leading tasks that are done.
    """
    waiting = iter(range(len(tasks)))  # a shared iterator gives each task to one thread
    is_done = [False] * len(tasks)

    def help_caller(own_scratch: Scratch) -> None:
        for index in waiting:
            work(tasks[index], own_scratch)
            is_done[index] = True

    others = [pool.submit(help_caller, own_scratch) for own_scratch in scratch[1 : len(tasks)]]
    try:
        leading = 0
        for index in waiting:
            work(tasks[index], scratch[0])
            is_done[index] = True
            while leading < len(tasks) and is_done[leading]:
                leading += 1
            on_progress(leading)
    finally:
        wait(others)
    for other in others:
        other.result()
    on_progress(len(tasks))
