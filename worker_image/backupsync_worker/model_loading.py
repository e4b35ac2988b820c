"""`backupsync.load_model`, which builds a Program's model as its job did, and loads the job's weights."""

import json
import os
import sys
import tempfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from backupsync.checkpoints import layout
from backupsync.checkpoints.extraction import extract_models
from backupsync.checkpoints.model_metadata import SEED_KEY, frozen_digests_in
from backupsync.checkpoints.resume_iteration import CheckpointListing
from backupsync.checkpoints.state_dict_keys import KeyTranslator, source_field
from backupsync.errors import BackupSyncError, CheckpointError
from backupsync.runtime.file_status import is_dir, is_file, names_in
from backupsync.runtime.import_path import program_directory_of
from backupsync.runtime.program_digests import is_user_file
from backupsync.spec import JobSpec, ProgramSpec, load_manifest
from backupsync.spec.overrides import Override, Overrides
from backupsync_worker.checks.program_arguments import set_command_line
from backupsync_worker.program import build_model, load_program
from backupsync_worker.tensors.local_parameters import have_digests
from backupsync_worker.tensors.model_checks import to_training
from backupsync_worker.tensors.model_layout import TensorRef, tensor_refs
from backupsync_worker.tensors.seeding import seeded_as_at_start
from backupsync_worker.tensors.starting_weights import load_saved_weights
from backupsync_worker.tensors.tensor_memory import ordered_digests

_SHOWN_PROBLEMS: Final = 3
_SAME_PROGRAM: Final = (
    "use the manifest and the program of the job that wrote the file, and pass what `--set` changed as "
    "`settings`"
)


def load_model(
    manifest: str | os.PathLike[str],
    weights: str | os.PathLike[str],
    *,
    iteration: int | None = None,
    averaged: bool = False,
    settings: Mapping[str, Any] | None = None,
) -> nn.Module:
    """Build the model of a job's `Program` as the job did, and load a model file or a checkpoint into it.

    The program is created with `program.args` and the job's seed, so random values that the file lacks
    are drawn as in the job. Its `dataset()` is not called, and your own random state is left alone.

    As in a worker, the program's files in the manifest's directory are imported anew. If you have imported
    them too, the model's classes are therefore other objects than yours, which `isinstance` and `pickle`
    notice. Relative paths in `program.args` start at the working directory, as under `backupsync run`.
    A job runs with `PYTHONHASHSEED=0`, so start Python with it too if the model depends on a `set`'s order.

    Args:
        manifest: The path of the job's manifest.
        weights: The path of `model.safetensors`, `model-best.safetensors` or `model-ema.safetensors`, or of
            one checkpoint's directory. With `iteration`, the directory that holds the job's checkpoints.
        iteration: The iteration of the checkpoint to load. `backupsync checkpoints` lists them.
        averaged: Load the checkpoint's moving average of the weights (`training.emaDecay`).
        settings: Manifest fields to override, by path, such as `{"program.args.width": 64}`. Repeat what
            `--set` or the `settings` of `run` changed about the model.

    Returns:
        The trained model in eval mode, on the device on which `model()` has built it.

    Raises:
        BackupSyncError: The manifest is invalid or names no `Program`, the file cannot be read or does not
            fit the model, or the frozen parameters differ from those that the job trained with. A file of an
            older version has no digest of those, so they are not compared. If no checkpoint has `iteration`,
            the message lists the iterations that are kept.
        ProgramError: The program cannot be imported or created.
    """
    spec = _read_spec(Path(manifest), settings or {})
    file = Path(weights)
    if is_dir(file):
        file = _choose_checkpoint(file, iteration)
        tensors, metadata = _read_checkpoint(file, iteration, layout.AVERAGED if averaged else layout.MODEL)
    elif iteration is not None or averaged:
        raise CheckpointError(
            f"{weights}: is not a directory, but `iteration` and `averaged` choose among checkpoints; name "
            "the directory of the job's checkpoints, or omit them and name a file from `backupsync get-model`"
        )
    else:
        tensors, metadata = _read_file(file)
    seed = int(metadata.get(SEED_KEY, spec.training.seed))
    directory = program_directory_of(Path(manifest))
    with _fresh_imports(spec.program, directory), seeded_as_at_start(seed):
        model = to_training(build_model(load_program(spec.program, directory), seed))
        _load_weights(model, spec, file, tensors, frozen_digests_in(metadata))
        model.eval()
    return model


