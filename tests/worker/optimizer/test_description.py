"""A program's optimizer is rebuilt so that it steps as in a plain loop, or it is refused with the reason."""

import copy
import pickle
import random

import numpy as np
import pytest
import torch
from message_facts import mentions
from torch import nn, optim

from backupsync.errors import ProgramError
from backupsync.optim.described import build_described, is_elementwise, optimizer_class
from backupsync.optim.plain_values import flat_state, from_plain, nested_state, to_plain
from backupsync.protocol.wire.optimizer_description import DescribedOptimizer
from backupsync.spec.training import ELEMENTWISE
from backupsync_worker.optimizer import trial

from . import own_optimizers as own
from .rebuilding import assert_steps_alike, described, network


def of(kind, *arguments, **keywords):
    return lambda model: kind(model.parameters(), *arguments, **keywords)


def changed(make, change):
    def make_changed(model):
        optimizer = make(model)
        change(optimizer, model)
        return optimizer

    return make_changed


def two_groups(kind, **second):
    return lambda model: kind(
        [{"params": model[0].parameters()}, {"params": model[1:].parameters(), **second}]
    )


def refusal(make, **keywords):
    with pytest.raises(ProgramError) as raised:
        described(make, **keywords)
    return str(raised.value)


@pytest.mark.parametrize("name", [*sorted(ELEMENTWISE), "Adafactor"])
def test_torchs_classes_step_alike(name):
    description = assert_steps_alike(two_groups(getattr(optim, name), lr=0.02))
    assert not description.couples_tensors
    assert is_elementwise(description.optimizers[0]) == (name != "Adafactor")


@pytest.mark.skipif(not hasattr(optim, "Muon"), reason="this torch has no Muon")
def test_a_list_of_optimizers_has_its_groups_in_order():
    def make(model):
        rest = [each for each in model.parameters() if each.ndim == 1]
        return [optim.Muon([model[2].weight, model[0].weight], 0.02), optim.AdamW(rest, betas=(0.8, 0.9))]

    description = assert_steps_alike(make)
    assert [(group.optimizer, len(group.parameters)) for group in description.groups] == [(0, 2), (1, 4)]
    assert not description.couples_tensors


@pytest.mark.parametrize(
    "make",
    [
        of(own.Momentum, 0.3, 0.5),
        lambda model: own.Momentum(beta=0.5, params=model.parameters()),
        of(own.Careless),
        of(own.Forwarding, 0.01, (0.5, 0.6), fused=True),
        of(own.FormsItsGroups),
        two_groups(own.CountsInGroups, lr=0.3),
        two_groups(own.NeedsMembers),
        of(own.KeepsLists),
        of(own.NeedsRealShapes),
        lambda model: own.Momentum(model.named_parameters()),
        of(optim.AdamW, torch.tensor(0.01), betas=(torch.tensor(0.5), torch.tensor(0.75))),
        of(optim.AdamW, np.float32(0.01), betas=[0.5, 0.6], foreach=True),
        of(optim.SGD, 0.1, momentum=0.9, fused=True),
        changed(of(optim.SGD, 0.1), lambda optimizer, _: optimizer.param_groups[0].update(momentum=0.5)),
        changed(
            lambda model: own.Momentum(model[0].parameters()),
            lambda optimizer, model: optimizer.add_param_group({"params": model[2].weight, "lr": 0.5}),
        ),
    ],
)
def test_an_optimizer_that_treats_each_tensor_alone_can_be_divided(make):
    assert not assert_steps_alike(make).couples_tensors


@pytest.mark.parametrize(
    "kind",
    [own.ClipsGlobally, own.MeasuresInItsWarmUp, own.CountsStepsWithGradients, own.SynchronizesEverySixSteps],
)
@pytest.mark.parametrize("lr", [0.1, 0.0])
def test_coupling_is_found_even_if_the_rate_starts_at_zero(kind, lr):
    assert described(of(kind, lr)).description.couples_tensors


def test_a_coupled_optimizer_steps_alike():
    assert assert_steps_alike(two_groups(own.ClipsGlobally, lr=0.3)).couples_tensors


def test_a_subclass_is_not_sliced_and_a_gpus_settings_are_left_out():
    (subclass,) = described(of(own.Forwarding, capturable=True)).description.optimizers
    assert not is_elementwise(subclass)
    assert subclass.arguments == {"capturable": False}
    description = described(of(optim.AdamW, fused=True, capturable=True)).description
    assert description.optimizers[0] == DescribedOptimizer("torch.optim", "AdamW", {})
    assert description.groups[0].settings.keys().isdisjoint({"fused", "foreach", "capturable"})


