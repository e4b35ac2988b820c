"""The warnings about a run; a healthy run has none."""

import json
import random
import re

import pytest
from message_facts import mentions

from backupsync.analysis.run_warnings import RankOutcomes, RunContext, RunCounters, warnings_for
from backupsync.analysis.run_warnings.counters import RunningStats
from backupsync.spec import SkipPolicy
from backupsync.trace import Evaluation, Gradient, Iteration, LeftOut, Noticed, Unsaved


class Run:
    """Run counters, filled as an aggregator would fill them."""

    def __init__(self, workers=2):
        self.counters, self.workers, self.iteration, self.ticket = RunCounters(), workers, 0, 0

    def gradient(self, rank, outcome="accepted", reason=None, **more):
        loss = {"loss": 1.0} | more
        self.counters.take(
            Gradient(
                at=0.0, iteration=self.iteration, rank=rank, attempt=1, ticket=self.ticket,
                outcome=outcome, reason=reason, **loss,
            )
        )  # fmt: skip
        self.ticket += 1

    def update(self, *late, note=None, **more):
        for rank in range(self.workers):
            self.gradient(rank, **more)
        for rank in late:
            self.gradient(rank, "dropped", "late")
        self.counters.take(
            Iteration(
                at=0.0, iteration=self.iteration, required=2, accepted=2, live=2, seconds=0.1,
                examples=0, loss=1.0, note=note,
            )
        )  # fmt: skip
        self.iteration += 1

    def warnings(self, over=True, **context):
        found = warnings_for(self.counters, RunContext(workers=2, over=over, length=100, **context))
        return {remark.reason: remark.message for remark in found}


@pytest.fixture
def run():
    run = Run()
    for _ in range(200):
        run.update()
    assert run.warnings() == {}, "a healthy run should have no warnings"
    return run


def test_gradients_that_are_not_finite_are_counted(run):
    run.gradient(0, "refused", "not-finite")
    assert mentions(run.warnings()["GradientsNotFinite"], "1 of 401", "NaN")
    run.gradient(1, "refused", "not-finite")
    message = run.warnings(over=False)["GradientsNotFinite"]
    assert mentions(message, "2 of 402", "so far", "NaN")
    assert "clipNorm" in message


def test_a_worker_that_causes_all_of_them_is_named(run):
    for _ in range(12):
        run.gradient(1, "refused", "not-finite")
    assert "all from worker 1" in run.warnings()["GradientsNotFinite"]


@pytest.mark.parametrize(("count", "is_named"), [(9, False), (10, True)])
def test_a_few_of_them_are_not_blamed_on_their_worker(run, count, is_named):
    for _ in range(count):
        run.gradient(1, "refused", "not-finite")
    assert ("all from worker 1" in run.warnings()["GradientsNotFinite"]) == is_named


@pytest.mark.parametrize(
    ("iterations", "skipped", "over", "warns"),
    [
        (20, 11, True, True),
        (20, 10, True, False),
        (19, 19, True, False),
        (99, 99, False, False),
        (100, 51, False, True),
    ],
)
def test_skipping_is_reported_if_it_affects_most_passes_of_enough_iterations(
    iterations, skipped, over, warns
):
    counters = RunCounters(ranks={0: RankOutcomes(accepted=iterations, passes=iterations, skipped=skipped)})
    context = RunContext(ddp=True, over=over, skip_policy=SkipPolicy.ITERATION_TIME)
    assert bool(warnings_for(counters, context)) == warns
    assert not warnings_for(counters, RunContext(ddp=True, over=over))


@pytest.mark.parametrize(
    ("samples", "step_seconds", "over", "warns"),
    [
        (4, 0.02, True, True),
        (3, 0.02, True, False),
        (4, 0.019, True, False),
        (12, 0.02, False, True),
        (11, 0.02, False, False),
    ],
)
def test_adaptive_wait_is_recommended_only_from_enough_samples_of_long_steps(
    samples, step_seconds, over, warns
):
    counters = RunCounters(
        ranks={0: RankOutcomes(accepted=80, dropped=20)},
        wait_gains=RunningStats(count=samples, mean=1.0),
        busy={0: step_seconds},
    )
    assert bool(warnings_for(counters, RunContext(over=over, could_wait=True))) == warns


@pytest.mark.parametrize(
    ("outcome", "reason", "unfinished"),
    [("dropped", "ended", 1), ("dropped", "not-live", 1), ("refused", "unasked", 0)],
)
def test_gradients_that_were_never_computed_are_counted_apart(run, outcome, reason, unfinished):
    before = run.counters.dump()
    run.gradient(1, outcome, reason, loss=None)
    after = run.counters.dump()
    assert after["ranks"]["1"].pop("unfinished", 0) == unfinished
    assert after == before


def test_a_mini_batch_that_is_left_out_is_named_with_its_error(run):
    for ticket in (7, 85):
        run.counters.take(LeftOut(at=0.0, iteration=3, ticket=ticket, error="OSError: image 7 is truncated"))
        assert f"mini-batch {ticket}: OSError: image 7 is truncated" in run.warnings()["MiniBatchesLeftOut"]
    assert run.warnings()["MiniBatchesLeftOut"].startswith("2 mini-batches were left out")


