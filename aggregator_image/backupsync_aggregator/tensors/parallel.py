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
    """Call `work` for each task, starting them in order on several threads, and wait until all are done.

    Each item of `scratch` is one thread's working memory, which `work` gets. The first thread is the
    caller's, and the others come from `pool`. `on_progress` gets the number of leading tasks that are done.
    It runs on the caller's thread, and so may use that thread's sockets, after each of that thread's tasks
    and at the end.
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