def test_a_group_counts_its_steps_while_its_tensors_are_frozen():
    description = described(two_groups(own.CountsInGroups)).description
    optimizer = build_described(description, [[], [nn.Parameter(torch.ones(2))]])
    optimizer.step()
    assert [group["step"] for group in optimizer.param_groups] == [1, 1]


def test_groups_without_tensors_or_state_are_not_stepped():
    description = described(two_groups(own.Momentum)).description
    (optimizer,) = build_described(description, [[], [nn.Parameter(torch.ones(2))]]).optimizers
    assert len(optimizer.param_groups) == 1


@pytest.mark.parametrize(
    ("kind", "couples"), [(own.Momentum, False), (own.ClipsGlobally, True), (own.NeedsAGradient, True)]
)
def test_a_model_with_more_tensors_than_pieces(kind, couples):
    model = nn.Sequential(*(nn.Linear(2, 2) for _ in range(trial._PIECES + 1)))
    assert described(of(kind), model).description.couples_tensors == couples


def test_groups_have_the_schemas_names_in_the_models_order():
    model = nn.Sequential(nn.Embedding(4, 4), torch.compile(nn.Linear(4, 4)), nn.Linear(4, 4)).bfloat16()
    model[2].weight = model[0].weight
    model[1].bias.requires_grad_(False)
    optimizer = described(lambda model: own.Momentum(list(model.parameters())[::-1]), model)
    (group,) = optimizer.description.groups
    assert group.parameters == tuple(name for name in model.state_dict() if name != "2.weight")


def test_describing_changes_no_weight_state_or_random_number():
    model = network()
    weights = copy.deepcopy(model.state_dict())
    generators = (random.getstate(), np.random.get_state()[1].tolist(), torch.get_rng_state().tolist())
    optimizer = described(of(own.CountsInGroups), model).returned
    assert mentions(refusal(of(own.Noisy), model=model), "random numbers")
    assert generators == (
        random.getstate(),
        np.random.get_state()[1].tolist(),
        torch.get_rng_state().tolist(),
    )
    torch.testing.assert_close(model.state_dict(), weights, rtol=0, atol=0)
    assert all(each.grad is None for each in model.parameters())
    assert not optimizer.state
    assert "step" not in optimizer.param_groups[0]


def test_a_large_model_is_tried_only_on_miniatures(monkeypatch):
    monkeypatch.setattr(trial, "_FULL_SIZE_ELEMENTS", 1000)
    assert not described(of(own.SplitsHeads)).description.couples_tensors
    assert mentions(refusal(of(own.NeedsRealShapes)), "a trial step raised RuntimeError")


def test_optimizers_can_still_be_copied_once_their_arguments_are_recorded():
    optimizer = described(of(optim.SGD, 0.5)).returned
    assert pickle.loads(pickle.dumps(optimizer)).defaults["lr"] == 0.5


def local_class(model):
    class Local(own.Momentum): ...

    return Local(model.parameters())


def stepped(optimizer, model):
    model(torch.ones(20)).sum().backward()
    optimizer.step()


