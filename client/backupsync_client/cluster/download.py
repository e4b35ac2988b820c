"""Downloads a job's model or trace from a pod, an object store or a local directory."""

import hashlib
import json
import shutil
import tarfile
import tempfile
from functools import partial
from pathlib import Path
from typing import Any, Final

from backupsync.checkpoints.layout import (
    AVERAGED,
    BEST,
    DOCUMENT,
    FILE_PATTERN,
    MODEL,
    MODELS,
    PATTERN,
    STATE,
    SUMS,
    is_checkpoint_file,
    newest_checkpoint_files,
)
from backupsync.checkpoints.model_metadata import origin_metadata
from backupsync.checkpoints.object_store import ObjectStore, StoreError
from backupsync.checkpoints.shard_files import is_sharded, merge_shard_files
from backupsync.errors import CheckpointError
from backupsync.kube.checkpoint_storage import aggregator_location, checkpoint_location, resume_uid, run_uid
from backupsync.runtime.working_directory import OWN_DIRECTORY
from backupsync_client.cluster import paths
from backupsync_client.cluster.checkpoint_volume import (
    EMPTY_DIR_GONE,
    FIND_RUNS,
    parse_job,
    pod_with_checkpoints,
    retained_volume,
    temporary_reader,
)
from backupsync_client.cluster.connection import Connection, Object
from backupsync_client.cluster.errors import ClusterError, Invalid, NotFound
from backupsync_client.cluster.pod_exec import CommandOutput
from backupsync_client.cluster.safetensors_file import extract_model, move_into_place, read_header
from backupsync_client.cluster.types import job_of

NO_BEST: Final = (
    "contains no best model; a job saves one only if spec.checkpoint.best is set and at least one "
    "evaluation has run"
)
# Runs in the pod and prints a tar archive, or fails with one line on stderr. It opens all files before
# sending any, because the aggregator may delete the checkpoint meanwhile.
_NAMES: Final = (
    f"PATTERN, MODELS, FILES, SUMS = {PATTERN!r}, {(MODEL, AVERAGED)!r}, {FILE_PATTERN!r}, {SUMS!r}"
)
MODEL_SCRIPT: Final = (
    f"{FIND_RUNS}\n{_NAMES}; BEST, NO_BEST, OWN = {BEST!r}, {NO_BEST!r}, {OWN_DIRECTORY!r}"
    + r"""
import re, sys, tarfile
root, kind = sys.argv[1:]
if kind.startswith("retained") and os.path.isdir(root):
    # Every job that used this claim has its own directory below checkpoint.path; use the newest.
    root = max(find_runs(root).values(), key=os.path.getmtime, default=root)
    if os.path.isdir(os.path.join(root, OWN)):
        sys.exit("the script of this job saved its own model; download it with `backupsync get-files`")
def newest():
    found = []
    for name in os.listdir(root):
        match = re.fullmatch(PATTERN, name)
        if match:
            iteration, epoch, again = (int(part or 0) for part in match.groups())
            found.append(((epoch, iteration, again), os.path.join(root, name)))
    return max(found)[1] if found else None
def has_final_model():
    # A job that was resumed after it had succeeded keeps its earlier model until it succeeds again.
    model = os.path.join(root, MODELS[0])
    if not os.path.exists(model):
        return False
    folder = newest()
    if kind == "finished" or folder is None:
        return True
    epoch = re.fullmatch(PATTERN, os.path.basename(folder))[2]
    claim = os.path.join(root, "claims", f"epoch-{epoch}.json")
    return not os.path.exists(claim) or os.path.getmtime(model) >= os.path.getmtime(claim)
def opened():
    if kind.endswith("best"):
        best = os.path.join(root, BEST)
        return [(BEST, open(best, "rb"))] if os.path.exists(best) else sys.exit(f"{root}: {NO_BEST}")
    if kind != "newest" and has_final_model():
        there = [n for n in MODELS if os.path.exists(os.path.join(root, n))]
        return [(n, open(os.path.join(root, n), "rb")) for n in there]
    folder = newest()
    if folder is None:
        return []
    with open(os.path.join(folder, SUMS)) as sums:
        names = [SUMS, *(n for line in sums for n in line.split()[1:2] if re.fullmatch(FILES, n))]
    return [(n, open(os.path.join(folder, n), "rb")) for n in names]
for attempt in range(5):
    try:
        files = opened()
        break
    except FileNotFoundError as error:
        files = []
        if not os.path.isdir(root):
            break
if not files:
    sys.exit(f"no checkpoint in {root} yet" if os.path.isdir(root) else f"there is no directory {root}")
with tarfile.open(fileobj=sys.stdout.buffer, mode="w|", format=tarfile.PAX_FORMAT) as archive:
    for name, file in files:
        archive.addfile(archive.gettarinfo(arcname=name, fileobj=file), file)
"""
)
_ATTEMPTS: Final = 5
_TRACE_SCRIPT: Final = """
import pathlib, sys
files = sorted(pathlib.Path(sys.argv[1]).glob("trace-epoch-*.jsonl"))
if not files:
    sys.exit("there is no trace: the job has not started, or spec.trace.limitMebibytes is 0")
for file in files:
    sys.stdout.buffer.writelines(line for line in file.open("rb") if line.endswith(b"\\n"))
"""


