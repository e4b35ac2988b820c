"""`Client`, the Python API for jobs on a cluster. The CLI is built on it."""

import copy
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, Self

from backupsync_client.cluster import paths
from backupsync_client.cluster.access.auth import Impersonation
from backupsync_client.cluster.checkpoint_volume import deleted_job, list_runs
from backupsync_client.cluster.connection import FIELD_MANAGER, MERGE_PATCH, Connection, Object
from backupsync_client.cluster.deletion import delete_by_name
from backupsync_client.cluster.download import ModelRequest, fetch_model, fetch_trace, outdated_model_warning
from backupsync_client.cluster.errors import Invalid
from backupsync_client.cluster.events import list_events
from backupsync_client.cluster.explain import list_leases, operator_warning, read_details
from backupsync_client.cluster.files import read_files
from backupsync_client.cluster.job_secret import secret_of
from backupsync_client.cluster.logs import Selection, follow_logs, read_logs
from backupsync_client.cluster.pods import Endpoint, endpoints_of, list_pods
from backupsync_client.cluster.project_upload.upload import UploadProgress
from backupsync_client.cluster.references import Reference, check_references, claim_warnings
from backupsync_client.cluster.replacement import replace_job
from backupsync_client.cluster.saved_logs import read_worker_log
from backupsync_client.cluster.submission import (
    Submission,
    check_on_server,
    read_submission,
    send,
    with_stored_values,
)
from backupsync_client.cluster.suspected_nodes import clear_node, list_suspicions
from backupsync_client.cluster.types import File, LogLine, Run, Suspicion, job_of
from backupsync_client.cluster.watch import Until, describe_job, find_job, get_job, wait_for_job, watch_job
from backupsync_client.explain import detail_lines, explain
from backupsync_client.job_types import Event, Job
from backupsync_client.retired_jobs import refusal


