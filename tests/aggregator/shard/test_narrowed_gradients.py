"""Gradients that cross the wire as bfloat16 give the same bits as in float32, in fewer bytes."""

import math

import msgspec
import pytest
import torch
from safetensors.torch import load_file
from simulations.simulated_sharded_job import Program, ShardedJob
from torch import nn

from backupsync.protocol.wire.frames import Rejected
from backupsync.protocol.wire.messages import Chunk, RefusalCode
from backupsync.protocol.wire.shard_messages import GradientChunk
from backupsync.spec import WireSpec
from backupsync_aggregator.checkpoints.tensor_files import bytes_of
from backupsync_aggregator.network.gradient_chunks import decode_chunk
from backupsync_worker.tensors.gradient_push import GradientPush


class Layers(Program):
    """Its tensors have odd sizes. On rank 1, a penalty keeps one weight's gradient in float32."""

    def model(self, rank):
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(67, 71), nn.LayerNorm(71), nn.Linear(71, 73), nn.Linear(73, 211))

    def loss(self, model, rank, step):
        inputs = torch.randn(4, 67, generator=torch.Generator().manual_seed(step.ticket))
        with torch.autocast("cpu", torch.bfloat16):
            loss = model(inputs).float().square().mean() * 0.37
        return loss + model[2].weight.square().mean() if rank == 1 else loss

    def evaluate(self, model, iteration):
        return 0.0


def train(training=None, **settings):
    """Return the model, and the share of the gradients' elements that were narrowed."""
    training = {"iterations": 4, "optimizer": {"name": "AdamW", "lr": 0.01}} | (training or {})
    chunks = []
    with ShardedJob(Layers(), training=training, **settings) as job:
        job.checkpoints = str(job.folder / "checkpoints")
        pause = job.network.on_sent

        def on_sent(client, message):
            if isinstance(message, Chunk | GradientChunk):
                chunks.append(message)
            pause(client, message)

        job.network.on_sent = on_sent
        job.start().train(2)
        if settings.get("mirrors"):
            sent = len(chunks)
            job.network.run_until(lambda: len(chunks) > sent + 8)
            job.network.kill(job.shard(1))
        job.finish()
        (file,) = job.folder.rglob("model.safetensors")
        model = load_file(file)
    narrowed = sum(
        size * is_narrowed
        for chunk in chunks
        for size, is_narrowed in zip(chunk.pieces, chunk.narrowed, strict=False)
    )
    elements = 4 * job.desired.workers * sum(tensor.numel() for tensor in model.values())
    return model, narrowed / elements


@pytest.mark.parametrize(
    "settings",
    [
        {"shards": 0, "wire": {"chunkBytes": 1 << 20}},
        {"shards": 0, "workers": 3, "training": {"clipNorm": 0.01}},
        {"shards": 2, "workers": 3, "wire": {"chunkBytes": 45_056}},
        {"shards": 3, "mirrors": True, "wire": {"chunkBytes": 16_384}, "training": {"clipMeanNorm": 0.01}},
    ],
    ids=["mixed chunks", "clipped workers", "shards", "failover"],
)
def test_the_model_has_the_same_bits(monkeypatch, settings):
    model, share = train(**settings)
    monkeypatch.setattr(GradientPush, "_narrows", False)
    expected, share_without = train(**settings)
    torch.testing.assert_close(model, expected, rtol=0, atol=0)
    assert share > 0.85
    assert share_without == 0


@pytest.mark.parametrize("wire", [{"compression": "Int8"}, {"compression": "BFloat16"}, {"dtype": "float64"}])
def test_other_encodings_are_not_narrowed(wire):
    assert train(shards=0, workers=1, wire=wire | {"chunkBytes": 1 << 20})[1] == 0


@pytest.mark.parametrize("index", [1, 4, 6])
@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("value", [torch.finfo(torch.bfloat16).max, math.inf, math.nan])
def test_each_piece_of_a_mixed_chunk_is_decoded_and_checked(index, sign, value):
    values = torch.arange(-3.0, 4.0)
    values[index] = sign * value
    first, wide, last = values.split([3, 2, 2])
    payload = b"".join(bytes_of(piece) for piece in (first.bfloat16(), wide, last.bfloat16()))
    chunk = Chunk(0, 0, 0, pieces=(1, 2, 2, 2), narrowed=(True, True, False, True))
    decoded = decode_chunk(WireSpec(), chunk, payload)
    torch.testing.assert_close(torch.cat(decoded.arrays), values, rtol=0, atol=0, equal_nan=True)
    assert decoded.is_finite() == math.isfinite(value)


@pytest.mark.parametrize(
    ("wire", "changes", "length"),
    [
        ({}, {}, 13),
        ({}, {}, 0),
        ({}, {"pieces": (), "narrowed": ()}, 0),
        ({}, {"pieces": (), "narrowed": ()}, 14),
        ({}, {"narrowed": (True,)}, 14),
        ({}, {"pieces": ()}, 14),
        ({}, {"pieces": (2**62, 2)}, 14),
        ({"dtype": "bfloat16"}, {}, 14),
        ({"compression": "Int8"}, {}, 14),
    ],
)
def test_a_malformed_chunk_is_rejected(wire, changes, length):
    chunk = Chunk(0, 0, 0, pieces=(3, 2), narrowed=(True, False))
    assert decode_chunk(WireSpec(), chunk, bytes(14)).elements == 5
    with pytest.raises(Rejected) as raised:
        decode_chunk(WireSpec(**wire), msgspec.structs.replace(chunk, **changes), bytes(length))
    assert raised.value.code is RefusalCode.MALFORMED
