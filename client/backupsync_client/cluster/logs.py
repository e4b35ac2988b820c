"""Reads and follows the logs of a job's pods, across pod replacements.

The follower lists the pods every second and reads each new one in its own thread. The pod of a DDP worker
can run several attempts, which a line in its log separates.
"""

import heapq
import queue
import re
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack
from typing import Final

from msgspec import Struct

from backupsync.planner.lifecycle.types.observed import ReplicaId, Role
from backupsync.runtime.working_directory import NEW_ATTEMPT
from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import Connection, RetryPolicy
from backupsync_client.cluster.errors import ClusterError, Invalid, NotFound, Unreachable
from backupsync_client.cluster.pods import Pod, list_pods, state_of
from backupsync_client.cluster.types import LogLine, job_of
from backupsync_client.cluster.watch import find_job
from backupsync_client.job_types import Job

MAX_FOLLOWED: Final = 64
"""Maximum number of pods followed at once. Each needs a connection."""
_POLL_SECONDS: Final = 1.0
_MAX_NAMED_PODS: Final = 8
_NEW_ATTEMPT: Final = re.compile(NEW_ATTEMPT.replace("%d", r"(\d+)"))

Key = tuple[Role, int]


class Selection(Struct, frozen=True, kw_only=True):
    """Selects the pods whose logs are read."""

    role: Role | None = None
    rank: int | None = None
    attempt: int | None = None
    previous: bool = False

    def matches(self, replica: ReplicaId) -> bool:
        """Whether a pod's role and rank are selected."""
        return self.role in (None, replica.role) and (self.rank is None or self.rank == replica.rank)

    def attempts_to_search(self, wanted: int) -> range:
        """Return `wanted`, and with `--previous` all earlier attempts, as a restart can skip a number."""
        earliest = 1 if self.previous else wanted
        return range(wanted, earliest - 1, -1)

    def __str__(self) -> str:
        who: str = self.role or "any pod"
        if self.rank is not None:
            who = f"{self.role or 'worker'} {self.rank}"
        return f"{who} (attempt {self.attempt})" if self.attempt is not None else who


def latest_attempt(job: Job) -> int:
    """Return the attempt that all workers of a DDP job share; 0 before it starts, or for another job."""
    return max((member.attempt for member in job.ranks), default=0) if job.ddp else 0


def _wanted_attempt(job: Job, selection: Selection) -> int:
    if selection.attempt is not None:
        return selection.attempt
    return latest_attempt(job) - 1 if selection.previous else latest_attempt(job)


def select_pods(
    pods: list[tuple[ReplicaId, Pod]], selection: Selection, job: Job | None = None
) -> list[tuple[ReplicaId, Pod]]:
    """Pick at most one of the sorted `pods` per role and rank, by default the latest."""
    ranks: dict[Key, list[tuple[ReplicaId, Pod]]] = {}
    for replica, pod in pods:
        if selection.matches(replica):
            ranks.setdefault((replica.role, replica.rank), []).append((replica, pod))
    selected = []
    for (role, _), attempts in ranks.items():
        if job is not None and role == "worker" and latest_attempt(job):
            selected += _select_ddp_pod(attempts, selection, job)
        elif selection.attempt is not None:
            selected += [(replica, pod) for replica, pod in attempts if replica.attempt == selection.attempt]
        elif not selection.previous:
            selected.append(attempts[-1])
        elif len(attempts) > 1:
            selected.append(attempts[-2])
    return selected


def _select_ddp_pod(
    pods: list[tuple[ReplicaId, Pod]], selection: Selection, job: Job
) -> list[tuple[ReplicaId, Pod]]:
    """Of one DDP worker's pods, return the one that may have the selected attempt's log, or []."""
    wanted = _wanted_attempt(job, selection)
    if wanted >= latest_attempt(job):
        names = {member.pod for member in job.ranks if member.attempt == wanted}
        current = [(r, pod) for r, pod in pods if pod["metadata"]["name"] in names]
        if current or selection.attempt is not None:
            return current or [(r, pod) for r, pod in pods if r.attempt == wanted]
    return [(r, pod) for r, pod in pods if r.attempt <= wanted][-1:]


