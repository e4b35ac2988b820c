"""Programs for bfloat16 autocast, and a replay of their jobs in which no gradient is narrowed."""

import functools
import os
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional

import backupsync
from backupsync.protocol import zmq_client
from backupsync.spec import load_manifest
from backupsync.trace import Ended, Traffic
from backupsync_client.local.replay import replay
from backupsync_worker.connection.membership import Membership
from backupsync_worker.tensors.gradient_push import GradientPush

PENALTY_BEGINS = 20
IN_FULL = "in-full"


@functools.cache
def observe_worker(folder: Path) -> None:
    """Write how many bytes this process gives its sockets for each gradient into a file in `folder`.

    If that has a subfolder `IN_FULL`, the file goes there, and no gradient is narrowed.
    """
    if (folder / IN_FULL).exists():
        folder /= IN_FULL
        mock.patch.object(GradientPush, "_narrows", False).start()
    sizes = []
    send_frames = zmq_client.send_frames
    commit = Membership.commit

    def count(socket, frames):
        send_frames(socket, frames)
        sizes.extend(map(len, frames))

    def record(member, message, buffers):
        with (folder / f"sent-{os.getpid()}").open("a") as file:
            print(message.iteration, sum(sizes), file=file)
        commit(member, message, buffers)
        sizes.clear()

    mock.patch.object(zmq_client, "send_frames", count).start()
    mock.patch.object(Membership, "commit", record).start()


class Observed(backupsync.Program):
    def __init__(self, folder: str):
        self.folder = Path(folder)

    def model(self):
        return self.network()

    def loss(self, model, batch):
        observe_worker(self.folder)
        inputs, targets = batch
        scores = functional.log_softmax(model(inputs).float(), -1)
        return -(scores * functional.one_hot(targets, scores.shape[-1])).sum(-1).mean()


class Transformer(Observed):
    """Its output layer is tied to its embedding, as in GPT-2."""

    EXACT = 12 * 96 * 96

    @staticmethod
    def network():
        embedding = nn.Embedding(256, 96)
        block = nn.TransformerEncoderLayer(96, 2, 4 * 96, 0.0, "gelu", batch_first=True, norm_first=True)
        head = nn.Linear(96, 256, bias=False)
        head.weight = embedding.weight
        return nn.Sequential(embedding, block, head)

    def dataset(self):
        tokens = torch.randint(256, (64, 7), generator=torch.Generator().manual_seed(0))
        return torch.utils.data.TensorDataset(tokens[:, :-1], tokens[:, 1:])


class Compiled(Transformer):
    def model(self):
        return torch.compile(self.network(), backend="aot_eager")  # Inductor would take minutes


class Cnn(Observed):
    EXACT = 32 * 32 * 9 + 512 * 40

    @staticmethod
    def network():
        stem = nn.Conv2d(3, 32, 3), nn.BatchNorm2d(32), nn.ReLU()
        return nn.Sequential(*stem, nn.Conv2d(32, 32, 3), nn.Flatten(), nn.Linear(512, 40))

    def dataset(self):
        generator = torch.Generator().manual_seed(0)
        images = torch.randn(64, 3, 8, 8, generator=generator)
        return torch.utils.data.TensorDataset(images, torch.randint(40, (64,), generator=generator))


class Penalized(Cnn):
    def loss(self, model, batch):
        loss = super().loss(model, batch)
        if backupsync.current_iteration().iteration < PENALTY_BEGINS:
            return loss
        return loss + 1e-3 * model[-1].weight.square().sum()


class Case(NamedTuple):
    program: type
    exact: int
    """How many elements of the last gradient are bfloat16 values in large tensors."""
    aggregation: dict
    training: dict


CASES = {
    "transformer": Case(Transformer, Transformer.EXACT, {"shards": 2, "overlapForward": True}, {}),
    "cnn": Case(Cnn, Cnn.EXACT, {}, {"clipNorm": 0.1}),
    "accumulation": Case(Cnn, 0, {}, {"accumulate": 2}),
    "penalty": Case(Penalized, 32 * 32 * 9, {"shards": 2}, {"iterations": PENALTY_BEGINS + 4}),
}


def sent_bytes(folder: Path) -> dict[int, int]:
    """Return the size of a gradient by iteration, without each worker's first, which follows its weights."""
    lines = (line for file in folder.glob("sent-*") for line in file.read_text().splitlines()[1:])
    return {int(iteration): int(size) for iteration, size in map(str.split, lines)}


def check_replay_in_full(job, case: Case, device: str) -> None:
    """Check that a job sends fewer bytes than its replay without narrowing, and has the same bits."""
    program = case.program
    training = {"iterations": 4, "optimizer": {"name": "AdamW", "lr": 0.01}, "autocast": "bfloat16"}
    job.write(
        program={"entrypoint": f"{__name__}:{program.__name__}", "args": {"folder": str(job.directory)}},
        aggregation={"wire": {"transport": "Tcp"}} | case.aggregation,
        training=training | {"device": device, "deterministic": True} | case.training,
        runPolicy={"backoffLimit": 0},
    )
    assert job.run() == 0, job.explain()
    assert job.lines(Ended)[-1].parameter_digest, "the replay would have nothing to compare with"
    (job.directory / IN_FULL).mkdir()
    assert replay(load_manifest(job.manifest), job.manifest, job.home.trace_file, job.home.checkpoints) == 0

    full_bytes = 4 * sum(parameter.numel() for parameter in program.network().parameters())
    headers = 0.01 * full_bytes
    narrowed = sent_bytes(job.directory)
    for iteration, size in narrowed.items():
        exact = program.EXACT if program is Penalized and iteration < PENALTY_BEGINS else case.exact
        assert size == pytest.approx(full_bytes - 2 * exact, abs=headers), f"in iteration {iteration}"
    in_full = sent_bytes(job.directory / IN_FULL)
    assert max(in_full) == max(narrowed)
    assert min(in_full.values()) > full_bytes
    assert job.lines(Traffic)[-1].gradient_bytes == full_bytes - 2 * case.exact
