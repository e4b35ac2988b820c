"""Trains one row of the parity table as a job and in the reference loop, and compares the results."""

from typing import Any

import reference_loop
import torch
from parity_zoo import Zoo
from real_jobs.threaded_job import ThreadedJob
from safetensors.torch import load_file

from backupsync.trace import Gradient
from backupsync_client.local.forkserver import start_process

ITERATIONS, BATCH = 10, 8

# torch adds 1e-6 to the norm that it divides by, and a mean of three is rounded differently. Such rows need
# smooth models: with ReLU, the last bit of a near-zero value decides whether a gradient passes.
ROUNDED = 2e-6


def check_row(job: ThreadedJob, architecture: str, options: dict[str, Any]) -> None:
    """The options in `own` configure the check; other options go into `training`."""
    own = {"workers": 1, "backups": 0, "shards": 1, "within": 0.0, "overlaps": False}
    training = {key: value for key, value in options.items() if key not in own}
    own |= options
    overlap = {"overlapForward": True, "wire": {"transport": "Tcp"}} if own["overlaps"] else {}
    job.write(
        program={
            "entrypoint": "parity_zoo:Zoo",
            "args": {"architecture": architecture, "held_back": own["overlaps"]},
        },
        aggregation={"workers": own["workers"], "backupWorkers": own["backups"], "shards": own["shards"]}
        | overlap,
        training=training | {"iterations": ITERATIONS, "batchSize": BATCH},
        checkpoint={"path": str(job.directory / "out")},
        runPolicy={"backoffLimit": 0},
    )
    assert job.run() == 0, job.explain()
    reference = train_reference(job, architecture, training)

    within = own["within"]
    same(load_file(job.directory / "out" / "model.safetensors"), reference["model"], within)
    if "emaDecay" in options:
        same(load_file(job.directory / "out" / "model-ema.safetensors"), reference["average"], within)
    same([update.loss for update in job.updates()], reference["losses"], max(within, ROUNDED))
    same(job.report["final"], reference["metrics"], within)


def same(ours: Any, theirs: Any, within: float) -> None:
    torch.testing.assert_close(ours, theirs, atol=within, rtol=within)


def train_reference(job: ThreadedJob, architecture: str, training: dict[str, Any]) -> dict[str, Any]:
    """Train in plain PyTorch on the mini-batches whose gradients were accepted."""
    accepted = [g for g in job.lines(Gradient) if g.outcome == "accepted"]
    tickets = [[g.ticket for g in accepted if g.iteration == update] for update in range(ITERATIONS)]
    out = job.directory / "reference.pt"
    process = start_process(
        reference_loop.main, (Zoo(architecture), tickets, BATCH, training, str(out)), "reference loop"
    )
    process.join()
    assert process.exitcode == 0
    return torch.load(out, map_location="cpu")