def pods_to_follow(
    pods: list[tuple[ReplicaId, Pod]],
    selection: Selection,
    followed: Mapping[Key, int],
    job: Job | None = None,
) -> list[tuple[ReplicaId, Pod]]:
    """Return the pods to start streaming, given the latest attempt that is `followed` for each rank."""
    selected = select_pods(pods, selection, job)
    first = [item for item in selected if _key(item[0]) not in followed]
    if selection.attempt is not None:
        return first
    if job is not None and latest_attempt(job):
        # A DDP worker's replacement is followed only once it has taken over, because it may be cancelled.
        pods = [item for item in pods if item[0].role != "worker" or item in selected]
    later = [(r, p) for r, p in pods if selection.matches(r) and r.attempt > followed.get(_key(r), r.attempt)]
    return first + later


def read_logs(connection: Connection, job: Job, selection: Selection) -> Iterator[LogLine]:
    """Yield the existing log lines, merged by time. Raises NotFound if there are none."""
    pods = list_pods(connection, job.namespace, job.name, job.uid)
    readable = []
    for replica, pod in select_pods(pods, selection, job):
        if _container(replica, pod) and (attempt := _shown_attempt(connection, job, selection, replica, pod)):
            readable.append((replica, pod, attempt))
    if not readable:
        raise NotFound(_no_log_message(job, pods, selection))
    # Merging needs one connection per pod, so more pods are read one after another.
    group_size = len(readable) if len(readable) <= MAX_FOLLOWED else 1
    for first in range(0, len(readable), group_size):
        yield from _merged(connection, readable[first : first + group_size])


def _shown_attempt(
    connection: Connection, job: Job, selection: Selection, replica: ReplicaId, pod: Pod
) -> int:
    """Return the attempt whose lines to show from a pod's log; 0 if it did not run the selected one."""
    wanted = _wanted_attempt(job, selection)
    if replica.role != "worker" or not latest_attempt(job) or replica.attempt == wanted:
        return replica.attempt
    with _log(connection, replica, pod) as stream:
        attempts = {line.attempt for line in _lines(replica, pod, stream)}
    if wanted == latest_attempt(job):  # it may not have started, or the kubelet has dropped its first lines
        return max(attempts, default=replica.attempt)
    return next((attempt for attempt in selection.attempts_to_search(wanted) if attempt in attempts), 0)


def last_line(connection: Connection, replica: ReplicaId, pod: Pod) -> str:
    """Return the last line of a pod's log; empty if there is none or it cannot be read."""
    try:
        with _log(connection, replica, pod, tail=1) as stream:
            return [line.text for line in _lines(replica, pod, stream)][-1]
    except (ClusterError, IndexError):
        return ""


def _container(replica: ReplicaId, pod: Pod) -> str:
    """Return the main container, or until that starts the latest init container; "" if none started."""
    state = state_of(replica, pod)
    return replica.role if state.started else state.init_container


def _merged(connection: Connection, pods: list[tuple[ReplicaId, Pod, int]]) -> Iterator[LogLine]:
    with ExitStack() as stack:
        logs = []
        for replica, pod, attempt in pods:
            stream = stack.enter_context(_log(connection, replica, pod))
            logs.append(_of_attempt(_lines(replica, pod, stream), attempt))
        yield from heapq.merge(*logs, key=lambda line: line.time)


def _of_attempt(lines: Iterator[LogLine], attempt: int) -> Iterator[LogLine]:
    return (line for line in lines if line.attempt == attempt)


def follow_logs(connection: Connection, job: Job, selection: Selection) -> Iterator[LogLine]:
    """Yield lines as they arrive, until the job has ended and every log is read."""
    follower = _Follower(connection, job, selection)
    try:
        yield from follower.lines()
    finally:
        follower.stop()


