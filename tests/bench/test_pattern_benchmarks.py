"""The benchmark `patterns` gives all sides the same costs, and counts only what they have trained."""

import math
import os
import statistics
import subprocess
import sys
from itertools import accumulate, islice
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from backupsync.spec import BackupSyncJob
from backupsync.trace import Gradient, Iteration
from backupsync_worker.data.batches import Batches


@pytest.fixture
def patterns(bench):
    return bench("programs.slowness_patterns")


@pytest.fixture
def script(bench):
    return bench("programs.pattern_script")


def slow_machines(patterns, schedule, iteration):
    machines = range(schedule.setup.machines)
    return [machine for machine in machines if schedule.at(iteration, machine) != patterns.Slowness()]


def test_a_job_goes_through_its_patterns_and_is_measured_once_it_has_adapted(patterns):
    schedule = patterns.Schedule(["equal", "half-2", "one-5"], trials=2)
    assert schedule.blocks("half-2") == [range(24, 28), range(28, 32)]
    assert schedule.iterations == 48
    slow = [slow_machines(patterns, schedule, iteration) for iteration in (15, 16, 31, 32, 99)]
    assert slow == [[], [4, 5, 6, 7], [4, 5, 6, 7], [7], [7]]


def test_every_trial_has_one_stall_and_each_is_on_another_machine(patterns):
    schedule = patterns.Schedule(["equal", "stalls"], trials=3)
    stalled = [
        [machine for iteration in block for machine in slow_machines(patterns, schedule, iteration)]
        for block in schedule.blocks("stalls")
    ]
    assert stalled == [[5], [4], [3]]


def test_another_machine_is_slow_every_ten_steps(patterns):
    schedule = patterns.Schedule(["ddp-changing"], trials=3)
    slow = [slow_machines(patterns, schedule, iteration) for iteration in (0, 9, 10, 79, 80)]
    assert slow == [[7], [7], [6], [0], [7]]


def test_a_parameter_server_draws_the_same_uneven_batches_as_ddp(script):
    dataset = script.Sequences(uneven=True)
    ranks = [islice(script.rank_batches(dataset, rank, 8), 20) for rank in range(8)]
    theirs = [inputs for step in zip(*ranks, strict=True) for inputs, _ in step]
    with Batches(script.in_ddp_order(dataset, 8, seed=5), script.BATCH, 5, script.pad) as tickets:
        assert all(tickets.get(ticket)[0].data.equal(inputs) for ticket, inputs in enumerate(theirs))
    logs = [math.log(script.cost(inputs)) for inputs in theirs]
    assert (statistics.fmean(logs), statistics.stdev(logs)) == pytest.approx((0, 0.25), abs=0.05)


@pytest.mark.parametrize(
    ("name", "examples", "steps"),
    [("one-5", 32, 5), ("one-5", 8, 1.25), ("slow-loader", 32, 2), ("slow-loader", 16, 1)],
)
def test_loading_and_computing_grow_with_the_batch(script, bench, monkeypatch, name, examples, steps):
    pauses = []
    for module in (script, bench("programs.paced_model")):  # other threads keep the real time.sleep
        monkeypatch.setattr(module, "time", SimpleNamespace(sleep=pauses.append))
    machine = script.Machine(script.Workload(64, 1.0, 64, [name], 1), 7)
    machine.pace_loading(0)
    inputs = script.pad([machine.dataset[index] for index in range(examples)])
    machine.pace_computing(0, inputs)
    loss, passes = machine.model(inputs).mean(), bench("programs.paced_model").backward_passes
    assert passes(machine.model) == 0
    loss.backward()
    assert (sum(pauses), passes(machine.model)) == pytest.approx((steps, 1))


def test_every_side_that_is_a_job_has_a_valid_manifest(bench, script, tmp_path):
    sides, work = bench("harness.pattern_sides"), script.Workload(2**20, 1.0, 2**20, ["equal"], 1)
    for variant in (one for one in sides.SIDES.values() if one.aggregation is not None):
        spec = BackupSyncJob.model_validate(sides.manifest(variant, work, tmp_path)).spec
        workers = 8 if variant.ddp and variant.balances else 7
        assert (spec.aggregation.workers, spec.aggregation.total, spec.is_ddp) == (workers, 8, variant.ddp)


