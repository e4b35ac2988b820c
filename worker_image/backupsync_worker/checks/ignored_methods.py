"""Warns about methods of a Program or its dataset that other frameworks call, but BackupSync does not."""

import inspect
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from torch.utils.data import ChainDataset, Dataset, IterableDataset

from backupsync import reasons
from backupsync.reasons import Notice


class _Replacement(NamedTuple):
    advice: str
    method: str = ""
    """The name of the Program method that BackupSync calls in place of an ignored one, if any. A Program that
    defines it gets no warning, because it probably calls the ignored one from there."""


_COLLATE: Final = _Replacement("define the Program's method collate(self, examples)", "collate")
_EVALUATE: Final = _Replacement("define evaluate(self, model)", "evaluate")
_OPTIMIZER: Final = _Replacement("set spec.training.optimizer and spec.training.schedule")
_SCHEDULE: Final = _Replacement("set spec.training.schedule")
_SAMPLER: Final = _Replacement("draw the examples in the dataset's __getitem__")
PROGRAM_METHODS: Final = {
    "collate_fn": _COLLATE,
    "configure_optimizers": _OPTIMIZER,
    "optimizer": _OPTIMIZER,
    "scheduler": _SCHEDULE,
    "lr_scheduler": _SCHEDULE,
    "sampler": _SAMPLER,
    "batch_sampler": _SAMPLER,
    "validation_step": _EVALUATE,
    "val_dataloader": _EVALUATE,
}
_EPOCH_IN_DATASET: Final = (
    "use the global random generators, which are seeded anew for every mini-batch, or read "
    "backupsync.current_iteration().epoch in loss()"
)
_EPOCH_IN_CHAIN: Final = "give the outermost IterableDataset a set_epoch() that calls it"
_FRAMEWORKS: Final = ("lightning", "pytorch_lightning")
"""Packages whose base classes define methods such as `configure_optimizers` as placeholders. A Program that
only inherits one is not warned that BackupSync ignores it."""


def report_ignored_methods(program: object, dataset: Any, notice: Notice) -> None:
    """Warn of methods of a Program or its dataset that BackupSync never calls, such as `collate_fn`.

    One warning, sent through the callback `notice`, names all of them, and what to use instead.
    """
    advice_by_method = dict(_ignored_methods(program, dataset))
    if advice_by_method:
        notice(
            reasons.METHOD_IGNORED,
            f"BackupSync never calls {', '.join(advice_by_method)}",
            "; ".join(f"instead of {method}, {advice}" for method, advice in advice_by_method.items()),
        )


def _ignored_methods(program: object, dataset: Any) -> Iterator[tuple[str, str]]:
    for name, replacement in PROGRAM_METHODS.items():
        if _defines(program, name) and getattr(program, replacement.method, None) is None:
            yield f"{type(program).__name__}.{name}()", replacement.advice
    is_stream = isinstance(dataset, IterableDataset)
    gets_epoch = is_stream and hasattr(dataset, "set_epoch")
    for part in _with_wrapped(dataset, set()):
        if _defines(part, "set_epoch") and not gets_epoch:
            yield f"{type(part).__name__}.set_epoch()", _EPOCH_IN_CHAIN if is_stream else _EPOCH_IN_DATASET
        if _defines(part, "collate_fn") and getattr(program, _COLLATE.method, None) is None:
            yield f"{type(part).__name__}.collate_fn()", _COLLATE.advice


def _defines(owner: object, name: str) -> bool:
    """Whether `owner` has a method called `name`.

    This runs no property, and ignores other objects of that name, such as a noise `scheduler`.
    """
    member = inspect.getattr_static(owner, name, None)
    if str(getattr(member, "__module__", "")).partition(".")[0] in _FRAMEWORKS:
        return False
    is_method = inspect.isfunction(member) or isinstance(member, staticmethod | classmethod)
    return is_method or (name == "collate_fn" and callable(member))  # collators are often objects


def _with_wrapped(dataset: Any, seen: set[int]) -> Iterator[Any]:
    """Yield a dataset and those within it, as in a Subset or a ConcatDataset.

    `seen` collects their `id()`s, so that none is yielded twice. An IterableDataset is not searched, unless
    it is a ChainDataset.
    """
    if id(dataset) in seen:
        return
    seen.add(id(dataset))
    yield dataset
    if isinstance(dataset, IterableDataset) and not isinstance(dataset, ChainDataset):
        return  # its __iter__ may call the methods of the datasets that it reads
    for name, value in getattr(dataset, "__dict__", {}).items():
        if name == "dataset" or isinstance(value, Dataset):
            yield from _with_wrapped(value, seen)
        elif name == "datasets" and isinstance(value, list | tuple | dict):
            for part in value.values() if isinstance(value, dict) else value:
                yield from _with_wrapped(part, seen)
