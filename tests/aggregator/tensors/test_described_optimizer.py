"""The aggregator's state, size estimates and warm start with an optimizer that a program has described."""

import pytest
import torch
from message_facts import mentions
from torch import nn

from backupsync.protocol.wire.frames import Rejected
from backupsync.protocol.wire.optimizer_description import (
    DescribedGroup,
    DescribedOptimizer,
    OptimizerDescription,
)
from backupsync.spec import BackupSyncJob, JobSpec
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.file_sizes import file_sizes, optimizer_state_bytes
from backupsync_aggregator.checkpoints.warm_start import read_source
from backupsync_aggregator.checkpoints.warm_start_state import warm_start
from backupsync_aggregator.handlers.optimizer_versions import OptimizerVersions
from backupsync_aggregator.memory_reporter import MemoryReporter
from backupsync_aggregator.store.memory_estimate import estimate_memory
from backupsync_aggregator.tensors.model_state import ModelState
from backupsync_worker.optimizer.description import record_arguments
from backupsync_worker.optimizer.program_optimizer import ProgramOptimizer

from ..shard.own_optimizers import Careless, Counting, Coupled

DOCUMENT = {
    "program": {"entrypoint": "program:Program"},
    "aggregation": {"workers": 2},
    "training": {"iterations": 100, "batchSize": 4},
}
SPEC = JobSpec.model_validate(DOCUMENT)


class Preconditioned(torch.optim.Optimizer):
    """Has state in the shapes of Shampoo's and of a flattened Muon's."""

    def __init__(self, params, lr=0.1):
        super().__init__(params, {"lr": lr})

    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                self.state[parameter] = {
                    "squares": [torch.eye(length) for length in parameter.shape],
                    "flat": torch.zeros(2, parameter.numel(), dtype=torch.bfloat16),
                }


class NeedsEvenSizes(Preconditioned):
    def step(self, closure=None):
        assert all(one.numel() % 2 == 0 for group in self.param_groups for one in group["params"])


def described(kind: type, model: nn.Module, **fields) -> OptimizerDescription:
    names = tuple(name for name, _ in model.named_parameters())
    optimizer = DescribedOptimizer(kind.__module__, kind.__name__, {"lr": 0.1})
    return OptimizerDescription((optimizer,), (DescribedGroup(0, names, {"lr": 0.1}),), **fields)


def state_with(seen, description: OptimizerDescription) -> ModelState:
    schema = seen.schema
    return ModelState.initial(schema, SPEC, seen.section(schema.moving), b"", description)


def saved(state: ModelState, place):
    directory = CheckpointDirectory(place, 3)
    directory.claim(1, "test")
    return directory.save(state.updates, state, {})


def test_the_estimated_state_is_that_of_a_real_step(toys):
    model = nn.Sequential(nn.Conv2d(30, 70, 3), nn.Linear(2, 5), nn.Linear(45, 1))
    optimizer = Preconditioned(model.parameters())
    optimizer.step()
    real = {
        name: optimizer.state[one]["flat"].nbytes
        + sum(side.nbytes for side in optimizer.state[one]["squares"])
        for name, one in model.named_parameters()
    }
    assert optimizer_state_bytes(SPEC, toys.seen(model).schema, described(Preconditioned, model)) == real


def test_a_class_that_fails_on_the_stand_ins_is_assumed_to_keep_as_much_as_adam(toys):
    model = nn.Linear(10, 10, bias=False)
    sizes = optimizer_state_bytes(SPEC, toys.seen(model).schema, described(NeedsEvenSizes, model))
    assert sizes == {"weight": 2 * model.weight.nbytes}


def test_the_estimate_of_a_checkpoint_includes_the_description(toys, tmp_path):
    model = nn.ParameterList(torch.ones(2) for _ in range(200))
    record_arguments()
    optimizer = torch.optim.AdamW([{"params": [parameter]} for parameter in model])
    description = ProgramOptimizer(optimizer, model).description
    seen = toys.seen(model)
    folder = saved(state_with(seen, description), tmp_path)
    real = sum(file.stat().st_size for file in folder.iterdir())
    assert real <= file_sizes(SPEC, seen.schema, description).first_checkpoint


