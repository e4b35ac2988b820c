"""Code of a Program that will not run is refused or named, with its replacement."""

from types import SimpleNamespace

import pytest
import torch
from message_facts import mentions
from torch import nn, optim
from torch.utils import data

from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import Ready
from backupsync.spec import TrainingSpec
from backupsync_worker.checks.ignored_methods import check_methods
from backupsync_worker.checks.ignored_training_code import install_torch_hooks
from backupsync_worker.main import train

from ..line_training import TRAINING, line_data, square


def never(*_):
    raise AssertionError("it was called")


class Rows(list):
    set_epoch = never


class Stream(data.IterableDataset):
    __iter__ = never
    set_epoch = never


def inheriting(*names, **members):
    return type("Mine", (type("Base", (), dict.fromkeys(names, never)),), members)()


def warnings(program, dataset=(), model=None, **training):
    install_torch_hooks()
    found = []
    spec = TrainingSpec.model_validate(TRAINING | training)
    model = model or nn.Linear(1, 1)
    check_methods(program, model, dataset, spec, lambda *parts: found.append("; ".join(parts)))
    return found


def refusal(*arguments, **keywords):
    with pytest.raises(ProgramError) as raised:
        warnings(*arguments, **keywords)
    return str(raised.value)


@pytest.mark.parametrize(
    ("name", "replacement"),
    [
        ("collate_fn", "collate(self, examples)"),
        ("configure_optimizers", "training.optimizer"),
        ("optimizer", "training.optimizer"),
        ("scheduler", "training.schedule"),
        ("lr_scheduler", "training.schedule"),
        ("sampler", "__getitem__"),
        ("batch_sampler", "__getitem__"),
    ],
)
def test_an_inherited_method_that_would_change_the_model_is_refused(name, replacement):
    assert mentions(refusal(inheriting(name)), f"Mine.{name}()", replacement, "rename")


@pytest.mark.parametrize("name", ["validation_step", "val_dataloader"])
def test_a_method_for_validation_is_named(name):
    assert mentions(warnings(inheriting(name)), f"Mine.{name}()", "evaluate")


def test_a_method_whose_replacement_is_defined_is_not_named():
    program = inheriting("collate_fn", "collate", "validation_step", "evaluate")
    assert warnings(program, inheriting("collate_fn")) == []


def test_properties_other_objects_and_lightnings_placeholders_are_not_named():
    def placeholder(self): ...

    placeholder.__module__ = "lightning.pytorch.core.hooks"
    members = {"scheduler": property(never), "sampler": torch.nn.Identity(), "val_dataloader": placeholder}
    members |= {"collate_fn": staticmethod(data.default_collate), "lr_scheduler": lambda self: None}
    assert warnings(type("Mine", (), members)()) == []


def test_the_methods_of_the_model_are_not_named():
    model = type("Module", (nn.Linear,), dict.fromkeys(("configure_optimizers", "validation_step"), never))
    assert warnings(object(), model=model(1, 1)) == []


def test_a_collator_object_a_sampler_and_a_datasets_collate_fn_are_refused():
    assert mentions(refusal(SimpleNamespace(collate_fn=torch.nn.Identity())), "collate_fn()")
    assert mentions(refusal(SimpleNamespace(sampler=data.WeightedRandomSampler([1], 1))), "sampler()")
    assert mentions(refusal(object(), inheriting("collate_fn")), "Mine.collate_fn()")


def test_a_data_loader_is_left_to_its_own_check():
    assert warnings(object(), data.DataLoader([1], collate_fn=never)) == []


def draw(program):
    return program.sampler()


class Drawer:
    def run(self, program):
        return program.sampler()


@pytest.mark.parametrize(
    "members",
    [
        {"loss": lambda self: [self.sampler() for _ in "ab"]},
        {"evaluate": lambda self: self.images, "images": property(draw)},
        {"loss": torch.no_grad()(lambda self: draw(self) + 1)},
        {"dataset": lambda self: Drawer().run(self)},
        {"loss": lambda self: getattr(self, "sampler", None)},
    ],
)
def test_a_method_that_the_program_calls_is_accepted(members):
    assert warnings(inheriting("sampler", **members)) == []