class _Follower:
    """Streams the logs of a job's pods, including later ones, with one thread per pod and a shared queue."""

    def __init__(self, connection: Connection, job: Job, selection: Selection) -> None:
        self._connection = connection
        self._job = job
        self._selection = selection
        self._lines: queue.Queue[LogLine | ClusterError] = queue.Queue(maxsize=10_000)
        self._readers: list[threading.Thread] = []
        self._followed: dict[Key, int] = {}
        self._latest: dict[str, tuple[ReplicaId, Pod]] = {}
        """The pods by name. The dict is replaced as a whole, so the reading threads need no lock."""
        self._stopping = threading.Event()
        self._retry = RetryPolicy()

    def stop(self) -> None:
        """Tell the reading threads to stop. They are daemons, and exit at their next line."""
        self._stopping.set()

    def lines(self) -> Iterator[LogLine]:
        polled_at = -_POLL_SECONDS
        is_over = False
        while True:
            if time.monotonic() - polled_at >= _POLL_SECONDS:
                is_over = self._poll()
                polled_at = time.monotonic()
            is_idle = is_over and not any(reader.is_alive() for reader in self._readers)
            try:
                item = self._lines.get(timeout=0.1)
            except queue.Empty:
                if is_idle:
                    return
                continue
            if isinstance(item, ClusterError):
                raise item
            yield item

    def _poll(self) -> bool:
        """List the job's pods, and start a thread for each new log. Returns True if no more will appear."""
        job = self._job
        try:
            over = self._poll_for_end()
            pods = list_pods(self._connection, job.namespace, job.name, job.uid)
        except ClusterError as error:
            self._retry.raise_if_fatal(error)
            return False
        self._retry.record_success()
        self._latest = {pod["metadata"]["name"]: (replica, pod) for replica, pod in pods}
        for replica, pod in pods_to_follow(pods, self._selection, self._followed, self._job):
            self._start_reader(replica, pod)
        return over or (self._selection.attempt is not None and bool(self._followed))

    def _poll_for_end(self) -> bool:
        """Whether the job has ended. Call this before listing pods, so that no late pod is missed."""
        if (document := find_job(self._connection, self._job.name)) is None:
            return True
        current = job_of(document)
        if current.uid == self._job.uid:
            self._job = current
        return current.finished or current.uid != self._job.uid

    def _start_reader(self, replica: ReplicaId, pod: Pod) -> None:
        if sum(reader.is_alive() for reader in self._readers) >= MAX_FOLLOWED:
            raise Invalid(
                f"job {self._job.name}: cannot follow more than {MAX_FOLLOWED} pods at once; select one with "
                "--rank, --shard or --aggregator, or omit --follow to read them one after another"
            )
        self._followed[_key(replica)] = replica.attempt
        name = pod["metadata"]["name"]
        reader = threading.Thread(target=self._follow, args=(name,), daemon=True, name=f"log of {name}")
        self._readers.append(reader)
        reader.start()

    def _follow(self, name: str) -> None:
        """Read one pod's log to its end, reconnecting without repeating lines."""
        last_lines: dict[str, LogLine | None] = {}
        first_attempt: int | None = None
        retry = RetryPolicy()
        retry.record_success()  # listing the pods has just succeeded
        try:
            while not self._stopping.is_set():
                listed = self._latest.get(name)
                if listed is None:
                    return
                state = state_of(*listed)
                try:
                    if container := _container(*listed):
                        first_attempt = first_attempt or self._first_attempt(*listed)
                        last_line = self._read_stream(*listed, last_lines.get(container), first_attempt)
                        last_lines[container] = last_line
                        retry.record_success()
                        if last_line is not None and self._is_too_late(last_line):
                            return
                    if state.ended:
                        return
                except ClusterError as error:
                    retry.raise_if_fatal(error)
                self._stopping.wait(_POLL_SECONDS / 2)
        except NotFound:
            return
        except ClusterError as error:
            self._lines.put(error)

    def _first_attempt(self, replica: ReplicaId, pod: Pod) -> int:
        if self._selection.attempt is not None:
            return self._selection.attempt
        return _shown_attempt(self._connection, self._job, self._selection, replica, pod) or replica.attempt

    def _is_too_late(self, line: LogLine) -> bool:
        return self._selection.attempt is not None and line.attempt > self._selection.attempt

    def _read_stream(
        self, replica: ReplicaId, pod: Pod, last_line: LogLine | None, first_attempt: int
    ) -> LogLine | None:
        """Queue a pod's lines after `last_line` until the connection ends, and return the last one."""
        since = "" if last_line is None else last_line.time
        attempt = replica.attempt if last_line is None else last_line.attempt
        follow = state_of(replica, pod).started  # init containers are polled: a native sidecar never ends
        try:
            with _log(self._connection, replica, pod, follow=follow, since=since) as stream:
                for line in _lines(replica, pod, stream, attempt):
                    if line.time <= since:
                        continue
                    last_line = line
                    if self._stopping.is_set() or self._is_too_late(line):
                        break
                    if line.attempt >= first_attempt:
                        self._lines.put(line)
        except (Unreachable, Invalid):
            pass  # disconnected, or the container has not started; the caller retries
        return last_line