def test_a_ddp_iteration_ends_with_its_last_rank(bench, script):
    first = [script.Batch(0, 1, True, 2.0), script.Batch(0, 1, True, 2.0), script.Batch(1, 1, True, 5.0)]
    second = [script.Batch(0, 1, False, 3.0), script.Batch(0, 1, True, 3.0)]
    assert bench("harness.pattern_sides").ddp_history([first, second]) == ([3.0], first + second)


def test_a_parameter_server_has_trained_only_the_accepted_batches(bench, script):
    outcomes = [(0, 0, 0, "accepted"), (0, 1, 1, "dropped"), (1, 0, 1, "accepted"), (1, 1, 2, "dropped")]
    trace = [
        Gradient(at=0, iteration=iteration, rank=rank, attempt=1, ticket=ticket, outcome=outcome)
        for iteration, rank, ticket, outcome in outcomes
    ]
    trace.append(Iteration(at=4.0, iteration=0, required=1, accepted=1, live=2, seconds=4.0, examples=8))
    logs = [[script.Batch(0, 0.5), script.Batch(1, 3.0)], [script.Batch(0, 3.0), script.Batch(2, 2.0)]]
    ends, batches = bench("harness.pattern_sides").server_history(logs, trace)
    assert ends == [4.0]
    # Ticket 1 was requeued, ticket 2 was never loaded, and the last batch is still being computed.
    expected = [(0, 0.5, True), (1, 1.0, False), (1, 3.0, True), (2, 2.0, False)]
    assert sorted(batch[:3] for batch in batches) == expected


def test_leaving_out_a_costly_batch_is_no_gain(bench, patterns, script):
    times, history = bench("figures.pattern_times"), bench("harness.pattern_sides").History
    batches = [script.Batch(iteration, cost, True) for iteration in range(3) for cost in (1, 3)]
    plain = history([50, 53, 56], batches)
    ours = history([9, 12, 13], [*batches[:-1], batches[-1]._replace(trained=False)])
    rows = times.side_rows(patterns.PATTERNS["uneven"], "DDP mode", ours, plain, [range(1, 2), range(2, 3)])
    assert {what: (row.median, row.low, row.high) for what, row in rows.items()} == {
        times.PER_EXAMPLE: pytest.approx(((4 / 5) / (6 / 8), 1, 4 / 3)),
        times.PER_ITERATION: pytest.approx((4 / 6, 1 / 3, 1)),
        times.LEFT_OUT: (37.5, 0, 75),
        times.COSTLY_TRAINED: (50, 0, 100),
    }
    table = times.markdown({"uneven": {"DDP mode": rows}})
    assert "| batches of uneven cost | 1.07 (1.00-1.33) | 0.67 (0.33-1.00) | 37.5 % (0-75) |" in table
    assert "50.0 % (0-100) with DDP mode" in table


def test_a_balanced_side_is_measured_later_and_drawn_from_the_stored_rows(bench, script, tmp_path):
    times, sides = bench("figures.pattern_times"), bench("harness.pattern_sides")
    work = script.Workload(64, 1.0, 64, ["equal", "half-2"], 1)

    def history(seconds):
        return sides.History(
            list(accumulate(seconds)), [script.Batch(n, 8, True) for n in range(len(seconds))]
        )

    histories = {
        sides.BASELINE: history([1] * 12 + [2] * 12),
        sides.BOTH: history([1.25] * 12 + [2] * 12),
        sides.BOTH_BALANCED: history([1.5] * 12 + [9] * 20 + [1] * 4),
    }
    equal, half = (times.pattern_rows(name, histories, work)[sides.BOTH_BALANCED] for name in work.names)
    rows = [equal[times.OVER_UNBALANCED], half[times.PER_EXAMPLE]]
    assert [(row.median, row.goal) for row in rows] == [(1.2, "<= 1.02"), (0.5, "<= 0.77")]
    times.write(times.Config(tmp_path), "patterns", rows, [])
    assert bench("plots").draw(tmp_path, tmp_path) == [tmp_path / "performance-patterns.png"]


@pytest.mark.integration
def test_a_new_interpreter_on_a_machine_can_load_the_script(bench, script, tmp_path):
    variables = bench("harness.network_namespaces").on_machine(0, print, ()).variables
    command = [sys.executable, "-c", "import runpy, sys; runpy.run_path(sys.argv[1])", script.__file__]
    assert subprocess.run(command, cwd=tmp_path, env=os.environ | variables).returncode == 0


