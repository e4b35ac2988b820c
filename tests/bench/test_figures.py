"""The figures of `make bench` are made rightly of what was measured, and both sides do the same work."""

import json
import os

import psutil
import pytest
from msgspec import structs

from backupsync.spec import BackupSyncJob


@pytest.fixture
def plan(bench, tmp_path, monkeypatch):
    monkeypatch.setattr(bench("alternating"), "SHORTEST", 0.2)  # as many turns, each with whole iterations
    return bench("rows").Plan(tmp_path, repeats=3)


def test_a_row_is_the_ratio_within_each_turn(bench):
    turns = [{"a": 2.0, "b": 1.0}, {"a": 30.0, "b": 10.0}, {"a": 1.0, "b": 1.0}]
    row = bench("rows").ratio("a / b", turns, "a", "b", "somebody", "<= 3")
    assert row._asdict() == {
        "name": "a / b",
        "unit": "ratio",
        "goal": "<= 3",
        "median": 2.0,
        "low": 1.0,
        "high": 3.0,
        "peer": "somebody",
    }


def test_turns_are_taken_as_often_as_asked_but_one_even_without_time(bench, plan):
    rows = bench("rows")
    seen = rows.take_turns(lambda directory: list(directory.iterdir()), plan)
    assert seen == [[], [], []]
    assert len(rows.take_turns(lambda _: None, plan, seconds=0.0)) == 1


def test_what_had_too_few_turns_has_the_time_that_is_left(bench, plan, monkeypatch):
    cost = bench("cost")
    given, turns = [], {"Tcp": [2, 3], "Auto": [3]}

    def alternate(sides, plan, seconds):
        transport = "Tcp" if len(given) in (0, 2) else "Auto"
        given.append(seconds)
        return [{transport: 1.0}] * turns[transport].pop(0)

    monkeypatch.setattr(cost, "alternate", alternate)
    monkeypatch.setattr(cost, "DTYPES", ("float32",))
    taken = cost.take_all(plan._replace(workers=(2,), seconds=300.0))
    assert {kind: len(found) for kind, found in taken.items()} == {
        (2, "float32", "Tcp"): 5,
        (2, "float32", "Auto"): 3,
    }
    assert given[2] > given[0], "alone, it has all of it"


def test_every_job_of_the_figures_is_a_valid_one(bench):
    cost, options, runs = bench("cost"), bench("options"), bench("runs")
    for wire in (wire for group in options.GROUPS for wire in group.values()):
        job = runs.manifest("job", cost.wide(25), {"workers": 8, "wire": wire}, 5)
        assert BackupSyncJob.model_validate(job).spec.training.iterations == runs.WARM_UP + 5


def test_the_same_loss_is_reached_where_its_running_mean_is(bench):
    tail, losses = bench("tail"), [2.0] * 10 + [1.0] * 10
    assert tail.lowest(losses) == 1.0
    assert tail.until(losses, 1.5) == 14
    assert tail.until(losses, 0.5) == 20


def test_a_turn_sets_each_iteration_beside_its_own_step_times(bench):
    alternating, tail = bench("alternating"), bench("tail")
    profile = {"seed": 1, "stepSeconds": 1.0, "rules": tail.RULES["Gumbel tail alone"]}
    beats = [alternating.Beat("DDP", 9.0, 3.0), *(alternating.Beat("ours", 9.0, 1.5, n) for n in (4, 7))]
    turn, iterations = tail.measured(beats, profile, {"DDP": 10, "ours": 20})
    assert iterations["ideal"] == [tail.ideal_seconds(profile, [n], range(8), 6)[0] for n in (4, 7)]
    assert (turn["DDP"] / turn["ours"], turn["DDP, loss"] / turn["ours, loss"]) == (2.0, 1.0)
    assert turn["ours, examples"] / turn["DDP, examples"] == pytest.approx(1.5)


def test_the_aggregator_needs_what_the_goal_says(bench):
    megabytes = 4 * 1024 * 1025
    memory = bench("memory")
    assert memory.needed(1) == (2 + 1 + 1 + 5) * megabytes
    assert memory.needed(1, copies=1) == memory.needed(1) + megabytes


def test_costs_are_found_again_in_what_they_cause(bench):
    saturation = bench("saturation")
    points = [(w, m, m * (0.003 * w + 0.002)) for w, m in ((2, 25), (8, 25), (8, 100), (16, 25))]
    cost = saturation.fit(points)
    assert cost == pytest.approx((0.003, 0.002))


def test_more_is_served_over_a_faster_link_until_the_processor_binds(bench):
    saturation = bench("saturation")
    hubs = saturation.hubs(saturation.Cost(worker=0.0005, update=0.001))
    served = {name: saturation.saturated(hub, 25) for name, hub in hubs.items()}
    assert served["10 Gbit"] < served["10 Gbit, bfloat16"] < served["25 Gbit"] <= served["100 Gbit"]
    assert served["100 Gbit"] < served["100 Gbit, CPU twice as fast"]


