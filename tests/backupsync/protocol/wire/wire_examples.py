"""An example of every message; some appear twice, with minimal and with full contents."""

from typing import get_args

from backupsync.protocol.batch_ranges import LengthGrouping
from backupsync.protocol.wire import frames
from backupsync.protocol.wire.messages import (
    PROTOCOL,
    Abandoned,
    AbortEvaluation,
    AddedBuffer,
    Assign,
    Buffers,
    CatchingUp,
    Challenge,
    Chunk,
    Commit,
    DataFingerprint,
    DataShard,
    DataShardBatch,
    DataShardBatchRead,
    DataShardReads,
    DataShardRestored,
    DescribeOptimizer,
    Evaluate,
    Evaluated,
    Exhausted,
    FetchWeights,
    Finished,
    FromAggregator,
    FromWorker,
    Goodbye,
    Heartbeat,
    Hello,
    Initial,
    InitialDone,
    Layout,
    Leave,
    Note,
    Noticed,
    Outcome,
    OwnBatches,
    OwnExamples,
    ParameterOrder,
    Parameters,
    ProgramDigests,
    Progress,
    Proof,
    Ready,
    Reason,
    RefusalCode,
    Refused,
    Region,
    Roles,
    ShardMoved,
    Shards,
    ShardUnreachable,
    Stale,
    StreamStart,
    StreamState,
    TensorEntry,
    Timing,
    Verdict,
    WeightsChunk,
    WeightsHeader,
    Welcome,
)
from backupsync.protocol.wire.optimizer_description import (
    DescribedGroup,
    DescribedOptimizer,
    OptimizerDescription,
)


def digest(first: int) -> bytes:
    return bytes(range(first, first + 32))


HELLO = Hello(
    job="6f1c", rank=3, attempt=1, start=0, incarnation=digest(0), protocol=PROTOCOL, schema_hash=digest(32),
    nonce=digest(64),
)  # fmt: skip
CHALLENGE = Challenge(nonce=digest(96), epoch=2)
TENSORS = (
    TensorEntry(name="embedding.weight", dtype="float32", shape=(5, 3), role="trainable", aliases=("head",)),
    TensorEntry(name="norm.running_mean", dtype="float32", shape=(3,), role="buffer"),
    TensorEntry(name="norm.num_batches_tracked", dtype="int64", shape=(), role="buffer"),
    TensorEntry(name="stem.weight", dtype="bfloat16", shape=(2, 2), role="frozen"),
)
GROWN = (
    TensorEntry(name="table.weight", dtype="float32", shape=(5, 3), role="trained-and-written"),
    TensorEntry(name="teacher.weight", dtype="float32", shape=(2, 2), role="written"),
)
REGION = Region(path="/proc/4711/fd/9", number=3, size=8192)
TIMING = Timing(compute=0.25, data=0.5, push=0.125, cpu=0.25, run_queue=0.0625, throttled=0.5, injected=1.0)