@pytest.mark.parametrize(
    ("make", "facts"),
    [
        (lambda model: None, ["returned None", "list"]),
        (lambda model: [], ["returned a list"]),
        (own.NeedsModel, ["NeedsModel", "needs the model", "DDP mode"]),
        (of(optim.LBFGS), ["LBFGS", "closure"]),
        (of(own.NeedsClosure), ["it requires a closure"]),
        (of(own.Reducing), ["process group has not been initialized", "DDP mode"]),
        (of(own.ScheduleFree), ["train() and eval()"]),
        (of(optim.SparseAdam), ["dense gradients"]),
        (two_groups(optim.AdamW, betas=(0.9,)), ["AdamW", "a trial step raised", "correct its settings"]),
        (local_class, ["<locals>.Local", "top level"]),
        (of(own.Momentum, beta=lambda: 0.9), ["argument 'beta'", "function", "numbers"]),
        (two_groups(optim.SGD, mask=torch.ones(3)), ["group 1", "'mask'", "Tensor"]),
        (two_groups(optim.SGD, lr=-1), ["group 1", "lr=-1"]),
        (lambda model: copy.copy(optim.SGD(model.parameters())), ["arguments", "unknown"]),
        (lambda model: optim.SGD([nn.Parameter(torch.ones(7))]), ["[7]", "model()"]),
        (
            lambda model: [of(optim.SGD)(model), optim.Adam([model[2].bias])],
            ["Adam", "'2.bias'", "second time"],
        ),
        (lambda model: optim.SGD([model[2].bias.requires_grad_(False)]), ["no group has a trainable"]),
        (of(own.CountsOnItself), ["checkpoints", "steps", "self.state[parameter]"]),
        (of(own.CountsInItsState), ["checkpoints", "state['k']"]),
        (of(own.KeepsBuffersOnItself), ["checkpoints and mirrors would lose"]),
        (of(own.KeepsAnObject), ["a set", "checkpoint"]),
        (of(own.KeepsASpectrum), ["complex64", "checkpoint", "float32"]),
        (of(own.Decaying), ["changes a group's lr"]),
        (lambda model: own.ReadsNames(model.named_parameters()), ["rebuilt", "names"]),
        (changed(of(own.ReadsParameters), lambda _, model: setattr(model[2].bias, "factor", 2)), ["rebuilt"]),
        (changed(of(own.Momentum), lambda each, _: setattr(each, "beta", 0.5)), ["'beta'", "subclass"]),
        (changed(of(optim.SGD), lambda each, _: setattr(each, "step", lambda: None)), ["'step'", "subclass"]),
        (changed(of(optim.SGD), lambda each, _: each.register_step_pre_hook(print)), ["hook"]),
        (changed(of(optim.SGD), lambda each, _: each.register_step_post_hook(print)), ["hook"]),
        (changed(of(optim.Adam), stepped), ["already has state", "checkpoint.from"]),
        (changed(of(optim.Adagrad), stepped), ["already has state"]),
        (
            changed(of(optim.SGD), lambda each, _: optim.lr_scheduler.StepLR(each, 1)),
            ["LRScheduler", "schedule"],
        ),
        (lambda model: [optim.lr_scheduler.StepLR(of(optim.SGD)(model), 1)], ["returned an LRScheduler"]),
        (two_groups(optim.SGD, lr_scale=0.5), ["lr_scale", 'group.pop("lr_scale", 1)']),
    ],
)
def test_an_optimizer_that_the_job_cannot_step_is_refused(make, facts):
    assert mentions(refusal(make), *facts)


@pytest.mark.parametrize(
    ("module", "name"), [("no_such_module", "Lion"), ("torch.optim", "Lion"), ("os", "getcwd")]
)
def test_only_an_optimizer_class_is_imported(module, name):
    with pytest.raises(ProgramError, match=f"{module}.{name}"):
        optimizer_class(DescribedOptimizer(module, name, {}))


def test_plain_values_and_state_keep_their_types():
    value = ([1, (2.0, None)], {"list": torch.bfloat16}, float("inf"), True)
    assert repr(from_plain(to_plain(value))) == repr(value)
    state = {"q": [torch.ones(2), (torch.zeros(1), 3), []], "step": 1}
    flat = flat_state(state)
    assert sum(isinstance(each, torch.Tensor) for each in flat.values()) == 2
    assert repr(nested_state(flat)) == repr(state)


def test_changes_are_those_since_the_reset():
    optimizer = described(two_groups(optim.AdamW, lr=torch.tensor(0.5), betas=[0.5, 0.6]), has_schedule=True)
    for _ in range(2):
        optimizer.reset()
        first, second = optimizer.groups
        assert (first["initial_lr"], float(second["initial_lr"])) == (0.001, 0.5)
        first["weight_decay"] *= 2
        first["eps"] = float(str(first["eps"]))
        second["lr"].mul_(0.5)
        second["betas"][0] /= 2
        assert optimizer.changes() == ({"weight_decay": 0.02}, {"lr": 0.25, "betas": {"list": [0.25, 0.6]}})
    optimizer.reset()
    assert optimizer.changes() == ({}, {})


@pytest.mark.parametrize(
    ("change", "facts"),
    [
        (lambda group: group.update(lr=float("nan")), ["lr to nan"]),
        (lambda group: group.update(lr=-1), ["lr to -1"]),
        (lambda group: group.update(momentum=print), ["'momentum'", "cannot be sent"]),
        (lambda group: group["params"].pop(), ["which parameters", "frozen"]),
    ],
)
def test_a_schedule_with_an_invalid_value_is_refused(change, facts):
    optimizer = described(of(optim.SGD), has_schedule=True)
    change(optimizer.groups[0])
    with pytest.raises(ProgramError) as raised:
        optimizer.changes()
    assert mentions(str(raised.value), *facts)
