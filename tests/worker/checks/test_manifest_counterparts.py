"""A script's optimizer, schedule, clipping and scaler are accepted only if the job does the same."""

import linecache
import re
import textwrap

import pytest
import torch
import yaml
from message_facts import mentions
from torch import nn
from torch.optim import lr_scheduler

from backupsync.errors import ProgramError
from backupsync.spec import JobSpec
from backupsync_aggregator.tensors.lr_schedulers import build_scheduler
from backupsync_worker.checks.ignored_training_code import IgnoredCodeCheck, install_torch_hooks

pytestmark = pytest.mark.filterwarnings("ignore:Detected call of")

SCRIPT = """
optimizer = SGD(model.parameters(), lr=0.1)
{before}
for epoch in range(2):
    for step in range(3):
        {loop}
        check.check_between_steps()
    {epoch}
check.close()
{after}
"""


class Lion(torch.optim.SGD):
    def step(self, closure=None): ...


class Logged(torch.optim.SGD):
    pass


class Script:
    """Runs a loop with the given lines under the check, and keeps its warnings and its number of pushes."""

    def __init__(self, training="", model=None, workers=2):
        install_torch_hooks()
        settings = {"iterations": 6, "batchSize": 4, "optimizer": {"lr": 0.1}} | yaml.safe_load(
            f"{{{training}}}"
        )
        spec = {"program": {"script": "a.py"}, "aggregation": {"workers": workers}, "training": settings}
        self.model = model or nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
        self.warnings = set()
        self.pushed = []
        self.check = IgnoredCodeCheck(
            self.model, JobSpec.model_validate(spec), lambda reason, *_: self.warnings.add(reason)
        )

    def loss(self):
        return self.model(torch.ones(2, 2)).float().sum()

    def push(self, loss=None):
        self.pushed.append(self.check.check_loss(self.loss() if loss is None else loss))

    def run(self, before="", loop="push(); optimizer.step()", epoch="", after=""):
        names = {**vars(torch.optim), **vars(lr_scheduler), **vars(nn.utils), "Lion": Lion, "Logged": Logged}
        names |= {
            "torch": torch,
            "model": self.model,
            "check": self.check,
            "push": self.push,
            "loss": self.loss,
        }
        source = SCRIPT.format(before=textwrap.dedent(before), loop=loop, epoch=epoch, after=after)
        linecache.cache["script.py"] = (len(source), None, source.splitlines(keepends=True), "script.py")
        try:
            exec(compile(source, "script.py", "exec"), names)
        finally:
            self.check.close()
            names.clear()
        return sorted(self.warnings)

    def refusal(self, *lines, **named_lines):
        with pytest.raises(ProgramError) as raised:
            self.run(*lines, **named_lines)
        return str(raised.value)


TWO_GROUPS = "[{'params': model[0].parameters(), 'lr': 0.5}, {'params': model[1].parameters()}]"


@pytest.mark.parametrize(
    ("code", "training"),
    [
        ("SGD(model.parameters(), torch.tensor(0.1), foreach=False)", ""),
        ("Logged(model.parameters(), 0.1)", ""),
        (
            "Adam(model.parameters(), 0.1, (0.8, 0.9), 1e-6)",
            "optimizer: {name: Adam, lr: 0.1, betas: [0.8, 0.9], eps: 1e-6}",
        ),
        ("Adam(model.parameters(), 0.1)", "optimizer: {name: AdamW, lr: 0.1, weight_decay: 0}"),
        ("AdamW(model.parameters(), 0.1)", "optimizer: {name: AdamW, lr: 0.1}"),
        (f"SGD({TWO_GROUPS}, 0.1)", "optimizer: {lr: 0.1, groups: [{match: ['0.*'], lr: 0.5}]}"),
        ("SGD(model[1].parameters(), 0.1); model[0].requires_grad_(False)", ""),
        ("SGD(model[1].parameters(), 0.1); other = SGD(model[0].parameters(), 0.1)", ""),
        ("SGD(model[1].parameters(), 0.1)", "optimizer: {lr: 0.1, groups: [{match: ['0.*'], lr: 0}]}"),
        ("Lion(torch.nn.Linear(1, 1).parameters(), 0.7)", ""),
    ],
)
def test_an_optimizer_that_equals_the_manifests_or_trains_something_else_is_accepted(code, training):
    assert Script(training).run(f"optimizer = {code}") == []


