"""Barriers and broadcasts. A worker waits for the chief, but the chief never waits for a worker."""

import fcntl
import os
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, TypeVar

from torch import Tensor

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync_worker.chief.call_sites import CallSite, call_site, decides_exit
from backupsync_worker.chief.distributed.broadcast_history import RECEIVED, SENT, START, Call, key_of
from backupsync_worker.chief.encoding import decode_exactly, encode_exactly
from backupsync_worker.chief.files.overlay import OVERLAY
from backupsync_worker.chief.loop.state import LOOP
from backupsync_worker.chief.process import OR_USE_DDP, notice, role, run_directory, script_line
from backupsync_worker.chief.start import current_training
from backupsync_worker.chief.store import STORE, StoreUnavailableError

T = TypeVar("T")

_VERSION: Final = "broadcasts"
"""The key in `Training.published` whose value changes whenever the script's rank 0 stores a new broadcast
value. While it stays the same, workers need not query the key-value store again."""
_NOT_SENT: Final = b""
"""The marker that the workers read in place of a broadcast value whose type cannot be encoded."""
_UNSET_FLAGS: Final = tuple(map(encode_exactly, (None, False, 0)))
"""The encodings of None, False and 0: the values of a stop flag that is not set. A script's broadcast between
two micro-batches comes too late for the workers, and normally gives a warning. It gives none if it is that
call's first broadcast, and has one of these values."""
_LARGE_BYTES: Final = 256 << 20
"""The total size of the values that the script has broadcast from rank 0, above which the job warns. That
process and the aggregator keep them all in memory, for workers that join later."""
_SEND_PLAIN_DATA: Final = "broadcast numbers, strings, paths, tensors, arrays, and lists or dicts of them"
_CALL_EVERYWHERE: Final = (
    "make the same call in every process, outside the forward pass, and repeat it after loading a checkpoint"
)

_held_locks: list[bool] = []
"""Non-empty while this process holds the file lock with which `main_process_first` lets processes run one at
a time, so that a nested call does not lock again."""


class CallCounter:
    """Counts how often the script has reached each broadcast or barrier since the last micro-batch.

    The call site and that count pair a worker's call with the same call in the chief, the copy of the script
    that runs the optimizer and sends the broadcasts.
    """

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, CallSite]] = Counter()
        self._counted_at = (START, 0)
        self._accumulating = False

    @property
    def position(self) -> tuple[int, int]:
        """How far the script is: its completed steps, and the micro-batches done in the current step.

        Before its first step, this is `(START, 0)`, where `START` is -1.
        """
        training = current_training()
        if training is None or not training.stepped:
            return START, 0
        return training.steps_done, training.micro_batch

    @property
    def within_step(self) -> bool:
        """Whether the script is between two micro-batches of one optimizer step.

        Workers compute those before the copy of the script that acts as rank 0 gets there, so its broadcast
        comes too late for them.
        """
        return self._accumulating or self.position[1] > 0

    def update_position(self) -> tuple[int, int]:
        """Skip a micro-batch whose error the script has caught, and return the script's `position` after it.

        That may complete an optimizer step. If training cannot go on after the error, this raises it again.
        """
        if (training := current_training()) is not None:
            training.skip_if_failed()
        return self.position

    def restart(self, *, accumulating: bool = False) -> None:
        """Reset the counts of broadcast and barrier calls when a new batch begins.

        This is for a framework's loop that does not call `micro_step` for each batch. `accumulating` is
        whether the script is now between two micro-batches of one optimizer step.
        """
        self._counts.clear()
        self._accumulating = accumulating

    def count(self, kind: str) -> Call:
        """Count the script's current broadcast or barrier, and return its call site and repeat count.

        `kind` is "broadcast" or "barrier/NAME", and each is counted separately. The count starts at 0 after
        each micro-batch.
        """
        if self.update_position() != self._counted_at:
            self._counts.clear()
            self._counted_at = self.position
        site = call_site()
        self._counts[kind, site] += 1
        return Call(site, self._counts[kind, site] - 1)


CALLS: Final = CallCounter()


