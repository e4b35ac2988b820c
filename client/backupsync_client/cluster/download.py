"""Downloads a job's model or trace from a pod, an object store or a local directory."""

import shutil
import tarfile
import tempfile
import warnings
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from tenacity import Retrying, retry_if_exception, stop_after_attempt

from backupsync.analysis.best_and_mean_metrics import Best
from backupsync.checkpoints.extraction import extract_models
from backupsync.checkpoints.layout import (
    ABANDONED,
    AVERAGED,
    BEST,
    FILE_PATTERN,
    MODEL,
    MODELS,
    PATTERN,
    checkpoint_files,
    complete_checkpoints,
    is_checkpoint_file,
)
from backupsync.checkpoints.object_store import ObjectStore, StoreError
from backupsync.checkpoints.resume_iteration import CheckpointListing, files_of
from backupsync.checkpoints.safetensors_file import Damaged, model_iteration, model_run, read_header
from backupsync.errors import CheckpointError
from backupsync.planner.kube.checkpoint_storage import aggregator_location, resume_uid, run_uid
from backupsync.runtime.file_status import exists
from backupsync.runtime.formatting import format_count, join_clauses
from backupsync.runtime.working_directory import OWN_DIRECTORY
from backupsync.spec.pods import value_at
from backupsync_client.cluster import paths
from backupsync_client.cluster.checkpoint_volume import (
    EMPTY_DIR_GONE,
    FIND_RUNS,
    is_deleted,
    parse_job,
    place_of,
    pod_with_checkpoints,
)
from backupsync_client.cluster.connection import Connection, Object
from backupsync_client.cluster.errors import ClusterError, Conflict, Invalid, NotFound
from backupsync_client.cluster.existing_files import require_replaceable, require_unclaimed
from backupsync_client.cluster.pod_exec import CommandOutput
from backupsync_client.cluster.types import job_of

