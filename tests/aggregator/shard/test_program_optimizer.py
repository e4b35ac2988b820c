"""A job without `training.optimizer` ends with the weights of a plain loop with the program's optimizer."""

import pytest
import torch
from message_facts import mentions
from safetensors.torch import load_file
from simulations.simulated_sharded_job import AGGREGATOR, Program, ShardedJob, Tensors
from torch.optim import AdamW

from backupsync.errors import BackupSyncError, CheckpointError
from backupsync.runtime.exit_codes import COUPLES_TENSORS, OTHER_PROGRAM
from backupsync_aggregator.tensors import flat_storage

from .own_optimizers import SGD, Careless, Counting, Coupled
from .test_faults_at_every_step import with_checkpoints

ITERATIONS = 12
UNFROZEN_AT = 2
RESUMED_AT = 8


def two_groups(kind):
    """`late` is frozen at first."""
    return lambda model, lr=0.1: kind(
        [{"params": [model.wide, model.small]}, {"params": [model.late], "lr": 0.3}], lr=lr
    )


def factored_and_adamw(model, lr=0.1):
    return [torch.optim.Adafactor([model.wide], lr=lr), AdamW([model.late, model.small], lr=0.02)]


def without_small(model, lr=0.1):
    return AdamW([model.wide, model.late], lr=lr)


RECIPES = {
    "AdamW": two_groups(AdamW),
    "two classes": factored_and_adamw,
    "a parameter in no group": without_small,
    "state in the groups": two_groups(Counting),
    "careless": two_groups(Careless),
    "a namesake": two_groups(SGD),
}


class OwnOptimizer(Program):
    """All workers of an iteration have the same gradient, which depends on the weights."""

    def __init__(self, recipe) -> None:
        self.recipe = recipe

    def optimizer(self, model, rank):
        return self.recipe(model)

    def loss(self, model, rank, step):
        return loss_at(model, step.iteration)


def loss_at(model, iteration: int) -> torch.Tensor:
    model.late.requires_grad_(iteration >= UNFROZEN_AT)
    return sum((parameter + iteration).sin().sum() for parameter in model.parameters())


def job_of(program: OwnOptimizer, **settings) -> ShardedJob:
    training = {"iterations": ITERATIONS, "optimizer": None} | settings.pop("training", {})
    return with_checkpoints(ShardedJob(program, training=training, **settings))


def plain_loop(recipe, edited_rate: float | None = None) -> dict[str, torch.Tensor]:
    model = Tensors(0)
    returned = recipe(model)
    optimizers = returned if isinstance(returned, list) else [returned]
    for iteration in range(ITERATIONS):
        if iteration == RESUMED_AT and edited_rate is not None:
            optimizers[0].param_groups[0]["lr"] = edited_rate
        model.zero_grad()
        loss_at(model, iteration).backward()
        for optimizer in optimizers:
            optimizer.step()
    return model.state_dict()


def final_weights(job: ShardedJob) -> dict[str, torch.Tensor]:
    job.finish()
    return load_file(job.folder / "checkpoints" / "model.safetensors")


def suspend(job: ShardedJob) -> None:
    """Stop all processes after the checkpoint of `RESUMED_AT`."""
    job.network.run_until(lambda: job.iteration == RESUMED_AT - 1)
    job.desire(suspend=True)
    job.network.run_until(lambda: job.ended)
    assert job.status.checkpoint_iteration == RESUMED_AT
    job.desire(suspend=False)
    for name, process in list(job.network.processes.items()):
        if process.alive:
            job.network.kill(name)


def resume(job: ShardedJob, checkpoints: str, shards: int = 0) -> None:
    job.checkpoints = checkpoints
    job.epoch = 1
    job.start_aggregator()
    for index in range(shards):
        job.start_shard(index)
    for rank in range(2):
        job.start_worker(rank)


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(flat_storage, "PIECE_ELEMENTS", 128)


@pytest.mark.parametrize("name", RECIPES)
@pytest.mark.parametrize(("before", "after"), [(3, 0), (0, 2)])
def test_a_job_survives_a_lost_shard_and_resumes_on_other_shards_with_an_edited_rate(name, before, after):
    recipe = RECIPES[name]
    with job_of(OwnOptimizer(recipe), shards=before, mirrors=bool(before)) as job:
        job.shards_write = True
        job.start().train(4)
        if before:
            job.network.kill(job.shard(0))
        suspend(job)
        edited = OwnOptimizer(lambda model: recipe(model, lr=0.05))
        with job_of(edited, shards=after, mirrors=bool(after)) as resumed:
            resume(resumed, job.checkpoints, after)
            if after:  # the mirror must have the edited optimizer too
                resumed.train(1)
                resumed.network.kill(resumed.shard(1))
            resumed.finish()
        weights = load_file(job.folder / "checkpoints" / "model.safetensors")
    torch.testing.assert_close(weights, plain_loop(recipe, edited_rate=0.05))


