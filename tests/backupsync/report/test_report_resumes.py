"""The report of a resumed run does not count the iterations that were rolled back."""

import pytest

from backupsync.report import from_trace
from backupsync.report.trace_accumulator import Accumulator
from backupsync.trace import Ended, Evaluation, Gradient, Header, Iteration, Line, Resized, Resumed


def lines() -> list[Line]:
    manifest = {"spec": {"aggregation": {"mode": "Sync", "workers": 1, "backupWorkers": 0}}}
    header = Header(job="d", uid="u", manifest=manifest, started=0, initial_digest="", threads=1)

    def iteration(number: int, at: float, loss: float) -> list[Line]:
        return [
            Gradient(
                at=at, iteration=number, rank=0, attempt=1, ticket=number, outcome="accepted", loss=loss,
            ),
            Iteration(
                at=at, iteration=number, required=1, accepted=1, live=1, seconds=1.0,
                examples=10 * (number + 1), loss=loss,
            ),
            Evaluation(at=at, iteration=number + 1, rank=0, metrics={"loss": loss}),
        ]  # fmt: skip

    first = [line for i in range(4) for line in iteration(i, i + 1.0, 9.0)]
    again = [line for i in range(2, 4) for line in iteration(i, i + 11.0, 1.0)]
    interrupted = Ended(at=4.5, iteration=4, outcome="Suspended", reason="Stopped")
    resized = Resized(at=4.0, iteration=3, required=5, backups=0)
    return [header, *first, resized, interrupted, Resumed(at=10, epoch=2, iteration=2, next_ticket=2), *again]


def test_lost_iterations_are_counted_once():
    report = from_trace(lines())
    assert report.iterations == 4
    assert report.examples == 40
    assert report.workers[0].accepted == 4
    assert report.resumes == 1
    assert report.coverage == 1.0


def test_the_time_they_cost_is_counted():
    assert from_trace(lines()).wall_seconds == 14.0


def test_the_pause_does_not_lower_the_rate():
    assert from_trace(lines()).examples_per_second == 10


def test_rolled_back_losses_and_evaluations_are_replaced():
    report = from_trace(lines())
    assert [point.loss for point in report.curve] == [9.0, 9.0, 1.0, 1.0]
    assert [e.iteration for e in report.evaluations] == [1, 2, 3, 4]
    assert report.final == {"loss": 1.0}


def test_an_evaluation_that_is_repeated_after_the_resume_is_reported_once():
    resumed = Resumed(at=20, epoch=3, iteration=4, next_ticket=4)
    report = from_trace([*lines(), resumed, Evaluation(at=21, iteration=4, rank=0, metrics={"loss": 0.5})])
    assert [e.iteration for e in report.evaluations] == [1, 2, 3, 4]
    assert report.evaluations[-1].metrics == {"loss": 0.5}


def test_an_end_before_the_resume_is_not_the_end():
    assert from_trace(lines()).outcome is None


def test_the_start_time_is_kept_even_if_the_first_iteration_was_lost():
    header, *rest = lines()
    lost_all = [*rest[:3], Resumed(at=10, epoch=2, iteration=0, next_ticket=0)]
    again = [line for line in rest[:3] if isinstance(line, Iteration)]
    late = [Iteration(**{f: getattr(again[0], f) for f in again[0].__struct_fields__} | {"at": 12.0})]
    assert from_trace([header, *lost_all, *late]).wall_seconds == 12.0


@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_branch_that_is_resumed_counts_only_its_own_data_and_time(is_compacted):
    header, *rest = lines()
    begun = Resumed(at=1, epoch=1, iteration=1, next_ticket=1, examples=10, finished=1)
    first = rest[3:12]
    again = rest[14:]
    if is_compacted:
        trace = [header, Accumulator.of([header, begun, *first]).sums().line(4.0), *again]
    else:
        trace = [header, begun, *first, *again]
    report = from_trace(trace)
    assert (report.iterations, report.own_iterations, report.examples, report.resumes) == (4, 3, 40, 1)
    assert (report.workers[0].accepted, report.coverage, report.examples_per_second) == (3, 1.0, 10)