class Client:
    """Manages the BackupSyncJobs in one namespace of a cluster. Thread-safe.

    Any method that contacts the API server can raise `Forbidden`, `Unreachable` or `NotInstalled`. All errors
    derive from `backupsync.errors.BackupSyncError`.
    """

    def __init__(
        self,
        *,
        context: str | None = None,
        kubeconfig: str | Path | None = None,
        namespace: str | None = None,
        timeout: float = 30.0,
        as_user: str | None = None,
        as_groups: Sequence[str] = (),
        as_uid: str | None = None,
    ) -> None:
        """Load the cluster's credentials. No request is sent yet.

        Args:
            context: The kubeconfig context. Defaults to the current one.
            kubeconfig: Path to a kubeconfig. Defaults to $KUBECONFIG, then ~/.kube/config, then the pod's
                service account.
            namespace: Defaults to the context's namespace.
            timeout: Seconds to wait for each response from the API server.
            as_user: The user or service account to impersonate, as with `kubectl --as`.
            as_groups: The groups to impersonate.
            as_uid: The UID to impersonate.

        Raises:
            ClusterError: The kubeconfig or the context is missing or unusable.
        """
        groups = [as_groups] if isinstance(as_groups, str) else as_groups
        self._connection = Connection(
            context=context,
            kubeconfig=kubeconfig,
            namespace=namespace,
            timeout=timeout,
            impersonation=Impersonation(as_user, groups, as_uid),
        )

    @property
    def namespace(self) -> str:
        """The namespace this client works in."""
        return self._connection.namespace

    @property
    def context(self) -> str:
        """The name of the kubeconfig context, or `in-cluster` for a pod's service account."""
        return self._connection.context

    def within(self, namespace: str) -> "Client":
        """Return a client for `namespace` that shares this client's connection."""
        other = copy.copy(self)
        other._connection = self._connection.within(namespace)
        return other

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections to the API server."""
        self._connection.close()

    def submit(self, manifest: str | Path, *, program: str | Path | None = None, pack: bool = True) -> Job:
        """Create a job from a manifest file, and upload its program.

        The manifest is validated locally and by a server-side dry run before anything is created.
        Passwords in the addresses of its requirements and variables are stored in a Secret that the job owns.

        Args:
            manifest: Path to the manifest.
            program: File or directory to upload. Defaults to the one that `spec.program` names, next to the
                manifest, with the modules that it imports. Directories are filtered as by
                `submit --project`, with a warning that names what is left out.
            pack: Set to False if the program is already in the worker image.

        Returns:
            The new job.

        Raises:
            DocumentError: The manifest is invalid. The error lists every problem.
            Invalid: The API server rejected the job.
            Conflict: A job with this name already exists.
        """
        packed = None if program is None else Path(program)
        submission = read_submission(Path(manifest), None, self.namespace, packed, pack)
        about_claims = claim_warnings(submission.job)
        for warning in (*submission.remarks, *about_claims):
            warnings.warn(warning, stacklevel=1)
        return self.send(submission)

    def send(self, submission: Submission, progress: UploadProgress | None = None) -> Job:
        """Create a job from the validated manifest and packed code that `read_submission` returns.

        Returns the new job, and raises as `submit` does. `progress` is called during the upload of a large
        project.
        """
        return send(self._connection, submission, progress)

    def check(self, submission: Submission, required: Sequence[Reference] = ()) -> Sequence[str]:
        """Check a submission against the cluster, and create nothing.

        Args:
            submission: The result of `read_submission`.
            required: The Secrets and claims that must exist already.

        Returns:
            Warnings, such as about a missing Secret or claim that is not in `required`.

        Raises:
            Invalid: The API server rejected the job.
            NotFound: A required Secret or claim is missing.
        """
        submission = with_stored_values(self._connection, submission)
        check_on_server(self._connection, submission)
        created = (
            [*submission.others, secret_of(submission.job)] if submission.secret_data else submission.others
        )
        about_references = check_references(self._connection, submission.job, created, required)
        return [*about_references, *claim_warnings(submission.job)]

    def replace(
        self,
        submission: Submission,
        progress: UploadProgress | None = None,
        *,
        resume: bool = False,
        on_wait: Callable[[str], object] | None = None,
    ) -> tuple[Job, str]:
        """Create a job in place of a finished or suspended one with the same name, whose files are kept.

        If that job is being suspended, this waits for up to its `suspendGraceSeconds` and two more minutes.

        Args:
            submission: The result of `read_submission`.
            progress: Called during the upload of a large project.
            resume: Continue the earlier job from its latest checkpoint, also if it has been deleted.
            on_wait: Called with a message when the wait for a suspension begins.

        Returns:
            The new job, and a sentence about the earlier job and its files, which is empty if there was none.

        Raises:
            Conflict: The earlier job has not stopped, or its storage does not fit the new job.
            TimedOut: The earlier job is still being suspended.
            NotFound: With `resume`, there is neither an earlier job nor a checkpoint of one.
            BackupSyncError: With `resume`, the manifest changes a setting that must stay the same.
        """
        return replace_job(self._connection, submission, progress, resume=resume, on_wait=on_wait)

    def get(self, name: str) -> Job:
        """Get a job.

        Args:
            name: The job's name.

        Returns:
            The job with its current status.

        Raises:
            NotFound: The job does not exist.
        """
        return job_of(get_job(self._connection, name))

    def list(self, *, all_namespaces: bool = False) -> Sequence[Job]:
        """List jobs.

        Args:
            all_namespaces: List the jobs of all namespaces instead of this client's.

        Returns:
            The jobs, sorted by namespace and name.
        """
        path = paths.jobs(None if all_namespaces else self.namespace)
        jobs = [job_of(document) for document in self._connection.items(path, "jobs")]
        return sorted(jobs, key=lambda job: (job.namespace, job.name))

    def wait(
        self,
        name: str,
        until: Until = "succeeded",
        *,
        timeout: float | None = None,
        on_change: Callable[[Job], object] | None = None,
    ) -> Job:
        """Wait until a job reaches a state. Survives restarts of the API server.

        Args:
            name: The job's name.
            until: accepted, running, suspended, succeeded, failed, finished or deleted.
            timeout: Seconds to wait. None waits forever.
            on_change: Called with the job each time it changes.

        Returns:
            The job as last seen.

        Raises:
            NotFound: The job does not exist.
            Ended: The job can no longer reach the state, for example because it failed.
            TimedOut: The timeout expired.
        """
        return wait_for_job(self._connection, name, until, timeout, on_change)

    def watch(self, name: str, *, timeout: float | None = None) -> Iterator[Job]:
        """Watch a job until it is deleted.

        Args:
            name: The job's name.
            timeout: Stop after this many seconds. None watches forever.

        Yields:
            The job, immediately and after each change.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        for document in watch_job(self._connection, name, deadline):
            if document is None:
                return
            yield job_of(document)

    def logs(
        self,
        name: str,
        *,
        rank: int | None = None,
        role: Literal["aggregator", "shard", "worker"] | None = None,
        attempt: int | None = None,
        previous: bool = False,
        follow: bool = False,
    ) -> Iterator[LogLine]:
        """Read the logs of a job's pods. By default, reads the latest attempt of each worker or other role.

        Attempts count from 1. Each replacement of a pod is a new one, and so is each restart of a DDP job's
        ranks.

        Args:
            name: The job's name.
            rank: Read only the worker with this rank or, with the role "shard", the shard with this index.
            role: Read only the pods of this role.
            attempt: Read this attempt instead of the latest.
            previous: Read the attempt before the latest.
            follow: Stream until the job ends, including pods that start later.

        Returns:
            The lines, merged by time. More than 64 pods are read one after another instead. With `rank`, the
            log of a DDP worker whose pod was deleted is read from the job's volume, and has no times.

        Raises:
            NotFound: The job does not exist, or no selected pod has a log.
            Invalid: `follow` is set and more than 64 pods are selected.
        """
        if rank is not None and role != "shard":
            role = "worker"
        selection = Selection(role=role, rank=rank, attempt=attempt, previous=previous)
        if follow:
            return follow_logs(self._connection, self.get(name), selection)
        job = self.get(name)
        if job.ddp and role == "worker" and rank is not None:
            return read_worker_log(self._connection, job, rank, selection)
        return read_logs(self._connection, job, selection)

    def events(self, name: str) -> Sequence[Event]:
        """List the Events of a job and its pods. Clusters usually keep Events for an hour.

        Args:
            name: The job's name.

        Returns:
            The events, oldest first.
        """
        return list_events(self._connection, self.get(name))

    def explain(self, name: str) -> Sequence[str]:
        """Explain a job's state from its conditions, pods, events and the operator's decisions.

        Args:
            name: The job's name.

        Returns:
            Lines of text, the most informative first.
        """
        return detail_lines(read_details(self._connection, self.get(name)))

    def describe(self, name: str, *, everything: bool = False, flags: str = "--cluster") -> Sequence[str]:
        """Say how a job is doing, why, and what comes next, as `backupsync explain` does.

        Args:
            name: The job's name.
            everything: Whether to add the normal conditions and the earlier decisions.
            flags: The CLI options, such as `--cluster`, that suggested commands need to find the job.

        Returns:
            Three lines with the answer, followed by the details.
        """
        return explain(read_details(self._connection, self.get(name), flags), everything=everything)

    def unattended(self, job: Job) -> str:
        """Check whether an operator is managing a job.

        Args:
            job: The job, as returned by `get`.

        Returns:
            A warning if no operator is. An empty string if one is, or if that cannot be determined.
        """
        leases = list_leases(self._connection, job.namespace)
        return operator_warning(job, leases, self._connection.now())

    def suspected_nodes(self) -> Sequence[Suspicion]:
        """List the nodes that the cluster's operators suspect of being slow or faulty.

        A user who may not list the Leases of all namespaces needs a client for the operator's namespace.

        Returns:
            One suspicion for each node and job, ordered by node and then by time.

        Raises:
            NotFound: No operator was found.
        """
        return list_suspicions(self._connection)

    def clear_node(self, node: str) -> Sequence[Suspicion]:
        """Stop suspecting a node, until a job has new evidence against it.

        Args:
            node: The node's name.

        Returns:
            The suspicions that were cleared, which are none if the node was not suspected.

        Raises:
            NotFound: No operator was found.
        """
        return clear_node(self._connection, node)

    def endpoints(self, name: str) -> Sequence[Endpoint]:
        """Find the /metrics endpoints of a job.

        Args:
            name: The job's name.

        Returns:
            The cluster-internal address of each running pod.
        """
        self.get(name)
        return endpoints_of(list_pods(self._connection, self.namespace, name))

    def scale(self, name: str, *, workers: int | None = None, backup_workers: int | None = None) -> Job:
        """Change a job's number of workers (N), of backup workers (b), or both, in one update.

        Args:
            name: The job's name.
            workers: N, the number of gradients averaged in each iteration.
            backup_workers: b, the number of workers in addition to N.

        Returns:
            The updated job.

        Raises:
            Invalid: Neither value is given, or the API server rejected the change.
        """
        wanted = {"workers": workers, "backupWorkers": backup_workers}
        changed = {key: value for key, value in wanted.items() if value is not None}
        if not changed:
            what = describe_job(self._connection, name)
            raise Invalid(f"{what}: nothing to change; pass workers, backup_workers, or both")
        return self._patch(name, {"spec": {"aggregation": changed}})

    def suspend(self, name: str) -> Job:
        """Ask the job `name` to write a checkpoint and stop its pods, and return the updated job.

        A job that would lose its progress trains on, such as a DDP job without `program.resumes`. Its
        condition Suspended then has the reason SuspendRefused, and `wait(name, "suspended")` raises Ended.
        """
        return self._patch(name, {"spec": {"runPolicy": {"suspend": True}}})

    def resume(self, name: str) -> Job:
        """Resume the suspended job `name` from its checkpoint, and return the updated job."""
        return self._patch(name, {"spec": {"runPolicy": {"suspend": False}}})

    def delete(
        self,
        name: str,
        *,
        checkpoints: bool = False,
        all_runs: bool = False,
        wait: bool = False,
        timeout: float | None = None,
    ) -> str | None:
        """Delete a job.

        Args:
            name: The job's name.
            checkpoints: Also delete the checkpoint volume. Otherwise `spec.checkpoint.retention` decides.
            all_runs: With `checkpoints`, delete the volume even if it holds the results of earlier jobs with
                this name, or if it is all that remains of the job.
            wait: Wait until the job and its pods are gone.
            timeout: Seconds to wait. None waits forever.

        Returns:
            The name of the PersistentVolumeClaim that is kept, or None.

        Raises:
            NotFound: The job does not exist.
            Conflict: The volume may hold other runs, and `all_runs` is not set. Nothing was deleted.
            TimedOut: The timeout expired.
        """
        return delete_by_name(
            self._connection, name, checkpoints=checkpoints, all_runs=all_runs, wait=wait, timeout=timeout
        )

    def get_model(
        self,
        name: str,
        out: Path,
        *,
        averaged: bool = False,
        image: str | None = None,
        best: bool = False,
        iteration: int | None = None,
        overwrite: bool = False,
        warn: Callable[[str], object] = warnings.warn,
    ) -> Sequence[Path]:
        """Download a job's final model, or the model in its latest checkpoint if it has not finished.

        The model is read from the aggregator's pod while that runs, and otherwise through a temporary pod
        that mounts the checkpoint volume read-only. An object store is read directly.

        Args:
            name: The job's name.
            out: The directory to write `model.safetensors` to.
            averaged: Also download the moving average, `model-ema.safetensors`.
            image: Any image with python3, for the temporary pod. Defaults to the aggregator's image. Required
                if the job was deleted and only its volume remains.
            best: Download `model-best.safetensors` instead.
            iteration: Take the model from the checkpoint of this iteration, which `checkpoints` lists.
            overwrite: Also replace a different file that is not from this job's run.
            warn: Called with a message if the model is untrained, if it is older than the job's latest
                iteration, or if a damaged checkpoint was skipped.

        Returns:
            The files that were written.

        Raises:
            NotFound: Neither the job nor its volume exists, or its checkpoints were not kept.
            Invalid: The job's script saves its own model (`program.ddp`); use `get_files`. Or both `best` and
                `iteration` are given.
            Conflict: `out` has another run's model or checkpoints, and `overwrite` is not set.
        """
        if best and iteration is not None:
            raise Invalid(f"iteration={iteration} and best=True each choose a model; pass only one of them")
        request = ModelRequest(
            out, averaged, None, overwrite, lambda text: warn(f"job {name}: {text}"), iteration
        )
        document = self._job_or_claim(name, image)
        files = fetch_model(self._connection, document, request, image, best)
        job = job_of(document)
        reached = job.progress.iteration if job.progress else 0
        warning = outdated_model_warning(files[0], reached, is_running=job.state == "Running")
        if warning and iteration is None:
            request.warn(warning)
        return files

    def files(self, name: str, paths: Sequence[str] = (), *, image: str | None = None) -> Sequence[File]:
        """List the files that a DDP job's script has written, or those in another job's checkpoint directory.

        Args:
            name: The job's name.
            paths: Relative paths of files or directories, or patterns such as `*.json`. Defaults to all.
            image: As for `get_model`.

        Returns:
            The files, sorted by path.

        Raises:
            NotFound: Neither the job nor its volume exists, or its files were not kept.
        """
        return read_files(self._connection, name, paths, None, image)

    def get_files(
        self,
        name: str,
        out: Path,
        paths: Sequence[str] = (),
        *,
        image: str | None = None,
        overwrite: bool = False,
    ) -> Sequence[File]:
        """Download the files that a job has written, or those that match `paths`, into the directory `out`.

        Returns the downloaded files. The arguments and errors are those of `files`, which only lists them.
        Without `overwrite`, a different file that was not downloaded from this run raises `Conflict`.
        """
        return read_files(self._connection, name, paths, out, image, overwrite=overwrite)

    def get_trace(self, name: str, out: Path) -> None:
        """Download the trace (the log of gradients and updates) that a job has written so far.

        Like a model, it is read through a pod or from an object store.

        Args:
            name: The job's name.
            out: The file to write.
        """
        fetch_trace(self._connection, get_job(self._connection, name), out)

    def checkpoints(
        self, name: str, *, remove: Sequence[str] = (), image: str | None = None
    ) -> Sequence[Run]:
        """List the checkpoints of a job and of earlier jobs with its name, and optionally remove some.

        These jobs share one volume, on which each has a `Run`. For a job whose checkpoints are in an object
        store, only its own run is listed.

        Args:
            name: The job's name.
            remove: UIDs of the runs to remove. `all` removes every run but the current job's.
            image: As for `get_model`.

        Returns:
            The runs, oldest first. Removed runs are included, with `removed` set.

        Raises:
            Invalid: The job has no PersistentVolumeClaim of its own, or object store to list.
        """
        return list_runs(self._connection, self._job_or_claim(name, image), remove, image)

    def _job_or_claim(self, name: str, image: str | None) -> Object:
        return find_job(self._connection, name) or deleted_job(self._connection, name, image)

    def _patch(self, name: str, change: dict[str, Any]) -> Job:
        if self.get(name).retired:
            remedy = f"download its files with `backupsync get-files {name}`, and delete it"
            raise Invalid(refusal(name, remedy))
        path = paths.jobs(self.namespace, name)
        query = (("fieldManager", FIELD_MANAGER), ("fieldValidation", "Strict"))
        what = describe_job(self._connection, name)
        return job_of(
            self._connection.request("PATCH", path, what, query=query, body=change, content_type=MERGE_PATCH)
        )
