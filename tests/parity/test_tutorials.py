"""Programs from tutorials train as in plain PyTorch; `make parity` also tries two workers."""

import inspect

import parity_tutorials
import pytest
import reference_loop
import torch
from real_jobs.threaded_job import ThreadedJob
from safetensors.torch import load_file

from backupsync.trace import Gradient
from backupsync_client.local.forkserver import start_process

ADAM = {"name": "Adam", "lr": 0.003, "fused": True}
PROGRAMS = [
    name
    for name, program in inspect.getmembers(parity_tutorials, inspect.isclass)
    if issubclass(program, parity_tutorials.Tutorial) and program is not parity_tutorials.Tutorial
]


@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.parity)])
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_tutorial_program_trains_as_in_plain_pytorch(name: str, workers: int, job: ThreadedJob) -> None:
    if name == "CarriedState" and workers > 1:
        pytest.skip("each worker carries its own state")
    job.write(
        program={"entrypoint": f"parity_tutorials:{name}"},
        aggregation={"workers": workers, "backupWorkers": 0},
        training={"iterations": 8, "batchSize": 8, "optimizer": ADAM},
        checkpoint={"path": str(job.directory / "out")},
        runPolicy={"backoffLimit": 0},
    )
    assert job.run() == 0, job.explain()
    accepted = [line for line in job.lines(Gradient) if line.outcome == "accepted"]
    tickets = [[line.ticket for line in accepted if line.iteration == i] for i in range(8)]
    program = getattr(parity_tutorials, name)()
    out = job.directory / "home.pt"
    process = start_process(
        reference_loop.main, (program, tickets, 8, {"optimizer": ADAM}, str(out)), "reference loop"
    )
    process.join()
    assert process.exitcode == 0
    plain = torch.load(out)
    ours = load_file(job.directory / "out" / "model.safetensors")
    torch.testing.assert_close(ours, dict(plain["model"]), atol=0, rtol=0)
    assert job.report["final"]["size"] == pytest.approx(plain["metrics"]["size"])
