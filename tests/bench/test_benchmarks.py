"""`make bench` computes its results correctly, and both sides of a comparison do the same work."""

import json
import os
import sys

import psutil
import pytest
import torch
from msgspec import structs
from waiting import eventually

from backupsync.protocol.wire.schema import gradient_runs
from backupsync.spec import BackupSyncJob


@pytest.fixture
def config(bench, tmp_path, monkeypatch):
    monkeypatch.setattr(bench("harness.interleaving"), "MIN_SECONDS", 0.2)  # same trials, but shorter
    return bench("harness.measurement").Config(tmp_path, repeats=3)


def test_a_row_is_the_ratio_within_each_trial(bench):
    trials = [{"a": 2.0, "b": 1.0}, {"a": 30.0, "b": 10.0}, {"a": 1.0, "b": 1.0}]
    row = bench("harness.measurement").ratio("a / b", trials, "a", "b", "somebody", "<= 3")
    assert row._asdict() == {
        "name": "a / b",
        "unit": "ratio",
        "goal": "<= 3",
        "median": 2.0,
        "low": 1.0,
        "high": 3.0,
        "peer": "somebody",
    }


def test_trials_repeat_as_requested_and_run_at_least_once(bench, config):
    rows = bench("harness.measurement")
    seen = rows.run_trials(lambda directory: list(directory.iterdir()), config)
    assert seen == [[], [], []]
    assert len(rows.run_trials(lambda _: None, config, seconds=0.0)) == 1


def test_leftover_time_goes_to_configurations_with_too_few_trials(bench, config, monkeypatch):
    cost = bench("figures.iteration_time")
    given, trials = [], {"Tcp": [2, 3], "Auto": [3]}

    def alternate(sides, config, seconds):
        transport = "Tcp" if len(given) in (0, 2) else "Auto"
        given.append(seconds)
        return [{transport: 1.0}] * trials[transport].pop(0)

    monkeypatch.setattr(cost, "alternate", alternate)
    monkeypatch.setattr(cost, "DTYPES", ("float32",))
    taken = cost.measure_all(config._replace(workers=(2,), seconds=300.0))
    assert {kind: len(found) for kind, found in taken.items()} == {
        (2, "float32", "Tcp"): 5,
        (2, "float32", "Auto"): 3,
    }
    assert given[2] > given[0], "a single configuration gets all the time"


def test_every_benchmark_manifest_is_valid(bench):
    cost, options, runs = (
        bench("figures.iteration_time"),
        bench("figures.wire_options"),
        bench("harness.local_runs"),
    )
    for wire in (wire for group in options.GROUPS for wire in group.values()):
        job = runs.manifest("job", cost.model_program(25), {"workers": 8, "wire": wire}, 5)
        assert BackupSyncJob.model_validate(job).spec.training.iterations == runs.WARM_UP + 5


def test_the_target_loss_is_reached_by_the_running_mean(bench):
    tail, losses = bench("figures.straggler_speedup"), [2.0] * 10 + [1.0] * 10
    assert tail.lowest(losses) == 1.0
    assert tail.until(losses, 1.5) == 14
    assert tail.until(losses, 0.5) == 20


def test_each_iteration_is_compared_with_its_own_injected_step_times(bench):
    interleaving, tail = bench("harness.interleaving"), bench("figures.straggler_speedup")
    profile = {"seed": 1, "stepSeconds": 1.0, "rules": tail.RULES["Gumbel tail alone"]}
    timings = [
        interleaving.Timing("DDP", 9.0, 3.0),
        *(interleaving.Timing("ours", 9.0, 1.5, n) for n in (4, 7)),
    ]
    trial, iterations = tail.measured(timings, profile, {"DDP": 10, "ours": 20})
    assert iterations["ideal"] == [tail.ideal_seconds(profile, [n], 6)[0] for n in (4, 7)]
    iteration, example, loss, *_ = (row.median for row in tail.rows([trial], "Gumbel tail alone"))
    assert (iteration, example, loss) == pytest.approx((0.5, 0.5 * 8 / 6, 1.0))


def test_the_aggregators_minimum_memory_matches_the_goal(bench):
    megabytes = 4 * 1024 * 1025
    memory = bench("figures.peak_memory")
    assert memory.needed(1) == (2 + 1 + 1 + 5) * megabytes
    assert memory.needed(1, copies=1) == memory.needed(1) + megabytes


