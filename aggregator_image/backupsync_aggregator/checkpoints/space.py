"""Decides what fits on the checkpoint volume, what to delete for it, and which size to ask for.

Room for the final and the best model comes first, then the newest trained checkpoint, then the older ones.
All sizes are in bytes, and `keep` counts the checkpoints of both series.
"""

import math
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from backupsync.trace.files import MIN_TRACE_BYTES

USABLE_SHARE: Final = 0.85
"""The part of a volume that files can use. A new ext4 of 1Gi keeps 11 % for itself and for root."""
_MEBIBYTE: Final = 1 << 20
_GIBIBYTE: Final = 1 << 30


@dataclass(frozen=True, kw_only=True)
class FileSizes:
    """The most bytes that each of a job's files takes on the checkpoint volume; 0 if not written there."""

    checkpoint: int
    first_checkpoint: int
    """The bytes of the checkpoint at iteration 0, which lacks most of the optimizer's state."""
    model: int
    """The bytes of the final model, plus those of its moving average (EMA) if the job keeps one."""
    best: int = 0
    starting_weights: int = 0
    """The bytes still to be written for the job's own copy of its starting weights."""
    trace: int = 0


class StoredFiles(NamedTuple):
    """A checkpoint's folder or a model's files, and the bytes that deleting them frees."""

    names: tuple[str, ...] = ()
    size: int = 0


@dataclass(frozen=True, kw_only=True)
class Usage:
    """The size and free space of the checkpoint volume, and the job's own files on it, in bytes."""

    total: int
    free: int
    older: tuple[StoredFiles, ...] = ()
    """The files that a resume does not need, in the order in which to delete them: abandoned ones, other
    checkpoints from the least useful on, and the parameters of a running evaluation.
    """
    newest: StoredFiles | None = None
    """The checkpoint from which the job would resume, or None if it has none."""
    is_trained: bool = False
    """Whether the checkpoint from which the job would resume is later than iteration 0."""
    model: StoredFiles | None = None
    """The final model's files, which are an earlier run's until this one writes its own."""
    best: int = 0
    trace: int = 0

    @property
    def checkpoints(self) -> tuple[StoredFiles, ...]:
        """The `older` files and the newest checkpoint, the least useful first."""
        return self.older if self.newest is None else (*self.older, self.newest)

    @property
    def expendable(self) -> tuple[StoredFiles, ...]:
        """What may be deleted: all but the checkpoint to resume from, unless that is checkpoint 0."""
        return self.older if self.is_trained else self.checkpoints

    @property
    def model_size(self) -> int:
        """The bytes of the final model's files on the volume; 0 if there are none."""
        return 0 if self.model is None else self.model.size

    @property
    def own(self) -> int:
        """The bytes that the job's checkpoints, models and trace take on the volume."""
        return _size_of(self.checkpoints) + self.model_size + self.best + self.trace

    @property
    def other_files(self) -> int:
        """The bytes on the volume that the job can neither use nor free, such as earlier jobs' files."""
        return max(0, self.total - self.free - self.own)


class SizeSetting(NamedTuple):
    """Where the user sets the checkpoint volume's size, for the advice in an error that it is too small."""

    path: str
    field: str | None = None
    """The manifest field with the volume's size; None for a local directory or the user's own volume."""


Deletions = tuple[StoredFiles, ...] | None
"""The files to delete to make room for a write; None if no deletion would make enough."""


def plan_checkpoint(sizes: FileSizes, usage: Usage, *, is_first: bool = False) -> Deletions:
    """Plan a checkpoint, which must leave room for the models unless it `is_first`."""
    if is_first:  # it can be deleted for the models
        return _plan(sizes.first_checkpoint, _free(sizes, usage), usage.expendable)
    # It will be the only trained state, so the models must fit beside it.
    if _checkpoints_beside_models(sizes, usage) < 1:
        return None
    return _plan(sizes.checkpoint, _free(sizes, usage), usage.expendable)


def plan_checkpoint_after_model(sizes: FileSizes, usage: Usage) -> Deletions:
    """Plan the job's last checkpoint. Any other may be deleted, as the final model is newer."""
    return _plan(sizes.checkpoint, usage.free, usage.checkpoints)


def plan_best(sizes: FileSizes, usage: Usage) -> Deletions:
    """Plan a new best model. The previous one stays until the new one replaces it."""
    return _plan(sizes.best, usage.free, expendable_for_model(usage))


def plan_model(sizes: FileSizes, usage: Usage) -> Deletions:
    """Return the files to delete so that the final model fits, or None if it cannot."""
    return _plan(sizes.model, usage.free, expendable_for_model(usage))


def expendable_for_model(usage: Usage) -> tuple[StoredFiles, ...]:
    """Return the files that may be deleted to make room for the final or the best model."""
    if usage.is_trained and usage.model is not None:
        return (*usage.expendable, usage.model)
    return usage.expendable


