"""Refuses the fields that have no meaning in a DDP job. `features.py` lists them."""

from collections.abc import Iterator
from typing import Any, Final, Self

from pydantic import BaseModel, ValidationError, ValidationInfo, field_validator, model_validator
from pydantic.alias_generators import to_camel, to_snake
from pydantic_core import InitErrorDetails, to_jsonable_python

from backupsync.spec.features import (
    DDP_TRAINING_FIELDS,
    STORED_EVALUATION_DEADLINE,
    UNUSED_WITH_DDP,
    allowed_with_ddp,
    error_with_ddp,
)
from backupsync.spec.training import EvaluationSpec, OptimizerSpec, TrainingSpec

LEFT_TO_SCRIPT: Final = frozenset(TrainingSpec.model_fields) - set(DDP_TRAINING_FIELDS)
"""The fields of `training` that a DDP job's manifest must not set, because its script decides them."""
FIXED_SIZE: Final = (
    "with program.ddp, workers + backupWorkers is the size of the script's process group, and cannot change "
    "while the job runs"
)
UNUSED_FIELDS: Final = tuple(path for paths in UNUSED_WITH_DDP.values() for path in paths)
SECTIONS: Final = frozenset(to_snake(path.partition(".")[0]) for path in UNUSED_FIELDS)


def why_not_suspended(*, on_cluster: bool) -> str:
    """Return why a DDP job without `program.resumes` refuses to be suspended, with the remedies."""
    stop = "delete it" if on_cluster else "press Ctrl-C"
    return (
        "spec.program.resumes is not set, so the script would start again from the beginning. To stop the "
        f"job anyway, {stop}; to make the next one suspendable, let the script load its own checkpoint, and "
        "set that field (--script-resumes)"
    )


class ScriptTrainingSpec(TrainingSpec):
    """The manifest's `training` if the script runs its own optimizer. The required fields are never used."""

    batch_size: int = 1
    optimizer: OptimizerSpec = OptimizerSpec(lr=1.0)

    @model_validator(mode="after")
    def _one_end(self) -> Self:
        return self


class DdpTrainingSpec(ScriptTrainingSpec):
    """The manifest's `training` in a DDP job, where only `threads` (intra-op threads) applies."""

    @field_validator(*LEFT_TO_SCRIPT)
    @classmethod
    def _left_to_the_script(cls, given: Any, info: ValidationInfo) -> Any:
        name = info.field_name or ""
        if given == EvaluationSpec(deadline_seconds=STORED_EVALUATION_DEADLINE):
            return given
        if given != TrainingSpec.model_fields[name].default:  # the API server fills in the defaults
            raise ValueError(error_with_ddp(f"training.{to_camel(name)}"))
        return given


def refuse_unused_fields(name: str, section: BaseModel | None) -> None:
    """Raise a ValidationError if the spec's section `name` sets fields that have no meaning in a DDP job."""
    if errors := list(_errors(name, section, None)):
        raise ValidationError.from_exception_data(name, errors)


def _errors(path: str, value: Any, default: Any) -> Iterator[InitErrorDetails]:
    if path in UNUSED_FIELDS:
        if value not in (default, *allowed_with_ddp(path)):
            yield InitErrorDetails(
                type="value_error",
                loc=tuple(path.split(".")[1:]),
                input=to_jsonable_python(value, exclude_none=True),
                ctx={"error": ValueError(error_with_ddp(path))},
            )
    elif isinstance(value, BaseModel):
        for name, field in type(value).model_fields.items():
            yield from _errors(f"{path}.{field.alias}", getattr(value, name), field.default)