FROM_WORKER: dict[str, FromWorker] = {
    "hello": HELLO,
    "proof": Proof(mac=digest(128), schema=TENSORS),
    "proof with a device": Proof(mac=digest(128), schema=TENSORS, device="cuda:0 (NVIDIA L4)"),
    "initial": Initial(section="moving", offset=4096),
    "initial-done": InitialDone(digest=digest(160), batches_per_epoch=45),
    "initial-done/no-length": InitialDone(digest=digest(160), batches_per_epoch=None),
    "fetch-weights": FetchWeights(mac=digest(128)),
    "program-digests": ProgramDigests(files={"train.py": digest(160), "config.json": None}),
    "describe-optimizer": DescribeOptimizer(
        OptimizerDescription(
            optimizers=(DescribedOptimizer("torch.optim", "AdamW", {"lr": 0.5}),),
            groups=(DescribedGroup(0, ("weight",), {"lr": 0.25, "betas": [0.5, 0.75]}),),
            has_schedule=True,
        )
    ),
    "ready": Ready(holds=-1),
    "ready/again": Ready(holds=7, batches_per_epoch=45),
    "ready/frozen": Ready(holds=-1, frozen=bytes(32)),
    "ready/length": Ready(holds=7, batches_per_epoch=45, dataset_length=1410),
    "ready/stream": Ready(holds=7, dataset_length=None),
    "ready/maps": Ready(holds=7, batches_per_epoch=45, maps=True),
    "chunk": Chunk(iteration=7, ticket=42, offset=2097152),
    "chunk/pieces": Chunk(iteration=7, ticket=42, offset=0, pieces=(5, 272)),
    "commit": Commit(
        epoch=2, attempt=1, iteration=7, ticket=42, scale=1.0, examples=32, finite=True, norm=0.5, loss=2.25
    ),
    "commit/full": Commit(
        epoch=2, attempt=1, iteration=7, ticket=42, scale=0.5, examples=32, finite=False, norm=2.0, loss=2.25,
        absent=(0, 5), timing=TIMING, metrics={"accuracy": 0.75},
    ),
    "commit/weighted": Commit(
        epoch=2, attempt=1, iteration=7, ticket=42, scale=1.0, examples=32, finite=True, norm=0.5, loss=2.25,
        weight=1801.0, apart=True,
    ),
    "commit/late-metrics": Commit(
        epoch=2, attempt=1, iteration=7, ticket=42, scale=1.0, examples=32, finite=True, norm=0.5, loss=2.25,
        metrics={"accuracy": 0.75}, metric_weights={"accuracy": 24.0},
    ),
    "commit/keyed": Commit(
        epoch=2, attempt=1, iteration=7, ticket=42, scale=1.0, examples=32, finite=True, norm=0.5, loss=2.25,
        keyed=True,
    ),
    "commit/example-size": Commit(
        epoch=2, attempt=1, iteration=7, ticket=42, scale=1.0, examples=32, finite=True, norm=0.5, loss=2.25,
        example_size=512.0,
    ),
    "buffers": Buffers(iteration=7, ticket=42, offset=2097152),
    "added-buffer": AddedBuffer(name="#buffer:model.centre"),
    "roles": Roles(iteration=7, ticket=42, schema=GROWN),
    "finished": Finished(iteration=7, why="the loss is below 0.1"),
    "noticed": Noticed(reason="OptimizerIgnored", fact="SGD.step() changes nothing", remedy="leave it out"),
    "note": Note(bytes(32), "SameMiniBatches", "they are the same", "shuffle"),
    "parameter-order": ParameterOrder(total=8192, offsets=(4096, 0)),
    "progress": Progress(iteration=7, ticket=42, size=512),
    "progress/finish": Progress(iteration=7, ticket=42, remaining=0.25),
    "catching-up": CatchingUp(position=12, target=42),
    "stream-state": StreamState(first=40, data=b"state", is_shard=False),
    "own-batches": OwnBatches(1, bytes(32), is_proof=True),
    "own-examples": OwnExamples(1, 40, 2, 2048, bytes(32), 4, (7,), (bytes(16),), is_complete=True),
    "data-fingerprint": DataFingerprint("batch", b"12345678", number=42, epoch=1),
    "stream-start": StreamStart(bytes(16), DataShard(1, 4)),
    "shard-read": DataShardBatchRead(ticket=42, position=14),
    "shard-restored": DataShardRestored(DataShard(1, 4), is_exact=False),
    "stream-state/data-shard": StreamState(14, b"state", is_shard=True, shard=DataShard(1, 4)),
    "ready/data-shard": Ready(7, dataset_length=None, mobility="movable"),
    "abandoned/repeat": Abandoned(iteration=7, ticket=42, repeat=True),
    "abandoned": Abandoned(iteration=7, ticket=42, timing=TIMING),
    "exhausted": Exhausted(iteration=7, ticket=42),
    "evaluated": Evaluated(iteration=50, metrics={"accuracy": 0.75}, seconds=1.5),
    "evaluated/error": Evaluated(iteration=50, error="aborted"),
    "heartbeat": Heartbeat(progress=9, phase="compute"),
    "goodbye": Goodbye(reason="interrupted"),
    "shard-unreachable": ShardUnreachable(connection=4, shard=1, detail="no connection to shard 1"),
}  # fmt: skip

