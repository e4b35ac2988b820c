"""Why an evaluation has no result, and the remedy for each cause. Traces store these texts."""

from itertools import dropwhile
from typing import Final

from backupsync.protocol.wire.messages import EVALUATION_ABORTED

WORKER_LEFT: Final = "the worker left"
WORKER_NEEDED: Final = "the evaluating worker is needed for training, because too few other workers are live"
_DEADLINE_FIELD: Final = "training.evaluation.deadlineSeconds"
_MAX_LINE_LENGTH: Final = 1000
"""An exception's text may have any length, but messages go into the job's status."""


def deadline_error(seconds: float) -> str:
    """Return the error message for an evaluation that has taken longer than its limit of `seconds`."""
    return f"the evaluation took longer than spec.{_DEADLINE_FIELD} = {seconds:g}"


def is_lost(error: str | None) -> bool:
    """Return whether an evaluation with this `error` has lost its worker, and so may be repeated."""
    return error is not None and (error == EVALUATION_ABORTED or error.startswith(WORKER_LEFT))


def exception_of(error: str) -> str:
    """Return the exception at the end of the traceback text `error`, joined into one line."""
    lines = error.strip().splitlines()
    frames = [number for number, line in enumerate(lines) if line.startswith('  File "')]
    after_frames = lines[frames[-1] :] if frames else [line.strip() for line in lines[-1:]]
    exception = dropwhile(lambda line: line.startswith(" "), after_frames)
    return " ".join(map(str.strip, exception))[:_MAX_LINE_LENGTH] or "no reason was given"


def remedy_for(error: str) -> str:
    """Return the advice for the user on an evaluation that has failed with the message `error`."""
    if _DEADLINE_FIELD in error:
        return f"raise spec.{_DEADLINE_FIELD}, or evaluate on fewer examples"
    if WORKER_NEEDED in error:
        return "add a backup worker, or find out why workers were missing"
    if is_lost(error):
        return (
            "`backupsync logs JOB --all` shows why; `evaluate` may need too much memory, or work for longer "
            "than spec.aggregation.wire.stallSeconds without calling the model"
        )
    return "correct `evaluate`; `backupsync logs JOB --all` shows its errors"