def unpack(output: CommandOutput, folder: Path) -> None:
    """Extract the tar archive of model or checkpoint files that a command in a pod prints into `folder`.

    Raises ClusterError if the command failed or the archive is truncated.
    """
    try:
        with tarfile.open(fileobj=output, mode="r|") as archive:
            for member in archive:
                allowed = member.name in MODELS or is_checkpoint_file(member.name)
                source = archive.extractfile(member) if member.isreg() and allowed else None
                if source is None:
                    raise CheckpointError(
                        f"the model download failed: the pod sent an unexpected file, {member.name!r}"
                    )
                with (folder / member.name).open("xb") as file:
                    shutil.copyfileobj(source, file, 1024 * 1024)
    except tarfile.TarError as error:
        output.finish()
        raise ClusterError(f"the model download was truncated: {error}; try again") from error
    output.finish()


def write_model_files(folder: Path, out: Path, averaged: bool) -> list[Path]:
    """Turn the model or checkpoint that was downloaded to `folder` into verified model files in `out`.

    Returns their paths. With `averaged`, they include the moving average of the weights, unless the download
    is the job's best model.
    """
    if (folder / BEST).exists():
        read_header(folder / BEST)
        return move_into_place({folder / BEST: out / BEST})
    if not (folder / MODEL).exists():
        document = _whole_checkpoint(folder)
        entries = document["schema"]
        iteration = document.get("iteration")
        origin = origin_metadata(document.get("progress", {}))
        extract = partial(extract_model, folder / STATE, entries, iteration=iteration, origin=origin)
        extract(folder / MODEL, averaged=False)
        if averaged:
            extract(folder / AVERAGED, averaged=True)
    elif averaged and not (folder / AVERAGED).exists():
        raise CheckpointError(
            "the job kept no moving average of its weights; set spec.training.emaDecay to keep one"
        )
    names = [MODEL, AVERAGED] if averaged else [MODEL]
    for name in names:
        read_header(folder / name)
    return move_into_place({folder / name: out / name for name in names})


def _whole_checkpoint(folder: Path) -> dict[str, Any]:
    """Verify a downloaded checkpoint's checksums, and return its parsed JSON metadata.

    If several shards wrote the checkpoint, their files are first merged into a single file of tensors.
    """
    _verify(folder)
    document: dict[str, Any] = json.loads((folder / DOCUMENT).read_bytes())
    if not is_sharded(document):
        return document
    (folder / STATE).unlink(missing_ok=True)  # left in a store by an attempt that failed
    try:
        return merge_shard_files(folder, document, folder / STATE)
    except ValueError as error:
        raise CheckpointError(f"the checkpoint is damaged: {error}") from error


def _verify(folder: Path) -> None:
    lines = (folder / SUMS).read_text(encoding="ascii").splitlines() if (folder / SUMS).exists() else []
    sums = {}
    for line in lines:
        digest, _, path = line.partition("  ")
        sums[Path(path).name] = digest
    wanted = dict.fromkeys((SUMS, DOCUMENT, *(sums or [STATE])))
    if missing := [name for name in wanted if not (folder / name).exists()]:
        raise ClusterError(f"the downloaded checkpoint is missing {' and '.join(missing)}; try again")
    for name, digest in sums.items():
        with (folder / name).open("rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() != digest:
                raise CheckpointError(
                    f"the checkpoint's {name} does not match its SHA-256 checksum; try again"
                )


def fetch_stored(place: str, out: Path, kind: str, averaged: bool) -> list[Path]:
    """Copy a job's model from the object store or local directory `place` to `out`, and return the files.

    `kind` is "finished" for the final model, "newest" for the latest checkpoint's, or "best" for the one with
    the best evaluation. Except with "best", `averaged` adds the moving average of the weights. Raises
    CheckpointError.
    """
    store = ObjectStore(place)
    for _ in range(_ATTEMPTS - 1):
        try:
            return _fetch_from_store(store, out, kind, averaged)
        except StoreError as error:  # a running job may delete the checkpoint that is being read
            if not isinstance(error.__cause__, FileNotFoundError):
                raise
    return _fetch_from_store(store, out, kind, averaged)


def _fetch_from_store(store: ObjectStore, out: Path, kind: str, averaged: bool) -> list[Path]:
    names = store.names()
    wanted = newest_checkpoint_files(names)
    if kind == "best":
        wanted = [BEST] if BEST in names else []
    elif kind == "finished" and MODEL in names:
        wanted = [MODEL, AVERAGED] if averaged and AVERAGED in names else [MODEL]
    if not wanted:
        raise CheckpointError(
            f"{store.address}: {NO_BEST if kind == 'best' else 'contains no checkpoint yet'}"
        )
    out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".backupsync-", dir=out) as folder:
        for name in wanted:
            store.download(name, Path(folder, Path(name).name))
        return write_model_files(Path(folder), out, averaged)