FROM_AGGREGATOR: dict[str, FromAggregator] = {
    "challenge": CHALLENGE,
    "welcome": Welcome(mac=digest(192), epoch=2, iteration=7, send_initial=True),
    "welcome/memory": Welcome(mac=digest(192), epoch=2, iteration=7, send_initial=False, gradient=REGION),
    "weights": WeightsHeader(
        mac=digest(192), source="start.pt", tensors=TENSORS[3:], metadata='{"": {"version": 1}}'
    ),
    "weights/none": WeightsHeader(mac=digest(192)),
    "weights/local": WeightsHeader(mac=digest(192), frozen_digests={"<frozen>": "0f"}, job_tensors=("w",)),
    "weights-chunk": WeightsChunk(index=3, offset=2097152),
    "refused": Refused(code=RefusalCode.NOT_A_MEMBER, detail="rank 3 attempt 1 was replaced"),
    "layout": Layout(schema=GROWN),
    "layout/memory": Layout(schema=GROWN, gradient=REGION),
    "parameters": Parameters(epoch=2, iteration=7, section="moving", offset=0, total=8192),
    "parameters/memory": Parameters(
        epoch=2, iteration=7, section="moving", offset=0, total=8192, memory=REGION
    ),
    "parameters/ordered": Parameters(2, 7, "moving", 4096, 8192, index=0),
    "parameters/change": Parameters(2, 7, "moving", 0, 8192, form="change"),
    "parameters/bfloat16": Parameters(2, 7, "moving", 0, 8192, form="bfloat16"),
    "assign/rates": Assign(2, 7, 42, (48,), False, (({"lr": 0.5, "betas": (0.5, 0.75)},),)),
    "assign/serial": Assign(2, 7, 42, (), True, serial=19),
    "shard-moved": ShardMoved(1, ("tcp://10.0.0.7:5555", digest(0)), serial=41),
    "shards": Shards(
        4, (("tcp://10.0.0.7:5555", digest(0)), ("tcp://10.0.0.8:5555", digest(32))), {"w": (1, 0)}
    ),
    "assign": Assign(epoch=2, iteration=7, ticket=42, next_tickets=(48, 54), to_the_end=False),
    "assign/last": Assign(epoch=2, iteration=7, ticket=42, next_tickets=(), to_the_end=True),
    "verdict/accepted": Verdict(iteration=7, ticket=42, outcome=Outcome.ACCEPTED, place=2),
    "verdict/dropped": Verdict(iteration=7, ticket=42, outcome=Outcome.DROPPED, reason=Reason.LATE),
    "assign/ranges": Assign(2, 7, 42, (43,), False, ranges={42: ((8, 16), (40, 64)), 43: ((64, 96),)}),
    "assign/order": Assign(2, 7, 42, (), False, order="keyed"),
    "assign/batches": Assign(2, 7, 42, (), False, ranges={43: ((64, 90),)}, batches=(42, 43)),
    "assign/data-shards": Assign(
        2,
        7,
        42,
        (),
        False,
        data_shards=DataShardReads(
            batches={42: DataShardBatch(DataShard(1, 4), 14)},
            following=(DataShardBatch(DataShard(3, 4), 13),),
            held=(DataShard(1, 4), DataShard(3, 4)),
            states={42: b"state"},
        ),
    ),
    "assign/stream": Assign(2, 7, 42, (43,), False, stream_state=b"state"),
    "assign/grouping": Assign(2, 7, 42, (), False, grouping=LengthGrouping(3200, 8)),
    "stale": Stale(iteration=7),
    "evaluate": Evaluate(iteration=50, averaged=True),
    "abort-evaluation": AbortEvaluation(iteration=50),
    "leave": Leave(why="fenced", detail="attempt 2 of rank 3 has taken over"),
}

EVERY = FROM_WORKER | FROM_AGGREGATOR


def kinds(messages: dict[str, FromWorker] | dict[str, FromAggregator]) -> set[type]:
    return {type(message) for message in messages.values()}


assert kinds(FROM_WORKER) == set(get_args(FromWorker)), "every worker message needs an example"
assert kinds(FROM_AGGREGATOR) == set(get_args(FromAggregator)), "every aggregator message needs an example"


def decode_from_aggregator(sent, max_payload):
    return frames.decode(sent, max_payload, frames.FROM_AGGREGATOR)