NO_BEST: Final = (
    "contains no best model; a job saves one only if spec.checkpoint.best is set and at least one "
    "evaluation has run"
)
_NEWER_MODEL: Final = (
    "download it again after the next checkpoint, or set a lower checkpoint.everySeconds to get one sooner"
)
# Runs in the pod and prints the name of a model or checkpoint and a tar archive of its files, or fails with
# one line on stderr. The name is empty if all are unusable. It opens all files before sending any, because
# the aggregator may delete the checkpoint meanwhile. A kind that ends in @N asks for iteration N.
_NAMES: Final = f"PATTERN, MODELS, FILES = {PATTERN!r}, {(MODEL, AVERAGED)!r}, {FILE_PATTERN!r}"
MODEL_SCRIPT: Final = (
    f"{FIND_RUNS}\n{_NAMES}; BEST, NO_BEST, OWN = {BEST!r}, {NO_BEST!r}, {OWN_DIRECTORY!r}"
    f"\nABANDONED = {ABANDONED!r}"
    + r"""
import re, sys, tarfile
root, kind, *unusable = sys.argv[1:]
kind, _, wanted = kind.partition("@")
if kind.startswith("retained") and os.path.isdir(root):
    # Every job that used this claim has its own directory below checkpoint.path; use the newest.
    root = max(find_runs(root).values(), key=os.path.getmtime, default=root)
    if os.path.isdir(os.path.join(root, OWN)):
        sys.exit("the script of this job saved its own model; download it with `backupsync get-files`")
def checkpoints(prefix=""):
    found = []
    for name in os.listdir(root):
        match = re.fullmatch(prefix + PATTERN, name)
        if match:
            iteration, epoch, again = (int(part or 0) for part in match.groups())
            found.append(((epoch, iteration, again), name))
    return found
def of_wanted_iteration():
    current = checkpoints()
    abandoned = [entry for entry in checkpoints(ABANDONED) if all(entry > other for other in current)]
    found = [(key, name) for key, name in current + abandoned if key[1] == int(wanted)]
    if current and not found:
        notes = {key[1]: " (abandoned)" for key, _ in abandoned}
        notes.update((key[1], "") for key, _ in current)
        kept = ", ".join(f"{iteration}{note}" for iteration, note in sorted(notes.items()))
        sys.exit(f"{root} has no checkpoint of iteration {wanted}; choose one of {kept}")
    return found
def newest():
    found = of_wanted_iteration() if wanted else checkpoints()
    found = [(key, name) for key, name in found if name not in unusable]
    return os.path.join(root, max(found)[1]) if found else None
def has_final_model():
    # A job that was resumed after it had succeeded keeps its earlier model until it succeeds again.
    model = os.path.join(root, MODELS[0])
    if not os.path.exists(model) or MODELS[0] in unusable:
        return False
    folder = newest()
    if kind == "finished" or folder is None:
        return True
    epoch = re.fullmatch(PATTERN, os.path.basename(folder))[2]
    claim = os.path.join(root, "claims", f"epoch-{epoch}.json")
    return not os.path.exists(claim) or os.path.getmtime(model) >= os.path.getmtime(claim)
def open_existing(folder, names):
    paths = [(name, os.path.join(folder, name)) for name in names]
    return [(name, open(path, "rb")) for name, path in paths if os.path.exists(path)]
def opened():
    if kind.endswith("best"):
        if BEST in unusable:
            return "", []
        return BEST, open_existing(root, [BEST]) or sys.exit(f"{root}: {NO_BEST}")
    if kind != "newest" and not wanted and has_final_model():
        return MODELS[0], open_existing(root, MODELS)
    folder = newest()
    if folder is None:
        return "", []
    files = open_existing(folder, sorted(n for n in os.listdir(folder) if re.fullmatch(FILES, n)))
    if newest() != folder:  # it may have lost files to the aggregator's cleanup
        raise FileNotFoundError(folder)
    return os.path.basename(folder), files
for attempt in range(5):
    try:
        source, files = opened()
        break
    except FileNotFoundError as error:
        source, files = "", []
        if not os.path.isdir(root):
            break
if not source and not unusable:
    if os.path.isdir(root):
        sys.exit(f"no checkpoint in {root} yet")
    sys.exit(f"the job has not saved anything yet, or its files were removed: there is no directory {root}")
sys.stdout.buffer.write(source.encode() + b"\n")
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


class ModelRequest(NamedTuple):
    """Where a downloaded model goes, and which files it has."""

    out: Path
    averaged: bool = False
    """Whether to add the moving average of the weights. The best model has none."""
    run: str | None = None
    """The UID of the job that began the training; None if only the download can tell."""
    overwrite: bool = False
    """Whether to replace files that are not that run's."""
    warn: Callable[[str], object] = warnings.warn
    iteration: int | None = None
    """The checkpoint to take the model from, in place of the latest one and of the final model."""


def unpack(output: CommandOutput, folder: Path) -> str:
    """Extract what `MODEL_SCRIPT` prints into `folder`, and return the model's or checkpoint's name."""
    source_name = output.readline().decode(errors="replace").strip()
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
    return source_name


def fetch_intact(download: Callable[[Path, Collection[str]], str], request: ModelRequest) -> list[Path]:
    """Write the files of the newest usable model or checkpoint, and warn about any that were skipped.

    `download` copies the newest one without the given names into a folder, and returns its name or "".
    """
    problems: dict[str, str] = {}
    request.out.mkdir(parents=True, exist_ok=True)
    while True:
        skipped = "; ".join(f"{name} cannot be used ({problem})" for name, problem in problems.items())
        with tempfile.TemporaryDirectory(prefix=".backupsync-", dir=request.out) as folder:
            source = download(Path(folder), problems.keys())
            if not source:
                raise CheckpointError(f"there is no intact model to download: {skipped}")
            try:
                files = write_model_files(Path(folder), request)
            except Damaged as error:
                problems[source] = str(error)
                continue
        if skipped:
            request.warn(f"the model is from {source}, because {skipped}")
        return files


def write_model_files(folder: Path, request: ModelRequest) -> list[Path]:
    """Turn the download in `folder` into verified model files. Nothing is written if that fails."""
    names = [BEST] if exists(folder / BEST) else _final_or_extracted(folder, request)
    for name in names:
        read_header(folder / name)
    recorded_run = model_run(folder / names[0])
    run = request.run or recorded_run
    if recorded_run not in (None, run):
        raise Damaged(f"it was replaced by the model of another run, {recorded_run}")
    if not request.overwrite:
        require_unclaimed(request.out, run, is_earlier_model=request.iteration is not None)
        for name in names:
            require_replaceable(request.out / name, folder / name, run)
    for name in names:
        shutil.move(folder / name, request.out / name)
    return [request.out / name for name in names]


def _final_or_extracted(folder: Path, request: ModelRequest) -> list[str]:
    names = [MODEL, AVERAGED] if request.averaged else [MODEL]
    if not exists(folder / MODEL):
        extract_models(folder, folder, names, request.run)
    elif request.averaged and not exists(folder / AVERAGED):
        raise CheckpointError(
            "the job kept no moving average of its weights; set spec.training.emaDecay to keep one"
        )
    return names


def fetch_stored(place: str, kind: str, request: ModelRequest) -> list[Path]:
    """Copy a model from an object store or a directory. `kind` is "finished", "newest" or "best"."""
    download = partial(_download_from_store, ObjectStore(place), kind, request)
    retrying = Retrying(
        retry=retry_if_exception(_was_deleted), stop=stop_after_attempt(_ATTEMPTS), reraise=True
    )
    return retrying(fetch_intact, download, request)


def _was_deleted(error: BaseException) -> bool:
    """Whether a file has gone, as when a running job deletes the checkpoint that is being read."""
    return isinstance(error, StoreError) and isinstance(error.__cause__, FileNotFoundError)


def _download_from_store(
    store: ObjectStore, kind: str, request: ModelRequest, folder: Path, unusable: Collection[str]
) -> str:
    names = store.names()
    sources = {key.name: checkpoint_files(names, key.name) for key in complete_checkpoints(names)}
    if request.iteration is not None:
        listing = CheckpointListing.of_files(names)
        listing.choose(request.iteration, store.address)
        sources = {key.name: files_of(key.name, names) for key in listing.at(request.iteration)}
    elif kind == "best":
        sources = {BEST: [BEST]} if BEST in names else {}
    elif kind == "finished" and MODEL in names:
        sources = {MODEL: [MODEL, AVERAGED] if request.averaged and AVERAGED in names else [MODEL]} | sources
    if not sources:
        raise CheckpointError(
            f"{store.address}: {NO_BEST if kind == 'best' else 'contains no checkpoint yet'}"
        )
    source = next((name for name in sources if name not in unusable), "")
    for name in sources.get(source, ()):
        store.download(name, folder / Path(name).name)
    return source


def fetch_stored_traces(address: str, out: Path) -> None:
    """Concatenate the trace files that a job's aggregators have uploaded at their exit into `out`."""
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
    connection: Connection, job: Object, request: ModelRequest, image: str | None, best: bool = False
) -> list[Path]:
    """Download a cluster job's model, and return the files. See `Client.get_model`."""
    request = request._replace(run=None if is_deleted(job) else resume_uid(job))
    info = job_of(job)
    place = place_of(job)
    if place.role != "aggregator":
        raise Invalid(
            f"job {info.name}: its script saves the model itself; list what it has written with "
            f"`backupsync files {info.name}`, and download it with `backupsync get-files {info.name}`"
        )
    if is_deleted(job):
        kind = "retained-best" if best else "retained"
    elif best:
        kind = "best"
    elif info.state == "Succeeded" or value_at(job, "status", "memory", "progress", "phase") == "Succeeded":
        kind = "finished"  # also if a script has failed after its training loop
    else:
        kind = "newest"
    if place.kind == "Store":
        return fetch_stored(place.directory, kind, request)
    command = model_command(place.directory, kind, request)

    def download(folder: Path, unusable: Collection[str]) -> str:
        with CommandOutput(container, [*command, *unusable]) as output:
            return unpack(output, folder)

    with pod_with_checkpoints(connection, job, place, image) as container:
        try:
            return fetch_intact(download, request)
        except ClusterError as error:
            if container.name != "aggregator" or isinstance(error, Conflict):
                raise
            job = connection.request("GET", paths.jobs(info.namespace, info.name), f"job {info.name}")
            if not job_of(job).finished:
                raise
            if not place.durable:
                raise NotFound(f"job {info.name} has ended ({error}); {EMPTY_DIR_GONE}") from error
    # The job ended during the transfer, and its aggregator with it. Its volume is still there.
    return fetch_model(connection, job, request, image, best)


