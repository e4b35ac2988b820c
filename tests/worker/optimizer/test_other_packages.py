"""Every optimizer of timm, and Transformers' Adafactor, steps as in a plain loop or is refused."""

import pytest
from message_facts import mentions
from torch import nn

from backupsync.errors import ProgramError

from .rebuilding import assert_steps_alike, described, network

pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore")]

REFUSED = {"adahessian": "a trial step raised", "kron": "random numbers", "lookahead": "wraps another"}


def test_timms_optimizers():
    timm = pytest.importorskip("timm.optim")
    names = [name for name in timm.list_optimizers() if not name.startswith(("bnb", "fused"))]  # need a GPU
    assert len(names) > 40
    for name in [*names, "lookahead_adam"]:
        model = nn.Sequential(nn.Conv2d(3, 16, 3), network())

        def make(model, name=name):
            return timm.create_optimizer_v2(model, name, lr=0.01, weight_decay=0.05)

        if reason := next((reason for prefix, reason in REFUSED.items() if name.startswith(prefix)), None):
            with pytest.raises(ProgramError, match=reason):
                described(make, model)
        else:
            assert assert_steps_alike(make, model).couples_tensors == ("lamb" in name), name


@pytest.mark.parametrize("arguments", [{}, {"lr": 0.01, "relative_step": False, "beta1": 0.9}])
def test_transformers_adafactor(arguments):
    optimization = pytest.importorskip("transformers.optimization")
    description = assert_steps_alike(lambda model: optimization.Adafactor(model.parameters(), **arguments))
    assert not description.couples_tensors


def layer_decay(model):
    timm = pytest.importorskip("timm.optim")
    groups = [{"params": layer.parameters(), "lr_scale": 0.5**index} for index, layer in enumerate(model)]
    return timm.Lion(groups, lr=0.1)


def test_timms_scheduler_applies_lr_scale_from_the_schedule():
    scheduler = pytest.importorskip("timm.scheduler")
    kept = []

    def make(model):
        optimizer = layer_decay(model)
        kept.append(scheduler.CosineLRScheduler(optimizer, 10, warmup_t=2, t_in_epochs=False))
        return optimizer

    optimizer = described(make, has_schedule=True)
    for iteration in range(2):
        optimizer.reset()
        kept[0].step_update(iteration)
        changes = optimizer.changes()
    assert [each["lr"] for each in changes] == [0.05, 0.025, 0.0125]
    with pytest.raises(ProgramError) as raised:
        described(make)
    assert mentions(str(raised.value), "scheduler", "schedule(self, optimizer, step)")