def test_the_memory_estimate_of_the_programs_adamw_is_that_of_the_manifests(toys):
    model = nn.Linear(4096, 4096, device="meta")
    schema = toys.seen(model).schema
    description = OptimizerDescription(
        (DescribedOptimizer("torch.optim", "AdamW", {}),), described(Counting, model).groups
    )
    wanted = estimate_memory(toys.spec(optimizer={"name": "AdamW"}), schema, 2)
    assert estimate_memory(SPEC, schema, 2, program_optimizer=description) == wanted


def test_the_memory_estimate_has_room_for_imported_code_and_a_coupled_optimizers_gradients(toys):
    model = nn.Linear(8192, 8192, bias=False, device="meta")
    schema = toys.seen(model).schema

    def mebibytes(description: OptimizerDescription) -> int:
        return estimate_memory(SPEC, schema, 2, program_optimizer=description).aggregator_mebibytes

    factored = (DescribedOptimizer("torch.optim", "Adafactor", {}),)
    torchs = mebibytes(OptimizerDescription(factored, described(Counting, model).groups))
    imported = mebibytes(described(Counting, model))
    assert imported - torchs >= 92 + 43
    assert mebibytes(described(Coupled, model, couples_tensors=True)) - imported >= model.weight.nbytes >> 20


@pytest.mark.parametrize(("couples_tensors", "shards"), [(False, 2), (True, 0)])
def test_a_local_run_estimates_no_shards_for_a_coupled_optimizer(toys, couples_tensors, shards):
    spec = DOCUMENT | {"aggregation": {"workers": 2, "shards": "Auto"}}
    head = {"apiVersion": "backupsync.dev/v1alpha1", "kind": "BackupSyncJob", "metadata": {"name": "job"}}
    reporter = MemoryReporter(BackupSyncJob.model_validate(head | {"spec": spec}), shards_on_cluster=True)
    model = nn.Linear(4, 4)
    reporter.on_schema(toys.seen(model).schema, described(Coupled, model, couples_tensors=couples_tensors))
    assert reporter.needs.shards == shards


def test_a_value_that_a_schedule_stops_setting_returns_to_the_described_one(toys):
    model = nn.Linear(4, 4)
    record_arguments()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1, weight_decay=0.5)
    seen = toys.seen(model)
    state = state_with(seen, ProgramOptimizer(optimizer, model, has_schedule=True).description)
    for changes in ({"weight_decay": 2.0, "betas": [0.5, 0.6]}, {"lr": 0.2}, {}):
        model(torch.ones(4)).square().sum().backward()
        optimizer.param_groups[0] |= {"lr": 0.1, "weight_decay": 0.5, "betas": (0.9, 0.999)} | changes
        optimizer.step()
        state.apply([seen.gradient(4)], 0, scheduled=(changes,))
    torch.testing.assert_close(toys.values(seen.schema, state.published()), model.state_dict())


@pytest.mark.parametrize(("first", "second"), [(Counting, Counting), (Counting, Careless)])
def test_a_warm_start_takes_the_state_only_of_the_same_class(toys, tmp_path, first, second):
    model = nn.Linear(4, 4)
    seen = toys.seen(model)
    earlier = state_with(seen, described(first, model))
    earlier.apply(toys.gradients(seen.schema, 1, 0), 0)
    saved(earlier, tmp_path)
    seen.load(earlier.published())
    state, notice = warm_start(read_source(tmp_path, None), state_with(seen, described(second, model)), 0)
    if first is second:
        assert (notice, state.group_state()["0"]["step"]) == (None, 1)
    else:
        assert mentions(notice.fact, "Counting", "Careless")
        assert not state.group_state()
        assert torch.equal(state.optimizer_state()[0]["0.anchor"], model.weight)


@pytest.mark.parametrize(
    ("is_expected", "group", "fact"),
    [
        (False, DescribedGroup(0, ("w",), {"lr": 1}), "has its own"),
        (True, DescribedGroup(0, (), {"lr": 1}), "no parameters"),
        (True, DescribedGroup(0, ("w", "w"), {"lr": 1}), "twice"),
        (True, DescribedGroup(-1, ("w",), {"lr": 1}), "without an optimizer"),
        (True, DescribedGroup(0, ("w",), {"lr": "1"}), "without a learning rate"),
    ],
)
def test_a_malformed_description_does_not_become_the_jobs(is_expected, group, fact):
    versions = OptimizerVersions(is_expected=is_expected, on_first=pytest.fail)
    with pytest.raises(Rejected, match=fact):
        versions.compare(OptimizerDescription((DescribedOptimizer("torch.optim", "SGD", {}),), (group,)))
    assert versions.description is None