def model_command(directory: str, kind: str, request: ModelRequest) -> list[str]:
    """Return the command that makes a pod send a model or checkpoint from `directory`."""
    choice = kind if request.iteration is None else f"{kind}@{request.iteration}"
    return ["python3", "-c", MODEL_SCRIPT, directory, choice]


def fetch_trace(connection: Connection, job: Object, out: Path) -> None:
    """Download a cluster job's trace into the file `out`."""
    info = job_of(job)
    # A job of a retired kind continued the trace of the job that it resumed.
    uid = resume_uid(job) if info.retired else run_uid(job)
    place = aggregator_location(parse_job(job), uid)
    if place.kind == "Store" and info.state != "Running":
        fetch_stored_traces(place.directory, out)
        return
    command = ["python3", "-c", _TRACE_SCRIPT, place.traces]
    with (
        pod_with_checkpoints(connection, job, place, None) as container,
        CommandOutput(container, command) as output,
        out.open("wb") as file,
    ):
        shutil.copyfileobj(output, file)
        output.finish()


def outdated_model_warning(model: Path, job_iteration: int, *, is_running: bool) -> str:
    """Return a warning if a downloaded model is untrained or older than its job's progress; else ""."""
    iteration = model_iteration(model)
    if iteration is None:
        return ""
    is_best = model.name == BEST  # it is chosen by its score, so a later iteration need not be better
    is_behind = job_iteration > iteration and not is_best
    if iteration and not is_behind:
        return ""
    origin = f"the model is from iteration {iteration:,}"
    if iteration == 0:
        origin = "the model is untrained: it has the initial weights of iteration 0"
    if is_behind:
        distance = format_count(job_iteration - iteration, "iteration")
        if is_running:
            origin += f", at least {distance} behind the running job"
        else:
            origin += f", {distance} before the job stopped"
    return join_clauses(origin, _NEWER_MODEL if is_running and not is_best else "")


def better_model_note(model: Path, best: Best | None) -> str:
    """Return a note if `get-model --best` would download a better model than `model`; else ""."""
    if best is None or model.name == BEST or model_iteration(model) == best.iteration:
        return ""
    return f"note: this is the job's last model; add --best for its best one ({best})"
