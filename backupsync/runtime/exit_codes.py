"""Exit codes of workers and the aggregator, which tell a backend whether to retry.

The codes follow sysexits.h where possible. A process killed by signal S has 128 + S, as in Kubernetes.
"""

from enum import IntEnum, StrEnum
from typing import Final

NO_CHECKPOINT: Final = "finds no checkpoint in"
"""Part of the message of an aggregator that exits with BAD_INPUT because the checkpoints are gone."""
NO_DEBUGGER: Final = "but this worker has no terminal for a debugger"
"""Part of the message of a worker that exits with BAD_INPUT because its program has reached a breakpoint."""
OTHER_PROGRAM: Final = "this worker does not run the job's program"
"""Part of the message of a worker that exits with BAD_INPUT for other files or frozen parameters."""
OTHER_MODEL: Final = "every worker needs the model that the job started with"
"""Part of the message of a worker that exits with BAD_INPUT because its model has other tensors."""
COUPLES_TENSORS: Final = "the optimizer couples its tensors"
"""Part of the message of an aggregator that exits with BAD_INPUT because its job cannot have shards."""
UNUSABLE_GPU: Final = "the pod was given a GPU, but cannot use it"
"""Part of the error message of a process that exits with the code NO_GPU, as torch cannot use its GPU."""
GPU_ACCESS_DENIED: Final = "access to the GPU is denied"
"""Part of the error message about an unusable GPU if the pod's user may not open the GPU's device files."""


class Exit(IntEnum):
    """The exit code of a worker or an aggregator."""

    SUCCESS = 0
    """The process has done its work, or was told to exit."""
    CRASHED = 1
    """The user's code raised an exception, or BackupSync has a bug."""
    BAD_INPUT = 65
    """EX_DATAERR: the user's code or model is invalid, so retrying cannot help."""
    UNAVAILABLE = 69
    """EX_UNAVAILABLE: the aggregator, or a shard (a server for part of the parameters), remained
    unreachable."""
    CANNOT_WRITE = 73
    """EX_CANTCREAT: the checkpoint directory cannot be written."""
    BROKEN = 70
    """EX_SOFTWARE: the user's code raised an error before the worker's first gradient, and the error does not
    look transient. It is retried like any crash, but the job may fail early if the error repeats."""
    HUNG = 71
    """EX_OSERR: the user's code hung, so the worker reported its stack and exited."""
    NO_GPU = 72
    """EX_OSFILE: the pod was given a GPU that torch cannot use. Another node may have a usable one."""
    NOT_COPIED = 74
    """EX_IOERR: a DDP worker's script has succeeded, but files have not reached the volume of worker 0."""
    RESTART = 75
    """EX_TEMPFAIL: a worker's process must be restarted without replacing its pod, or an aggregator exits
    while the job continues."""
    FENCED = 76
    """A newer process, such as a replacement worker or aggregator, has taken this one's place in the job."""
    CONFIGURATION = 78
    """EX_CONFIG: the process is misconfigured (wrong key, port in use, another protocol version)."""
    OUT_OF_MEMORY = 137
    """128 + SIGKILL, as after an OOM kill. MemoryError also exits with it."""


class ExitKind(StrEnum):
    """The classes of process exits, by which the operator or `backupsync run` decides whether to retry."""

    SUCCEEDED = "Succeeded"
    RETRYABLE = "Retryable"
    PERMANENT = "Permanent"
    OUT_OF_MEMORY = "OutOfMemory"
    ASKED = "Asked"
    """The process exited because BackupSync restarted or replaced it. This does not count as a failure."""
    DISRUPTED = "Disrupted"
    """An eviction, preemption or node shutdown, whatever the exit code."""


_PERMANENT = frozenset({Exit.BAD_INPUT, Exit.CANNOT_WRITE, Exit.CONFIGURATION})
_ASKED = frozenset({Exit.RESTART, Exit.FENCED})
_SIGNAL_ORDER: Final = (
    "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP TTIN "
    "TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS"
)
_SIGNAL_NAMES: Final = dict(enumerate(_SIGNAL_ORDER.split(), 1)) | {34: "RTMIN", 64: "RTMAX"}
"""Linux's signals by number. A client on macOS or Windows, whose numbers differ, needs them for pods."""
_SIGNAL_CAUSES: Final = {
    "SIGSEGV": "a library accessed invalid memory",
    "SIGBUS": "a mapped file was truncated, or shared memory (/dev/shm) is full",
    "SIGABRT": "a library aborted, usually after printing why",
    "SIGFPE": "a library divided an integer by zero",
    "SIGILL": "a library was built for a different CPU",
    "SIGKILL": "a user or the kernel killed the process",
    "SIGTERM": "the process was asked to terminate",
}


def kind_of(code: int) -> ExitKind:
    """Classify an exit code. A negative code is a signal, as `subprocess` reports it."""
    if code < 0:
        code = 128 - code
    if code == Exit.SUCCESS:
        return ExitKind.SUCCEEDED
    if code in _PERMANENT:
        return ExitKind.PERMANENT
    if code in _ASKED:
        return ExitKind.ASKED
    if code == Exit.OUT_OF_MEMORY:
        return ExitKind.OUT_OF_MEMORY
    return ExitKind.RETRYABLE


def killed_by(code: int | None) -> str:
    """Describe the signal behind an exit code and its usual cause; return "" for other codes."""
    if code is None:
        return ""
    number = -code if code < 0 else code - 128
    if number not in _SIGNAL_NAMES:
        return ""
    name = f"SIG{_SIGNAL_NAMES[number]}"
    meaning = _SIGNAL_CAUSES.get(name)
    return f"killed by signal {number} ({name})" + (f": {meaning}" if meaning else "")
