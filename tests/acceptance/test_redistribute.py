"""Real jobs with `belowQuorum.policy: Redistribute` lose workers, and train the same model without them."""

import json
import runpy
import signal
from statistics import fmean

import pytest
import torch
import yaml
from message_facts import mentions
from safetensors.torch import load_file

from backupsync.report.trace_history import History
from backupsync.spec.training import LoaderSpec
from backupsync.trace import Evaluation, Gradient, Iteration, Noticed
from backupsync_worker.data.batches import Batches

from .test_shards import assert_replays

WORKERS = 4
BATCH = 16
ITERATIONS = 16
LEARNING_RATE = 0.05
TEMPLATE = {"shards": 2, "mirrorShards": True, "adaptiveWait": True, "overlapForward": True}
SCRIPT = {"entrypoint": None, "script": "missing_workers.py"}


@pytest.fixture
def job(jobs, programs):
    job = jobs("spot")
    programs(job.directory)
    return job


def write(job, program=(), args=(), aggregation=(), training=(), **sections):
    arguments = {"directory": str(job.directory), **dict(args)}
    optimizer = {"name": "SGD", "lr": LEARNING_RATE}
    return job.write(
        program={"entrypoint": "missing_workers:Regression", "args": arguments, **dict(program)},
        aggregation={"workers": WORKERS, "belowQuorum": {"policy": "Redistribute"}, **dict(aggregation)},
        training={"iterations": ITERATIONS, "batchSize": BATCH, "optimizer": optimizer, **dict(training)},
        **sections,
    )


def kills(job, iteration_of_rank):
    rules = [
        {"kind": "Kill", "ranks": [rank], "firstIteration": at} for rank, at in iteration_of_rank.items()
    ]
    path = job.directory / "kills.yaml"
    path.write_text(yaml.safe_dump({"rules": rules}))
    return path


def run_without(job, iteration_of_rank):
    """Run a job whose lost workers never return."""
    (job.directory / "continue").touch()
    assert job.run(kills(job, iteration_of_rank)) == 0, job.explain()


def notes(job):
    return [line.note for line in History.read(job.trace).iterations]


def plain_loop(job, updates, rate=lambda _: LEARNING_RATE, **args):
    """Return the weights after a step on the examples of each update."""
    names = runpy.run_path(str(job.directory / "missing_workers.py"))
    program = names["Regression"](**args)
    model = program.model()
    for number, indices in enumerate(updates):
        result = program.loss(model, names["examples"]()[indices])
        model.zero_grad()
        (result[0] if program.weighted else result).backward()
        torch.optim.SGD(model.parameters(), rate(number)).step()
    return model.state_dict()


def undisturbed(tickets=range(WORKERS * ITERATIONS), **loader):
    """Return the examples of each update of a job that loses no worker."""
    batches = Batches(range(203), BATCH, 0, **loader)
    groups = (tickets[start : start + WORKERS] for start in range(0, len(tickets), WORKERS))
    return [[index for ticket in group for index in batches.indices(ticket)] for group in groups]


def assert_weights(job, expected, within=1e-5):
    torch.testing.assert_close(
        load_file(job.home.checkpoints / "model.safetensors"), expected, atol=within, rtol=0
    )


def loaded_sizes(job):
    return {json.loads(line)[2] for line in (job.directory / "batches.jsonl").read_text().splitlines()}


def warning(job, reason):
    (found,) = (line for line in job.lines(Noticed) if line.reason == reason)
    return found