@pytest.mark.parametrize(
    ("code", "training", "facts"),
    [
        ("SGD(model.parameters(), 0.1001)", "", ["lr=0.1001", "optimizer.lr, which is 0.1"]),
        ("SGD(model.parameters(), 0.5)", "schedule: {name: CosineAnnealingLR}", ["optimizer.lr to 0.5"]),
        ("SGD(model.parameters(), 0.1, 0.9)", "", ["optimizer.momentum to 0.9"]),
        ("Adam(model.parameters(), 0.1)", "", ["optimizer.name to Adam"]),
        (
            "Adam(model.parameters(), 0.1, weight_decay=0.01)",
            "optimizer: {name: AdamW, lr: 0.1}",
            ["to Adam,"],
        ),
        (f"SGD({TWO_GROUPS}, 0.1)", "", ["lr=0.5", "'0.weight'"]),
        (
            "SGD(model.parameters(), 0.1)",
            "optimizer: {lr: 0.1, groups: [{match: ['*.bias'], lr: 1}]}",
            ["groups[0].lr"],
        ),
        ("SGD(model[1].parameters(), 0.1)", "", ["'0.weight'", "requires_grad_(False)"]),
        ("Lion(model.parameters(), 0.1)", "", ["Lion", "DDP mode"]),
    ],
)
def test_another_optimizer_is_refused_in_the_first_step(code, training, facts):
    script = Script(training)
    assert mentions(script.refusal(f"optimizer = {code}"), *facts)
    assert len(script.pushed) == 1


def test_a_parameter_without_a_gradient_may_be_left_out_of_the_optimizer_and_the_clipping():
    script = Script("clipMeanNorm: 1")
    loop = "push(model[0](torch.ones(2)).sum()); clip_grad_norm_(model[0].parameters(), 1); optimizer.step()"
    assert script.run("optimizer = SGD(model[0].parameters(), 0.1)", loop) == []


def test_a_rate_that_the_manifest_scales_is_only_a_warning():
    script = Script("scaling: Linear, referenceWorkers: 1")
    assert script.run("optimizer = SGD(model.parameters(), 0.2)") == ["OptimizerIgnored"]


STEPS = "push(); optimizer.step(); scheduler.step()"
WARM_COSINE = "SequentialLR(optimizer, [LinearLR(optimizer, 0.1), CosineAnnealingLR(optimizer, 9)], [2])"


@pytest.mark.parametrize(
    "code",
    [
        "StepLR(optimizer, 2, 0.5)",
        "MultiStepLR(optimizer, [1, 3])",
        "ExponentialLR(optimizer, 0.9)",
        "CosineAnnealingLR(optimizer, 6, 1e-5)",
        "CosineAnnealingWarmRestarts(optimizer, 2, 2)",
        "PolynomialLR(optimizer, 5, 2.0)",
        "LinearLR(optimizer, 1.0, 0.1, 5)",
        "LinearLR(optimizer, 0.1, total_iters=4)",
        WARM_COSINE,
        "ChainedScheduler([ConstantLR(optimizer), ExponentialLR(optimizer, 0.9)])",
    ],
)
def test_the_remedy_for_a_scheduler_gives_its_rates_and_is_accepted(code):
    script = Script()
    message = script.refusal(f"scheduler = {code}", STEPS)
    assert script.pushed == []
    remedy = re.search(r"set spec.training.schedule to (\{.*\})", message)[1]
    assert Script(f"schedule: {remedy}").run(f"scheduler = {code}", STEPS) == []

    optimizer, shadow = (torch.optim.SGD([torch.zeros(1)], 0.1) for _ in range(2))
    own = eval(code, {**vars(lr_scheduler), "optimizer": optimizer})
    declared = build_scheduler(yaml.safe_load(remedy), shadow, 100).scheduler
    for _ in range(6):
        own.step()
        declared.step()
        assert declared.get_last_lr() == own.get_last_lr()


@pytest.mark.parametrize(
    ("code", "training", "fact"),
    [
        ("StepLR(optimizer, 30)", "warmup: {examples: 8}", "schedule is not set"),
        ("StepLR(optimizer, 30)", "schedule: {name: CosineAnnealingLR}", "which is CosineAnnealingLR"),
        ("StepLR(optimizer, 30, 0.5)", "schedule: {name: StepLR, step_size: 30}", "schedule.gamma to 0.5"),
        ("LinearLR(optimizer)", "optimizer: {lr: 0.2}, schedule: {name: LinearLR}", "optimizer.lr to 0.1"),
        ("OneCycleLR(optimizer, 0.5, 9)", "schedule: {name: OneCycleLR, max_lr: 1}", "max_lr to 0.5"),
        ("LambdaLR(optimizer, lambda step: 0.1 ** (step // 500_000))", "", "schedule is not set"),
        ("LambdaLR(optimizer, lambda step: 1 / (1 + step))", "warmup: {examples: 8}", "schedule is not set"),
        ("ReduceLROnPlateau(optimizer)", "schedule: {name: CosineAnnealingLR}", "DDP mode"),
        (WARM_COSINE, "warmup: {examples: 8}", "CosineAnnealingLR"),
        (WARM_COSINE, "schedule: {name: CosineAnnealingLR}", "SequentialLR"),
    ],
)
def test_a_scheduler_that_steps_after_each_epoch_is_refused_before_the_first_gradient(code, training, fact):
    script = Script(training)
    assert mentions(script.refusal(f"scheduler = {code}", "push()", epoch="scheduler.step()"), fact)
    assert script.pushed == []


