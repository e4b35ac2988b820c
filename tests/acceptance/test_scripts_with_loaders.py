"""A job whose script has its own DataLoader trains on every example of an epoch, or fails."""

import pytest
from message_facts import mentions
from safetensors.torch import load_file

SCRIPT = """
import backupsync
import torch
from torch.utils.data import DataLoader, DistributedSampler

with backupsync.join() as session:
    model = torch.nn.Embedding.from_pretrained(torch.zeros(512, 1), freeze=False)  # counts the uses
    dataset = torch.arange(512)
    session.attach(model, dataset)
    loader = DataLoader(dataset, batch_size=16, ORDER)
    for _, batch in zip(session, loader):
        session.push(-model(batch).sum())
"""


def with_loader(job, order):
    (job.directory / "train.py").write_text(SCRIPT.replace("ORDER", order))
    return job.write(
        program={"entrypoint": None, "script": "train.py"},
        aggregation={"workers": 2, "backupWorkers": 0},
        training={"iterations": None, "epochs": 1, "batchSize": 16, "optimizer": {"name": "SGD", "lr": 2}},
        checkpoint={"path": str(job.directory / "out")},
    )


def test_a_loader_that_shuffles_all_data_in_each_worker_fails_the_job_also_after_a_resume(jobs):
    job = with_loader(jobs("shuffled"), "shuffle=True")
    assert job.run() == 1
    assert job.report["reason"] == "WrongData"
    assert mentions(job.report["message"], "same examples", "session.batch", "training.iterations")
    assert not (job.directory / "out" / "model.safetensors").exists()
    assert with_loader(job, "sampler=DistributedSampler(dataset, 1, 0 * session.rank)").run(resume=True) == 1
    assert (job.report["reason"], job.report["resumes"]) == ("WrongData", 1)


def test_a_distributed_sampler_trains_on_every_example_once(jobs):
    job = with_loader(jobs("divided"), "sampler=DistributedSampler(dataset, 2, session.rank)")
    assert job.run() == 0, job.explain()
    uses = load_file(job.directory / "out" / "model.safetensors")["weight"]
    assert uses.flatten().tolist() == pytest.approx([1] * 512)
    assert (job.report["coverage"], job.report["remarks"]) == (None, [])


VALIDATES_IN_EACH_STEP = """
import backupsync
import torch
from torch.utils.data import DataLoader

with backupsync.join() as session:
    model = session.attach(torch.nn.Linear(3, 1))
    model = COMPILED
    validation = iter(DataLoader(torch.randn(512, 3), batch_size=16))
    for _ in session:
        session.push(model(torch.randn(16, 3)).square().mean())
        held_out = next(validation)
        with torch.no_grad():
            model(held_out)
"""


@pytest.mark.parametrize(
    "model", ["model", "torch.compile(model, backend='eager')"], ids=["eager", "compiled"]
)
def test_a_script_without_a_training_loader_may_read_a_validation_batch_in_each_step(jobs, model):
    job = jobs("validates")
    (job.directory / "train.py").write_text(VALIDATES_IN_EACH_STEP.replace("COMPILED", model))
    job.write(
        program={"entrypoint": None, "script": "train.py"},
        aggregation={"workers": 2, "backupWorkers": 0},
        training={"iterations": 12, "batchSize": 16},
    )
    assert job.run() == 0, job.explain()
