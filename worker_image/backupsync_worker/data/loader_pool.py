"""A pool of loader processes that prefetch and collate examples.

They start from a forkserver, so they inherit no socket, lock or CUDA context, and they exit with the worker,
even after a SIGKILL. Pickles are exchanged only between processes of the same user on one machine.
"""

import multiprocessing
import os
import pickle
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from multiprocessing import forkserver
from multiprocessing.connection import Connection
from queue import SimpleQueue
from typing import Any, Final, NamedTuple

import torch
from setproctitle import setproctitle

from backupsync.errors import ProgramError
from backupsync.runtime.import_path import hide_main_module, hide_program_directories, prepend_import_path
from backupsync.runtime.inherited_attributes import ASSIGNMENTS
from backupsync_worker.data.loader_channel import Channel, Pickled
from backupsync_worker.data.module_settings import ignored_settings, settings_for
from backupsync_worker.data.pickling import Payload, SharedPickle, load_payload
from backupsync_worker.data.readers import UNREADABLE_INDEX
from backupsync_worker.data.worker_info import explain_missing_worker_info
from backupsync_worker.runtime.debugging import LOADER_PROCESS_NAME, BreakpointInLoader, quitting_pdb_raises
from backupsync_worker.runtime.shown_output import SHOWN_OUTPUT
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS

Fetch = Callable[[Any], Any]
Finish = Callable[[Any, list[Any]], Any]
"""Collates a mini-batch in a loader process, given its ticket and the results of its tasks."""

_PRELOADED: Final = "backupsync_worker.data.batches"
"""The forkserver imports this module in advance, and with it all of our code that a loader process calls."""
_UNPICKLABLE: Final = (pickle.PicklingError, TypeError, AttributeError, RuntimeError)
"""Errors from unpicklable objects; multiprocessing's locks raise RuntimeError."""
_MAX_CHECKED_COPY_BYTES: Final = 64 << 20
"""The largest pickle of a dataset, without its arrays, that the worker loads as a copy for its checks. A
larger one takes seconds to load, and several times its size in memory."""


class LoaderDied(RuntimeError):  # noqa: N818 -- what happened
    """A loader process exited without a reply, for example after an out-of-memory kill."""


class UnpicklableResult(Exception):  # noqa: N818 -- a state, not a fault
    """A data loading process cannot pickle a collated mini-batch to send it to the worker."""


class _Read(NamedTuple):
    """A request to read `tasks`. With `finishes` they are collated; otherwise only the first is returned."""

    tasks: Sequence[Any]
    ticket: Any = None
    finishes: bool = False


class _Finish(NamedTuple):
    ticket: Any
    parts: list[Pickled]


class _Failure(NamedTuple):
    error: BaseException
    trace: str


