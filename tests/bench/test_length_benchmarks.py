"""The benchmarks of `groupByLength` give all sides the same examples, and count only the trained ones."""

from itertools import accumulate, islice
from statistics import fmean, median

import numpy as np
import pytest

from backupsync.protocol.batch_ranges import LengthGrouping
from backupsync.spec import BackupSyncJob
from backupsync.trace import Evaluation, Gradient, Iteration, LostTime, Waiting
from backupsync_aggregator.round.data.job_order import choose_grouping
from backupsync_worker.data.order import EpochOrder


@pytest.fixture
def lengths(bench):
    return bench("figures.grouped_lengths")


@pytest.fixture
def script(bench):
    return bench("programs.pattern_script")


def test_the_lengths_are_like_those_of_the_trace(bench, script):
    tokens = bench("programs.chat_lengths").chat_tokens(script.CHAT_EXAMPLES)
    longest = [max(tokens[start : start + 32]) for start in range(0, len(tokens), 32)]
    assert (fmean(tokens), median(tokens), fmean(longest)) == pytest.approx((1366, 1412, 4378), rel=0.04)


@pytest.mark.parametrize(("grouped", "steps"), [(False, 1.0), (True, 0.32)])
def test_a_shuffled_batch_takes_one_step_and_the_manuals_sampler_saves_its_padding(script, grouped, steps):
    dataset = script.Sequences(uneven=False, chats=True)
    epoch = islice(script.rank_batches(dataset, rank=0, ranks=8, grouped=grouped), 100)
    assert fmean(script.cost(inputs) for inputs, _ in epoch) == pytest.approx(steps, rel=0.05)


def test_the_published_padded_lengths_are_those_of_the_jobs_order(bench, lengths, script, tmp_path):
    tokens = np.array(script.Sequences(uneven=False, chats=True).lengths, float)
    side = lengths.ROUNDS[0][lengths.NO_BACKUP]
    manifest = bench("harness.pattern_sides").manifest(side, lengths.WORK, tmp_path)
    chosen = choose_grouping(BackupSyncJob.model_validate(manifest).spec, {}, None)
    step = 8 * script.BATCH

    def padded(grouping):
        order = EpochOrder(len(tokens), seed=0)
        if grouping is not None:
            order.group_by(tokens, grouping)
        return tokens[order.indices(0, 0, len(tokens))].reshape(-1, step).max(axis=1).sum()

    groupings = [chosen, LengthGrouping(50 * step, script.BATCH)]
    assert [round(padded(grouping) / padded(None), 2) for grouping in groupings] == [0.47, 0.28]


def test_only_the_grouped_sides_group_and_all_jobs_have_the_templates_settings(bench, lengths, tmp_path):
    sides = bench("harness.pattern_sides")
    variants = lengths.ROUNDS[0] | lengths.ROUNDS[1]
    assert sides.workload(variants[lengths.SAMPLER], lengths.WORK).grouped
    assert not sides.workload(variants[sides.BASELINE], lengths.WORK).grouped
    expected = {lengths.NO_BACKUP: (0, True), lengths.GROUPED_TEMPLATE: (1, True), sides.TEMPLATE: (1, None)}
    for name, (backups, grouped) in expected.items():
        spec = BackupSyncJob.model_validate(sides.manifest(variants[name], lengths.WORK, tmp_path)).spec
        assert (spec.aggregation.backup_workers, spec.training.loader.group_by_length) == (backups, grouped)
        assert (spec.aggregation.total, spec.aggregation.shards, spec.training.accumulate) == (8, 8, 1)
        assert spec.aggregation.mirror_shards and spec.aggregation.overlap_forward


def test_neither_padding_nor_a_dropped_batch_counts_as_work(bench, lengths, script):
    def epochs(cost, trained_per_iteration):
        batches = [
            script.Batch(iteration, cost, trained=rank < trained_per_iteration)
            for iteration in range(11)
            for rank in range(2)
        ]
        ends = list(accumulate([99, 99, *[cost] * 9]))
        history = bench("harness.pattern_sides").History(ends, batches)
        return lengths.epochs_of(history, epoch_examples=4 * script.BATCH)

    assert epochs(cost=1, trained_per_iteration=1) == [(4, 4, 4 * script.BATCH, 4)] * 2
    by_side = {
        lengths.BASELINE: epochs(4, 2),
        lengths.TEMPLATE: epochs(4, 2),
        lengths.SAMPLER: epochs(0.5, 2),
        lengths.NO_BACKUP: epochs(1, 2),
        lengths.GROUPED_TEMPLATE: epochs(1, 1),
    }
    assert [(row.median, row.goal) for row in lengths.time_rows(by_side)] == [
        (0.25, "<= 0.60"),
        (0.5, "<= 0.70"),
        (2, "<= 1.15"),
        (0.125, ""),
        (1, ""),
    ]


def test_a_worker_counts_as_slow_if_any_block_names_it(lengths):
    def block(*losses):
        return Waiting(
            at=0, iteration=0, seconds=1, communication_seconds=0, loading_seconds=0, losses=losses
        )

    loss = LostTime(rank=3, cause="compute", slowdown=1.2, seconds=0.1)
    assert lengths.slow_ranks([block(), block(loss), block()]) == {3}


def test_the_two_fine_tunings_of_a_seed_differ_only_in_the_grouping(bench):
    tuning = bench("figures.grouped_fine_tuning")
    shuffled = BackupSyncJob.model_validate(tuning.job(tuning.SHUFFLED, 2)).spec.model_dump()
    grouped = BackupSyncJob.model_validate(tuning.job(tuning.GROUPED, 2)).spec.model_dump()
    assert grouped["training"].pop("loader")["group_by_length"]
    assert not shuffled["training"].pop("loader").get("group_by_length")
    assert shuffled == grouped
    assert (grouped["training"]["seed"], grouped["training"]["epochs"]) == (2, 1)


def test_a_fine_tunings_time_has_its_first_step_but_not_the_start_of_its_workers(bench):
    tuning = bench("figures.grouped_fine_tuning")
    trace = []
    for iteration, (end, step) in enumerate([(30.0, 4.0), (31.0, 0.5)]):
        times = {"at": end, "iteration": iteration}
        trace.append(Gradient(**times, rank=0, attempt=1, ticket=0, outcome="accepted", busy_seconds=step))
        trace.append(Iteration(**times, required=1, accepted=1, live=1, seconds=end, examples=8))
    trace.append(Evaluation(at=40.0, iteration=2, rank=0, metrics={"held_out_loss": 1.5, "accuracy": 0.5}))
    result = tuning.measurements(trace)
    assert (result[tuning.SECONDS], result[tuning.LOSS], result[tuning.ACCURACY]) == (5.0, 1.5, 50.0)
