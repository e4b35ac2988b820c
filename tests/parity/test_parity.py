"""What a job trains equals what a plain PyTorch loop trains: parameters, buffers, losses, metrics.

One row, one program: its architecture (a function in `parity_zoo`), its optimizer, and whatever else the
manifest's `spec.training` says; `reference_loop.py` is the plain loop. Without `within` they agree exactly.

The `quick` rows are ordinary integration tests. `make parity` runs all, and with `ARGS='-k mamba'` some.
Features that meet each other are in `test_combinations.py`.
"""

from importlib.util import find_spec
from typing import Any

import pytest
from parity_row import ROUNDED, check_row
from real_jobs.threaded_job import ThreadedJob

pytestmark = [
    pytest.mark.frameworks,
    pytest.mark.skipif(find_spec("timm") is None, reason="the extra `models` is not installed"),
]

# BackupSync's defaults. torch rounds differently without `fused`: the first row shows how much.
SGD = {"name": "SGD", "lr": 0.02, "momentum": 0.9, "fused": True}
ADAMW = {"name": "AdamW", "lr": 0.003, "weight_decay": 0.1, "fused": True}


def row(architecture: str, optimizer: dict[str, Any], *, quick: bool = False, **options: Any) -> Any:
    """`workers`, `backups`, `shards` and `within` configure the test; other options go into `training`."""
    message = [
        f"{key}={value['name'] if isinstance(value, dict) else value}" for key, value in options.items()
    ]
    name = "-".join([architecture, optimizer["name"], *message])
    marks = () if quick else pytest.mark.parity
    return pytest.param(architecture, {"optimizer": optimizer} | options, id=name, marks=marks)


ROWS = [
    row("gpt2", {"name": "SGD", "lr": 0.02, "momentum": 0.9}, within=1e-6),
    # Every architecture
    row("resnet", SGD, quick=True),
    row("efficientnet", ADAMW),
    row("convnext", ADAMW, emaDecay=0.9),
    row("vision_transformer", ADAMW, autocast="bfloat16"),
    row("swin", ADAMW),
    row("normalizer_free", SGD),
    row("shufflenet", SGD, accumulate=2),
    row("densenet", SGD),
    row("gpt2", ADAMW, quick=True, accumulate=4),
    row("llama", ADAMW),
    row("gemma", ADAMW),
    row("bert", ADAMW, quick=True, schedule={"name": "LinearLR", "start_factor": 0.1, "total_iters": 5}),
    row("albert", ADAMW),
    row("deberta", ADAMW),
    row("t5", ADAMW, quick=True),
    row("bart", ADAMW),
    row("mixtral", ADAMW, quick=True),
    row("deepseek", ADAMW),
    row("mamba", ADAMW, quick=True),
    row("rwkv", ADAMW),
    row("lora", ADAMW, quick=True),
    row(
        "restless", {"name": "SGD", "lr": 0.02, "momentum": 0.9}, quick=True, within=1e-6
    ),  # a fused optimizer cannot handle unfreezing
    # Several workers
    row("resnet", SGD, quick=True, workers=2),
    row("vision_transformer", SGD, workers=3, within=ROUNDED),
    row("shufflenet", SGD, workers=2, backups=1, emaDecay=0.9),
    # Shards
    row("restless", {"name": "SGD", "lr": 0.02, "momentum": 0.9}, quick=True, shards=3, within=1e-6),
    row("resnet", SGD, workers=2, backups=1, shards=4, emaDecay=0.9, within=ROUNDED),
    row("gpt2", ADAMW, shards=3, within=ROUNDED),
    row("gpt2", {"name": "Adafactor", "lr": 0.003, "foreach": True}, shards=2),
    row("lora", ADAMW, shards=2, within=ROUNDED),
    row("mixtral", ADAMW, shards=3, within=ROUNDED),
    # Clipping
    row("gpt2", SGD, quick=True, clipNorm=0.1, within=ROUNDED),
    row("gpt2", SGD, clipNorm=0.1, workers=2, within=ROUNDED),
    # Optimizers
    *(
        row("gpt2", {"name": name, "lr": 0.003, **more})
        for name, more in {
            "Adadelta": {"foreach": True},
            "Adafactor": {"foreach": True},
            "Adagrad": {"fused": True},
            "Adam": {"fused": True, "amsgrad": True, "betas": [0.8, 0.99]},
            "Adamax": {"foreach": True},
            "ASGD": {"foreach": True},
            "NAdam": {"foreach": True},
            "RAdam": {"foreach": True},
            "RMSprop": {"foreach": True, "momentum": 0.9, "centered": True},
            "Rprop": {"foreach": True},
            "SGD": {"fused": True, "momentum": 0.9, "nesterov": True, "weight_decay": 0.01},
        }.items()
    ),
    # Schedules
    *(
        row("gpt2", SGD, schedule={"name": name, **more})
        for name, more in {
            "ConstantLR": {"factor": 0.5, "total_iters": 4},
            "CosineAnnealingLR": {"T_max": 10},
            "CosineAnnealingWarmRestarts": {"T_0": 4},
            "CyclicLR": {"base_lr": 0.01, "max_lr": 0.05, "step_size_up": 3},
            "ExponentialLR": {"gamma": 0.9},
            "MultiStepLR": {"milestones": [3, 6]},
            "OneCycleLR": {"max_lr": 0.05, "total_steps": 10},
            "PolynomialLR": {"total_iters": 8, "power": 2},
            "StepLR": {"step_size": 3, "gamma": 0.5},
        }.items()
    ),
]


@pytest.mark.parametrize(("architecture", "options"), ROWS)
def test_a_job_trains_as_a_plain_loop_does(
    architecture: str, options: dict[str, Any], job: ThreadedJob
) -> None:
    check_row(job, architecture, options | {"device": "cpu"})