def test_the_fit_recovers_known_costs(bench):
    saturation = bench("figures.saturation_model")
    points = [(w, m, m * (0.003 * w + 0.002)) for w, m in ((2, 25), (8, 25), (8, 100), (16, 25))]
    cost = saturation.fit(points)
    assert cost == pytest.approx((0.003, 0.002))


def test_a_faster_link_serves_more_workers_until_the_cpu_is_the_limit(bench):
    saturation = bench("figures.saturation_model")
    servers = saturation.servers(saturation.Cost(worker=0.0005, update=0.001))
    served = {name: saturation.saturated(server, 25) for name, server in servers.items()}
    assert served["10 Gbit"] < served["10 Gbit, bfloat16"] < served["25 Gbit"] <= served["100 Gbit"]
    assert served["100 Gbit"] < served["100 Gbit, CPU twice as fast"]


def test_shards_serve_more_workers_until_the_aggregators_cpu_is_the_limit(bench):
    saturation = bench("figures.saturation_model")
    one = saturation.Server(saturation.Cost(worker=0.0005, update=0.001), gigabits=10)
    four = one._replace(shards=4)
    busy = four._replace(coordination=saturation.Cost(worker=0.2, update=0.0))
    served = [saturation.saturated(server, 25) for server in (busy, one, four)]
    assert served[0] < served[1] < served[2] / 3