def test_a_replacement_shard_gets_the_state_in_the_groups_from_a_mirror():
    recipe = two_groups(Counting)
    with job_of(OwnOptimizer(recipe), shards=2, mirrors=True) as job:
        job.start().train(3)
        job.network.kill(job.shard(0))
        job.train(1)
        job.add_attempt(0)
        job.network.run_until(lambda: job.mirrored)
        assert job.iteration < ITERATIONS - 1
        job.network.kill(job.shard(1))
        torch.testing.assert_close(final_weights(job), plain_loop(recipe))


def test_an_optimizer_that_couples_its_tensors_is_stepped_as_one_and_resumes():
    recipe = two_groups(Coupled)
    with job_of(OwnOptimizer(recipe), shards=0, training={"emaDecay": 0.5}) as job:
        job.start()
        suspend(job)
        resume(job, job.checkpoints)
        torch.testing.assert_close(final_weights(job), plain_loop(recipe))


def test_an_optimizer_that_couples_its_tensors_refuses_shards():
    with job_of(OwnOptimizer(two_groups(Coupled))) as job, pytest.raises(BackupSyncError) as refusal:
        job.start()
    assert mentions(
        str(refusal.value), "aggregation.shards", "3", COUPLES_TENSORS, "Coupled", "remove shards"
    )


def test_torchs_optimizer_resumes_with_other_groups():
    def one_group(model):
        return AdamW([model.late, model.small, model.wide], lr=0.3)

    with job_of(OwnOptimizer(lambda model: two_groups(AdamW)(model, lr=0.3)), shards=0) as job:
        job.start()
        suspend(job)
        job.program.recipe = one_group
        resume(job, job.checkpoints)
        torch.testing.assert_close(final_weights(job), plain_loop(one_group))


@pytest.mark.parametrize("shards", [0, 2])
def test_a_parameter_that_was_in_no_group_trains_once_a_resume_adds_it(shards):
    model = Tensors(0)
    optimizer = without_small(model)
    for iteration in range(ITERATIONS):
        if iteration == RESUMED_AT:
            optimizer.add_param_group({"params": [model.small]})
        model.zero_grad()
        loss_at(model, iteration).backward()
        optimizer.step()

    with job_of(OwnOptimizer(without_small), shards=shards) as job:
        job.start()
        suspend(job)
        job.program.recipe = lambda model: AdamW(model.parameters(), lr=0.1)
        resume(job, job.checkpoints, shards)
        torch.testing.assert_close(final_weights(job), model.state_dict())


@pytest.mark.parametrize(
    ("first", "edited", "facts"),
    [
        (two_groups(torch.optim.SGD), two_groups(SGD), ["wide", "torch.optim.SGD", "own_optimizers.SGD"]),
        (two_groups(AdamW), without_small, ["small", "no optimizer"]),
        (
            without_small,
            lambda model: [without_small(model), torch.optim.Adafactor([model.small])],
            ["small", "no optimizer", "Adafactor"],
        ),
        (
            two_groups(Counting),
            lambda model: Counting([model.wide, model.small, model.late], lr=0.1),
            ["grouped differently"],
        ),
        (
            two_groups(AdamW),
            lambda model: AdamW([model.wide, model.small, model.late], amsgrad=True),
            ["max_exp_avg_sq"],
        ),
    ],
)
def test_a_resume_is_refused_if_the_saved_state_does_not_fit(first, edited, facts):
    with job_of(OwnOptimizer(first), shards=0) as job:
        job.start()
        suspend(job)
        job.program.recipe = edited
        resume(job, job.checkpoints)
        with pytest.raises(CheckpointError) as refusal:
            job.exit_code(AGGREGATOR)
    assert mentions(str(refusal.value), "Program.optimizer", *facts, "checkpoint.from")


def test_a_resume_with_the_manifests_optimizer_is_refused():
    with job_of(OwnOptimizer(two_groups(AdamW)), shards=0) as job:
        job.start()
        suspend(job)
        with ShardedJob(shards=0) as resumed, pytest.raises(CheckpointError) as refusal:
            resume(resumed, job.checkpoints)
    assert mentions(str(refusal.value), "Program.optimizer", "SGD", "remove spec.training.optimizer")


class ByRank(OwnOptimizer):
    def optimizer(self, model, rank):
        return self.recipe(model, rank)


def test_a_worker_with_another_rate_is_turned_away():
    program = ByRank(lambda model, rank: two_groups(AdamW)(model, lr=0.1 * (1 + rank)))
    with job_of(program, workers=1, backups=1, training={"iterations": 1000}) as job:
        job.start()
        with pytest.raises(BackupSyncError) as refusal:
            job.exit_code("worker 1")
        assert mentions(str(refusal.value), OTHER_PROGRAM, "group 0", "lr=0.2", "0.1", "every worker")


def test_the_order_within_a_group_may_differ_between_workers():
    def recipe(model, rank=0):
        return AdamW([model.wide, model.small, model.late][:: 1 - 2 * rank], lr=0.1)

    with job_of(ByRank(recipe)) as job:
        torch.testing.assert_close(final_weights(job.start()), plain_loop(recipe))
