"""Daemon processes tracked by PID files, with the start time so that a reused PID is never killed."""

import json
import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from cluster.errors import ClusterError, ExitedError
from cluster.shell import run, until

ENTER: Final = 'for group in $CLUSTER_GROUPS; do echo $$ >"$group/cgroup.procs"; done; exec "$@"'


def spawn(
    command: Sequence[str | Path], record: Path, log: Path, groups: Sequence[Path], *, child: bool
) -> int:
    """Start a command in its own session and the given cgroups, record it, and return its PID.

    With `child`, the command forks the real program and waits for it, and that child is recorded.
    """
    record.parent.mkdir(parents=True, exist_ok=True)
    log.parent.mkdir(parents=True, exist_ok=True)
    environment = os.environ | {"CLUSTER_GROUPS": " ".join(map(str, groups))}
    to_log = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    pid = os.posix_spawnp(
        "setsid",  # conda's Python lacks the argument of that name
        ["setsid", "sh", "-c", ENTER, "sh", *map(str, command)],
        environment,
        file_actions=[
            (os.POSIX_SPAWN_OPEN, 0, "/dev/null", os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, str(log), to_log, 0o644),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ],
    )
    remember(record, pid)
    # Until setsid has run, Ctrl-C in the caller's terminal would also end the daemon.
    until(lambda: not alive(pid) or os.getsid(pid) == pid, f"{record.stem} to start its session", timeout=30)
    if child:
        try:
            pid = until(lambda: _only_child(pid), f"{record.stem} to start", timeout=30)
        except ExitedError as error:
            raise ExitedError(f"{record.stem} exited immediately: {tail(log)}") from error
        remember(record, pid)
    return pid


def _only_child(pid: int) -> int:
    if not alive(pid):
        raise ExitedError(f"process {pid} exited before starting its child")
    words = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return int(words[0]) if words else 0


def tail(log: Path, characters: int = 1500) -> str:
    """The end of a log."""
    return log.read_text(errors="replace")[-characters:] if log.exists() else "(no log)"


def remember(record: Path, pid: int) -> None:
    """Write the record of a process."""
    new = record.with_suffix(".new")
    new.write_text(json.dumps({"pid": pid, "started": _started(pid)}))
    new.rename(record)


def recorded(record: Path) -> int | None:
    """Pid of the recorded process, if it is alive."""
    try:
        values = json.loads(record.read_text())
    except FileNotFoundError:
        return None
    pid = int(values["pid"])
    return pid if alive(pid) and _started(pid) == values["started"] else None


def alive(pid: int) -> bool:
    """Whether a process is running. A zombie counts only while it has threads, which still hold its ports."""
    with suppress(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)
    state = _fields(pid)[:1]
    return state not in ([], ["Z"], ["X"]) or (bool(state) and _threads(pid) > 1)


def _threads(pid: int) -> int:
    try:
        return sum(1 for _ in Path(f"/proc/{pid}/task").iterdir())
    except FileNotFoundError:
        return 0


def _started(pid: int) -> int:
    fields = _fields(pid)
    return int(fields[19]) if fields else 0


def _fields(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat from the state onwards; empty if there is no such process."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return []


def end(pid: int, *, grace: float = 10) -> None:
    """Terminate a process, and kill it after `grace` seconds, or immediately if that is 0."""
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM if grace else signal.SIGKILL)
    try:
        until(lambda: not alive(pid), f"process {pid} to exit", timeout=grace or 30)
    except ClusterError:
        if not grace:
            raise
        end(pid, grace=0)


def stop(record: Path, *, grace: float = 10) -> None:
    """Stop the recorded process and delete its record."""
    if pid := recorded(record):
        end(pid, grace=grace)
    record.unlink(missing_ok=True)


def pids_in_namespace(namespace: str) -> Iterator[int]:
    """Every process in a named network namespace, recorded or not."""
    for word in run(["ip", "netns", "pids", namespace], check=False).split():
        yield int(word)