def test_ddp_sends_the_paced_model_in_as_many_buckets_as_we_do(bench):
    links, paced = bench("figures.shard_links"), bench("programs.paced_model")
    for scale, _, _ in links.ROWS.values():
        layers = [4 * p.numel() for p in paced.Paced(scale.parameters, 0).model().parameters()]
        assert len(list(gradient_runs(layers, 4 * scale.parameters // links.BUCKETS))) == links.BUCKETS
        tensors = [torch.empty(size // 4) for size in layers]
        buckets, _ = torch.distributed._compute_bucket_assignment_by_size(
            tensors, [4 * scale.parameters // links.BUCKETS]
        )
        assert len(buckets) == links.BUCKETS


@pytest.mark.integration
def test_both_sides_train_the_same_mini_batches_to_the_same_losses(bench, tmp_path):
    ddp, runs, tail = (
        bench("baselines.ddp_baseline"),
        bench("harness.local_runs"),
        bench("figures.straggler_speedup"),
    )
    data = ddp.run(ddp.Task(2, 4, tail.PROGRAM, batch=32, learning_rate=0.1))
    optimizer = {"name": "SGD", "lr": 0.1, "momentum": runs.MOMENTUM}
    job = runs.manifest("same", tail.PROGRAM, {"workers": 2}, 4, batchSize=32, optimizer=optimizer)
    with runs.running(job, tmp_path) as run:
        losses = [update.loss for update in runs.updates(run.finish())]
    assert data["losses"] == pytest.approx(losses, rel=1e-3)
    assert len(data["peak_bytes"]) == 2


@pytest.mark.parametrize("name", ["LinearStack", "TrivialGradient"])
def test_every_loss_calls_the_forward_that_triggers_ddp_communication(bench, name):
    program, calls = getattr(bench("programs.linear_model"), name)(1), []
    model = program.model()
    model.register_forward_hook(lambda *_: calls.append(1))
    program.loss(model, list(program.dataset()[:1]))
    assert calls == [1]


def test_results_are_plotted(bench, config):
    cost, plots, rows = bench("figures.iteration_time"), bench("plots"), bench("harness.measurement")
    sides = [f"{transport} {dtype}" for transport in cost.GOALS for dtype in cost.DTYPES]
    trial = dict.fromkeys((*sides, *cost.DTYPES), 1.0)
    rows.write(config, "cost", [], {"2 workers": [trial, trial]})
    (image,) = plots.draw(config.out, config.out)
    assert image.read_bytes().startswith(b"\x89PNG")
    assert json.loads((config.out / "cost.json").read_text())["machine"]["cpus"] > 0


def test_backup_workers_save_what_their_order_statistics_predict(bench):
    slowest, needed = bench("figures.slow_networks").waits()
    assert slowest - needed == pytest.approx(1.29, abs=0.05)


@pytest.mark.parametrize("counted", [(1, 1), (6, 8)])
def test_both_sides_are_equally_fast_at_the_crossover(bench, counted):
    slower, (mine, theirs) = bench("figures.slow_networks"), counted
    step = slower.crossover({"ours": 2.5, "DDP": 0.4}, counted)
    slowest, needed = slower.waits()
    assert step > 0
    assert (step * needed + 2.5) / mine == pytest.approx((step * slowest + 0.4) / theirs)


def test_the_planner_benchmark_uses_a_training_job_with_every_worker_assessed(bench):
    planner = bench("figures.planner_throughput")
    observed, status = planner.training(planner.job())
    assert (status.phase, len(observed.replicas)) == ("Running", planner.WORKERS + 1)
    assessed = planner.decide(
        planner.job(),
        structs.replace(observed, samples=planner.samples(planner.WINDOWS, planner.NOW)),
        status,
        planner.NOW,
    )
    assert {verdict.state for verdict in assessed.assessment.verdicts} == {"Healthy"}


def test_only_iterations_entirely_within_a_trial_count(bench):
    interleaving = bench("harness.interleaving")
    cut, whole, other = (interleaving.Timing("a", end, 1.0) for end in (10.5, 11.5, 12.0))
    timings = [cut, whole, other, interleaving.Timing("a", 40.0, 28.0), interleaving.Timing("b", 11.5, 0.5)]
    assert interleaving.medians(interleaving.within(timings, (10.0, 12.2))) == {"a": 1.0, "b": 0.5}
    assert not interleaving.within(timings, (12.0, 12.5))


@pytest.mark.integration
def test_pids_are_in_the_order_of_the_commands(bench, tmp_path):
    interleaving = bench("harness.interleaving")
    commands = [
        bench("harness.side_processes").Command(["sleep", seconds], os.environ) for seconds in ("600", "601")
    ]
    with interleaving.process_group(commands, lambda _: [])(tmp_path) as side:
        processes = list(map(psutil.Process, side.pids))
        eventually(lambda: all(process.cmdline()[:1] == ["sleep"] for process in processes))
        assert [process.cmdline()[-1] for process in processes] == ["600", "601"]


@pytest.mark.integration
def test_interleaved_sides_report_their_own_iterations(bench, config):
    interleaving, cost, raw = (
        bench("harness.interleaving"),
        bench("figures.iteration_time"),
        bench("baselines.raw_zmq"),
    )
    mebibyte = 1024 * 1024
    starts = [
        interleaving.program("ZeroMQ", "baselines/raw_zmq.py", raw.TCP, 1, 4 * mebibyte, mebibyte),
        interleaving.job("ours", cost.model_program(1), {"workers": 1}),
    ]
    trials = interleaving.alternate(starts, config, seconds=60.0)
    assert [set(trial) for trial in trials] == [{"ZeroMQ", "ours"}] * config.repeats
    assert all(0 < seconds < 10 for trial in trials for seconds in trial.values())


@pytest.mark.integration
def test_namespaces_behind_slow_links_are_interleaved(bench, config):
    if not bench("harness.network_namespaces").available():
        pytest.skip("machines need root and iproute2")
    trials = bench("figures.slow_networks").trials_of(
        config, workers=2, backups=0, million=1, gigabits=1.0, seconds=60.0
    )
    two_gradients = 2 * 4 * bench("programs.linear_model").PARAMETERS * 8 / 1e9
    assert len(trials) == config.repeats
    assert all(trial["ours"] > 0.9 * two_gradients for trial in trials), "over one link of 1 Gbit"


def test_the_step_at_which_a_loss_is_reached_is_interpolated(bench):
    steps_to = bench("harness.measurement").steps_to
    curve = [(0, 5.0), (8, 4.2), (16, 3.3), (24, 2.9)]
    assert steps_to(curve, 3.0) == pytest.approx(22)
    with pytest.raises(RuntimeError, match="never fell"):
        steps_to(curve[:-1], 3.0)


@pytest.mark.integration
def test_a_side_ends_with_its_processes_in_other_sessions(bench, tmp_path):
    code = (
        "import json, subprocess; child = subprocess.Popen(['sleep', '600'], start_new_session=True); "
        "print(json.dumps(['', 0, 0]), flush=True); child.wait()"
    )
    interleaving = bench("harness.interleaving")
    command = bench("harness.side_processes").Command([sys.executable, "-c", code], os.environ)
    start = interleaving.process_group([command], lambda path: interleaving.printed_timings("", path))
    with start(tmp_path) as side:
        side.warm_up(1)
        (child,) = psutil.Process(side.pids[0]).children()
    assert not psutil.wait_procs([child], timeout=60)[1]
