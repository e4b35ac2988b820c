"""What `loss` changes outside `state_dict()` reaches all workers, unless it belongs to a cache."""

import math
import time

import numpy as np
import pytest
import torch
from torch import nn
from training_cases.one_process_job import Job, Worker, spec_of

from backupsync.protocol.wire.schema import is_program_state
from backupsync_aggregator.checkpoints.serialization import describe, restore, tensors_of
from backupsync_worker.tensors import program_state


class Program:
    """Calls `change(program, model, batch)` in every forward pass."""

    steps = 0

    def __init__(self, change, setup):
        self.change = change
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1))
        setup(self, model)
        self.holder = [model]

    def loss(self, model, batch):
        self.change(self, model, batch)
        return model(batch[:, None]).square().mean()


class Run:
    def __init__(self, change, setup=lambda program, model: None, workers=2):
        self.create = lambda: Program(change, setup)
        programs = [self.create() for _ in range(workers)]
        models = [program.holder[0] for program in programs]
        self.job = Job(models, [program.loss for program in programs], spec_of(workers, weight_decay=0.1))

    def step(self, *values):
        self.job.step([torch.tensor([float(value)]) for value in values])

    def worker(self, index):
        """Return the program and the model of a worker that has loaded the job's state."""
        worker = self.job.workers[index]
        worker.load()
        return worker.loss.__self__, worker.flat.model

    def replace(self, index):
        program = self.create()
        self.job.workers[index] = Worker(self.job, program.holder[0], program.loss)
        return self.worker(index)

    def resume(self):
        state = self.job.state
        self.job.state = restore(state.spec, describe(state), tensors_of(state))
        for index in range(len(self.job.workers)):
            self.replace(index)

    @property
    def shared(self):
        return [entry.name for entry in self.job.state.schema.entries if is_program_state(entry.name)]


def count(program, model, batch):
    program.steps += 1
    model[0].calls = getattr(model[0], "calls", 0) + 1


def test_a_program_that_changes_nothing_shares_nothing():
    def setup(program, model):
        program.rate = 0.5
        model.register_buffer("table", torch.full((4,), math.nan), persistent=False)

    def change(program, model, batch):
        program.rate = float("0.5")
        model.table.mul_(1)
        model[0].eval()
        model[0].requires_grad_(False).requires_grad_(True)

    run = Run(change, setup)
    run.step(1, 2)
    assert run.shared == []


def test_counters_reach_a_new_worker_and_a_checkpoint_but_no_model_file():
    run = Run(count)
    for _ in range(3):
        run.step(1, 2)
    program, model = run.replace(0)
    assert (program.steps, model[0].calls) == (3, 3)
    run.resume()
    run.step(1, 2)
    program, model = run.worker(1)
    assert (program.steps, model[0].calls) == (4, 4)
    assert run.job.model.keys() == model.state_dict().keys()


@pytest.mark.parametrize(
    "value",
    [True, -(2**63) + 1, 0.1, math.inf, None, np.float32(0.1), np.float64(0.1), np.int64(3), np.True_],
)
def test_a_number_keeps_its_type_and_value(value):
    run = Run(lambda program, model, batch: setattr(program, "steps", value))
    run.step(1, 2)
    program, _ = run.replace(0)
    assert type(program.steps) is type(value)
    assert program.steps == value


@pytest.mark.parametrize(("batches", "largest"), [((3, 5), 3.0), ((5, 3), 5.0), ((0, 5), 1.0)])
def test_a_number_follows_the_first_gradient_even_if_only_another_has_changed_it(batches, largest):
    def change(program, model, batch):
        program.largest = max(program.largest, batch.item())

    run = Run(change, lambda program, model: setattr(program, "largest", 1.0))
    run.step(*batches)
    assert [run.worker(index)[0].largest for index in range(2)] == [largest, largest]


@pytest.mark.parametrize("updates", [0, 2])
def test_a_late_pass_changes_nothing(updates):
    def change(program, model, batch):
        count(program, model, batch)
        model.seen.add_(1)
        if batch.item() == 9:
            model[0].requires_grad_(False)

    run = Run(change, lambda _, model: model.register_buffer("seen", torch.zeros(()), persistent=False))
    for _ in range(updates):
        run.step(1, 2)
    run.job.workers[0].abandon(torch.tensor([9.0]))
    run.step(1, 2)
    program, model = run.worker(1)
    assert (program.steps, model[0].calls, model.seen.item()) == (updates + 1,) * 3
    assert model[0].weight.requires_grad


def test_a_worker_forgets_state_that_a_resumed_aggregator_lacks():
    run = Run(count)
    first = run.job.state
    run.step(1, 2)
    run.worker(0)
    run.job.state = first
    program, model = run.worker(0)
    assert program.steps == 0
    assert not hasattr(model[0], "calls")


