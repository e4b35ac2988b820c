"""The gradients of a float64 model are not rounded, although the manifest leaves `wire.dtype` alone."""

import pytest
import torch
from safetensors.torch import load_file
from simulations.simulated_sharded_job import Program, ShardedJob, Tensors

from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import Schema
from backupsync.spec import WireSpec

ITERATIONS = 8


class Double(Program):
    def model(self, rank):
        return Tensors(0).double()


def plain_loop():
    model = Double().model(0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    for _ in range(ITERATIONS):
        optimizer.zero_grad()
        model().backward()
        optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize(("shards", "mirrors"), [(0, None), (3, False), (3, True)])
def test_a_float64_model_trains_as_in_a_plain_loop(shards, mirrors):
    training = {"iterations": ITERATIONS, "optimizer": {"name": "SGD", "lr": 0.3}}
    with ShardedJob(Double(), shards=shards, mirrors=mirrors, training=training) as job:
        job.checkpoints = str(job.folder / "checkpoints")
        job.start().train(2)
        if mirrors:
            job.network.kill(job.shard(1))
        job.finish()
        (file,) = job.folder.rglob("model.safetensors")
        torch.testing.assert_close(load_file(file), dict(plain_loop()), rtol=0, atol=1e-14)


@pytest.mark.parametrize(
    ("doubles", "role", "wire", "expected"),
    [
        (11, "trainable", {}, "float64"),
        (11, "frozen", {"compression": "None"}, "float64"),
        (1, "trainable", {}, "float32"),
        (11, "buffer", {}, "float32"),
        (11, "trainable", {"compression": "Int8"}, "float32"),
        (11, "trainable", {"dtype": "bfloat16"}, "bfloat16"),
    ],
)
def test_only_a_model_that_is_mostly_float64_and_not_compressed_gets_that_dtype(
    doubles, role, wire, expected
):
    schema = Schema(
        (TensorEntry("a", "float32", (10,), "trainable"), TensorEntry("b", "float64", (doubles,), role))
    )
    assert schema.wire_for(WireSpec(**wire)).gradient_dtype == expected