def barrier(name: str | None = None) -> None:
    """Make a worker wait until the chief has made the same call, or has begun to train.

    The chief is the copy of the script that runs the optimizer, like rank 0. It never waits for a worker.
    `name` is an optional label, which must be the same in all processes.
    """
    _pass_barrier(_barrier_key(name))


@contextmanager
def main_process_first() -> Iterator[None]:
    """Run a block first in the chief, the process that acts as rank 0, and then in the workers.

    The workers on one machine run it one at a time, because they may lack the chief's files and create them
    again.
    """
    key = _barrier_key("first")
    if role() == "worker":
        has_store = _pass_barrier(key)
        with _locked(run_directory() if has_store else Path()):
            yield
    else:
        entered_key = None if key is None else f"{key}/entered"
        with ExitStack() as stack:
            if STORE.writable and not _pass_barrier(entered_key):  # without a store, it takes turns too
                stack.enter_context(_locked(Path()))
            yield
        _pass_barrier(key)


def broadcast(value: T) -> T:
    """Return the chief's value in every process. Call it at the same place in all of them.

    The chief is the copy of the script that runs the optimizer, like rank 0. A late or new worker gets the
    same values at the same calls, because the job keeps them in memory.

    Args:
        value: Plain data, which may contain paths, tensors, arrays and `argparse.Namespace`.

    Returns:
        A copy of the chief's value in a worker, and otherwise `value`.

    Raises:
        ProgramError: The value has another type, or only workers make the call, as in a forward pass.
    """
    try:
        return _broadcast(value, strict=True)
    except StoreUnavailableError as error:
        raise ProgramError(f"{script_line()}: {error}") from None


def broadcast_object(value: T, source: int = 0) -> T:
    """Return rank 0's `value` in every process. This replaces a framework's own broadcast function.

    Unlike `broadcast`, it accepts a value that cannot be sent. A worker that gets no value warns and keeps
    its own, which may be the same. If its own is only a None placeholder, it may raise ProgramError instead.
    A `source` rank other than 0 gives a warning, and nothing is sent.
    """
    if source:
        _warn(f"only the chief can broadcast, not process {source}", "broadcast from process 0")
        return value
    try:
        return _broadcast(value, strict=False)
    except StoreUnavailableError:
        _warn("the aggregator or the chief is too old for a broadcast", "use the same version in all images")
        return value


def broadcast_if_made(value: T) -> T:
    """Return `value` as the chief (rank 0) passed it to this same call, or else this process's own.

    This is for a library's internal broadcasts, which the chief may not make too, so it never warns.
    """
    with suppress(StoreUnavailableError, TypeError):
        if STORE.writable:
            _store(CALLS.count("broadcast"), encode_exactly(value))
        elif role() == "worker" and (data := _read()):
            value = decode_exactly(data)
    return value


def broadcast_tensor(tensor: Tensor, source: int = 0) -> Tensor:
    """Overwrite a worker's tensor with that of the chief, the process that acts as rank 0; return it.

    A `source` rank other than 0 gives a warning, and leaves the tensor unchanged.
    """
    if (received := broadcast_object(tensor, source)) is not tensor:
        tensor.data.copy_(received.reshape(tensor.shape))
    return tensor


def broadcast_object_list(objects: list[Any], source: int = 0) -> list[Any]:
    """Overwrite a worker's list with the items of the chief, the process that acts as rank 0; return it.

    A `source` rank other than 0 gives a warning, and leaves the list unchanged.
    """
    objects[:] = broadcast_object(objects, source)
    return objects


def _broadcast(value: T, *, strict: bool) -> T:
    CALLS.update_position()
    if CALLS.within_step and value is False and decides_exit(call_site()):
        return value  # the chief's last value may be the one that ended the previous phase
    if role() == "worker":
        return _receive(value, strict=strict)
    if STORE.writable:
        try:
            data = encode_exactly(value)
        except TypeError as error:
            if strict:
                raise ProgramError(f"{script_line()}: {error} to the workers; {_SEND_PLAIN_DATA}") from None
            data = _NOT_SENT
        _send(data)
    return value


