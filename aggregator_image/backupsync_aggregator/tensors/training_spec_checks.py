"""The checks of `spec.training` that need torch; they run before a job starts."""

from backupsync.protocol.wire.schema import FLOATING, Schema
from backupsync.spec import JobSpec, ManifestError, OptimizerSpec, Problem, TrainingSpec
from backupsync_aggregator.tensors.learning_rate import pace_of
from backupsync_aggregator.tensors.optimizer_checks import FIELD, group_problems, optimizer_problems
from backupsync_aggregator.tensors.schedule_checks import learning_rate_warning, schedule_problems


def validate_training(training: TrainingSpec, outer: OptimizerSpec | None = None) -> list[Problem]:
    """Return the problems of the optimizer, any `outer` one and the schedule that need no model."""
    inner = optimizer_problems(training.optimizer) if training.optimizer else []
    inner = inner or schedule_problems(training.optimizer, training.schedule)
    return inner + _of_outer(optimizer_problems(outer, is_outer=True) if outer else [])


def _of_outer(problems: list[Problem]) -> list[Problem]:
    return [
        Problem(*(part.replace(FIELD, "spec.aggregation.outerOptimizer") for part in problem))
        for problem in problems
    ]


def training_warnings(spec: JobSpec) -> list[str]:
    """Return the warnings about a valid learning rate or schedule that need no dataset."""
    steps = pace_of(spec, spec.aggregation.workers, None).steps
    if validate_training(spec.training):
        return []
    warning = learning_rate_warning(spec.training, steps, spec.reference_workers)
    return [f"{warning.fact}; {warning.remedy}"] if warning else []


def check_training(training: TrainingSpec, schema: Schema, outer: OptimizerSpec | None = None) -> None:
    """Check the optimizers, their groups and the schedule against the model. Raises ManifestError."""
    problems = _model_problems(schema) or validate_training(training, outer)
    frozen = [entry for entry in schema.entries if entry.role == "frozen"]
    if training.optimizer is not None:
        problems = problems or group_problems(training.optimizer, schema.trainable, frozen)
    problems = problems or _of_outer(group_problems(outer, schema.trainable, frozen) if outer else [])
    if problems:
        raise ManifestError("manifest", problems)


def refuse_infinite(names: list[str], spec: JobSpec) -> None:
    """Refuse the infinite parameters `names`, in a job that sends differences of weights."""
    field = "localSteps" if spec.aggregation.steps > 1 else "wire.compression"
    why = (
        f"contains an infinity, but with spec.aggregation.{field} the job sends differences between "
        "weights, which would be NaN; mask with -1e9 instead of -inf, or register the tensor as a buffer"
    )
    if names:
        raise ManifestError("manifest", [Problem("spec.program", f"parameter {name}", why) for name in names])


def _model_problems(schema: Schema) -> list[Problem]:
    if not schema.trainable:
        return [Problem("spec.program", "", "has a model without trainable parameters")]
    return [
        Problem(
            "spec.program",
            f"parameter {entry.name}",
            f"is trainable with dtype {entry.dtype}; it must be a floating-point type",
        )
        for entry in schema.trainable
        if entry.dtype not in FLOATING
    ]
