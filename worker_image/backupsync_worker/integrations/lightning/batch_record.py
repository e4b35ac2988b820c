"""Records what `training_step` does besides returning a loss, and repeats it on the chief."""

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
import torch
from torch import Tensor

from backupsync.errors import ProgramError
from backupsync.runtime.patches import Patch
from backupsync_worker.chief.state.attributes import Change
from backupsync_worker.chief.state.sums import encode_sums
from backupsync_worker.chief.state.sync import worker_state
from backupsync_worker.chief.state.values import is_metric
from backupsync_worker.integrations.lightning.metrics import MetricRecorder, MetricUpdate, apply_updates

_OPTIONS: Final = ("prog_bar", "logger", "on_step", "on_epoch", "add_dataloader_idx")


class LogCall(msgspec.Struct, array_like=True):
    """A worker's `self.log()` call in `training_step`, to repeat in the process that runs the optimizer."""

    name: str
    value: float | str
    """The logged number or, if a torchmetrics object was logged, its submodule path in the
    LightningModule."""
    reduction: str
    batch_size: int
    options: dict[str, bool]


class BatchRecord(msgspec.Struct, array_like=True):
    """What one Lightning `training_step` on a worker has returned, logged and changed.

    The chief, which runs the optimizer and the loggers but no `training_step`, repeats these effects.
    """

    index: int
    """The batch's position among those whose gradients are accumulated for one optimizer step."""
    loss: float
    outputs: dict[Any, Any]
    logged: list[LogCall]
    metrics: dict[str, MetricUpdate]
    appended: dict[str, list[Any]]
    """The items that `training_step` has appended to each list attribute of the LightningModule, by name."""
    numbers: dict[str, Any]
    """The new values of the LightningModule's numeric attributes that `training_step` has changed, by
    name."""
    sums: bytes | None = None
    """The increments that a worker's `training_step` has made to attributes, as in `self.correct += n`,
    encoded by `encode_sums`; None if there are none to send. The process that runs the optimizer applies
    them. They take precedence over an attribute's new value in `numbers`."""


class Recorder:
    """Runs Lightning's `training_step` on a worker, and records what it logs and changes.

    The record goes to the chief, which runs the optimizer and the loggers but no `training_step`.
    """

    def __init__(self, trainer: Any, batch_size_of: Callable[[Any], int]) -> None:
        self._trainer = trainer
        self._module = trainer.lightning_module
        self._batch_size_of = batch_size_of
        self._metrics = MetricRecorder(self._module)
        self._logged: list[LogCall] = []
        self._batch: Any = None
        self._collecting: set[str] = set()
        Patch.LIGHTNING.replace(trainer.fit_loop.epoch_loop._results, "log", self._record_log)

    def run(
        self, training_step: Callable[[], Any], batch: Any, index: int
    ) -> tuple[Tensor, BatchRecord] | None:
        """Run `training_step`, and return its loss and a record of what else it returned, logged and changed.

        `index` is the position of `batch` among those that are accumulated for one optimizer step. Returns
        None if `training_step` skipped the batch. Raises ProgramError if the loss is not a tensor.
        """
        members = vars(self._module)
        lengths = {name: len(value) for name, value in members.items() if isinstance(value, list)}
        numbers = {name: comparable(value) for name, value in members.items() if is_number(value)}
        self._metrics.take()  # The chief's own hooks make the updates that hooks have made here.
        self._logged = []
        self._batch = batch
        with worker_state().forward_pass() as changes:
            result = training_step()
        if result is None:
            return None
        outputs = dict(result) if isinstance(result, Mapping) else {"loss": result}
        loss = outputs.pop("loss", None)
        if not isinstance(loss, Tensor):
            raise ProgramError(
                f"{type(self._module).__name__}.training_step() returned {loss!r} as its loss, but it must "
                "be a tensor; to skip a batch, return None"
            )
        appended = {
            name: members[name][length:]
            for name, length in lengths.items()
            if isinstance(members.get(name), list) and len(members[name]) > length
        }
        self._collecting.update(appended)
        changed = {
            name: members[name]
            for name, before in numbers.items()
            if is_number(members.get(name)) and comparable(members[name]) != before
        }
        sums = encode_sums(change for change in changes if not self._is_recorded(change))
        record = BatchRecord(
            index=index,
            loss=loss.item(),
            outputs=outputs,
            logged=self._logged,
            metrics=self._metrics.take(),
            appended=appended,
            numbers=changed,
            sums=sums,
        )
        return loss, record

    def _is_recorded(self, change: Change) -> bool:
        """Return whether a change that `training_step` made to an attribute is recorded in another way.

        That is so for the module's torchmetrics objects, and for the lists that `training_step` appends to.
        Such a change is left out of the increments in `BatchRecord.sums`.
        """
        if is_metric(change.value):
            return any(change.value is metric for metric in self._metrics.metrics.values())
        return change.path[0] == "model" and change.path[1] in self._collecting

    def trim_lists(self, lengths: Mapping[str, int]) -> None:
        """On a worker, drop the oldest items of the LightningModule's lists that `training_step` appends to.

        `lengths` has their lengths in the chief, the process that runs the optimizer. The hooks that clear
        such lists run only there.
        """
        for name in self._collecting & lengths.keys():
            items = getattr(self._module, name)
            del items[: max(0, len(items) - lengths[name])]

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _record_log(self, hook: str, name: str, value: Any, **options: Any) -> None:
        if hook != "training_step":
            return  # The chief runs every other hook itself.
        reduction = getattr(options["reduce_fx"], "__name__", options["reduce_fx"]).lower()
        size = options["batch_size"]
        if size is None:
            is_weighted = options["on_epoch"] and reduction in ("mean", "avg") and isinstance(value, Tensor)
            size = self._batch_size_of(self._batch) if is_weighted else 1
        number = float(value.item()) if isinstance(value, Tensor) else self._path_of(name, value)
        kept_options = {option: bool(options[option]) for option in _OPTIONS}
        self._logged.append(LogCall(name, number, reduction, int(size), kept_options))

    def _path_of(self, name: str, metric: Any) -> str:
        for path, candidate in self._metrics.metrics.items():
            if candidate is metric:
                return path
        raise ProgramError(
            f"self.log({name!r}): the {type(metric).__name__} is not a submodule of the LightningModule, so "
            "the chief cannot find it; assign it to an attribute in __init__ or setup"
        )