def test_both_sides_train_the_same_mini_batches_to_the_same_losses(bench, tmp_path):
    ddp_peer, runs, tail = bench("ddp_peer"), bench("runs"), bench("tail")
    told = ddp_peer.run(ddp_peer.Task(2, 4, tail.PROGRAM, batch=32, learning_rate=0.1))
    optimizer = {"name": "SGD", "lr": 0.1, "momentum": runs.MOMENTUM}
    job = runs.manifest("same", tail.PROGRAM, {"workers": 2}, 4, batchSize=32, optimizer=optimizer)
    with runs.running(job, tmp_path) as run:
        losses = [update.loss for update in runs.updates(run.finish())]
    assert told["losses"] == pytest.approx(losses, rel=1e-3)
    assert len(told["peak_bytes"]) == 2


@pytest.mark.parametrize("name", ["Wide", "Still"])
def test_every_loss_passes_the_forward_by_which_ddp_exchanges(bench, name):
    program, calls = getattr(bench("wide"), name)(1), []
    model = program.model()
    model.register_forward_hook(lambda *_: calls.append(1))
    program.loss(model, list(program.dataset()[:1]))
    assert calls == [1]


def test_pictures_are_drawn_of_what_was_measured(bench, plan):
    cost, pictures, rows = bench("cost"), bench("pictures"), bench("rows")
    sides = [f"{transport} {dtype}" for transport in cost.GOALS for dtype in cost.DTYPES]
    turn = dict.fromkeys((*sides, *cost.DTYPES), 1.0)
    rows.write(plan, "cost", [], {"2 workers": [turn, turn]})
    (picture,) = pictures.draw(plan.out, plan.out)
    assert picture.read_bytes().startswith(b"\x89PNG")
    assert json.loads((plan.out / "cost.json").read_text())["machine"]["cpus"] > 0


def test_backup_workers_save_what_their_order_statistics_say(bench):
    slowest, needed = bench("slower").waits()
    assert slowest - needed == pytest.approx(1.29, abs=0.05)


@pytest.mark.parametrize("counted", [(1, 1), (6, 8)])
def test_both_sides_are_equally_fast_at_the_crossover(bench, counted):
    slower, (mine, theirs) = bench("slower"), counted
    step = slower.crossover({"ours": 2.5, "DDP": 0.4}, counted)
    slowest, needed = slower.waits()
    assert step > 0
    assert (step * needed + 2.5) / mine == pytest.approx((step * slowest + 0.4) / theirs)


def test_the_planner_is_timed_on_a_job_that_trains_with_everybody_judged(bench):
    planner = bench("planner")
    observed, status = planner.training(planner.job())
    assert (status.phase, len(observed.replicas)) == ("Running", planner.WORKERS + 1)
    judged = planner.decide(
        planner.job(),
        structs.replace(observed, samples=planner.samples(planner.WINDOWS, planner.NOW)),
        status,
        planner.NOW,
    )
    assert {verdict.state for verdict in judged.assessment.verdicts} == {"Healthy"}


def test_an_iteration_counts_that_began_and_ended_in_its_turn(bench):
    alternating = bench("alternating")
    cut, whole, other = (alternating.Beat("a", end, 1.0) for end in (10.5, 11.5, 12.0))
    beats = [cut, whole, other, alternating.Beat("a", 40.0, 28.0), alternating.Beat("b", 11.5, 0.5)]
    assert alternating.medians(alternating.within(beats, (10.0, 12.2))) == {"a": 1.0, "b": 0.5}
    assert not alternating.within(beats, (12.0, 12.5))


def test_a_side_knows_its_processes_in_the_order_of_their_commands(bench, tmp_path):
    alternating = bench("alternating")
    commands = [alternating.Command(["sleep", seconds], os.environ) for seconds in ("600", "601")]
    with alternating.together(commands, lambda _: [])(tmp_path) as side:
        assert [psutil.Process(pid).cmdline()[-1] for pid in side.pids] == ["600", "601"]


def test_sides_that_take_turns_tell_of_their_own_iterations(bench, plan):
    alternating, cost, raw = bench("alternating"), bench("cost"), bench("raw_zmq")
    mebibyte = 1024 * 1024
    starts = [
        alternating.program("ZeroMQ", "raw_zmq.py", raw.TCP, 1, 4 * mebibyte, mebibyte),
        alternating.job("ours", cost.wide(1), {"workers": 1}),
    ]
    turns = alternating.alternate(starts, plan, seconds=60.0)
    assert [set(turn) for turn in turns] == [{"ZeroMQ", "ours"}] * plan.repeats
    assert all(0 < seconds < 10 for turn in turns for seconds in turn.values())


def test_machines_behind_slow_links_take_turns(bench, plan):
    if not bench("network").possible():
        pytest.skip("machines need root and iproute2")
    turns = bench("slower").turns_of(plan, workers=2, backups=0, million=1, gigabits=1.0, seconds=60.0)
    two_gradients = 2 * 4 * bench("wide").PARAMETERS * 8 / 1e9
    assert len(turns) == plan.repeats
    assert all(turn["ours"] > 0.9 * two_gradients for turn in turns), "over one link of 1 Gbit"