def test_a_scheduler_behind_a_condition_is_refused_only_once_it_steps():
    before = "scheduler = StepLR(optimizer, 1)"
    unused = Script()
    unused.run(before, "push()", epoch="if epoch > 5: scheduler.step()")
    assert (len(unused.pushed), unused.warnings) == (6, set())
    used = Script()
    assert mentions(used.refusal(before, "push()", epoch="if epoch == 0: scheduler.step()"), "StepLR")
    assert len(used.pushed) == 3


@pytest.mark.parametrize(
    ("code", "training", "warnings"),
    [
        ("LambdaLR(optimizer, lambda step: 1)", "", []),
        ("StepLR(optimizer, 1, gamma=1)", "", []),
        ("ConstantLR(optimizer, factor=1)", "", []),
        ("StepLR(SGD([torch.zeros(1)]), 1)", "", []),
        ("CosineAnnealingLR(optimizer, 6)", "schedule: {name: CosineAnnealingLR}", []),
        ("StepLR(optimizer, 1)", "schedule: {name: StepLR, step_size: 3}", ["OptimizerIgnored"]),
        (
            "ExponentialLR(optimizer, 0.5)",
            "schedule: {name: StepLR, step_size: 3, gamma: 0.5}",
            ["OptimizerIgnored"],
        ),
        (
            "LambdaLR(optimizer, lambda step: min(1, step / 4))",
            "warmup: {examples: 32}",
            ["OptimizerIgnored"],
        ),
        ("OneCycleLR(optimizer, 0.5, 9)", "schedule: {name: OneCycleLR, max_lr: 0.5}", ["OptimizerIgnored"]),
        (
            WARM_COSINE,
            "warmup: {examples: 8}, schedule: {name: get_cosine_schedule_with_warmup}",
            ["OptimizerIgnored"],
        ),
    ],
)
def test_a_scheduler_is_accepted_if_the_manifest_may_do_the_same(code, training, warnings):
    assert Script(training).run(f"scheduler = {code}", STEPS) == warnings


def test_a_scheduler_that_another_function_steps_is_refused_then():
    before = "scheduler = StepLR(optimizer, 30)\ndef end_epoch(): scheduler.step()"
    assert mentions(Script().refusal(before, epoch="end_epoch()"), "StepLR", "training.schedule")


def test_a_rate_that_is_set_by_hand_needs_a_schedule_if_it_changes():
    halve = "push(); optimizer.param_groups[0]['lr'] /= 2"
    assert mentions(Script().refusal(loop=halve), "changes the learning rate", "training.schedule")
    assert Script("schedule: {name: ExponentialLR, gamma: 0.5}").run(loop=halve) == ["OptimizerIgnored"]
    constant = "optimizer.param_groups[0]['lr'] = {}; push(); optimizer.step()"
    before = "optimizer = SGD(model.parameters(), 1.0); check.check_between_steps()"
    assert Script().run(before, constant.format(0.1)) == []
    assert mentions(Script().refusal(before, constant.format(0.2)), "0.2", "training.schedule")


def test_a_weight_decay_that_changes_later_is_refused():
    change = "optimizer.param_groups[0]['weight_decay'] = 0.3"
    assert mentions(Script().refusal(epoch=change), "weight_decay=0.3")


@pytest.mark.parametrize(
    ("after", "warnings"),
    [
        ("scheduler.step()", ["OptimizerIgnored"]),
        ("optimizer.state_dict()", ["OptimizerIgnored"]),
        ("for _ in 'ab': loss().backward(); optimizer.step(); scheduler.step(); optimizer.state_dict()", []),
    ],
)
def test_the_script_may_train_by_itself_after_its_loop(after, warnings):
    before = "optimizer = Adam(model.parameters()); scheduler = StepLR(optimizer, 1)"
    assert Script().run(before, "push(); optimizer.zero_grad()", after=after) == warnings


