"""Decides what fits on the checkpoint volume, what to delete for it, and which size to ask for.

Room for the final and the best model comes first, then the newest trained checkpoint, then the older ones.
All sizes are in bytes.
"""

import math
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.formatting import format_count
from backupsync.reasons import Remark
from backupsync.trace.files import MIN_TRACE_BYTES

USABLE_SHARE: Final = 0.85
"""The part of a volume that files can use. A new ext4 of 1Gi keeps 11 % for itself and for root."""
_MEBIBYTE: Final = 1 << 20
_GIBIBYTE: Final = 1 << 30


@dataclass(frozen=True, kw_only=True)
class FileSizes:
    """The most that each of a job's files takes on the volume; 0 if the job does not write it there."""

    checkpoint: int
    first_checkpoint: int
    """Checkpoint 0, which has no optimizer state."""
    model: int
    """The final model, and its moving average."""
    best: int = 0
    starting_weights: int = 0
    """The job's copy of them, until it is written."""
    trace: int = 0


class StoredFiles(NamedTuple):
    """A checkpoint's folder or a model's files, and the space that deleting them frees."""

    names: tuple[str, ...] = ()
    size: int = 0


@dataclass(frozen=True, kw_only=True)
class Usage:
    """The volume, and the job's own files on it."""

    total: int
    free: int
    older: tuple[StoredFiles, ...] = ()
    """The checkpoints from which the job would not resume, the least useful first, and then the saved
    parameters of a running evaluation."""
    newest: StoredFiles | None = None
    """The checkpoint from which it would."""
    is_trained: bool = False
    """Whether `newest` is later than iteration 0."""
    model: StoredFiles | None = None
    """The final model: of this run once it is written, and until then of a run that this one continues."""
    best: int = 0
    trace: int = 0

    @property
    def checkpoints(self) -> tuple[StoredFiles, ...]:
        """All checkpoints, the least useful first."""
        return self.older if self.newest is None else (*self.older, self.newest)

    @property
    def expendable(self) -> tuple[StoredFiles, ...]:
        """The checkpoints that may be deleted at any time, which are all but the newest trained one."""
        return self.older if self.is_trained else self.checkpoints

    @property
    def model_size(self) -> int:
        """The size of `model`."""
        return 0 if self.model is None else self.model.size

    @property
    def own(self) -> int:
        """The size of all these files."""
        return _size_of(self.checkpoints) + self.model_size + self.best + self.trace

    @property
    def other_files(self) -> int:
        """The space that the job can neither use nor free, such as the directories of earlier jobs."""
        return max(0, self.total - self.free - self.own)


class SizeSetting(NamedTuple):
    """Where the user chooses the size of the volume."""

    path: str
    """The checkpoint directory."""
    field: str | None = None
    """The manifest's field; None for a local directory, or a volume that the user provides."""


Deletions = tuple[StoredFiles, ...] | None
"""What must be deleted before a write; None if it does not fit even then."""


def plan_checkpoint(sizes: FileSizes, usage: Usage, *, is_first: bool = False) -> Deletions:
    """Make room for a checkpoint while the models are still to be written. `is_first` means checkpoint 0."""
    if is_first:  # it can be deleted for the models
        return _plan(sizes.first_checkpoint, _free(sizes, usage), usage.expendable)
    # It will be the only trained state, so the models must fit beside it.
    if _checkpoints_beside_models(sizes, usage) < 1:
        return None
    return _plan(sizes.checkpoint, _free(sizes, usage), usage.expendable)


def plan_checkpoint_after_model(sizes: FileSizes, usage: Usage) -> Deletions:
    """Make room for the last checkpoint. The final model is written, and is newer than any other one."""
    return _plan(sizes.checkpoint, usage.free, usage.checkpoints)


def plan_best(sizes: FileSizes, usage: Usage) -> Deletions:
    """Make room for the best model. The previous one stays until it is replaced."""
    return _plan(sizes.best, usage.free, expendable_for_model(usage))


def plan_model(sizes: FileSizes, usage: Usage) -> Deletions:
    """Make room for the final model."""
    return _plan(sizes.model, usage.free, expendable_for_model(usage))


def expendable_for_model(usage: Usage) -> tuple[StoredFiles, ...]:
    """Return what may be deleted for a model: an earlier final one too, if a trained checkpoint remains."""
    if usage.is_trained and usage.model is not None:
        return (*usage.expendable, usage.model)
    return usage.expendable


def models_fit(sizes: FileSizes, usage: Usage) -> bool:
    """Whether the final and the best model can be written, if need be without any further checkpoint."""
    room = _free(sizes, usage) + _size_of(usage.expendable)
    return room >= _room_for_models(sizes, usage, has_trained_checkpoint=usage.is_trained)


