"""The fields that have no meaning in a DDP job. The manifest's models and the CRD both refuse them."""

from collections.abc import Iterator
from typing import Any, Final

from pydantic import BaseModel, ValidationError, ValidationInfo, field_validator
from pydantic.alias_generators import to_snake
from pydantic_core import InitErrorDetails, to_jsonable_python

from backupsync.spec.training import ChiefTrainingSpec, TrainingSpec

SET_IN_SCRIPT: Final = "with program.ddp, the script decides this: remove the field, and set it in the script"
TRAINING_FIELDS: Final = frozenset(TrainingSpec.model_fields) - {"threads"}
"""The fields of `training` that a DDP job takes from its script."""
TRAINING_ERRORS: Final = dict.fromkeys(TRAINING_FIELDS, SET_IN_SCRIPT) | {
    "min_batch_size": "with program.ddp, the script's loader makes the batches: remove the field, and call "
    "backupsync.ddp.balance(loader, max_batch_size=...) in the script"
}
FIXED_SIZE: Final = (
    "with program.ddp, workers + backupWorkers is the size of the script's process group, and cannot change "
    "while the job runs"
)

_CAUSES: Final = {
    "every worker runs the script's optimizer, so there is no chief": ("program.chief", "chief"),
    "the script reads only its command line, which is program.argv": ("program.args",),
    "there is no parameter server to shard": ("aggregation.shards", "aggregation.mirrorShards", "shard"),
    "every update is synchronous": ("aggregation.mode",),
    "a worker skips a backward pass only if it is late, so there is no split to choose": (
        "aggregation.choose",
    ),
    "the script decides when gradients are averaged": ("aggregation.localSteps",),
    "training needs all workers": ("aggregation.belowQuorum",),
    "the script's own sampler assigns the mini-batches": (
        "aggregation.droppedBatches",
        "aggregation.maxRequeues",
    ),
    "a backward pass that has started always finishes": ("aggregation.abandonLate",),
    "gradients go through the script's process group, not through BackupSync": (
        "aggregation.nonFiniteLimit",
        "aggregation.wire.dtype",
        "aggregation.wire.compression",
        "aggregation.wire.chunkBytes",
        "security.encryption",
    ),
    "runPolicy.hangTimeoutSeconds limits how long a rank may be stuck": ("aggregation.wire.stallSeconds",),
    "the script loads and saves its own checkpoints": (
        "checkpoint.from",
        "checkpoint.best",
        "checkpoint.everyIterations",
        "checkpoint.keep",
    ),
    "the job runs until the script exits or runPolicy.activeDeadlineSeconds has passed": (
        "runPolicy.afterLoopSeconds",
    ),
}
UNUSED_FIELDS: Final = {
    path: f"with program.ddp, {cause}: remove the field" for cause, paths in _CAUSES.items() for path in paths
}
"""The error for each field outside `training` that must keep its default."""
ALSO_ALLOWED: Final[dict[str, Any]] = {
    "program.chief": False,
    "aggregation.mode": "Sync",
    "aggregation.shards": 1,
    "aggregation.mirrorShards": False,
    "aggregation.choose": "Never",
    "aggregation.localSteps": 1,
    "aggregation.droppedBatches": "Discard",
    "aggregation.wire.compression": "None",
}
"""Values other than the default that describe what a DDP job does anyway."""
SECTIONS: Final = frozenset(to_snake(path.partition(".")[0]) for path in UNUSED_FIELDS)


class DdpTrainingSpec(ChiefTrainingSpec):
    """`training` in a DDP job, where only `threads` applies."""

    @field_validator(*TRAINING_FIELDS)
    @classmethod
    def _left_to_the_script(cls, given: Any, info: ValidationInfo) -> Any:
        if given != TrainingSpec.model_fields[info.field_name or ""].default:
            raise ValueError(TRAINING_ERRORS[info.field_name or ""])
        return given


def refuse_unused_fields(name: str, section: BaseModel | None) -> None:
    """Raise a ValidationError with one entry for each unused field that this section of the spec sets."""
    if errors := list(_errors(name, section, None)):
        raise ValidationError.from_exception_data(name, errors)


def _errors(path: str, value: Any, default: Any) -> Iterator[InitErrorDetails]:
    if path in UNUSED_FIELDS:
        if value not in (default, ALSO_ALLOWED.get(path, default)):
            yield InitErrorDetails(
                type="value_error",
                loc=tuple(path.split(".")[1:]),
                input=to_jsonable_python(value, exclude_none=True),
                ctx={"error": ValueError(UNUSED_FIELDS[path])},
            )
    elif isinstance(value, BaseModel):
        for name, field in type(value).model_fields.items():
            yield from _errors(f"{path}.{field.alias}", getattr(value, name), field.default)
