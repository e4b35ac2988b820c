"""A rank's heartbeats, which say where it is once it stands still. They are made in the connection's thread.

This module does not import torch, because a script may first set variables for it.
"""

import math
import threading
import time
from collections.abc import Callable
from typing import Final

from msgspec import structs

from backupsync import reasons
from backupsync.protocol.silence import SilenceTimer
from backupsync.protocol.wire.ddp_messages import IDLE_SECONDS, Heartbeat, Position
from backupsync.reasons import Remark
from backupsync_worker.ddp.measurement import flight_recorder
from backupsync_worker.ddp.measurement.host_times import HostTimes
from backupsync_worker.runtime.stacks import Frame, HandledException, Stack, printable, read_stacks, user_line

_MAX_FRAMES: Final = 24
_INNERMOST_FRAMES: Final = 12
"""So many frames are always in a hung rank's stack. Of the outer frames, only the user's own are."""
_OURS: Final = (
    "/backupsync_worker/ddp/",
    "/backupsync/ddp/",
    "/backupsync/runtime/",
    "<frozen runpy>",
    "/torch/_compile.py",
    "/_dynamo/eval_frame.py",
)
"""Parts of the paths of our hooks and their wrappers, which are left out of reported stacks."""
_MAX_STACK_LENGTH: Final = 4096  # the wire protocol's limit
_NOT_COLLECTIVES: Final = ("destroy", "get_", "is_", "_", "<")
"""The prefixes of the functions in torch.distributed that are not reported as a collective."""
_CONTROL_FLOW: Final = (StopIteration, GeneratorExit)
"""These are not mentioned when a rank hangs while it handles one."""
_LONGEST_GAP: Final = 2.0
"""A longer gap between heartbeats means that the process was paused, which is not a hang."""
_NO_RECORDER: Final = Remark(
    reasons.OBSERVATION_LIMITED,
    "torch's flight recorder has no records of a backend in use, so the report of a hang may lack the "
    "collective, and cannot show mismatched collectives",
    "training is not affected; the recorder is off if TORCH_FR_BUFFER_SIZE is 0, and older versions of torch "
    "record only NCCL, and only with TORCH_NCCL_TRACE_BUFFER_SIZE=2000",
)


class Stillness:
    """Times how long a rank has made no progress and reached no new line. A polling loop counts as stuck."""

    def __init__(self) -> None:
        self._timer = SilenceTimer()
        self._work: object = None
        self._places: set[object] = set()

    @property
    def seconds(self) -> float:
        """The time since the rank last made progress, fetched a batch or reached a new line."""
        return self._timer.seconds

    def update(self, now: float, work: object, place: object) -> None:
        """Reset the timer if `work` has changed, or `place` is a new line of the script."""
        self._timer.advance(now, _LONGEST_GAP)
        if work != self._work:
            self._work = work
            self._places.clear()
        if place not in self._places:
            self._timer.reset()
            self._places.add(place)