def test_with_local_steps_a_whole_ticket_is_reported_as_left_out(run):
    run.counters.take(LeftOut(at=0.0, iteration=3, ticket=7, error="OSError: truncated"))
    steps = RunContext.of({"spec": {"aggregation": {"localSteps": 8}}}).steps
    said = run.warnings(steps=steps)["MiniBatchesLeftOut"]
    assert mentions(said, "1 group", "8 mini-batches", "group 7: OSError: truncated")


def test_if_nothing_was_applied_the_program_is_blamed():
    run = Run()
    run.counters.take(LeftOut(at=0.0, iteration=0, ticket=2, error="OSError: the store is away"))
    assert run.warnings(over=False) == {}, "a single bad item may be the cause"
    message = run.warnings()["MiniBatchesLeftOut"]
    assert mentions(message, "no mini-batch", "mini-batch 2: OSError: the store is away")
    assert "fault is in the program" in message


def test_a_worker_that_is_always_late_is_named(run):
    for _ in range(60):
        run.update(2)
    assert mentions(run.warnings()["WorkersNeverAccepted"], "worker 2", "60", "late")
    assert run.warnings(over=False) == {}, "the worker may still catch up"


def test_losses_that_are_all_zero_show_no_bias():
    run = Run()
    for _ in range(200):
        run.gradient(0, loss=0.0)
        run.gradient(2, "dropped", "late", loss=0.0)
        run.counters.take(
            Iteration(
                at=0.0, iteration=run.iteration, required=1, accepted=1, live=3, seconds=1, examples=1, loss=0
            )
        )
        run.iteration += 1
    assert "SlowBatchesDiffer" not in run.warnings()


def test_biased_dropping_is_reported():
    run, draw = Run(), random.Random(0)
    for _ in range(200):
        for rank in range(2):
            run.gradient(rank, loss=draw.gauss(1.0, 0.2))
        run.gradient(draw.randrange(3), "dropped", "late", loss=draw.gauss(1.0, 0.2))
        run.counters.take(
            Iteration(
                at=0.0, iteration=run.iteration, required=2, accepted=2, live=3, seconds=1, examples=1, loss=1
            )
        )
        run.iteration += 1
    assert "SlowBatchesDiffer" not in run.warnings()
    for _ in range(200):
        run.gradient(0)
        run.gradient(2, "dropped", "late", loss=draw.gauss(1.5, 0.2))
        run.iteration += 1
    reported = re.search(r"was ([\d.]+) above that of the others", run.warnings()["SlowBatchesDiffer"])
    assert 0.2 < float(reported[1]) < 0.3


def test_clipping_of_nearly_all_gradients_is_reported():
    run = Run()
    for _ in range(50):
        run.update(scale=0.25)
    assert mentions(run.warnings()["NearlyAllClipped"], "100 of 100", "0.25")
    for _ in range(5):
        run.update()
    assert run.warnings() == {}, "clipping nine in ten should not warn"


def test_updates_of_fewer_gradients_are_counted(run):
    run.update(note="Shrunk")
    run.update(note="EndOfData")
    assert mentions(run.warnings()["UpdatesShrunk"], "1 of 202", "fewer", "2")


def test_evaluations_without_a_result_are_reported_at_the_end(run):
    assert "everyIterations is 20" in run.warnings(evaluates_every=20)["EvaluationsMissing"]
    for error in ("Traceback\nKeyError: 'x'", "aborted: training has ended", None):
        run.counters.take(Evaluation(at=0.0, iteration=20, rank=0, error=error))
    assert mentions(run.warnings()["EvaluationsMissing"], "1 of 2", "KeyError: 'x'")
    assert run.warnings(over=False) == {}, "each failure already has its own event"


def test_failed_checkpoints_are_counted_even_if_a_later_one_succeeds(run):
    for error in ("at iteration 50: disk full", "at iteration 100: disk full"):
        run.counters.take(Unsaved(at=0.0, iteration=50, error=error))
    assert "2 checkpoints could not be written" in run.warnings()["CheckpointsMissing"]


def test_warnings_of_other_components_are_passed_on_once(run):
    for length in (90, 91):
        run.counters.take(Noticed(at=0, iteration=1, reason="Odd", fact=f"{length} items", remedy="look"))
    assert run.warnings(over=False) == {"Odd": "90 items. Look"}


def test_a_new_aggregator_continues_the_counts(run):
    run.gradient(0, "refused", "not-finite")
    successor = RunCounters.load(json.loads(json.dumps(run.counters.dump())))
    assert successor == run.counters
    assert RunCounters.load(None) == RunCounters()
    assert RunCounters.load({"ranks": "what another version wrote"}) == RunCounters()


@pytest.mark.parametrize(
    ("own_data", "dropped", "warns"),
    [(False, "Requeue", False), (False, "Discard", True), (True, "Requeue", True)],
)
def test_dropping_is_no_bias_if_the_mini_batches_are_trained_on_later(own_data, dropped, warns):
    run = Run()
    for _ in range(200):
        run.gradient(0, loss=1.0)
        run.gradient(2, "dropped", "late", loss=1.5, own_data=own_data)
        run.update()
    manifest = {"spec": {"aggregation": {"droppedBatches": dropped}}}
    found = warnings_for(run.counters, RunContext.of(manifest, length=100, over=True))
    assert ("SlowBatchesDiffer" in {remark.reason for remark in found}) is warns