@pytest.mark.parametrize(
    ("code", "training"),
    [
        ("clip_grad_norm_(model.parameters(), max_norm=float('inf'))", ""),
        ("clip_grad_norm_(model.parameters(), 1e9)", ""),
        ("clip_grad_norm_(model.parameters(), 0.5)", "clipMeanNorm: 0.5"),
        ("clip_grad_norm_(model.parameters(), 0.5)", "clipNorm: 0.5"),
        ("[clip_grad_value_(layer.parameters(), clip_value=2) for layer in model]", "clipMeanValue: 2"),
        ("clip_grad_norm_(torch.nn.Linear(1, 1).parameters(), 1)", ""),
        ("loss().backward(); clip_grad_norm_(model.parameters(), 1); model.zero_grad()", ""),
    ],
)
def test_clipping_is_accepted_if_the_manifest_does_the_same_or_nothing_is_lost(code, training):
    assert Script(training).run(loop=f"push(); {code}") == []


@pytest.mark.parametrize(
    ("code", "training", "fact"),
    [
        ("clip_grad_norm_(model.parameters(), 1e6)", "", "clipMeanNorm to 1000000.0"),
        ("clip_grad_norm_(model.parameters(), 1)", "clipMeanNorm: 5", "which is 5.0"),
        ("clip_grad_norm_(model.parameters(), 1, 'inf')", "clipMeanNorm: 1", "norm_type=inf"),
        ("clip_grads_with_norm_(model.parameters(), 1, torch.ones(()))", "", "clipMeanNorm to 1.0"),
        ("clip_grad_value_(model.parameters(), 1)", "clipMeanNorm: 1", "clipMeanValue to 1.0"),
        ("clip_grad_norm_(model[0].parameters(), 1)", "clipMeanNorm: 1", "leaves out '1.weight'"),
        ("clip_grad_value_(model[0].parameters(), 1)", "clipMeanValue: 1", "leaves out '1.weight'"),
    ],
)
def test_other_clipping_is_refused(code, training, fact):
    assert mentions(Script(training).refusal(loop=f"push(); {code}"), fact)


def scaled_loop(dtype):
    before = f"""
        scaler = torch.amp.GradScaler("cpu")
        mixed_loss = torch.autocast("cpu", torch.{dtype or "float16"}, enabled={bool(dtype)})(loss)
    """
    return before, "push(scaler.scale(mixed_loss())); scaler.step(optimizer); scaler.update()"


@pytest.mark.parametrize(
    ("dtype", "training"), [("float16", "autocast: float16"), ("bfloat16", ""), ("", "")]
)
def test_a_scaler_is_accepted_if_the_job_scales_or_nothing_needs_it(dtype, training):
    script = Script(training)
    assert script.run(*scaled_loop(dtype)) == []
    assert [loss.item() for loss in script.pushed] == pytest.approx([script.loss().item()] * 6, abs=0.1)


def test_a_scaler_for_the_scripts_own_float16_is_refused():
    assert mentions(Script().refusal(*scaled_loop("float16")), "GradScaler", "autocast to float16")


def test_a_scaler_is_refused_if_the_graph_may_hide_float16():
    before, _ = scaled_loop("float16")
    hidden = "torch.utils.checkpoint.checkpoint(lambda _: mixed_loss(), model[0].bias, use_reentrant=True)"
    assert mentions(Script().refusal(before, f"push(scaler.scale({hidden}))"), "autocast to float16")


def test_a_loss_that_cannot_be_unscaled_is_refused():
    before, _ = scaled_loop("float16")
    message = Script("autocast: float16").refusal(before, "push(scaler.scale(loss()) * 0.5)")
    assert mentions(message, "GradScaler.scale()", "remove the scaler")


def test_synchronized_batch_normalization_is_refused_only_if_it_would_span_workers():
    def model():
        return nn.Sequential(nn.Linear(2, 2), nn.SyncBatchNorm(2))

    assert mentions(Script(model=model()).refusal(), "'1'", "SyncBatchNorm", "use BatchNorm", "DDP mode")
    assert Script(model=model(), workers=1).run() == []
    assert Script(model=model()).run("model[1].eval()") == []


def test_groups_that_differ_get_the_advice_to_declare_them_which_then_works():
    groups = "[{'params': model[0].parameters(), 'weight_decay': 0.1}, {'params': model[1].parameters()}]"
    before = f"optimizer = SGD({groups}, lr=0.1)"
    assert mentions(Script().refusal(before), "'0.weight'", "weight_decay: 0.1", "optimizer.groups")
    Script("optimizer: {lr: 0.1, groups: [{match: ['0.*'], weight_decay: 0.1}]}").run(before)