def fetch_stored_traces(address: str, out: Path) -> None:
    """Download a job's trace from the object store at `address` into the file `out`.

    Each of the job's successive aggregators uploads its own trace file when it exits, and these files are
    concatenated. Raises CheckpointError if there is none.
    """
    store = ObjectStore(address)
    names = [name for name in store.names() if name.startswith("trace-epoch-")]
    if not names:
        raise CheckpointError(
            f"{address}: contains no trace yet; the job's aggregator uploads this record of the iterations "
            "only when it exits"
        )
    with out.open("wb") as combined, tempfile.TemporaryDirectory(prefix="backupsync-") as folder:
        part = Path(folder, "part")
        for name in names:
            store.download(name, part)
            with part.open("rb") as file:
                shutil.copyfileobj(file, combined)


def fetch_model(
    connection: Connection, job: Object, out: Path, averaged: bool, image: str | None, best: bool = False
) -> list[Path]:
    """Download a cluster job's model into the directory `out`, and return the files.

    It is the final model if the job has succeeded, and else the latest checkpoint's. `averaged` adds the
    moving average of the weights, while `best` selects only the model with the best evaluation. If a
    temporary pod must read the volume, it runs `image`, by default the aggregator's. See `Client.get_model`.
    """
    info = job_of(job)
    place = checkpoint_location(parse_job(job), run_uid(job))
    if place.role != "aggregator":
        raise Invalid(
            f"job {info.name}: its script saves the model itself; list what it has written with "
            f"`backupsync files {info.name}`, and download it with `backupsync get-files {info.name}`"
        )
    if best:
        kind = "best"
    elif info.state == "Succeeded":
        kind = "finished"
    else:
        kind = "newest"
    if place.kind == "Store":
        return fetch_stored(place.directory, out, kind, averaged)
    command = ["python3", "-c", MODEL_SCRIPT, place.directory, kind]
    with pod_with_checkpoints(connection, job, place, image) as (pod, container):
        try:
            return _fetch_from_pod(connection, (info.namespace, pod, container), command, out, averaged)
        except ClusterError as error:
            if container != "aggregator":
                raise
            job = connection.request("GET", paths.jobs(info.namespace, info.name), f"job {info.name}")
            if not job_of(job).finished:
                raise
            if not place.durable:
                raise NotFound(f"job {info.name} has ended ({error}); {EMPTY_DIR_GONE}") from error
    # The job ended during the transfer, and its aggregator with it. Its volume is still there.
    return fetch_model(connection, job, out, averaged, image, best)


def fetch_retained(
    connection: Connection, name: str, out: Path, averaged: bool, image: str | None, best: bool = False
) -> list[Path]:
    """Download the latest model from the volume that the deleted job `name` has left; return the files.

    They go into the directory `out`. `averaged` adds the moving average of the weights, while `best` selects
    only the model with the best evaluation. A temporary pod with `image` reads the volume. Raises NotFound if
    there is no such volume, or if `image` is None.
    """
    deleted_job, place, image = retained_volume(connection, name, image)
    command = ["python3", "-c", MODEL_SCRIPT, place.directory, "retained-best" if best else "retained"]
    with temporary_reader(connection, deleted_job, place, image) as (pod, container):
        return _fetch_from_pod(connection, (connection.namespace, pod, container), command, out, averaged)


def _fetch_from_pod(
    connection: Connection, where: tuple[str, str, str], command: list[str], out: Path, averaged: bool
) -> list[Path]:
    out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".backupsync-", dir=out) as folder:
        with CommandOutput(connection, *where, command) as output:
            unpack(output, Path(folder))
        return write_model_files(Path(folder), out, averaged)


def fetch_trace(connection: Connection, job: Object, out: Path) -> None:
    """Download a cluster job's trace (its log of gradients and updates) into the file `out`."""
    info = job_of(job)
    # A job of a retired kind continued the trace of the job that it resumed.
    uid = resume_uid(job) if info.retired else run_uid(job)
    place = aggregator_location(parse_job(job), uid)
    if place.kind == "Store" and info.state != "Running":
        fetch_stored_traces(place.directory, out)
        return
    command = ["python3", "-c", _TRACE_SCRIPT, place.traces]
    with (
        pod_with_checkpoints(connection, job, place, None) as (pod, container),
        CommandOutput(connection, info.namespace, pod, container, command) as output,
        out.open("wb") as file,
    ):
        shutil.copyfileobj(output, file)
        output.finish()
