"""Programs for `overlapForward` whose data code uses the model, and one with many small operations."""

import itertools
import sys

import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, default_collate

import backupsync
from backupsync.trace import Noticed
from backupsync_worker.tensors import lazy_parameters
from training_cases.held_back import hold_back_parameters, overlapped, receive_all_parameters

ITERATIONS = 10
FIRST_OVERLAPPED = 3
LOADED_EARLY = "a part of a parameter was loaded while the rest was arriving"


class Plain(backupsync.Program):
    """Its data code runs torch operations, but none on the model. An epoch has five mini-batches."""

    def __init__(self):
        hold_back_parameters()
        self.inputs = torch.randn(40, 16)

    def model(self):
        self.net = nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 64), nn.Linear(64, 1))
        self.net.register_buffer("passes", torch.zeros(()))
        return self.net

    def dataset(self):
        return self

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        return self.inputs[index] + 0.1 * torch.randn(16)

    def loss(self, model, batch):
        model.passes += 1
        return (model(batch) - batch[:, :1]).square().mean()

    @torch.no_grad()
    def score(self, inputs):
        return self.net(inputs.to(self.net.passes.device)).cpu()


class Mining(Plain):
    """Keeps the half of each micro-batch with the highest scores."""

    def collate(self, examples):
        inputs = default_collate(examples)
        return inputs[self.score(inputs).flatten().topk(len(inputs) // 2).indices]


class Curriculum(Plain):
    """Reads a buffer for every example, and a parameter only late in the job."""

    def __getitem__(self, index):
        passes = self.net.passes.item()
        shift = self.net[-1].weight.sum().item() if passes > 5 else 0.0
        return self.inputs[index] * (1 + passes / 10) + shift


class Stream(Plain, IterableDataset):
    """Scores twelve examples at a time, and so reads ahead of the mini-batches."""

    def __iter__(self):
        for inputs in itertools.cycle(self.inputs[:36].split(12)):
            yield from inputs + self.score(inputs)


class AttentionStream(Stream):
    """Scores with attention in eval mode, whose fast path rounds differently from its other one."""

    def model(self):
        self.teacher = nn.TransformerEncoderLayer(16, 2, 32, batch_first=True).eval()
        return super().model()

    @torch.no_grad()
    def score(self, inputs):
        return self.teacher(inputs[None])[0]


class KeptView(Plain):
    """Reads a parameter where no guard can see it."""

    def model(self):
        self.view = super().model()[-1].weight.detach().numpy()
        return self.net

    def __getitem__(self, index):
        return self.inputs[index] + int(1000 * self.view.sum()) / 1000


class FailsOnce(Plain):
    """One read fails for a reason that has nothing to do with the model."""

    has_failed = False

    def __getitem__(self, index):
        if self.net.passes == 5 and not self.has_failed:
            self.has_failed = True
            raise OSError("the connection was reset")
        return super().__getitem__(index)


class Cell(Plain):
    """A recurrent cell without modules or methods. The last layer arrives before its first step."""

    def loss(self, model, batch):
        guard = torch.overrides._get_current_function_mode()
        weight = model[2].weight
        first = model[0](batch) @ weight
        receive_all_parameters()
        before = getattr(guard, "calls", 0)
        state = first
        for _ in range(200):
            state = 0.5 * (state @ weight) + first
        loss = model[3](state).square().mean()
        backupsync.log(intercepted=getattr(guard, "calls", 0) - before)
        return loss


class WideCell(Cell):
    """Its last layer has 8 MB, which take as long to copy to a GPU as 128 calls take to intercept."""

    def model(self):
        super().model()[3] = nn.Linear(64, 1 << 15)
        return self.net


class LoadedInParts(Plain):
    """Its weights are loaded in parts that span chunks, and of which the last is shorter."""

    def __init__(self):
        super().__init__()
        lazy_parameters.PART_BYTES = 3000
        load_early = lazy_parameters.Bucket.load_early

        def report(bucket, source, has_arrived):
            def has_part(begin, end):
                if has_arrived(begin, end):
                    print(LOADED_EARLY, file=sys.stderr)
                return has_arrived(begin, end)

            load_early(bucket, source, has_part)

        lazy_parameters.Bucket.load_early = report


def own_loop():
    """A script that forks a loader process in each step, whose collate uses the model."""
    with backupsync.join() as session:
        program = Mining()
        model = session.attach(program.model())
        for _ in session:
            loader = DataLoader(
                program, 8, collate_fn=program.collate, num_workers=1, multiprocessing_context="fork"
            )
            session.push(program.loss(model, next(iter(loader))))


def train(job, program, *, overlaps=True, shards=1, **training):
    """Run a job with this `Program` or script function, and return its final weights."""
    module = program.__module__
    name = program.__name__
    source = {"entrypoint": f"{module}:{name}"}
    if not isinstance(program, type):
        (job.directory / "train.py").write_text(f"from {module} import {name}\n{name}()\n")
        source = {"entrypoint": None, "script": "train.py"}
    wire = {"transport": "Tcp", "chunkBytes": 4096}
    job.write(
        program=source,
        aggregation={"workers": 1, "shards": shards, "overlapForward": overlaps, "wire": wire},
        training={"iterations": ITERATIONS} | training,
        checkpoint={"path": str(job.directory / "out")},
        runPolicy={"backoffLimit": 0},
    )
    assert job.run() == 0, job.explain()
    return load_file(job.directory / "out" / "model.safetensors")


def train_both_ways(jobs, program, *, overlaps=True, is_safe=True, **settings):
    """Check that a job trains the same bits as without the field, and overlaps if that `is_safe`."""
    job = jobs("overlapped")
    expected = train(jobs("waiting"), program, overlaps=False, **settings)
    torch.testing.assert_close(train(job, program, overlaps=overlaps, **settings), expected, rtol=0, atol=0)
    assert overlapped(job) == is_safe
    return job


def warnings(job):
    return [line.fact for line in job.lines(Noticed) if line.reason == "ForwardNotOverlapped"]


def has_loaded_early(job):
    return any(LOADED_EARLY in log.read_text() for log in job.directory.rglob("*.log"))


def intercepted_calls(job):
    """Return how many of the 600 calls in a `Cell` were intercepted, for each overlapped mini-batch."""
    return [update.logged["intercepted"] for update in job.updates()[FIRST_OVERLAPPED:]]