def _key(replica: ReplicaId) -> Key:
    return replica.role, replica.rank


def _log(
    connection: Connection,
    replica: ReplicaId,
    pod: Pod,
    *,
    follow: bool = False,
    since: str = "",
    tail: int = 0,
) -> AbstractContextManager[Iterator[bytes]]:
    meta = pod["metadata"]
    query = [("container", _container(replica, pod)), ("timestamps", "true")]
    if tail:
        query.append(("tailLines", str(tail)))
    if follow:
        query.append(("follow", "true"))
    if since:
        query.append(("sinceTime", since))
    path = paths.core(meta["namespace"], "pods", meta["name"], "log")
    # A quiet program has a quiet log, so only TCP keepalive can detect a dead connection.
    return connection.stream(path, f"log of pod {meta['name']}", query=query, read_timeout=None)


def _lines(replica: ReplicaId, pod: Pod, stream: Iterator[bytes], attempt: int = 0) -> Iterator[LogLine]:
    """Parse a pod's timestamped log, which begins in `attempt`, by default the pod's first."""
    init = state_of(replica, pod).init_container
    attempt = attempt or replica.attempt
    for raw in stream:
        timestamp, _, text = raw.decode("utf-8", "replace").partition(" ")
        if replica.role == "worker" and (new_attempt := _NEW_ATTEMPT.search(text)):
            attempt = max(attempt, int(new_attempt[1]))
        yield LogLine(
            pod=pod["metadata"]["name"],
            role=replica.role,
            rank=replica.rank,
            attempt=attempt,
            time=timestamp,
            text=text.rstrip("\r"),
            init_container=init,
        )


def _no_log_message(job: Job, pods: list[tuple[ReplicaId, Pod]], selection: Selection) -> str:
    waiting = []
    for replica, pod in select_pods(pods, selection, job):
        if _container(replica, pod):  # it has a log, but of other attempts
            continue
        state = state_of(replica, pod)
        problem = f" ({state.problem})" if state.problem else ""
        waiting.append(f"{pod['metadata']['name']} is {state.phase}{problem}")
    with_logs = [p["metadata"]["name"] for r, p in pods if _container(r, p)]
    which = f"the previous attempt of {selection}" if selection.previous else str(selection)
    if waiting:
        cause = "; ".join(waiting[:3])
    elif pods:
        cause = "there is no such pod"
    else:
        cause = "the job has no pods"
    if job.finished and waiting:
        remedy = f"none of its containers started: see `backupsync explain {job.name}`"
    elif job.ddp and not waiting and (job.finished or selection.previous or selection.attempt):
        remedy = (
            "--rank reads the output of a deleted worker from the job's volume, which must be ReadWriteMany "
            "for workers other than 0"
        )
    elif job.finished:
        remedy = "set spec.runPolicy.cleanPodPolicy: None to keep pods"
    else:
        remedy = "use --follow to wait for it"
    logs = f"; pods with a log: {', '.join(with_logs[:_MAX_NAMED_PODS])}" if with_logs else ""
    if len(with_logs) > _MAX_NAMED_PODS:
        logs += " …"
    return f"job {job.name} ({job.state}): no log for {which}: {cause}{logs}; {remedy}"
