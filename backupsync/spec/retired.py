"""Refuses a job with a chief, an extra copy of the script that ran its optimizer, and says what to do."""

import re
from typing import Any, Final

from backupsync.spec.pods import value_at
from backupsync.spec.validation import Problem

UPGRADE_STEP: Final = (
    "jobs with a chief are no longer supported. Make the script a torchrun script, with program.ddp: true, "
    "or let it call backupsync.join(), with its optimizer in spec.training. Remove program.chief and "
    "spec.chief from any manifest. CHANGELOG.md has the steps for each kind of script"
)


def is_retired(document: Any) -> bool:
    """Whether a job, given as the plain data of its manifest or its Kubernetes object, has a chief."""
    return value_at(document, "spec", "program", "chief") is True


def job_of_retired_pod(pod: str) -> str:
    """Return the job whose chief has a pod of this name, or an empty string for any other pod."""
    match = re.fullmatch(r"(.+)-chief-[0-9]+", pod)
    return "" if match is None else match[1]


def retired_field(document: Any) -> Problem | None:
    """Return the error for a new job's manifest that sets a chief's field, if it does."""
    if is_retired(document):
        return Problem("spec.program.chief", "true", UPGRADE_STEP)
    if value_at(document, "spec", "chief") is not None:
        return Problem("spec.chief", "", UPGRADE_STEP)
    return None
