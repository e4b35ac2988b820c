"""The bytes on the wire are frozen: an older peer must still be understood, and understand.

What is new adds lines, and needs a new PROTOCOL number (backupsync/wire/README.md); no line may change.
`BACKUPSYNC_WRITE_GOLDEN=1 pytest tests/backupsync/wire/test_golden_bytes.py` writes them.
"""

import json
import os
from pathlib import Path

import pytest

from backupsync.busy_threads import ThreadLoad
from backupsync.wire import ddp_messages as ddp
from backupsync.wire.auth import aggregator_proof, attach_proof, derive_key, worker_proof
from backupsync.wire.frames import decode, decode_from_aggregator, decode_from_worker, encode
from backupsync.wire.schema import Schema

from .shard_examples import DECODERS, NONCE, SHARD_MESSAGES
from .wire_examples import CHALLENGE, EVERY, FROM_WORKER, HELLO, TENSORS

GOLDEN = Path(__file__).with_name("golden.json")
KEY = bytes(range(32))
DDP_MESSAGES = (
    ddp.RankHello("uid", 3, 2, 1, NONCE),
    ddp.RankProof(KEY),
    ddp.RankWelcome(KEY),
    ddp.ReadyV1(7, 1, 0.25, waits=True),
    ddp.DoneV1(iteration=7, skipped=True, forward=0.25, examples=32, loss=1.5),
    ddp.RankNotice("SkippingUnsafe", "fact", "remedy"),
    ddp.Goodbye(),
    ddp.Decision(7, 1, skip=True),
    ddp.PaceV1(slow=True),
    ddp.Ready(7, 1, 0.25, waits=True, other=0.5, size=64, data_was_late=True),
    ddp.DoneV2(iteration=7, index=1, size=64, all_reduce=0.125, waits=(ddp.Wait("buffers", 0.5, "mean"),)),
    ddp.Pace(slow=False, late_seconds=0.25, asks_if_late=True),
    ddp.DoneV3(iteration=7, ddp=False, loading=0.5, gc_other=0.25, gc_compute=0.125, line="train.py, line 3"),
    ddp.AgentProof(KEY),
    ddp.HeartbeatV3("node", 3, ddp.Position(collective="barrier", group="0", number=4, started={"0": 4})),
    ddp.Stack(3, ddp.Position(line="train.py, line 3", stack="frames", in_loader=True)),
    ddp.DoneV4(iteration=7, batches=8, can_balance=True),
    ddp.Heartbeat("node", 3, counts=ddp.Counts(batches=8, backward_passes=7)),
    ddp.SupervisorProof(KEY),
    ddp.SupervisorState(attempt=2, phase="Waiting", exit_code=1, message="failed", called_off=1),
    ddp.Continue(),
    ddp.StartRanks(3, 1),
    ddp.StopRanks(60.0),
    ddp.StopAfterStep(1, 45.0),
    ddp.Dismiss(),
    ddp.Done(iteration=7, threads=(ThreadLoad(0.5, "train.py, line 3"),)),
)


def now() -> dict[str, str]:
    messages = {name: bytes(encode(message)[0]).hex() for name, message in EVERY.items()}
    return messages | {
        "schema hash": Schema(TENSORS).hash.hex(),
        "worker proof": worker_proof(KEY, HELLO, CHALLENGE).hex(),
        "aggregator proof": aggregator_proof(KEY, HELLO, CHALLENGE).hex(),
        "control token": derive_key(KEY, "control").hex(),
        "curve secret": derive_key(KEY, "curve").hex(),
        **{name: bytes(encode(message)[0]).hex() for name, message in SHARD_MESSAGES.items()},
        "attach proof": attach_proof(KEY, "worker", NONCE, 5, KEY[::-1]).hex(),
        "attached proof": attach_proof(KEY, "shard", NONCE, 5, KEY[::-1]).hex(),
        **{f"ddp {one.__struct_config__.tag}": bytes(encode(one)[0]).hex() for one in DDP_MESSAGES},
    }


@pytest.fixture(scope="module")
def golden() -> dict[str, str]:
    if os.environ.get("BACKUPSYNC_WRITE_GOLDEN"):
        GOLDEN.write_text(json.dumps(now(), indent=1) + "\n")
    frozen: dict[str, str] = json.loads(GOLDEN.read_text())
    return frozen


@pytest.mark.parametrize("name", now())
def test_the_bytes_are_those_that_were_frozen(name, golden):
    assert now()[name] == golden[name]


def test_every_golden_message_is_still_tested(golden):
    assert golden.keys() == now().keys()


@pytest.mark.parametrize("name", EVERY)
def test_the_frozen_bytes_still_read_as_the_message(name, golden):
    read = decode_from_worker if name in FROM_WORKER else decode_from_aggregator
    assert read([bytes.fromhex(golden[name])], 0) == (EVERY[name], None)


@pytest.mark.parametrize("name", SHARD_MESSAGES)
def test_the_frozen_bytes_of_shards_still_read_as_the_message(name, golden):
    assert decode([bytes.fromhex(golden[name])], 0, DECODERS[name]) == (SHARD_MESSAGES[name], None)


@pytest.mark.parametrize("protocol", [4, 5])
def test_an_older_ddp_aggregator_is_not_sent_the_threads(protocol, golden):
    done = ddp.Done(iteration=7, batches=8, can_balance=True, threads=(ThreadLoad(0.5),))
    assert bytes(encode(ddp.for_protocol(done, protocol))[0]).hex() == golden["ddp done-4"]
