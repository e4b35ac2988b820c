"""An example of every message to or from a shard, by the decoder that reads it."""

from typing import get_args

from msgspec.msgpack import Decoder

from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.spec.aggregation import WireDtype

from .wire_examples import EVERY

NONCE, MAC = bytes(range(32)), bytes(range(32, 64))
TENSOR = TensorEntry("trainable.head.weight", "float32", (3, 4), "buffer")
COMMANDS = (
    shard.SendParameters(connection=5, section="moving", iteration=7, exact=True),
    shard.Disconnect(connection=5, confirm=True),
    shard.Discard(connection=5, serial=40),
    shard.Average((shard.MeanTerm(41, examples=32, scale=0.5, weight=2.0, absent=("a",), omitted=("b",)),)),
    shard.Step(iteration=7, groups=({"lr": 0.25, "betas": (0.5, 0.75)},), scale=0.5, report_norm=True),
    shard.TakeSnapshot(snapshot=3, averaged=True),
    shard.ReleaseSnapshot(snapshot=3),
)
QUESTIONS = (
    shard.Ping(),
    shard.SquaredNorm(),
    shard.ListState(),
    shard.Read(TENSOR.name, offset=16, size=32),
    shard.Save("checkpoint/part.safetensors"),
    shard.Restore({"updates": 7}, WireDtype.FLOAT64, {"train.py": "ab"}),
    shard.ChangeRoles((TENSOR,), {"0": {"step": 7}}),
    shard.ChangeOptimizer(OptimizerDescription((), ()), {"train.py": "ab"}),
    shard.AskCopy(shard.Read(TENSOR.name, offset=16, size=32)),
)
BY_DECODER = {
    shard.WORKER_TO_SHARD: {
        "attach": shard.Attach(connection=5, nonce=NONCE, mac=MAC),
        "gradient-chunk": shard.GradientChunk(serial=41, offset=16, total=64, pieces=(8, 4)),
    },
    shard.SHARD_TO_WORKER: {"attached": shard.Attached(MAC)},
    shard.SHARD_TO_AGGREGATOR: {
        "shard-hello": shard.ShardHello(
            "uid", 1, 2, 6, "tcp://10.0.0.7:5556", NONCE, writes_checkpoints=True
        ),
        "shard-hello/memory-limit": shard.ShardHello(
            "uid", 1, 2, 17, "tcp://10.0.0.7:5556", NONCE, memory_limit=2**30
        ),
        "shard-proof": shard.ShardProof(MAC),
        "report/heartbeat": shard.Report(progress=9),
        "report": shard.Report(9, ((41, True),), (shard.StepResult(7, 0.25, 4.0),), 100, 200, leaving=True),
        "mirror-report": shard.MirrorReport(part=2, connection=5, mean=8, error="no"),
        "reply": shard.Reply(3, "no", 4.0, digest="ab", tensors=(TENSOR,), scalars={"0": {"step": 7}}),
    },
    shard.AGGREGATOR_TO_SHARD: {
        "shard-welcome": shard.ShardWelcome(MAC),
        "commands": shard.Commands(COMMANDS),
        "commands/earlier-parameters": shard.Commands((shard.SendParameters(5, "ema", 3, written=True),)),
        "for-part": shard.ForPart(2, shard.Drop()),
    },
    Decoder(shard.MeanPiece): {"mean-piece": shard.MeanPiece(number=8, last=True)},
    Decoder(shard.PartMessage): {
        "serve": shard.Serve(NONCE),
        "follow": shard.Follow(5, "tcp://10.0.0.7:5556", NONCE, mean=7),
        "replicate": shard.Replicate(5, send_state=True, keeps_training=True),
        "drop": shard.Drop(),
        "copy-state": shard.CopyState(),
        "release-copy": shard.ReleaseCopy(),
        "write": shard.Write(TENSOR, offset=16),
        **{f"request/{one.__struct_config__.tag}": shard.Request(3, one) for one in QUESTIONS},
    },
}
SHARD_MESSAGES = {name: message for messages in BY_DECODER.values() for name, message in messages.items()}
DECODERS = {name: decoder for decoder, messages in BY_DECODER.items() for name in messages}

for decoder, messages in BY_DECODER.items():
    known = map(type, (*messages.values(), *EVERY.values()))
    assert set(get_args(decoder.type)) <= set(known), "every message needs an example"
assert set(map(type, COMMANDS)) == set(get_args(shard.Command)), "every command needs an example"
assert set(map(type, QUESTIONS)) == set(get_args(shard.Question)), "every question needs an example"
