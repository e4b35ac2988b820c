"""The summary names the cause of a missing evaluation result, and a remedy that fits it."""

import traceback

import pytest
from message_facts import mentions

from backupsync.analysis.run_warnings import RunContext, RunCounters
from backupsync.analysis.run_warnings.checks import missing_evaluations
from backupsync.analysis.run_warnings.evaluation_errors import (
    WORKER_LEFT,
    WORKER_NEEDED,
    deadline_error,
    exception_of,
)
from backupsync.trace import Evaluation


def traceback_of(text):
    with pytest.raises(ValueError, match=text) as caught:
        raise ValueError(text)
    return "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    ("error", "fact", "remedy"),
    [
        (f"aborted: {deadline_error(5)}", "deadlineSeconds = 5", "raise spec.training.evaluation.deadline"),
        (f"aborted: {WORKER_NEEDED}", "needed for training", "add a backup worker"),
        (f"{WORKER_LEFT}: connection lost", "connection lost", "memory"),
        (traceback_of("two\n  lines"), "ValueError: two lines", "correct `evaluate`"),
    ],
)
def test_the_remedy_fits_the_cause(error, fact, remedy):
    counters = RunCounters()
    counters.take(Evaluation(at=0, iteration=1, rank=0, error=error))
    [warning] = missing_evaluations(counters, RunContext(over=True))
    assert mentions(warning.fact, "1 of 1 evaluation", fact)
    assert remedy in warning.remedy


def test_a_long_exception_is_cut_short_to_fit_the_status():
    assert exception_of(traceback_of("x" * 5000)) == f"ValueError: {'x' * 988}"
