"""Begins a branch: a job with `checkpoint.from.continue`, which continues another job in its own directory.

The source's checkpoint is copied there before anything else happens. From then on the branch resumes like any
other job, and no longer needs the source.
"""

import logging
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import structs

from backupsync import reasons
from backupsync.checkpoints.layout import ABANDONED, INITIAL, CheckpointKey
from backupsync.checkpoints.model_metadata import RUN
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.errors import BackupSyncError, CheckpointError
from backupsync.reasons import Remark
from backupsync.spec import JobSpec
from backupsync.spec.resume import FixedSettings, check_fixed_settings
from backupsync_aggregator.checkpoints.migration import finished_batches, migrate_progress
from backupsync_aggregator.checkpoints.saver import Checkpoints
from backupsync_aggregator.checkpoints.serialization import (
    CheckpointContents,
    LocalCopy,
    checked,
    optimizer_of,
)
from backupsync_aggregator.checkpoints.warm_start import FIELD, choice_warning, load_warm_start

_ONLY_WEIGHTS: Final = f"remove {FIELD}.continue to take only the weights"
_LOSSES: Final = ("loss", "recent")
"""The source's counters that a branch keeps, so that its first checkpoint is listed with a loss."""

_log = logging.getLogger(__name__)


class NewRun(NamedTuple):
    """What a branch's checkpoints record about the branch itself, in place of its source."""

    uid: str
    settings: FixedSettings


def copy_source(spec: JobSpec, run: NewRun, directory: Checkpoints) -> list[Remark]:
    """Copy the checkpoint of `checkpoint.from` into `directory`, and return any warnings.

    Raises BackupSyncError, and writes nothing, if the manifest cannot continue that checkpoint.
    """
    source = load_warm_start(spec, str(directory.path))
    assert source is not None and source.checkpoint is not None
    document, tensors = source.checkpoint
    location, _, folder = str(source.path).rpartition("/")
    is_in_directory = CheckpointKey.of(folder.removeprefix(ABANDONED)) is not None
    beside = ObjectStore(location, FIELD) if is_in_directory else None
    if source.optimizer != optimizer_of(spec):
        raise CheckpointError(
            f"{FIELD}.continue = true: {source.path} was trained with {source.optimizer}, but this job uses "
            f"{optimizer_of(spec)}; use the same optimizer, or {_ONLY_WEIGHTS}"
        )
    schema = checked(spec, document, tensors).schema
    read_head = beside.read if beside else lambda *_: b""
    progress = migrate_progress(document["progress"], spec, None, read_head).progress
    before = msgspec.convert(progress.get("settings"), FixedSettings | None)
    if before is not None:
        settings = structs.replace(before, checkpoint_from=None)
        check_fixed_settings(f"at {source.path}", spec, settings, None, _ONLY_WEIGHTS)
    _require_longer(spec, progress)

    warnings = []
    if choice := choice_warning(source):
        warnings.append(choice)
    if beside is not None and beside.read(INITIAL, 1):
        _copy_starting_weights(beside, directory)
    elif before is not None and before.has_starting_weights:
        warnings.append(_lacks_starting_weights(source.path))
    contents = LocalCopy(schema, CheckpointContents(dict(document), tensors))
    directory.save(document["iteration"], contents, _own_progress(document["progress"], run))
    _log.info("the job continues %s", source.path)
    return warnings


def _require_longer(spec: JobSpec, progress: Mapping[str, Any]) -> None:
    """Raise BackupSyncError if the job would end at once, as when its length counts only the branch."""
    batches_per_epoch = progress.get("batches_per_epoch")
    epochs = finished_batches(progress) // batches_per_epoch if batches_per_epoch else 0
    for field, length, done in (
        ("epochs", spec.training.epochs, epochs),
        ("iterations", spec.training.iterations, progress.get("iteration", 0)),
        ("examples", spec.training.examples, progress.get("examples", 0)),
    ):
        if length is not None and length <= done:
            raise BackupSyncError(
                f"spec.training.{field} = {length}: includes the {done} {field} of the checkpoint that "
                f"{FIELD} continues, so nothing is left to train; for {length} more, "
                f"set it to {done + length}"
            )


def _copy_starting_weights(source: ObjectStore, directory: Checkpoints) -> None:
    """Give the branch the weights that its source began with, which may hold the frozen parameters."""

    def write(folder: Path) -> list[str]:
        source.download(INITIAL, folder / INITIAL)
        return [INITIAL]

    directory.save_files(write)


def _lacks_starting_weights(checkpoint: Path | str) -> Remark:
    return Remark(
        reasons.STARTING_WEIGHTS_MISSING,
        f"the job that wrote {checkpoint} began with starting weights, but their copy, {INITIAL}, is not "
        "beside that checkpoint",
        "no action is needed unless the program takes frozen parameters from them, or copies its model "
        f"before training; in that case, name the job's checkpoint directory in {FIELD}, and start over",
    )


def _own_progress(source: Mapping[str, Any], run: NewRun) -> dict[str, Any]:
    """Return the source's progress without its clock, its counters, and what it had yet to write or end."""
    account = source.get("account") or {}
    return {
        **source,
        RUN: run.uid,
        "settings": msgspec.to_builtins(run.settings),
        "started": time.time(),
        "at": 0.0,
        "account": {name: account[name] for name in _LOSSES if name in account},
        "evaluations": source.get("evaluations", {}) | {"earlier": None},
        "unwritten_best": None,
        "early_end": None,
    }