def needed_bytes(sizes: FileSizes, keep: int) -> int:
    """Return the space with which a job can keep `keep` checkpoints and all its models."""
    # A new checkpoint or best model is complete before an old one is deleted. The two are never written at
    # once, so the parameters of a running evaluation need no more.
    files = (keep + 1) * sizes.checkpoint + sizes.model + 2 * sizes.best + sizes.starting_weights
    # The trace takes at most a quarter of the space.
    return files + min(sizes.trace, max(files // 3, MIN_TRACE_BYTES))


def reserved_bytes(sizes: FileSizes, usage: Usage, keep: int) -> int:
    """Return the free bytes that future checkpoints and models need, which the trace must not use."""
    return max(0, needed_bytes(replace(sizes, trace=0), keep) - (usage.own - usage.trace))


def size_to_ask_for(sizes: FileSizes, usage: Usage, keep: int) -> str:
    """Return a quantity such as "12Gi" with room for the job's files and the unrelated ones."""
    return _quantity((usage.other_files + needed_bytes(sizes, keep)) / USABLE_SHARE)


def shortage(sizes: FileSizes, usage: Usage, keep: int, setting: SizeSetting) -> str | None:
    """Return an error if the job could not replace one checkpoint by the next, and save its models."""
    can_replace = _room(sizes, usage) - _missing_best(sizes, usage) >= 2 * sizes.checkpoint
    if can_replace and _checkpoints_beside_models(sizes, usage) >= 1:
        return None
    return (
        f"the job needs a checkpoint volume of {size_to_ask_for(sizes, usage, keep)}, but has room for "
        f"only {format_bytes(usage.free + usage.own)}, which is too little for two checkpoints of "
        f"{format_bytes(sizes.checkpoint)} and its other files; "
        f"{shortage_remedy(sizes, usage, keep, setting)}"
    )


def shortage_remedy(sizes: FileSizes, usage: Usage, keep: int, setting: SizeSetting) -> str:
    """Return the advice for a checkpoint volume that is too small: the size to ask for, or to free."""
    remedy = _ask_for(size_to_ask_for(sizes, usage, keep), setting)
    missing = needed_bytes(sizes, keep) - usage.own - usage.free
    if 0 < missing <= usage.other_files:
        return f"{remedy}, or free {_quantity(missing)} on the present one, such as the files of earlier jobs"
    return remedy


def quota_remedy(sizes: FileSizes, keep: int, setting: SizeSetting) -> str:
    """Return the advice after a write found no space on a volume that seemed to have room (a quota)."""
    size = _quantity(needed_bytes(sizes, keep) / USABLE_SHARE)
    return f"raise the volume's quota, or {_ask_for(size, setting)} plus what other files take there"


def format_bytes(size: int) -> str:
    """Format a size in the units of Kubernetes: 12Ki, 1.5Mi, 340Mi, 4.2Gi."""
    for unit, suffix in ((_GIBIBYTE, "Gi"), (_MEBIBYTE, "Mi")):
        if size >= unit:
            digits = 1 if size < 10 * unit else 0
            return f"{size / unit:.{digits}f}".removesuffix(".0") + suffix
    return f"{math.ceil(size / 1024)}Ki"


def _ask_for(size: str, setting: SizeSetting) -> str:
    if setting.field is None:
        return f"give spec.checkpoint.path {setting.path} a volume of {size}"
    return f"set {setting.field} to {size}"


def _quantity(size: float) -> str:
    """Round a size in bytes up to a Kubernetes quantity in whole Mi or Gi."""
    if size > _GIBIBYTE:
        return f"{math.ceil(size / _GIBIBYTE)}Gi"
    return f"{math.ceil(size / _MEBIBYTE)}Mi"


def _plan(size: int, free: int, expendable: tuple[StoredFiles, ...]) -> Deletions:
    """Return the shortest prefix of `expendable` to delete so that `size` bytes fit; None if none does."""
    for count in range(len(expendable) + 1):
        if free + _size_of(expendable[:count]) >= size:
            return expendable[:count]
    return None


def _size_of(files: tuple[StoredFiles, ...]) -> int:
    return sum(stored.size for stored in files)


def _free(sizes: FileSizes, usage: Usage) -> int:
    """Return the free bytes, less those still needed for the starting weights and a minimal trace."""
    trace_growth = max(0, min(sizes.trace, MIN_TRACE_BYTES) - usage.trace)
    return usage.free - trace_growth - sizes.starting_weights


def _room(sizes: FileSizes, usage: Usage) -> int:
    """Return the bytes that would be free on the checkpoint volume if all checkpoints were deleted."""
    return _free(sizes, usage) + _size_of(usage.checkpoints)


def _checkpoints_beside_models(sizes: FileSizes, usage: Usage) -> int:
    room = _room(sizes, usage) - _room_for_models(sizes, usage)
    return room // sizes.checkpoint


def _missing_best(sizes: FileSizes, usage: Usage) -> int:
    return max(0, sizes.best - usage.best)


def _room_for_models(sizes: FileSizes, usage: Usage) -> int:
    """Return the free bytes needed to write the best and the final model."""
    # The best model stays while its replacement or the final model is written. An earlier final model can be
    # deleted beside a trained checkpoint.
    return _missing_best(sizes, usage) + max(0, max(sizes.best, sizes.model) - usage.model_size)