class RankMonitor:
    """Builds a rank's heartbeats. `gpu_phase` returns the oldest phase that its GPU has not finished."""

    def __init__(
        self,
        node: str,
        host: HostTimes,
        warn: Callable[[Remark], None],
        gpu_phase: Callable[[], str] = lambda: "",
    ) -> None:
        self.progressed_at = time.monotonic()
        self._node = node[:253]
        self._host = host
        self._warn = warn
        self._gpu_phase = gpu_phase
        self._progress = 0
        self._started: dict[str, int] = {}
        self._operations = 0
        self._finished_on_gpus: list[object] | None = None
        """What the GPUs had finished at the last check; None until the host has been idle for a while."""
        self._recorder = flight_recorder.FlightRecorder()
        self._stillness = Stillness()
        self._created_groups = 0
        self._frames: list[Frame] = []
        self._frames_changed_at = -math.inf
        self._exception = ""
        self._last_position: Position | None = None

    def heartbeat(self) -> Heartbeat:
        """Check the rank's progress, and return a heartbeat. If it is idle, that includes its stack."""
        if self._poll_host_progress() or self._poll_gpu_progress():
            self._progress += 1
            self.progressed_at = time.monotonic()
        stack = self._training_stack()
        self._host.sample(stack.frames)
        if stack.frames != self._frames:
            self._frames = stack.frames
            self._frames_changed_at = time.monotonic()
        place = user_line(stack.frames) or tuple(stack.frames)
        self._stillness.update(time.monotonic(), (self._progress, self._host.fetched_at), place)
        self._last_position = self.position() if self.is_idle() else None
        return self.last_heartbeat()

    def last_heartbeat(self) -> Heartbeat:
        """Repeat the last heartbeat with the current counts, as when the script has ended."""
        if self._host.progress.has_joined:
            return Heartbeat(self._node, self._progress, self._last_position)
        counts = self._host.progress.counts()
        # destroy_process_group resets torch's number, although the rank has not created fewer groups.
        self._created_groups = flight_recorder.created_groups() or self._created_groups
        counts = structs.replace(counts, process_groups=self._created_groups)
        return Heartbeat(self._node, self._progress, self._last_position, counts)

    def position(self) -> Position:
        """Describe the script's line at which this rank is, and any collective that it waits for."""
        stack = self._training_stack()
        if not user_line(stack.frames):
            stack = _thread_that_delays_exit() or stack
        called = _called_collective(stack.frames)
        recording = self._recorder.read(self._progress)
        if recording.disabled:
            self._warn(_NO_RECORDER)
        if self._is_working() and not called:  # it may have started a collective whose result it needs later
            recording = flight_recorder.Recording([])
        position = position_of(stack.frames)
        position = structs.replace(
            position,
            # An evaluation may spend most of its time in a loader that keeps delivering.
            in_loader=position.in_loader and time.monotonic() - self._host.fetched_at >= IDLE_SECONDS,
            collective=called,
            started=self._started,
            recorded=recording.complete,
            out_of_data=self._host.out_of_data,
            exception=self._poll_lasting_exception(stack),
            gpu_phase=self._gpu_phase(),
            still_seconds=self._stillness.seconds,
        )
        awaited = recording.awaited(waits_in_call=bool(called))
        if awaited is None:
            return position
        return structs.replace(position, collective=awaited.name, group=awaited.group, number=awaited.number)

    def _poll_lasting_exception(self, stack: Stack) -> str:
        before = self._exception
        self._exception = _describe_exception(stack.exception)
        # Libraries catch many exceptions in passing, so one sighting does not count.
        return before if before == self._exception else ""

    def _is_working(self) -> bool:
        """A thread that waits for other ranks neither changes its stack nor fetches a batch."""
        return time.monotonic() - max(self._frames_changed_at, self._host.fetched_at) < IDLE_SECONDS

    def is_idle(self) -> bool:
        """Whether no collective has started or ended, and no backward pass has ended, for `IDLE_SECONDS`."""
        return time.monotonic() - self.progressed_at >= IDLE_SECONDS

    def _poll_host_progress(self) -> bool:
        # torch's sequence numbers also count the collectives of DDP and of compiled code, which no hook sees.
        started = flight_recorder.started_collectives()
        operations = self._host.progress.operations
        has_started = any(count > self._started.get(group, -1) for group, count in started.items())
        has_finished = operations != self._operations
        self._started = started
        self._operations = operations
        if has_started or has_finished:
            self._finished_on_gpus = None
        return has_started or has_finished

    def _poll_gpu_progress(self) -> bool:
        """A host that has run ahead is idle while its GPU works through the queued collectives."""
        if not self.is_idle():
            return False
        before = self._finished_on_gpus
        self._finished_on_gpus = flight_recorder.finished_on_gpus()
        return before not in (None, self._finished_on_gpus)

    def _training_stack(self) -> Stack:
        main = threading.main_thread().ident or 0
        thread = self._host.thread or main
        stacks = read_stacks(thread) or read_stacks(main)
        return next(iter(stacks.values()), Stack([]))


def position_of(frames: list[Frame]) -> Position:
    """Describe a rank's stack for a report of a hang, without source code or values."""
    script_frames = [frame for frame in frames if not _is_ours(frame)]
    outer = [frame for frame in script_frames[:-_INNERMOST_FRAMES] if user_line([frame])]
    shown = outer + script_frames[-_INNERMOST_FRAMES:]
    lines = [f'  File "{file}", line {line}, in {name}' for file, line, name, _ in shown[-_MAX_FRAMES:]]
    stack = printable("\n".join(lines))
    while len(stack) > _MAX_STACK_LENGTH:
        del lines[0]
        stack = printable("\n".join(lines))
    in_loader = any(frame.file.endswith("/utils/data/dataloader.py") for frame in frames)
    return Position(line=_line_of(frames), stack=stack, in_loader=in_loader)


def _is_ours(frame: Frame) -> bool:
    return any(part in frame.file for part in _OURS)


def _line_of(frames: list[Frame]) -> str:
    if line := user_line(frames):
        return line
    others = [frame for frame in frames if not _is_ours(frame) and not frame.file.startswith("<")]
    if not others:
        return ""
    innermost = others[-1]
    file_name = innermost.file.rpartition("/")[2]
    return printable(f"{file_name[:100]}, line {innermost.line}")


def _thread_that_delays_exit() -> Stack | None:
    if threading.main_thread().is_alive():
        return None
    stacks = read_stacks()
    awaited = (stacks.get(thread.ident or 0) for thread in threading.enumerate() if not thread.daemon)
    return next((stack for stack in awaited if stack and user_line(stack.frames)), None)


def _describe_exception(exception: HandledException | None) -> str:
    """Describe an error by its type and line. Its message may hold the user's data, and is left out."""
    if exception is None or issubclass(exception.kind, _CONTROL_FLOW):
        return ""
    name = printable(exception.kind.__name__[:100])
    line = _line_of(exception.frames)
    return f"{name} from {line}" if line else name


def _called_collective(frames: list[Frame]) -> str:
    """Read the call from the stack, since the flight recorder may be off or lack `isend` and `irecv`."""
    c10d_functions = [frame.function for frame in frames if frame.file.endswith("/distributed_c10d.py")]
    if c10d_functions:
        outermost = c10d_functions[0]
        return "" if outermost.startswith(_NOT_COLLECTIVES) else outermost
    for frame in frames[-2:]:  # `Reporter.collective` may be the innermost
        if frame.file.endswith("/ddp/hooks.py") and frame.function == "_collective":
            return "Work.wait"
    return ""