@pytest.mark.parametrize(
    ("settings", "largest_pass"),
    [
        pytest.param({}, BATCH, id="plain"),
        pytest.param({"aggregation": TEMPLATE}, BATCH, id="template"),
        pytest.param({"args": {"weighted": True}, "training": {"accumulate": 2}}, BATCH // 2, id="weighted"),
        pytest.param({"worker": {"processes": 2}}, BATCH // 2, id="processes"),
        pytest.param({"worker": {"processes": 2}, "args": {"weighted": True}}, BATCH // 2, id="both"),
        pytest.param({"training": {"loader": {"workers": 1}}}, BATCH, id="prefetching"),
        pytest.param({"program": SCRIPT}, BATCH, id="script"),
    ],
)
def test_three_two_and_one_worker_train_the_model_of_four(job, settings, largest_pass):
    write(job, **settings)
    run_without(job, {3: 2, 2: 6, 1: 10})
    assert notes(job) == [None] * 2 + ["Redistributed"] * (ITERATIONS - 2)
    assert_weights(job, plain_loop(job, undisturbed(), **settings.get("args", {})))
    assert max(loaded_sizes(job)) == largest_pass
    assert [line.accepted for line in job.lines(Iteration) if line.iteration in (4, 8, 12)] == [3, 2, 1]
    if "weighted" not in settings.get("args", {}):
        logged = [line.logged["number"] for line in job.lines(Iteration)]
        assert logged == pytest.approx(list(map(fmean, undisturbed())))
    assert job.report["passes"] == pytest.approx(WORKERS * ITERATIONS / 13)
    assert job.report["coverage_by_pass"][:4] == pytest.approx([1] * 4)
    (job.directory / "return").touch()
    assert_replays(job)


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({"aggregation": TEMPLATE | {"wire": {"compression": "Int8"}}}, id="Int8"),
        pytest.param({"training": {"autocast": "bfloat16"}}, id="bfloat16"),
    ],
)
def test_with_rounding_the_model_is_nearly_the_same_and_replays_exactly(job, settings):
    write(job, **settings)
    run_without(job, {3: 2})
    assert_weights(job, plain_loop(job, undisturbed()), within=0.02)
    assert_replays(job)


def test_workers_that_return_take_their_share_and_the_schedule_has_not_noticed(job):
    training = {
        "iterations": None,
        "epochs": 5,
        "scaling": "Linear",
        "schedule": {"name": "StepLR", "step_size": 3, "gamma": 0.5},
        "evaluation": {"everyIterations": 5},
    }
    write(job, training=training).start(kills(job, {1: 3, 2: 3}))
    job.wait((job.directory / "waiting").exists)
    job.wait(lambda: (status := job.asked()) is not None and status.reason == "Redistributed")
    assert mentions(job.asked().message, "2 of 4 workers are missing", "2 times as long")
    (job.directory / "return").touch()
    job.wait(lambda: len(job.live()) == WORKERS)
    (job.directory / "continue").touch()
    assert job.finish() == 0, job.explain()
    assert notes(job) == [None] * 3 + ["Redistributed"] * 10 + [None] * 3 + ["EndOfData"]
    assert [line.iteration for line in job.lines(Evaluation) if line.metrics] == [5, 10, 15, 17]

    def rate(update):
        return LEARNING_RATE * 0.5 ** (update // 3) * (1 if update < 16 else 1 / WORKERS)

    assert_weights(job, plain_loop(job, undisturbed(range(5 * 13)), rate))


def test_a_frozen_worker_is_not_waited_for_until_it_times_out(job):
    wire = {"heartbeatSeconds": 0.2, "timeoutSeconds": 500}
    write(job, aggregation={"wire": wire}).start()
    job.wait((job.directory / "waiting").exists)
    frozen = job.worker_pid(2)
    job.kill(frozen, signal.SIGSTOP)
    (job.directory / "continue").touch()
    job.wait_for_iteration(ITERATIONS)
    job.kill(frozen, signal.SIGCONT)
    assert job.finish() == 0, job.explain()
    assert notes(job)[-2:] == ["Redistributed"] * 2
    assert {line.live for line in job.lines(Iteration)} == {WORKERS}
    assert_weights(job, plain_loop(job, undisturbed()))


def test_a_job_resumes_in_the_middle_of_a_redistributed_iteration(job):
    write(job).start(kills(job, {3: 2}))
    job.wait((job.directory / "waiting").exists)
    job.engine.request_stop()
    job.wait(lambda: job.status.phase == "Suspended" or job.status.halt)
    (job.directory / "continue").touch()
    (job.directory / "return").touch()
    assert job.finish() == 130, job.explain()
    assert job.run(resume=True) == 0, job.explain()
    assert_weights(job, plain_loop(job, undisturbed()))


def test_the_survivors_of_a_stream_take_whole_mini_batches_to_its_end(job):
    write(job, program={"entrypoint": "missing_workers:Stream"}, training={"iterations": None, "epochs": 1})
    run_without(job, {3: 1})
    assert loaded_sizes(job) == {BATCH, 203 % BATCH}
    assert_weights(job, plain_loop(job, [list(range(at, min(at + 64, 203))) for at in range(0, 203, 64)]))


@pytest.mark.parametrize("program", [{}, SCRIPT], ids=["Program", "script"])
def test_a_program_that_needs_full_batches_gets_them(job, program):
    training = {"loader": {"dropLast": True}, "minBatchSize": BATCH // 2}
    write(job, program, {"fault": "size"}, training=training)
    (job.directory / "continue").touch()
    assert job.run(kills(job, {3: 2})) == 0, job.explain()
    assert mentions(warning(job, "SmallBatchFailed").fact, "instead of 16 examples", "ValueError")
    assert notes(job)[-1] == "Redistributed"
    loader = LoaderSpec(dropLast=True)
    assert_weights(job, plain_loop(job, undisturbed(loader=loader)))


def test_a_program_without_memory_to_accumulate_sends_one_gradient_per_mini_batch(job):
    write(job, args={"fault": "memory"})
    run_without(job, {3: 2, 2: 2})
    assert mentions(warning(job, "NotRedistributed").fact, "OutOfMemoryError", "a gradient for each")
    assert [line.accepted for line in job.lines(Iteration)][-5:] == [WORKERS] * 5
    assert_weights(job, plain_loop(job, undisturbed()))


def test_a_faulty_example_costs_only_its_own_mini_batch(job):
    loader = LoaderSpec(dropLast=True)
    ((faulty, *_),) = undisturbed([5], loader=loader)
    write(
        job,
        args={"fault": "nan", "faulty_example": faulty},
        training={"loader": {"dropLast": True}, "maxLeftOut": 1},
    )
    run_without(job, {3: 0, 2: 0})
    good = [ticket for ticket in range(80) if faulty not in undisturbed([ticket], loader=loader)[0]]
    assert_weights(job, plain_loop(job, undisturbed(good[: WORKERS * ITERATIONS], loader=loader)))


def test_shares_follow_the_speeds_with_min_batch_size(job):
    write(job, training={"iterations": 40, "minBatchSize": 4})
    (job.directory / "continue").touch()
    rules = [
        {"kind": "Kill", "ranks": [2, 3], "firstIteration": 2},
        {"kind": "Persistent", "ranks": [1], "factor": 3},
    ]
    (profile := job.directory / "speeds.yaml").write_text(
        yaml.safe_dump({"stepSeconds": 0.05, "rules": rules})
    )
    assert job.run(profile) == 0, job.explain()
    last = [line for line in job.lines(Gradient) if line.applied_at is not None and line.applied_at >= 30]
    examples = [sum(line.examples for line in last if line.rank == rank) for rank in (0, 1)]
    assert examples[0] > 1.5 * examples[1]
    (job.directory / "return").touch()
    assert_replays(job)


@pytest.mark.parametrize(
    ("program", "args", "cause", "remedy"),
    [
        pytest.param(SCRIPT, {"fault": "loader"}, "the script reads its own data", "attach()", id="loader"),
        pytest.param(
            {"entrypoint": "missing_workers:ShardedStream"}, {}, "no state", "state_dict()", id="shard"
        ),
    ],
)
def test_a_job_whose_workers_choose_their_own_examples_waits_and_says_so(job, program, args, cause, remedy):
    write(job, program, args)
    (job.directory / "continue").touch()
    job.start(kills(job, {3: 2}))
    job.wait(lambda: (status := job.asked()) is not None and status.reason == "BelowQuorum")
    assert mentions(job.asked().message, "3 of 4", cause)
    (job.directory / "return").touch()
    assert job.finish() == 0, job.explain()
    assert set(notes(job)) == {None}
    assert mentions(warning(job, "NotRedistributed").remedy, remedy)
