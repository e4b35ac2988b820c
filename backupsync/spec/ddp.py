"""Refuses the fields that have no meaning in a DDP job. `features.DDP_JOB` lists them."""

from collections.abc import Iterator
from typing import Any, Final

from pydantic import BaseModel, ValidationError, ValidationInfo, field_validator
from pydantic.alias_generators import to_snake
from pydantic_core import InitErrorDetails, to_jsonable_python

from backupsync.spec.features import DDP_JOB
from backupsync.spec.training import ChiefTrainingSpec, TrainingSpec, training_errors

TRAINING_ERRORS: Final = training_errors(DDP_JOB)
TRAINING_FIELDS: Final = frozenset(TRAINING_ERRORS)
"""The fields of `training` that a DDP job's manifest must not set, because its script decides them."""
FIXED_SIZE: Final = (
    "with program.ddp, workers + backupWorkers is the size of the script's process group, and cannot change "
    "while the job runs"
)
UNUSED_FIELDS: Final = {path: DDP_JOB.error(path) for paths in DDP_JOB.unused.values() for path in paths}
"""By path, the error message for each manifest field outside `training` that has no meaning in a DDP job, and
so must keep its default."""
ALSO_ALLOWED: Final = DDP_JOB.also_allowed
SECTIONS: Final = frozenset(to_snake(path.partition(".")[0]) for path in UNUSED_FIELDS)


class DdpTrainingSpec(ChiefTrainingSpec):
    """The manifest's `training` in a DDP job, where only `threads` (intra-op threads) applies."""

    @field_validator(*TRAINING_FIELDS)
    @classmethod
    def _left_to_the_script(cls, given: Any, info: ValidationInfo) -> Any:
        if given != TrainingSpec.model_fields[info.field_name or ""].default:
            raise ValueError(TRAINING_ERRORS[info.field_name or ""])
        return given


def refuse_unused_fields(name: str, section: BaseModel | None) -> None:
    """Raise a ValidationError if the spec's section `name` sets fields that have no meaning in a DDP job."""
    if errors := list(_errors(name, section, None)):
        raise ValidationError.from_exception_data(name, errors)


def _errors(path: str, value: Any, default: Any) -> Iterator[InitErrorDetails]:
    if path in UNUSED_FIELDS:
        if value not in (default, *DDP_JOB.allowed_values(path)):
            yield InitErrorDetails(
                type="value_error",
                loc=tuple(path.split(".")[1:]),
                input=to_jsonable_python(value, exclude_none=True),
                ctx={"error": ValueError(UNUSED_FIELDS[path])},
            )
    elif isinstance(value, BaseModel):
        for name, field in type(value).model_fields.items():
            yield from _errors(f"{path}.{field.alias}", getattr(value, name), field.default)
