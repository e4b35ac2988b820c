"""The sizes that a job computes before it trains are close upper bounds of its real files."""

from functools import partial

import pytest
from real_jobs.small_volume import bytes_on_disk

from backupsync.analysis.run_warnings import RunCounters
from backupsync.optim.optimizer import optimizer_classes
from backupsync.protocol.wire.schema import Schema
from backupsync.spec import JobSpec, OptimizerSpec
from backupsync.trace import Gradient, Iteration
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.file_sizes import file_sizes, weights_file_bytes
from backupsync_aggregator.checkpoints.model_files import state_dict, write_models
from backupsync_aggregator.tensors.optimizer_checks import optimizer_problems

SLACK = 64 * 1024
"""Less than the smallest copy of a tensor below, so that one too many is noticed."""
ACCEPTED = [name for name in optimizer_classes() if not optimizer_problems(OptimizerSpec(name=name, lr=0.1))]
JOBS = {name: {"optimizer": {"name": name}} for name in ACCEPTED} | {
    "momentum": {"optimizer": {"momentum": 0.9}},
    "amsgrad": {"optimizer": {"name": "AdamW", "amsgrad": True}},
    "centered": {"optimizer": {"name": "RMSprop", "momentum": 0.9, "centered": True}},
    "scheduled momentum": {"schedule": {"name": "OneCycleLR", "max_lr": 0.1, "total_steps": 20}},
    "schedule as long as the job": {"schedule": {"name": "OneCycleLR", "max_lr": 0.1}},
    "groups": {"optimizer": {"groups": [{"match": ["half"], "name": "AdamW"}]}},
    "average": {"emaDecay": 0.9},
}


def schema_of(toys) -> Schema:
    return Schema(
        (
            toys.entry("w", 200, 100),
            toys.entry("half", 2, 20_000, dtype="bfloat16", aliases=["tied"]),
            toys.entry("wide", 100, 100, dtype="float64"),
            toys.entry("base", 40_000, dtype="float16", role="frozen"),
            toys.entry("counts", 10_000, dtype="int64", role="buffer"),
        )
    )


def real_and_computed(toys, tmp_path, spec: JobSpec, schema: Schema) -> list[tuple[int, int]]:
    state = toys.state(schema, spec)
    directory = CheckpointDirectory(tmp_path, 3)
    directory.claim(1, "test")
    first = directory.save(0, state, {})
    state.apply(toys.gradients(schema, 2, 0, buffers=toys.buffers(schema) or None), 0)
    trained = directory.save(1, state, {})
    models = directory.save_files(partial(write_models, state))
    sizes = file_sizes(spec, schema)
    return [
        (bytes_on_disk(first), sizes.first_checkpoint),
        (bytes_on_disk(trained), sizes.checkpoint),
        (sum(map(bytes_on_disk, models)), sizes.model),
        (bytes_on_disk(models[0]), weights_file_bytes(state_dict(state, averaged=False))),
    ]


@pytest.mark.parametrize("training", JOBS.values(), ids=JOBS.keys())
def test_with_every_optimizer(toys, tmp_path, training):
    for real, computed in real_and_computed(toys, tmp_path, toys.spec(**training), schema_of(toys)):
        assert real <= computed < real + SLACK


@pytest.mark.parametrize(
    "aggregation",
    [
        {"localSteps": 4},
        {"localSteps": 4, "outerOptimizer": {"name": "SGD", "lr": 1.0}},
        {"wire": {"compression": "Int8"}},
        {"wire": {"compression": "BFloat16"}},
    ],
    ids=str,
)
def test_with_local_steps_and_compression(toys, tmp_path, aggregation):
    plain = toys.spec(optimizer={"name": "AdamW"}).model_dump(by_alias=True, exclude_unset=True)
    spec = JobSpec.model_validate(plain | {"aggregation": {"workers": 2} | aggregation})
    schema = Schema((toys.entry("w", 200, 100), toys.entry("base", 20_000, role="frozen")))
    for real, computed in real_and_computed(toys, tmp_path, spec, schema):
        assert real <= computed < real + SLACK


def test_with_many_small_tensors_whose_descriptions_outweigh_them(toys, tmp_path):
    schema = Schema(tuple(toys.entry(f"encoder.größe.{index}.weight", 2, 3, 1, 1) for index in range(600)))
    for real, computed in real_and_computed(toys, tmp_path, toys.spec(optimizer={"name": "NAdam"}), schema):
        assert real <= computed < 2.5 * real


@pytest.mark.parametrize("workers", [1, 200])
def test_with_the_counters_of_a_long_run(toys, tmp_path, workers):
    counters = RunCounters()
    times = {"busy_seconds": 1 / 3, "compute_seconds": 1 / 7}
    for iteration in range(10_000, 10_070):
        common = {"at": 1 / 3, "iteration": iteration, "examples": 4, "loss": 1 / 3}
        for rank in range(workers):
            counters.take(Gradient(rank=rank, attempt=1, ticket=0, outcome="accepted", **common, **times))
        counters.take(Iteration(required=workers, accepted=workers, live=workers, seconds=2 / 3, **common))
    spec = toys.spec(workers)
    schema = Schema((toys.entry("w", 1000),))
    directory = CheckpointDirectory(tmp_path, 3)
    directory.claim(1, "test")
    folder = directory.save(1, toys.state(schema, spec), {"account": counters.dump()})
    assert bytes_on_disk(folder) <= file_sizes(spec, schema).checkpoint


def test_the_best_model_is_one_file_even_with_a_moving_average(toys):
    plain = toys.spec(emaDecay=0.9, evaluation={"everyIterations": 5}).model_dump(
        by_alias=True, exclude_unset=True
    )
    assert file_sizes(JobSpec.model_validate(plain), schema_of(toys)).best == 0
    spec = JobSpec.model_validate(
        plain | {"checkpoint": {"best": {"metric": "loss", "direction": "Minimize"}}}
    )
    sizes = file_sizes(spec, schema_of(toys))
    assert sizes.model == 2 * sizes.best