class LoaderPool:
    """Loader processes that read examples by calling `fetch`. Raises ProgramError if it cannot be pickled."""

    def __init__(self, fetch: Fetch, processes: int, finish: Finish | None = None) -> None:
        self._shared_pickle = _pack(fetch, finish)
        context = multiprocessing.get_context("forkserver")
        # If this starts the forkserver, its children need not import torch again.
        context.set_forkserver_preload([_PRELOADED])
        with hide_program_directories():
            forkserver.ensure_running()
        with hide_main_module():
            self._children = [_LoaderProcess(context) for _ in range(processes)]
        self._idle: SimpleQueue[_LoaderProcess] = SimpleQueue()
        for child in self._children:
            self._idle.put(child)
        self._threads = ThreadPoolExecutor(processes, thread_name_prefix="backupsync-loader")
        self.task_bytes = 0
        """The largest result of a task so far, from which the memory of a mini-batch is estimated."""

    def submit(self, task: Any) -> "Future[Any]":
        """Start to read the examples for `task` in the next idle loader process, and return their future."""
        return self._threads.submit(lambda: self._run(_Read([task])).load())

    def submit_whole(self, ticket: Any, tasks: Sequence[Any], *, is_urgent: bool) -> "list[Future[Any]]":
        """Read and collate a mini-batch, in several processes if `is_urgent`. The last future has it."""
        if not is_urgent or len(tasks) == 1 or len(self._children) == 1:
            return [self._threads.submit(lambda: self._run(_Read(tasks, ticket, finishes=True)).load())]
        reading = [self._threads.submit(self._run, _Read([task])) for task in tasks]

        def finish() -> Any:  # the threads take their work in order, so all of `reading` has begun
            parts = [future.result() for future in reading]
            return self._run(_Finish(ticket, parts)).load()

        return [*reading, self._threads.submit(finish)]

    def renew(self, fetch: Fetch, finish: Finish | None = None) -> bool:
        """Give the processes new functions, or return False if they pickle as before. Raises ProgramError."""
        shared_pickle = _pack(fetch, finish, self._shared_pickle)
        if shared_pickle.payload == self._shared_pickle.payload:
            return False
        self._shared_pickle = shared_pickle
        return True

    @contextmanager
    def copy(self) -> Iterator[Any]:
        """Yield `fetch` as a loader process gets it, or raise MemoryError if it is too large."""
        payload = self._shared_pickle.payload
        if len(payload.data) > _MAX_CHECKED_COPY_BYTES:
            raise MemoryError("the dataset is too large to be copied")
        with ignored_settings():
            _, fetch, finish, generator_names = load_payload(payload)
        with KEPT_GENERATORS.adopting((fetch, finish), generator_names):
            yield fetch

    def close(self) -> None:
        """Stop all data loading processes, and the threads that wait for them, immediately."""
        for child in self._children:
            child.stop()
        self._threads.shutdown(wait=True, cancel_futures=True)
        for child in self._children:
            child.join()

    def _run(self, task: _Read | _Finish) -> Pickled:
        child = self._idle.get()
        try:
            answer = child.ask(task, self._shared_pickle)
        finally:
            self._idle.put(child)
        if isinstance(task, _Read):
            self.task_bytes = max(self.task_bytes, answer.size_bytes // max(1, len(task.tasks)))
        return answer


class _LoaderProcess:
    def __init__(self, context: multiprocessing.context.ForkServerContext) -> None:
        own_end, child_end = context.Pipe()
        self._channel = Channel(own_end)
        self._process = context.Process(
            target=_serve, args=(child_end,), daemon=True, name=LOADER_PROCESS_NAME
        )
        self._process.start()
        child_end.close()
        self._functions: SharedPickle | None = None
        """What the process was last sent. It owns shared memory that the process may have yet to map."""

    def ask(self, task: _Read | _Finish, functions: SharedPickle) -> Pickled:
        try:
            if functions is not self._functions:
                self._channel.send(Pickled.of(functions.payload))
                self._functions = functions
            self._channel.send(Pickled.of(task))
            failure: _Failure | None = self._channel.receive().load()
            if failure is None:
                return self._channel.receive()
        except (EOFError, OSError) as pipe_error:
            self._process.join(timeout=5)
            exit_code = self._process.exitcode
            self.stop()  # if it lives, the rest of its answer must not be taken for the next one
            self._channel.close()
            raise LoaderDied(
                f"data loader process {self._process.pid} exited with code {exit_code} while "
                "reading the dataset; if it ran out of memory, lower spec.training.loader.workers"
            ) from pipe_error
        failure.error.add_note(f"the error was raised in a loader process:\n{failure.trace}")
        raise failure.error

    def stop(self) -> None:
        if self._process.is_alive():
            self._process.terminate()

    def join(self) -> None:
        self._process.join(timeout=5)
        if self._process.is_alive():
            self._process.kill()
            self._process.join()
        self._process.close()
        self._channel.close()


def _serve(pipe: Connection) -> None:
    prepend_import_path(sys.path[0])
    ASSIGNMENTS.install()
    SHOWN_OUTPUT.install_in_loader()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    setproctitle("backupsync loader")
    torch.set_num_threads(1)
    threading.Thread(target=_exit_with_parent, name="watch-worker", daemon=True).start()
    channel = Channel(pipe)
    try:
        payload: Payload | None = None
        functions: tuple[Fetch, Finish | None] | None = None
        while True:
            task = channel.receive().load()
            if isinstance(task, Payload):
                functions = None
                payload = task
                continue
            try:
                if functions is None:
                    assert payload is not None
                    functions = _unpack(payload)
                    payload = None
                fetch, finish = functions
                with quitting_pdb_raises():
                    replies = [Pickled.of(None), _answer(fetch, finish, task)]
            except (Exception, BreakpointInLoader) as error:  # forward any error of the dataset to the parent
                explain_missing_worker_info(error)
                replies = [Pickled.of(_Failure(_portable(error), traceback.format_exc()))]
            del task  # an idle process keeps no examples
            while replies:
                channel.send(replies.pop(0))
    except (EOFError, OSError):
        return


def _answer(fetch: Fetch, finish: Finish | None, task: _Read | _Finish) -> Pickled:
    if isinstance(task, _Finish):
        parts = [part.load() for part in task.parts]
    else:
        parts = [fetch(read_task) for read_task in task.tasks]
        if not task.finishes:
            return Pickled.of(parts[0])
    assert finish is not None
    result = finish(task.ticket, parts)
    try:
        return Pickled.of(result)
    except _UNPICKLABLE as error:
        raise UnpicklableResult(str(error)) from error


def _exit_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


def _portable(error: BaseException) -> BaseException:
    try:
        pickle.loads(pickle.dumps(error))  # noqa: S301
    except Exception:  # pickling can raise anything
        portable = RuntimeError(f"{type(error).__name__}: {error}")
        portable.__dict__[UNREADABLE_INDEX] = error.__dict__.get(UNREADABLE_INDEX)
        return portable
    return error


def _unpack(payload: Payload) -> tuple[Fetch, Finish | None]:
    _, fetch, finish, generator_names = load_payload(payload)
    KEPT_GENERATORS.adopt((fetch, finish), generator_names)
    return fetch, finish


def _pack(fetch: Fetch, finish: Finish | None, earlier: SharedPickle | None = None) -> SharedPickle:
    generator_names = KEPT_GENERATORS.names_in((fetch, finish))
    restore_generators = KEPT_GENERATORS.save()
    KEPT_GENERATORS.seed(b"")  # or their states would make the dataset look changed in every epoch
    try:
        # `collate` may be a method of a program that holds a model on the GPU.
        contents = (settings_for(fetch, finish), fetch, finish, generator_names)
        return SharedPickle(contents, cpu_only=finish is not None, earlier=earlier)
    except _UNPICKLABLE as error:
        raise ProgramError(
            f"dataset: cannot be sent to loader processes ({error}); define its classes and functions at "
            "the top level of a module next to the script, and keep open files, locks and shared values out "
            "of it, or set spec.training.loader.workers to 0"
        ) from None
    finally:
        restore_generators()