def needed_bytes(sizes: FileSizes, keep: int) -> int:
    """Return the space in which a job never has to delete a file early.

    A new checkpoint or best model is complete before an old one is deleted. The saved parameters of a running
    evaluation need no more, as those two are never written at once.
    """
    files = (keep + 1) * sizes.checkpoint + sizes.model + 2 * sizes.best + sizes.starting_weights
    # The trace takes at most a quarter of the space.
    return files + min(sizes.trace, max(files // 3, MIN_TRACE_BYTES))


def reserved_bytes(sizes: FileSizes, usage: Usage, keep: int) -> int:
    """Return the free space that checkpoints and models are going to take, so that the trace may not."""
    return max(0, needed_bytes(replace(sizes, trace=0), keep) - (usage.own - usage.trace))


def size_to_ask_for(sizes: FileSizes, usage: Usage, keep: int) -> str:
    """Return the Kubernetes quantity of a volume that holds the job's files and all that is there now."""
    return _quantity((usage.other_files + needed_bytes(sizes, keep)) / USABLE_SHARE)


def shortage_warning(sizes: FileSizes, usage: Usage, keep: int, setting: SizeSetting) -> Remark | None:
    """Return a warning if the job cannot keep `keep` checkpoints beside its models."""
    kept = _checkpoints_beside_models(sizes, usage)
    can_replace = _room(sizes, usage) - _missing_best(sizes, usage) >= 2 * sizes.checkpoint
    if not models_fit(sizes, usage):
        effect = _describe_missing_room(sizes, usage)
    elif kept < 1:
        effect = "checkpoints are skipped to leave room for the model, so a restart loses what was trained"
    elif not can_replace:
        effect = "only one checkpoint fits, so later ones are skipped, and a restart goes back to that one"
    elif kept < keep:
        effect = f"it keeps {format_count(kept, 'checkpoint')}, although spec.checkpoint.keep is {keep}"
    else:
        return None
    fact = (
        f"the job needs a checkpoint volume of {size_to_ask_for(sizes, usage, keep)}, but has room for "
        f"only {format_bytes(usage.free + usage.own)}: {effect}"
    )
    return Remark(reasons.VOLUME_TOO_SMALL, fact, shortage_remedy(sizes, usage, keep, setting))


def shortage_remedy(sizes: FileSizes, usage: Usage, keep: int, setting: SizeSetting) -> str:
    """Return how to get the space that the volume lacks."""
    remedy = _ask_for(size_to_ask_for(sizes, usage, keep), setting)
    missing = needed_bytes(sizes, keep) - usage.own - usage.free
    if 0 < missing <= usage.other_files:
        return f"{remedy}, or free {_quantity(missing)} on the present one"
    return remedy


def quota_warning(sizes: FileSizes, keep: int, setting: SizeSetting) -> Remark:
    """Return the warning for a write that found no space, although the file system had not reported that."""
    size = _quantity(needed_bytes(sizes, keep) / USABLE_SHARE)
    fact = (
        f"the job needs a checkpoint volume of {size} for its own files, and a write ran out of space "
        "although the file system did not show that it was full"
    )
    remedy = f"raise its quota, or {_ask_for(size, setting)} plus what other files take there"
    return Remark(reasons.VOLUME_TOO_SMALL, fact, remedy)


def format_bytes(size: int) -> str:
    """Format a size in the units of Kubernetes: 12Ki, 1.5Mi, 340Mi, 4.2Gi."""
    for unit, suffix in ((_GIBIBYTE, "Gi"), (_MEBIBYTE, "Mi")):
        if size >= unit:
            digits = 1 if size < 10 * unit else 0
            return f"{size / unit:.{digits}f}".removesuffix(".0") + suffix
    return f"{math.ceil(size / 1024)}Ki"


def _describe_missing_room(sizes: FileSizes, usage: Usage) -> str:
    models = "the final and the best model" if sizes.best else "the final model"
    text = f"there is no room for {models} ({format_bytes(sizes.model + sizes.best)})"
    staying = {
        "the latest checkpoint": usage.is_trained,
        "the earlier model": usage.model is not None and not usage.is_trained,
        "the starting weights": sizes.starting_weights > 0,
        "the trace": sizes.trace > 0,
    }
    names = " and ".join(name for name, stays in staying.items() if stays)
    return f"{text} beside {names}" if names else text


def _ask_for(size: str, setting: SizeSetting) -> str:
    if setting.field is None:
        return f"give spec.checkpoint.path {setting.path} a volume of {size}"
    return f"set {setting.field} to {size}"


def _quantity(size: float) -> str:
    """Round a size up to a Kubernetes quantity."""
    if size > _GIBIBYTE:
        return f"{math.ceil(size / _GIBIBYTE)}Gi"
    return f"{math.ceil(size / _MEBIBYTE)}Mi"


def _plan(size: int, free: int, expendable: tuple[StoredFiles, ...]) -> Deletions:
    """Return the fewest of `expendable`, from its start, that make room for `size`."""
    for count in range(len(expendable) + 1):
        if free + _size_of(expendable[:count]) >= size:
            return expendable[:count]
    return None


def _size_of(files: tuple[StoredFiles, ...]) -> int:
    return sum(stored.size for stored in files)


def _free(sizes: FileSizes, usage: Usage) -> int:
    """Return the free space, less what is written whatever the checkpoints and the models need."""
    trace_growth = max(0, min(sizes.trace, MIN_TRACE_BYTES) - usage.trace)
    return usage.free - trace_growth - sizes.starting_weights


def _room(sizes: FileSizes, usage: Usage) -> int:
    """Return the space that would be free without any checkpoint."""
    return _free(sizes, usage) + _size_of(usage.checkpoints)


def _checkpoints_beside_models(sizes: FileSizes, usage: Usage) -> int:
    room = _room(sizes, usage) - _room_for_models(sizes, usage, has_trained_checkpoint=True)
    return room // sizes.checkpoint


def _missing_best(sizes: FileSizes, usage: Usage) -> int:
    return max(0, sizes.best - usage.best)


def _room_for_models(sizes: FileSizes, usage: Usage, *, has_trained_checkpoint: bool) -> int:
    """Return the free space that the models need: the best one stays while it is replaced, and at the end."""
    replaced = usage.model_size if has_trained_checkpoint else 0
    return _missing_best(sizes, usage) + max(0, max(sizes.best, sizes.model) - replaced)