@pytest.mark.parametrize("through_data", [False, True])
@pytest.mark.parametrize("outside_the_model", [False, True])
def test_buffers_without_a_place_in_the_state_dict_follow_the_rules_of_others(
    through_data, outside_the_model
):
    def setup(program, model):
        program.owner = nn.Module() if outside_the_model else model[0]
        program.owner.register_buffer("centre", torch.ones(2), persistent=outside_the_model)
        program.owner.register_buffer("queue", torch.full((3,), 7.0), persistent=outside_the_model)

    def change(program, model, batch):
        (program.owner.centre.data if through_data else program.owner.centre).lerp_(batch, 0.5)
        (program.owner.queue.data if through_data else program.owner.queue)[0] = batch.item()

    run = Run(change, setup)
    run.step(3, 5)
    run.resume()
    program, model = run.worker(1)
    assert program.owner.centre.tolist() == [2.5, 2.5]
    assert program.owner.queue.tolist() == [3, 7, 7]
    assert run.job.model.keys() == model.state_dict().keys()


def test_a_buffer_beyond_the_copied_bytes_is_not_copied_but_shared_once_it_is_written(monkeypatch):
    monkeypatch.setattr(program_state, "COPIED_BUFFER_BYTES", 8)

    def change(program, model, batch):
        model.bank[int(batch)] = 1

    run = Run(change, lambda _, model: model.register_buffer("bank", torch.zeros(4), persistent=False))
    run.job.workers[0].abandon(torch.tensor([3.0]))
    run.step(0, 1)
    assert run.replace(1)[1].bank.tolist() == [1, 1, 0, 1]


def test_a_non_persistent_view_of_a_parameter_does_not_undo_its_update():
    run = Run(count, lambda _, model: model.register_buffer("view", model[0].bias.detach(), persistent=False))
    run.step(1, 2)
    run.step(1, 2)
    assert not any("view" in name for name in run.shared)


def test_a_lasting_freeze_reaches_a_new_worker_and_a_checkpoint():
    def change(program, model, batch):
        program.steps += 1
        model.phase = "main"
        if program.steps == 2:
            model[0].requires_grad_(False).eval()

    run = Run(change)
    run.step(1, 2)
    before = run.job.model
    run.step(1, 2)
    run.replace(1)
    run.step(1, 2)
    run.resume()
    run.step(1, 2)
    assert torch.equal(run.job.model["0.weight"], before["0.weight"])
    assert not torch.equal(run.job.model["1.weight"], before["1.weight"])
    assert [layer.training for layer in run.worker(1)[1]] == [False, True]


def test_adapters_that_a_program_selects_by_name_take_turns_in_each_worker():
    def change(program, model, batch):
        if (name := str(int(batch))) != program.active:
            program.active = name
            model.requires_grad_(False).get_submodule(name).requires_grad_(True)

    run = Run(change, lambda program, model: setattr(program, "active", ""))
    run.step(0, 1)
    run.step(0, 1)
    assert [run.worker(1)[1][layer].weight.requires_grad for layer in range(2)] == [False, True]


def test_dynamic_rope_keeps_its_length_with_its_table(caplog):
    def setup(program, model):
        model[0].length = 2
        model[0].register_buffer("frequencies", torch.ones(4) / 2, persistent=False)

    def change(program, model, batch):
        program.steps += 1
        rope = model[0]
        if batch.item() > rope.length:
            rope.length = int(batch)
            rope.register_buffer("frequencies", torch.ones(4) / rope.length, persistent=False)
        assert rope.frequencies.tolist() == [1 / rope.length] * 4

    run = Run(change, setup)
    run.step(8, 1)
    run.step(4, 4)
    assert [run.worker(index)[1][0].length for index in range(2)] == [8, 4]
    assert run.shared == ["#number:program.steps"]
    assert "model.0.frequencies was replaced" in caplog.text


FILLS = {
    "replaced": lambda program: setattr(program, "table", [1]),
    "appended": lambda program: program.table.append(1),
    "written": lambda program: program.tensor.fill_(1),
}


@pytest.mark.parametrize("fill", FILLS)
@pytest.mark.parametrize("is_late", [False, True])
def test_each_worker_fills_a_lazy_cache_once(fill, is_late):
    def setup(program, model):
        program.is_ready = False
        program.table = []
        program.tensor = torch.zeros(())

    def change(program, model, batch):
        if not program.is_ready:
            FILLS[fill](program)
            program.is_ready = True
        assert len(program.table) + program.tensor.item() == 1

    run = Run(change, setup)
    if is_late:
        run.job.workers[0].abandon(torch.ones(1))
    run.step(1, 2)
    assert not run.replace(1)[0].is_ready
    run.step(1, 2)