def _read_spec(manifest: Path, settings: Mapping[str, Any]) -> JobSpec:
    overrides = tuple(
        Override.of(field, os.fspath(value) if isinstance(value, os.PathLike) else value)
        for field, value in settings.items()
    )
    spec = load_manifest(manifest, Overrides(overrides)).spec
    if spec.program.entrypoint is not None:
        return spec
    if spec.is_ddp:
        remedy = "that script saves its own model, so load it as you would without BackupSync"
    else:
        remedy = (
            f"build the model as the script does, and load {layout.MODEL} with safetensors' `load_file` and "
            "`load_state_dict`"
        )
    raise BackupSyncError(
        f"{manifest}: spec.program.entrypoint is not set, so load_model() has no Program to build the model "
        f"with; the job runs {spec.program.target!r}: {remedy}"
    )


def _choose_checkpoint(directory: Path, iteration: int | None) -> Path:
    names = names_in(directory)
    if layout.DOCUMENT in names:
        return directory
    listing = CheckpointListing.of_folders(names)
    if iteration is not None:
        return directory / listing.folder_of(listing.choose(iteration, directory))
    kept = f"pass one of {listing.others()} as `iteration`, or " if listing.current else ""
    raise CheckpointError(
        f"{directory}: is not a file or a checkpoint; {kept}name a model file such as {layout.MODEL}, which "
        "`backupsync get-model` fetches"
    )


def _read_checkpoint(
    folder: Path, iteration: int | None, name: str
) -> tuple[dict[str, Tensor], dict[str, str]]:
    try:
        with tempfile.TemporaryDirectory(prefix="backupsync-") as scratch:
            extract_models(folder, Path(scratch), (name,))
            tensors, metadata = _read_file(Path(scratch, name))
    except (CheckpointError, OSError) as error:
        raise CheckpointError(f"{folder}: cannot be loaded: {error}") from error
    if iteration is not None and metadata[layout.ITERATION_KEY] != str(iteration):
        raise CheckpointError(
            f"{folder}: is the checkpoint of iteration {metadata[layout.ITERATION_KEY]}, not "
            f"{iteration}; name the directory that contains it, or omit `iteration`"
        )
    return tensors, metadata


def _read_file(file: Path) -> tuple[dict[str, Tensor], dict[str, str]]:
    if not is_file(file):
        raise CheckpointError(
            f"{file}: is not a file; name a model file such as {layout.MODEL}, which a job writes into "
            "spec.checkpoint.path, and which `backupsync get-model` fetches"
        )
    if layout.is_checkpoint_file(file.name):
        raise CheckpointError(
            f"{file}: is the training state of a checkpoint, and not a model file; name the checkpoint's "
            f"directory, {file.parent}, or a file from `backupsync get-model`"
        )
    try:
        with safe_open(file, "pt") as opened:
            names = opened.keys()
            return {name: opened.get_tensor(name) for name in names}, opened.metadata() or {}
    except (OSError, SafetensorError) as error:
        raise CheckpointError(
            f"{file}: cannot be read as a safetensors file ({error}); copy or fetch it again"
        ) from error


@contextmanager
def _fresh_imports(program: ProgramSpec, directory: Path) -> Iterator[None]:
    """Let the block import the files in `directory` anew, and then restore the caller's modules and argv.

    Meanwhile `sys.argv` is the command line of the job's `program`. Cached modules cannot be used, because an
    import may draw random numbers, and another job's program may have modules with the same names.
    """
    search_path = sys.path[:]
    command_line = sys.argv
    hidden = {name: module for name, module in list(sys.modules.items()) if _shadows(name, module, directory)}
    for name in hidden:
        del sys.modules[name]
    set_command_line(str(program.entrypoint), program)
    try:
        yield
    finally:
        sys.argv = command_line
        # The directory stays at the end, for a model that imports one of its files in `forward`.
        sys.path[:] = dict.fromkeys([*search_path, str(directory.resolve())])
        sys.modules.update(hidden)


def _shadows(name: str, module: ModuleType, directory: Path) -> bool:
    """Whether `module` is the user's code, and hides a top-level one of that name in `directory`."""
    package = name.partition(".")[0]
    if package == "__main__" or package.startswith("backupsync"):
        return False
    members = getattr(module, "__dict__", {})  # a lazy module would import on getattr
    module_spec = members.get("__spec__")
    if module_spec is None:
        return False
    if module_spec.has_location:
        places = [module_spec.origin]
    else:  # a namespace package has only directories, and a built-in module has neither
        places = list(module_spec.submodule_search_locations or ())
    is_own = bool(places) and all(is_user_file(Path(place)) for place in places)
    return is_own and PathFinder.find_spec(package, [str(directory)]) is not None


