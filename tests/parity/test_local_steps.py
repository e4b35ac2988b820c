"""Local steps equal a plain PyTorch loop in which each worker has a copy of the model and an optimizer."""

import pytest
import torch
from reference_local_steps import BATCH, ITERATIONS, STEPS, train_reference
from safetensors.torch import load_file

from backupsync.trace import Gradient
from backupsync_client.local.forkserver import start_process

pytest.importorskip("timm")
from parity_zoo import Zoo

pytestmark = pytest.mark.frameworks

SGD = {"name": "SGD", "lr": 0.02, "momentum": 0.9}
# a gradient that is only rounding noise must not take a full step
ADAMW = {"name": "AdamW", "lr": 0.003, "eps": 1e-4}


@pytest.mark.parametrize(
    ("architecture", "aggregation", "training"),
    [
        ("gpt2", {"workers": 2}, {"optimizer": ADAMW, "accumulate": 2, "clipNorm": 0.5}),
        ("lora", {"workers": 2, "wire": {"transport": "Tcp"}}, {"optimizer": ADAMW}),
        (
            "efficientnet",
            {"workers": 1, "backupWorkers": 1, "localState": "Reset"},
            {"optimizer": SGD | {"lr": 1e-4}},
        ),
    ],
)
def test_local_steps_train_as_a_plain_loop_does(architecture, aggregation, training, job):
    job.write(
        program={"entrypoint": "parity_zoo:Zoo", "args": {"architecture": architecture}},
        aggregation=aggregation | {"localSteps": STEPS},
        training=training
        | {"iterations": ITERATIONS, "batchSize": BATCH, "schedule": {"name": "CosineAnnealingLR"}},
        runPolicy={"backoffLimit": 0},
    )
    assert job.run() == 0, job.explain()
    accepted = [g for g in job.lines(Gradient) if g.outcome == "accepted"]
    tickets = [{g.rank: g.ticket for g in accepted if g.iteration == update} for update in range(ITERATIONS)]
    out = job.directory / "home.pt"
    start_process(
        train_reference,
        (Zoo(architecture), tickets, training, "localState" not in aggregation, out),
        "reference loop",
    ).join()
    torch.testing.assert_close(
        load_file(job.home.checkpoints / "model.safetensors"), torch.load(out), atol=2e-5, rtol=2e-5
    )
