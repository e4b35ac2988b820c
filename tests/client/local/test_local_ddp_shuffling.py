"""Real DDP jobs skip only data that is shuffled across the ranks, and fail if ranks read the same part."""

import re

import pytest
from message_facts import mentions
from tools import ROOT

from backupsync.trace import Gradient

from .test_local_ddp import write

pytestmark = pytest.mark.frameworks

SLOW_WORKER = ("--inject", str(ROOT / "examples/profiles/persistent.yaml"))
COSTLY_FILES = """
import time, torch, torch.distributed as dist

class Attention(torch.autograd.Function):
    @staticmethod
    def forward(context, x, seconds):
        context.seconds = seconds
        time.sleep(seconds)
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        time.sleep(2 * context.seconds)
        return gradient, None

class Model(torch.nn.Embedding):
    def forward(self, kind):
        return Attention.apply(super().forward(kind), 0.025 if kind[0] else 0.005)

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(Model(2, 1))
trained = 0
for step in range(160):
    is_long = step // 40 == dist.get_rank()  # every rank reads one file of long documents
    model.zero_grad()
    model(torch.full((4,), int(is_long))).mean().backward()
    trained += bool(model.module.weight.grad[1])
print(f"trained on {trained} of 160")
dist.barrier()
"""
DIVIDES_BY_LOCAL_RANK = """
import os, sys, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
examples = torch.arange(160)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Embedding(160, 1))
sampler = DistributedSampler(examples, int(os.environ[sys.argv[1]]), int(os.environ["LOCAL_RANK"]))
for batch in DataLoader(examples, batch_size=4, sampler=sampler):
    model(batch).mean().backward()
print(f"{(model.module.weight.grad == 0).sum()} of 160 examples were never trained on")
dist.barrier()
"""
ACCELERATE = """
import accelerate, torch

accelerator = accelerate.Accelerator(cpu=True)
loader = torch.utils.data.DataLoader(torch.randn(64, 1), 2, shuffle=True)
model, loader = accelerator.prepare(torch.nn.Linear(1, 1), loader)
while True:
    for batch in loader:
        accelerator.backward(model(batch).mean())
"""
SIMILAR_LENGTHS = """
import itertools, random, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

{sampler}
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
sampler = SimilarLengthSampler(list(range(600)), 2)
for epoch in itertools.count():
    sampler.set_epoch(epoch)
    for batch in DataLoader(torch.randn(600, 1), batch_sampler=sampler):
        model(batch).mean().backward()
"""


def assert_the_slow_worker_skips(job, source, **program):
    def skips():
        return sum(isinstance(line, Gradient) and line.rank == 1 and bool(line.skipped) for line in job.trace)

    write(job, source, workers=2, backups=1, **program).start(*SLOW_WORKER)
    job.wait(job.home.trace_file.exists)
    job.wait(lambda: skips() >= 3 or "DataNotShuffled" in job.output)
    assert "DataNotShuffled" not in job.output


def test_a_file_of_costly_examples_is_trained_on_and_the_job_says_why_it_does_not_skip(job):
    assert write(job, COSTLY_FILES, workers=3, backups=1).run("--standalone") == 0, job.explain()
    assert "trained on 160 of 160" in job.output
    (warning,) = (line for line in job.output.splitlines() if "warning: DataNotShuffled" in line)
    assert mentions(warning, "DataLoader", "set_epoch", "--script-shuffles")


def test_ranks_that_train_on_the_part_of_their_local_rank_fail_the_job_without_a_restart(job):
    assert write(job, DIVIDES_BY_LOCAL_RANK, workers=4, argv=["WORLD_SIZE"], resumes=True).run() == 1
    output = " ".join(job.output.split())
    assert mentions(output, "ProgramRefused", "same examples", "LOCAL_RANK", "--standalone"), job.explain()
    assert "WorkersRestarted" not in output


@pytest.mark.parametrize(
    ("replicas", "options"), [("WORLD_SIZE", ["--standalone"]), ("LOCAL_WORLD_SIZE", [])]
)
def test_the_local_rank_may_divide_the_data_of_one_node(job, replicas, options):
    assert write(job, DIVIDES_BY_LOCAL_RANK, argv=[replicas]).run(*options) == 0, job.explain()
    assert re.search(r"\b0 of 160 examples were never trained on", job.output)


@pytest.mark.parametrize(
    ("template", "library"), [("ddp", "torch"), ("trainer", "transformers"), ("lightning", "lightning")]
)
def test_a_template_skips_without_a_declaration(job, template, library):
    pytest.importorskip(library)
    source = (ROOT / f"client/backupsync_client/templates/train_{template}.py").read_text(encoding="utf-8")
    assert_the_slow_worker_skips(job, source, argv=["--steps", "100000"])


def test_accelerate_skips_without_a_declaration(job):
    pytest.importorskip("accelerate")
    assert_the_slow_worker_skips(job, ACCELERATE)


def test_the_manuals_sampler_skips_without_a_declaration(job):
    page = (ROOT / "docs/advanced/samplers.md").read_text(encoding="utf-8")
    sampler = re.search(r"class SimilarLengthSampler[^`]*", page)[0]
    assert_the_slow_worker_skips(job, SIMILAR_LENGTHS.format(sampler=sampler))
