"""What `before_iteration` writes counts once per update, as in a plain loop."""

from collections import Counter

import pytest
import torch
from safetensors.torch import load_file
from training_cases.held_back import overlapped

from backupsync.checkpoints.layout import MODEL
from backupsync.report.trace_history import History
from backupsync_worker.data.batches import Batches
from backupsync_worker.tensors.seeding import seed_everything

from .programs.distilling import BATCH, Distilling
from .test_redistribute import kills
from .test_shards import assert_replays

SGD = {"lr": 0.05, "momentum": 0.5}
ITERATIONS = 12


@pytest.fixture
def job(jobs):
    return jobs("distilling")


def write(job, aggregation, args=None, training=None, **sections):
    given = {"iterations": ITERATIONS, "batchSize": BATCH, "optimizer": {"name": "SGD", **SGD}}
    program = {"entrypoint": "distilling:Distilling", "args": args or {}}
    return job.write(program=program, aggregation=aggregation, training=given | (training or {}), **sections)


def assert_matches_plain_loop(job, first_move=0):
    history = History.read(job.trace)
    seed_everything(0, "init")
    program = Distilling(first_move)
    model, data = program.model(), program.dataset()
    order = Batches(data, BATCH, seed=0)
    optimizer = torch.optim.SGD(model.parameters(), **SGD)
    for iteration in range(ITERATIONS):
        seed_everything(0, "iteration", iteration)
        with torch.no_grad():
            program.move(model, iteration, iteration / ITERATIONS)
        lines = [g for g in history.gradients if (g.iteration, g.outcome) == (iteration, "accepted")]
        optimizer.zero_grad()
        indices = [index for line in lines for index in order.indices(line.ticket)]
        program.loss(model, data[indices]).backward()
        optimizer.step()
    torch.testing.assert_close(load_file(job.home.checkpoints / MODEL), dict(model.state_dict()))
    assert history.evaluations[-1].metrics == pytest.approx({"weight": program.weight, "progress": 1})
    logged = {line.iteration: line.logged["progress"] for line in history.iterations if line.logged}
    assert logged  # with the first of a worker's gradients, if that is accepted
    assert logged == pytest.approx({iteration: iteration / ITERATIONS for iteration in logged})


def assert_one_call_per_process_and_iteration(job):
    calls = [Counter(path.read_text().split()) for path in job.directory.glob("calls-*")]
    assert {count for counts in calls for count in counts.values()} == {1}


def test_a_teacher_moves_once_with_backups_accumulation_skipped_batches_and_a_lost_worker(job):
    write(job, {"backupWorkers": 1}, {"skips_every": 3}, {"accumulate": 2})
    assert job.run(kills(job, {0: 5})) == 0, job.explain()
    assert_matches_plain_loop(job)
    assert_one_call_per_process_and_iteration(job)
    assert_replays(job)


def test_a_survivor_moves_the_teacher_once_for_all_its_batches(job):
    write(job, {"belowQuorum": {"policy": "Redistribute"}}, {"lost_for_good": True})
    assert job.run(kills(job, {1: 3})) == 0, job.explain()
    assert max(Counter((g.iteration, g.rank) for g in History.read(job.trace).gradients).values()) > 1
    assert_matches_plain_loop(job)
    assert_one_call_per_process_and_iteration(job)


@pytest.mark.parametrize("first_move", [0, 1, 6])
def test_the_teacher_follows_parameters_that_are_still_arriving(job, first_move):
    wire = {"transport": "Tcp", "chunkBytes": 4096}
    args = {"held_back": True, "first_move": first_move, "skips_every": 7}
    assert write(job, {"shards": 2, "overlapForward": True, "wire": wire}, args).run() == 0, job.explain()
    assert overlapped(job)
    assert_matches_plain_loop(job, first_move)
    assert_one_call_per_process_and_iteration(job)


def test_each_process_of_a_worker_moves_its_own_teacher(job):
    write(job, {"workers": 1}, {"skips_every": 3}, worker={"processes": 2})
    assert job.run() == 0, job.explain()
    assert_matches_plain_loop(job)
    assert_one_call_per_process_and_iteration(job)