def is_number(value: Any) -> bool:
    """Return whether `value` is a Python number other than a bool, or a tensor without dimensions."""
    if isinstance(value, Tensor):
        return value.dim() == 0
    return isinstance(value, int | float) and not isinstance(value, bool)


def comparable(value: Any) -> Any:
    """Return a scalar tensor as a Python number, which later in-place changes cannot affect.

    Any other value is returned as it is.
    """
    return value.item() if isinstance(value, Tensor) else value


def replay(module: Any, log: Callable[..., None], records: list[BatchRecord]) -> None:
    """Repeat on `module` what the workers' `training_step` logged, appended and updated for one batch.

    This runs in the chief, which has the optimizer and the loggers but runs no `training_step`. `log` is the
    module's `self.log()`.
    """
    for path in dict.fromkeys(path for record in records for path in record.metrics):
        updates = [record.metrics[path] for record in records if path in record.metrics]
        apply_updates(module.get_submodule(path), updates)
    calls: dict[tuple[str, int], list[LogCall]] = {}
    for record in records:
        for name, items in record.appended.items():
            vars(module).setdefault(name, []).extend(items)
        repetitions: dict[str, int] = {}
        for call in record.logged:
            repetitions[call.name] = repetitions.get(call.name, 0) + 1
            calls.setdefault((call.name, repetitions[call.name]), []).append(call)
    vars(module).update(records[0].numbers)
    for same_calls in calls.values():
        first = same_calls[0]
        value = module.get_submodule(first.value) if isinstance(first.value, str) else _reduce(same_calls)
        options = {**first.options, "logger": None if first.options["logger"] else False}
        size = sum(call.batch_size for call in same_calls)
        log(first.name, value, reduce_fx=first.reduction, batch_size=size, **options)


def _reduce(calls: list[LogCall]) -> float:
    """Combine the values that the workers logged under one name with their `reduce_fx`.

    That is what `sync_dist=True` does under DDP. A mean is weighted by batch size.
    """
    values = [float(call.value) for call in calls]
    match calls[0].reduction:
        case "sum":
            return sum(values)
        case "min":
            return min(values)
        case "max":
            return max(values)
    total = sum(call.batch_size for call in calls)
    return sum(value * call.batch_size for value, call in zip(values, calls, strict=True)) / (total or 1)
