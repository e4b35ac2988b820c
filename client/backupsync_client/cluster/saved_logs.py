"""Reads the log of a DDP job's worker, from the job's volume if its pod is gone or runs a later attempt."""

from collections.abc import Iterable, Iterator
from typing import Final

from backupsync.planner.kube.checkpoint_storage import can_share, checkpoint_location, run_uid
from backupsync.planner.kube.names import pod_name
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.runtime.working_directory import saved_output_paths
from backupsync_client.cluster.checkpoint_volume import parse_job, pod_with_checkpoints
from backupsync_client.cluster.connection import Connection
from backupsync_client.cluster.logs import Selection, latest_attempt, read_logs
from backupsync_client.cluster.pods import Pod, list_pods
from backupsync_client.cluster.types import LogLine
from backupsync_client.cluster.watch import find_job
from backupsync_client.job_types import Job

_PRINT_FILES: Final = """
import os, sys
for path in filter(os.path.exists, sys.argv[1:]):
    sys.stdout.buffer.write(open(path, "rb").read())
"""


def read_worker_log(connection: Connection, job: Job, rank: int, selection: Selection) -> Iterator[LogLine]:
    """Yield one attempt's log of a DDP worker, from its pod or the job's volume. Raises NotFound."""
    pods = dict(list_pods(connection, job.namespace, job.name, job.uid))
    latest = latest_attempt(job) or max((pod.attempt for pod in pods if pod.role == "worker"), default=0)
    default_attempt = latest - 1 if selection.previous else latest
    worker = ReplicaId("worker", rank, selection.attempt or default_attempt)
    if 0 < worker.attempt <= latest:
        if not (selection.previous and latest_attempt(job)):
            selection = Selection(role="worker", rank=rank, attempt=worker.attempt)
        ended = worker.attempt < latest or job.finished or job.suspend
        own_pods = [pod for replica, pod in pods.items() if _has_whole_log(job, worker, replica, pod)]
        deleted = all("deletionTimestamp" in pod["metadata"] for pod in own_pods)
        attempts = selection.attempts_to_search(worker.attempt)
        saved = _saved_lines(connection, job, rank, attempts) if ended and deleted else []
        if saved:
            yield from saved
            return
    yield from read_logs(connection, job, selection)


def _has_whole_log(job: Job, worker: ReplicaId, replica: ReplicaId, pod: Pod) -> bool:
    """Whether `pod` has all output of `worker`. After a restart, the kubelet may have dropped it."""
    is_current = any(
        member.pod == pod["metadata"]["name"] for member in job.ranks if member.rank == worker.rank
    )
    return worker.attempt == latest_attempt(job) if is_current else replica == worker


def _saved_lines(connection: Connection, job: Job, rank: int, attempts: Iterable[int]) -> list[LogLine]:
    if (resource := find_job(connection, job.name)) is None:
        return []
    parsed = parse_job(resource)
    uid = run_uid(resource)
    place = checkpoint_location(parsed, uid)
    if not place.durable or (rank and not can_share(parsed, place, "worker")):
        return []
    with pod_with_checkpoints(connection, resource, place, None) as reader:
        for attempt in attempts:
            files = saved_output_paths(place.directory, uid, rank, attempt)
            if saved := reader.output_of(["python3", "-c", _PRINT_FILES, *files]):
                pod = pod_name(job.name, ReplicaId("worker", rank, attempt))
                return [
                    LogLine(pod=pod, role="worker", rank=rank, attempt=attempt, time="", text=text)
                    for text in saved.decode(errors="replace").removesuffix("\n").split("\n")
                ]
    return []
