"""A job fails if its ranks train separate copies of the model, and only then."""

from importlib.util import find_spec

import pytest
import yaml
from documents import job_document
from message_facts import mentions

PRELUDE = """
import os, pathlib, torch, torch.distributed as dist

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)

def train(model, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.randn(4, 2)).square().mean().backward()
        optimizer.step()
"""
CATCHES_EVERYTHING = """
while True:
    try:
        train(model, 1)
    except BaseException:
        pass
"""
WARMS_UP = """
train(model, 100)
dist.init_process_group("gloo")
train(torch.nn.parallel.DistributedDataParallel(model), 3)
dist.destroy_process_group()
train(model, 200)
"""
HAS_NO_STEP_LEFT = """
train(model, 1)
dist.init_process_group("gloo")
train(torch.nn.parallel.DistributedDataParallel(model), 0)
dist.destroy_process_group()
"""
AVERAGES_AT_THE_END = """
train(model, 3)
dist.init_process_group("gloo")
dist.all_reduce(model.weight.data)
dist.destroy_process_group()
"""
TRAINS_IN_A_CHILD = """
if os.fork():
    assert os.wait()[1] == 0
else:
    train(model, 200)
"""


def run(job, source, *, workers=2, processes=1, **program):
    (job.directory / "train.py").write_text(source)
    spec = {
        "program": {"script": "train.py", "ddp": True, **program},
        "aggregation": {"workers": workers, "backupWorkers": 0},
        "training": {},
        "worker": {"processes": processes},
    }
    job.manifest.write_text(yaml.safe_dump(job_document({"name": job.name}, spec)))
    return job.run()


def assert_refused(job, *remedies):
    output = " ".join(job.output.split())
    assert mentions(output, "ProgramRefused", "without a process group", "2 ranks", *remedies), job.explain()
    assert job.status.group.restarts == 0


def test_an_endless_script_fails_without_a_restart_although_it_resumes(job):
    assert run(job, PRELUDE + CATCHES_EVERYTHING, resumes=True) == 1
    assert_refused(job, "DistributedDataParallel", "--workers 1", "join()", "spec.program.ddp")


@pytest.mark.parametrize(("workers", "processes"), [(2, 1), (1, 2)])
def test_a_script_with_one_step_fails(job, workers, processes):
    assert run(job, PRELUDE + "train(model, 1)", workers=workers, processes=processes) == 1
    assert_refused(job)


@pytest.mark.parametrize(
    ("statement", "name"),
    [
        ("import backupsync; model = backupsync.prepare(model)", "prepare"),
        ("from backupsync import broadcast", "broadcast"),
        ("from backupsync.transformers import Trainer", "backupsync.transformers"),
    ],
)
def test_a_removed_name_fails_without_a_restart_and_points_to_the_upgrade_step(job, statement, name):
    assert run(job, PRELUDE + statement, workers=1, resumes=True) == 1
    output = " ".join(job.output.split())
    assert mentions(output, "ScriptFailed", name, "train.py, line 12", "CHANGELOG.md"), job.explain()
    assert job.status.group.restarts == 0


def test_a_group_of_one_rank_in_each_worker_is_not_enough(job):
    source = """
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
train(torch.nn.parallel.DistributedDataParallel(model), 3)
dist.destroy_process_group()
"""
    assert run(job, PRELUDE + source) == 1
    assert_refused(job)


@pytest.mark.parametrize(
    ("source", "workers"),
    [
        pytest.param("train(model, 200)", 1, id="one rank"),
        pytest.param("train(model, 3 if os.environ['RANK'] == '0' else 0)", 2, id="only rank 0 trains"),
        pytest.param(WARMS_UP, 2, id="warm-up, and a destroyed group"),
        pytest.param(HAS_NO_STEP_LEFT, 2, id="warm-up, and no step left"),
        pytest.param(AVERAGES_AT_THE_END, 2, id="manual all-reduce"),
        pytest.param(TRAINS_IN_A_CHILD, 2, id="child process"),
    ],
)
def test_a_correct_script_succeeds(job, source, workers):
    assert run(job, PRELUDE + source, workers=workers) == 0, job.explain()


def test_a_script_that_uses_a_deleted_name_does_not_train(job):
    source = "import backupsync\nbackupsync.prepare(model)\npathlib.Path('trained').touch()"
    assert run(job, PRELUDE + source) == 1
    assert "prepare" in job.output
    assert not (job.directory / "trained").exists()


ACCELERATE = """
import accelerate
accelerator = accelerate.Accelerator({})
model, optimizer = accelerator.prepare(model, optimizer)
train(model, 3)
if dist.is_initialized():
    dist.barrier()
"""
TRAINER = """
import transformers

class Model(torch.nn.Linear):
    def forward(self, x):
        return dict(loss=super().forward(x).square().mean())

arguments = transformers.TrainingArguments("out", max_steps=3, report_to="none", {})
transformers.Trainer(Model(2, 1), arguments, train_dataset=[dict(x=x) for x in torch.randn(64, 2)]).train()
"""
LIGHTNING = """
import lightning

class Module(lightning.LightningModule):
    def training_step(self, batch):
        return self.model(batch).square().mean()

    def configure_optimizers(self):
        return optimizer

module = Module()
module.model = model
lightning.Trainer(max_steps=3, logger=False, {}).fit(module, torch.utils.data.DataLoader(torch.randn(64, 2)))
"""


@pytest.mark.parametrize(
    ("library", "source", "remedy"),
    [
        pytest.param("accelerate", ACCELERATE, "cpu=True", id="accelerate"),
        pytest.param("accelerate", TRAINER, "use_cpu=True", id="trainer"),
        pytest.param("lightning", LIGHTNING, 'strategy="ddp", devices=1, num_nodes=2', id="lightning"),
    ],
)
def test_the_remedy_for_a_framework_works(jobs, monkeypatch, library, source, remedy):
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    refused = jobs()
    assert run(refused, PRELUDE + source.format("")) == 1
    assert_refused(refused, remedy)
    corrected = jobs()
    assert run(corrected, PRELUDE + source.format(remedy)) == 0, corrected.explain()
    assert corrected.iteration == 3


def test_a_script_may_itself_use_the_group_that_accelerate_leaves_unused(job):
    if find_spec("accelerate") is None:
        pytest.skip("accelerate is not installed")
    source = """
import accelerate
accelerate.Accelerator()
if not dist.is_initialized():
    dist.init_process_group("gloo")
train(torch.nn.parallel.DistributedDataParallel(model), 3)
"""
    assert run(job, PRELUDE + source) == 0, job.explain()