@pytest.mark.parametrize(
    "members",
    [
        {"unused": draw},
        {"sampler": draw},
        {"loss": lambda self: {"sampler": torch.utils.data.sampler}},
        {"model": lambda self: setattr(self, "sampler", never)},
    ],
)
def test_a_mere_mention_of_a_method_is_no_call(members):
    assert mentions(refusal(inheriting("sampler", **members)), "sampler()")


def test_a_collate_fn_is_accepted_if_the_dataset_calls_it_and_named_if_only_evaluate_does():
    assert warnings(object(), inheriting("collate_fn", __getitem__=lambda self: self.collate_fn([]))) == []
    program = inheriting("collate_fn", evaluate=lambda self: data.DataLoader([], collate_fn=self.collate_fn))
    assert mentions(warnings(program), "Mine.collate_fn()", "collate(self, examples)")


def test_configure_optimizers_is_compared_with_the_manifest():
    model = nn.Linear(1, 1)

    def configure_optimizers(self):
        optimizer = optim.Adam(model.parameters(), 0.1)
        scheduler = optim.lr_scheduler.StepLR(optimizer, 5)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}

    program = inheriting(configure_optimizers=configure_optimizers)
    same = {"optimizer": {"name": "Adam", "lr": 0.1}, "schedule": {"name": "StepLR", "step_size": 5}}
    assert warnings(program, model=model, **same) == []
    message = refusal(program, model=model, schedule=same["schedule"])
    assert mentions(message, "Mine.configure_optimizers()", "optimizer.name to Adam")
    message = refusal(program, model=model, optimizer=same["optimizer"])
    assert mentions(message, "schedule to {name: StepLR, step_size: 5}")


def test_methods_that_take_the_parameters_and_the_optimizer_are_compared_with_the_manifest():
    program = inheriting(
        optimizer=lambda self, parameters: optim.SGD(parameters, 0.1),
        scheduler=lambda self, optimizer: optim.lr_scheduler.CosineAnnealingLR(optimizer, 10),
    )
    assert warnings(program, schedule={"name": "CosineAnnealingLR"}) == []
    assert mentions(refusal(program), "Mine.scheduler()", "schedule is not set")


def test_an_optimizer_for_a_part_of_the_model_is_refused_at_the_first_loss(aggregator, start):
    program = inheriting(
        model=lambda self: nn.Linear(2, 1),
        dataset=lambda self: line_data(),
        loss=lambda self, model, batch: square(model, batch),
        configure_optimizers=lambda self, model: optim.SGD([model.weight], 0.1),
    )
    worker = start(body=lambda session: train(session, program))
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    with pytest.raises(ProgramError, match="leaves out 'bias'"):
        worker.join()


@pytest.mark.parametrize(
    "dataset",
    [
        Rows([1]),
        data.Subset(data.ConcatDataset([[1], Rows([1]), Rows([1])]), [0]),
        data.StackDataset(x=Rows([1])),
        data.ChainDataset([Stream()]),
    ],
)
def test_set_epoch_is_found_within_other_datasets(dataset):
    (warning,) = warnings(object(), dataset)
    assert warning.split("; ")[1].count("set_epoch()") == 1


def test_set_epoch_of_a_stream_is_not_named():
    assert warnings(object(), Stream()) == []


def test_a_kept_optimizer_is_refused_only_if_it_is_for_the_model_differs_and_is_unused():
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    for kept in (optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 1)):
        program = SimpleNamespace(kept=kept)
        assert mentions(refusal(program, model=model), ".kept", type(kept).__name__, "DDP mode")
        assert warnings(program) == []
    assert warnings(SimpleNamespace(kept=optimizer), model=model, optimizer={"lr": 0.5}) == []
    program = inheriting(loss=lambda self: self.inner.param_groups)
    program.inner = optimizer
    assert mentions(warnings(program, model=model), "OptimizerIgnored", "Mine.inner")