def _store(call: Call, data: bytes) -> bool:
    """Store the encoded value of a broadcast, so that the workers get it in their next step.

    Only the chief, the copy of the script that acts as rank 0, calls this. Returns whether the value differs
    from the previous one of the same `call` in the script.
    """
    step, micro_batch = CALLS.position
    next_step = step + 1 if micro_batch else step
    changed = SENT.write(call, next_step, data)
    if changed and (training := current_training()) is not None:
        training.published[_VERSION] = str(SENT.size).encode()
    return changed


def _read() -> bytes | None:
    call = CALLS.count("broadcast")  # first, because it may complete a step
    training = current_training()
    version = None if training is None else training.published.get(_VERSION)
    return RECEIVED.read(call, CALLS.position[0], version)


def _send(data: bytes) -> None:
    call = CALLS.count("broadcast")
    is_news = SENT.has(call) or data not in _UNSET_FLAGS
    if _store(call, data) and CALLS.within_step and is_news:
        _warn(
            "the chief has broadcast a new value between two micro-batches, but the workers had already "
            "computed that step",
            "broadcast only between optimizer steps",
        )
    if SENT.size > _LARGE_BYTES:
        notice(
            reasons.LARGE_BROADCASTS,
            f"{script_line()}: the chief and the aggregator keep {SENT.size >> 20} MiB of broadcast values",
            "broadcast a seed or a path instead; the model's parameters need no broadcast",
        )


def _receive(own: T, *, strict: bool) -> T:
    training = current_training()
    step = CALLS.position[0]
    if data := _read():
        received: T = decode_exactly(data)
        return received
    own_items = own if isinstance(own, list) else [own]
    is_placeholder = all(item is None for item in own_items)
    in_forward = training is not None and training.in_forward
    if data == _NOT_SENT:
        fact = "the chief's value has a type that cannot be sent"
        remedy = _SEND_PLAIN_DATA
        is_error = is_placeholder
    elif step != START and not in_forward and (CALLS.within_step or own is False or _in_left_out_loop()):
        return own  # such as a flag to stop, which the chief evidently has not set
    else:
        fact = "a worker has reached a broadcast that the chief has not made"
        remedy = _CALL_EVERYWHERE
        # An earlier chief may have made the call, in steps that this worker only catches up on.
        is_error = STORE.chief == 1 and ((strict and in_forward) or (is_placeholder and step == START))
    if is_error:
        raise ProgramError(f"{script_line()}: {fact}; {remedy}")
    _warn(f"{fact}, so the worker keeps its own value", remedy)
    return own


def _in_left_out_loop() -> bool:
    return LOOP.tracker is not None and LOOP.tracker.leaves_out


def _warn(fact: str, remedy: str) -> None:
    if role() is not None:
        notice(reasons.BROADCAST_NOT_RECEIVED, f"{script_line()}: {fact}", f"{remedy}; {OR_USE_DDP}")


def _barrier_key(name: str | None) -> str | None:
    """Count the script's current barrier call, and return its key in the job's key-value store.

    The key includes `name`, the barrier's optional label. Workers wait until the chief, the process that runs
    the optimizer, sets that key. Returns None if there is no need to wait: outside a job, and after the first
    step, from when a worker is always behind the chief.
    """
    if role() is None:
        return None
    step, _ = CALLS.update_position()
    if step != START:
        return None
    return f"barrier/{name}/{key_of(CALLS.count(f'barrier/{name}'))}"


def _pass_barrier(key: str | None) -> bool:
    """Pass a barrier: the chief (rank 0) sets `key` in the key-value store, and a worker waits for it.

    It does nothing if `key` is None. Returns False if the aggregator or the chief is too old to have that
    store.
    """
    try:
        if key is not None and STORE.writable:
            STORE.set(key, b"")
        elif key is not None and role() == "worker":
            STORE.get(key)
            OVERLAY.barriers += 1
    except StoreUnavailableError:
        return False
    return True


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    with ExitStack() as held:
        if not _held_locks:
            with suppress(OSError):  # some network file systems cannot lock a directory
                directory = os.open(path, os.O_RDONLY)
                held.callback(os.close, directory)
                fcntl.flock(directory, fcntl.LOCK_EX)
                held.callback(fcntl.flock, directory, fcntl.LOCK_UN)  # a fork may still have the descriptor
        _held_locks.append(True)
        held.callback(_held_locks.pop)
        yield