def _load_weights(
    model: nn.Module, spec: JobSpec, file: Path, saved: Mapping[str, Tensor], digests: Mapping[str, str]
) -> None:
    """Load the `saved` tensors. Frozen parameters that they leave out must have the job's `digests`."""
    places = tensor_refs(model)
    tensors = KeyTranslator(name for place in places for name in place.names).translate(saved)
    local = []
    if digests or spec.training.frozen_parameters == "Local":
        local = [p for p in places if p.role == "frozen" and tensors.keys().isdisjoint(p.names)]
    local_names = [place.names[0] for place in local]
    stored = [place for place in places if place.names[0] not in local_names]
    _require_fit(file, stored, tensors)
    is_same = bool(digests) and _match(local, digests)
    if local and not is_same:
        _load_starting_weights(model, spec, file)
    if digests and not (is_same or _match(local, digests)):
        raise CheckpointError(
            f"{file}: the job trained with other frozen parameters than {spec.program.entrypoint} builds "
            "here, and with spec.training.frozenParameters = Local the file does not hold them; load the "
            "same revision of the base model in the same dtype and order, draw random weights with the same "
            f"version of torch on the same kind of device, {_SAME_PROGRAM}"
        )
    for place in stored:
        _copy(next(tensors[name] for name in place.names if name in tensors), place)


def _match(places: Collection[TensorRef], digests: Mapping[str, str]) -> bool:
    return have_digests({place.names[0]: place.tensors()[0] for place in places}, digests)


def _require_fit(file: Path, places: Collection[TensorRef], tensors: Mapping[str, Tensor]) -> None:
    problems = [problem for place in places if (problem := _misfit(place, tensors))]
    known = {name for place in places for name in place.names}
    problems += [f"the model has no {name}" for name in tensors if name not in known]
    if problems:
        more = f", and {len(problems) - _SHOWN_PROBLEMS} more" if len(problems) > _SHOWN_PROBLEMS else ""
        raise CheckpointError(
            f"{file}: does not fit the program's model: {', '.join(problems[:_SHOWN_PROBLEMS])}{more}; "
            f"{_SAME_PROGRAM}"
        )


def _misfit(place: TensorRef, tensors: Mapping[str, Tensor]) -> str:
    names = [name for name in place.names if name in tensors]
    if not names:
        return f"the file lacks {place.names[0]}"
    value = tensors[names[0]]
    if place.role != "buffer" and value.shape != place.first.shape:  # training may reshape a buffer
        return f"{names[0]} has the shape {list(value.shape)} instead of {list(place.first.shape)}"
    # Checksums, because NaN does not equal itself.
    if len(names) > 1 and len(set(ordered_digests({name: tensors[name] for name in names}).values())) > 1:
        return f"the model ties {' and '.join(names)}, which differ in the file"
    return ""


def _copy(value: Tensor, place: TensorRef) -> None:
    """Write as a worker does, since the hooks of `load_state_dict` may expect another form."""
    target = place.tensors()[0]
    if place.role == "buffer" and (value.shape, value.dtype) != (target.shape, target.dtype):
        replacement = value.to(target.device, copy=True)
        for module, attribute in place.owners:
            module.register_buffer(attribute, replacement)
    else:
        with torch.no_grad():
            target.copy_(value)


def _load_starting_weights(model: nn.Module, spec: JobSpec, file: Path) -> None:
    """Load any starting weights, for their frozen parameters, from beside `file` or where `spec` says."""
    field = source_field(spec)
    if field is None:
        return
    source = spec.checkpoint.from_
    named = spec.training.init_from or (source.path if source and not source.claim else None)
    candidates = [file.with_name(layout.INITIAL)]
    if named is not None and named.endswith(".safetensors"):
        candidates.append(Path(named).expanduser())
    found = next(filter(is_file, candidates), None)
    if found is None:
        raise CheckpointError(
            f"{file}: lacks the frozen parameters, which the job may have taken from {field}, and there is "
            f"no {' or '.join(map(str, candidates))}; copy {layout.INITIAL} from the job's checkpoint "
            "directory next to it"
        )
    tensors, metadata = _read_file(found)
    module_versions = json.loads(metadata["backupsync"])["metadata"] if "backupsync" in metadata else "{}"
    load_saved_weights(model, tensors, module_versions, f"{field}: {found}", may_lack_frozen=True)