@pytest.mark.parametrize(
    "set_up",
    [
        lambda model: model[0].weight.register_hook(lambda gradient: gradient / 2),
        lambda model: model[1].register_forward_hook(lambda *_: None),
        lambda model: model[1].eval(),
    ],
    ids=["gradient hook", "forward hook", "mode"],
)
def test_each_worker_makes_a_setup_behind_a_flag_once(set_up):
    def change(program, model, batch):
        program.steps += 1
        if not getattr(program, "is_set_up", False):
            set_up(model)
            program.is_set_up = True

    run = Run(change)
    run.job.workers[0].abandon(torch.ones(1))
    assert run.worker(0)[0].is_set_up
    run.step(1, 2)
    assert run.shared == ["#number:program.steps"]


@pytest.mark.parametrize(
    ("fill", "shared"),
    [
        pytest.param(lambda program: program.cache.update(table=torch.ones(2)), [], id="dictionary"),
        pytest.param(lambda program: program.tensor.fill_(1), [], id="tensor"),
        pytest.param(lambda program: program.pool.append((torch.ones(2), 1)), [], id="pool"),
        pytest.param(lambda program: program.cache.update(loss=0.5), ["#number:program.steps"], id="log"),
        pytest.param(
            lambda program: program.pool.append(torch.ones(())), ["#number:program.steps"], id="losses"
        ),
    ],
)
def test_a_length_stays_with_a_cache_that_is_filled_in_place(fill, shared):
    def setup(program, model):
        program.cache = {}
        program.pool = []
        program.tensor = torch.zeros(2)

    def change(program, model, batch):
        fill(program)
        program.steps = 2

    run = Run(change, setup)
    run.step(1, 2)
    assert run.shared == shared


def test_a_later_flag_is_shared_beside_a_log():
    def change(program, model, batch):
        program.losses.append(0.5)
        program.steps += 1
        if program.steps == 3:
            program.is_warm = True

    run = Run(change, lambda program, _: setattr(program, "losses", []))
    for _ in range(3):
        run.step(1, 2)
    assert run.replace(1)[0].is_warm


def test_a_flag_for_an_initialization_of_the_model_is_shared():
    def change(program, model, batch):
        if not getattr(model, "is_initialized", False):
            model.is_initialized = True
            with torch.no_grad():
                model[0].bias.copy_(batch)

    run = Run(change)
    run.step(1, 2)
    assert run.replace(1)[1].is_initialized


def test_numbers_become_local_in_all_workers_if_their_owner_begins_to_keep_a_cache():
    def change(program, model, batch):
        program.steps += 1
        if program.steps == 2:
            program.table = torch.ones(1)

    run = Run(change)
    for _ in range(3):
        run.step(1, 2)
    assert run.worker(1)[0].steps == 3
    assert run.replace(1)[0].steps == 0


def test_a_replaced_buffer_of_the_model_is_no_cache():
    def change(program, model, batch):
        model.centre = (model.centre + batch) / 2
        model.calls = getattr(model, "calls", 0) + 1

    run = Run(change, lambda _, model: model.register_buffer("centre", torch.zeros(1)))
    run.step(1, 2)
    assert run.replace(1)[1].calls == 1


def test_a_timer_does_not_change_the_digest_that_a_replay_compares():
    runs = [
        Run(lambda program, model, batch: setattr(program, "began", time.perf_counter_ns())),
        Run(lambda program, model, batch: None),
    ]
    for run in runs:
        run.step(1, 2)
    assert runs[0].shared == ["#number:program.began"]
    assert runs[0].job.state.digest() == runs[1].job.state.digest()


def script(change, setup=lambda program, model: None):
    run = Run(change, setup)
    for worker in run.job.workers:
        worker.flat.state.keeps_changes = True
    return run, [worker.flat.model for worker in run.job.workers]


def test_a_freeze_between_the_steps_of_a_script_lasts_until_all_workers_have_it():
    run, models = script(count)
    run.step(1, 2)
    models[1][0].requires_grad_(False)
    run.step(1, 2)
    assert [run.worker(index)[1][0].weight.requires_grad for index in range(2)] == [True, False]
    models[0][0].requires_grad_(False)
    run.step(1, 2)
    assert not run.replace(1)[1][0].weight.requires_grad


def test_what_a_script_restores_after_each_push_stays_restored():
    def change(program, model, batch):
        assert not model.is_noisy
        assert all(parameter.requires_grad for parameter in model.parameters())
        model.is_noisy = True
        model[int(batch)].requires_grad_(False)

    run, models = script(change, lambda _, model: setattr(model, "is_noisy", False))
    for layer in (0, 1, 0):
        run.step(layer, layer)
        for model in models:
            model.is_noisy = False
            model[layer].requires_grad_(True)
    run.resume()
    run.step(1, 1)