def test_rows_and_former_names_select_their_benchmarks(bench, patterns, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(patterns.__file__).parents[1])  # bench/cluster has a bench.py too
    select, config = bench("bench").select, bench("harness.measurement").Config(tmp_path)
    assert select(["ddp-straggler", "ddp-cpu"], []) == (["ddp-cpu", "patterns"], ("one-2.36",))
    chosen, rows = select([], ["slow-16", "stalls", "equal"])
    assert chosen == ["patterns", "shards"]
    assert config._replace(rows=rows).chosen_rows(patterns.PATTERNS) == ["equal", "stalls"]
    assert config._replace(rows=("slow-16",)).chosen_rows(patterns.PATTERNS) == list(patterns.PATTERNS)


def test_rows_restrict_the_template_without_selecting_the_patterns(bench, patterns, monkeypatch):
    monkeypatch.syspath_prepend(Path(patterns.__file__).parents[1])  # bench/cluster has a bench.py too
    select = bench("bench").select
    assert select(["template"], ["equal"]) == (["template"], ("equal",))
    assert select(["template"], ["equal", "slow-16"])[0] == ["template", "shards"]
    assert select(["template", "ddp-healthy"], [])[0] == ["template", "patterns"]


def test_the_templates_side_has_its_settings_as_on_a_cluster(bench, script, tmp_path):
    sides, work = bench("harness.pattern_sides"), script.Workload(2**20, 1.0, 2**20, ["equal"], 1)

    def aggregation(side):
        return BackupSyncJob.model_validate(sides.manifest(side, work, tmp_path)).spec.aggregation

    measured = aggregation(sides.ALL_SIDES[sides.TEMPLATE])
    assert (measured.workers, measured.backup_workers, measured.shards) == (7, 1, 8)
    assert measured.mirror_shards and measured.adaptive_wait and measured.overlap_forward

    edited = yaml.safe_load(sides.TEMPLATE_FILE.read_text())
    edited["spec"]["aggregation"] |= {"adaptiveWait": False, "wire": {"compression": "Int8"}}
    (tmp_path / "edited.yaml").write_text(yaml.safe_dump(edited))
    followed = aggregation(sides.template_side(tmp_path / "edited.yaml"))
    assert (followed.adaptive_wait, followed.wire.compression) == (False, "Int8")


def test_the_template_has_its_own_goal_and_panel(bench, script, tmp_path):
    times, sides = bench("figures.pattern_times"), bench("harness.pattern_sides")
    work, plots = script.Workload(64, 1.0, 64, ["equal"], 1), bench("plots")
    batches = [script.Batch(iteration, 8, True) for iteration in range(12)]
    seconds = {sides.BASELINE: 1, sides.TEMPLATE: 1.25, sides.DDP_MODE: 1.5}
    histories = {side: sides.History(list(accumulate([one] * 12)), batches) for side, one in seconds.items()}
    results = times.pattern_rows("equal", histories, work)
    assert results[sides.TEMPLATE][times.PER_EXAMPLE].goal == "<= 1.10"

    def bars():
        return [[bar.get_width() for bar in axes.patches] for axes in plots.patterns(tmp_path).axes]

    times.write(times.Config(tmp_path), "template", list(results[sides.TEMPLATE].values()), [])
    assert bars() == [[1.25]]
    times.write(times.Config(tmp_path), "patterns", list(results[sides.DDP_MODE].values()), [])
    assert bars() == [[1.25], [1.5]]


def test_the_shortest_manifest_has_a_clusters_defaults_and_its_own_goal(bench, script, tmp_path):
    times, sides = bench("figures.pattern_times"), bench("harness.pattern_sides")
    work = script.Workload(2**20, 1.0, 2**20, ["equal"], 1)
    job = BackupSyncJob.model_validate(sides.manifest(sides.ALL_SIDES[sides.SHORTEST], work, tmp_path))
    measured = job.spec.aggregation
    assert (measured.workers, measured.backup_workers, measured.shards) == (7, 1, 8)
    assert measured.mirror_shards and measured.overlap_forward and measured.redistributes
    assert (measured.dropped_batches, measured.adaptive_wait) == ("Requeue", None)

    batches = [script.Batch(iteration, 8, True) for iteration in range(12)]
    seconds = {sides.BASELINE: 2, sides.SHORTEST: 3}
    histories = {side: sides.History(list(accumulate([one] * 12)), batches) for side, one in seconds.items()}
    row = times.pattern_rows("equal", histories, work)[sides.SHORTEST][times.PER_EXAMPLE]
    assert (row.median, row.goal, row.peer) == (1.5, "<= 1.25", sides.BASELINE)
