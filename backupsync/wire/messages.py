"""The messages of the wire protocol, as tagged structs.

A message is a msgpack header and an optional payload frame of raw tensor bytes. On one host it may name
shared memory instead. Nothing is ever unpickled. Fields added in later versions are `UNSET` when unused,
which omits them, so that older peers understand the rest.
"""

import re
from enum import StrEnum
from typing import Annotated, Final, Literal, NamedTuple

from msgspec import UNSET, Meta, Struct, UnsetType

from backupsync.batch_ranges import OrderKind
from backupsync.busy_threads import ThreadLoad

PROTOCOL: Final = 16
"""The preferred protocol version."""
SUPPORTED_PROTOCOLS: Final = (2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, PROTOCOL)
"""All supported versions, oldest first. HELLO carries the one that a worker has chosen."""
WEIGHTS: Final = 3
"""First version in which a program can set a gradient's weight."""
FINISHING: Final = 3
"""First version in which a program can end its job."""
UNREADABLE: Final = 3
"""First version in which a worker survives an unreadable mini-batch."""
NOTICES: Final = 3
"""First version in which a worker can send a warning."""
BUFFERS_APART: Final = 3
"""First version in which buffers may be sent before COMMIT, or omitted."""
RESULTS: Final = 3
"""First version in which a worker receives the final parameters before it exits."""

ROLES: Final = 3
"""First version in which the roles of tensors can change while a job runs."""
OWN_FROZEN: Final = 4
"""First version in which frozen parameters that a worker already has are not sent."""
TENSOR_BLOCKS: Final = 5
"""First version in which no Int8 block of a gradient spans two tensors."""
COMPANDED: Final = 6
"""First version in which the Int8 levels of a gradient may be companded."""
STARTING_WEIGHTS: Final = 5
"""First version in which a worker fetches the job's starting weights, and loads them itself."""
PROGRAM_DIGESTS: Final = 5
"""First version in which a worker reports which version of the program's files it runs."""

METRIC_WEIGHTS: Final = 5
"""First version in which a logged value can have a different weight than its gradient."""

SHARDS: Final = 6
"""First version in which a worker can exchange tensors with shards."""
DEVICES: Final = 7
"""First version in which a worker names its device."""
CHIEF_STATE: Final = 8
"""First version in which a chief can publish state with each step, and has a key-value store."""
SKIPPING: Final = 8
"""First version in which the worker of a chief can skip a mini-batch."""
FAILOVER: Final = 9
"""First version in which a worker keeps its work when a part moves to another shard."""
OVERLAP: Final = 10
"""First version in which a worker can choose the order of its parameters, and announce its progress."""
EXAMPLE_RANGES: Final = 11
"""First version in which a worker reports its dataset's length, and can be told a ticket's examples."""
THREADS: Final = 13
"""First version in which a worker reports how busy its program's other threads are."""
SHARES: Final = 14
"""First version in which a worker can accumulate several batches into one gradient."""
KEYED_ORDER: Final = 14
"""First version in which a worker can shuffle with a keyed permutation."""
STREAM_STATES: Final = 14
"""First version in which a worker reports its place in a stream, and can continue from another's."""
DATA_LOADING: Final = 15
"""First version in which a worker reads its data as a DataLoader does, and sends fingerprints of it."""
DATA_SHARDS: Final = 16
"""First version in which the aggregator tells a worker which mini-batch of which data shard it reads."""

MAX_STREAM_STATE_BYTES: Final = 1 << 20
MAX_THREADS: Final = 16
WEIGHTS_CHUNK_BYTES: Final = 2 * 1024 * 1024
MAX_PROGRAM_FILES: Final = 4096
LOCAL_PARAMETERS: Final = "<frozen parameters>"
"""The name in `ProgramDigests` of the frozen parameters that every worker loads itself."""
NOTES: Final = 5
"""First version in which a process that has not joined can send a warning."""
AFTER_LOOP: Final = "after-loop"
"""The phase in the heartbeat of a script that has left its loop."""

Index = Annotated[int, Meta(ge=0, le=2**62)]
Rank = Annotated[int, Meta(ge=0, lt=2000)]
Short = Annotated[str, Meta(max_length=512)]
Detail = Annotated[str, Meta(max_length=4096)]
Nonce = Annotated[bytes, Meta(min_length=32, max_length=32)]
Mac = Annotated[bytes, Meta(min_length=32, max_length=32)]
Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]
ThreadLoads = Annotated[tuple[ThreadLoad, ...], Meta(max_length=MAX_THREADS)]
Keywords = tuple[dict[str, float | tuple[float, ...]], ...]


class Message(Struct, frozen=True, tag_field="op", forbid_unknown_fields=True):
    """Base class of all messages, which are tagged by `op`."""


class RefusalCode(StrEnum):
    """Why the aggregator refuses a peer, a message or a gradient."""

    PROTOCOL = "protocol"
    """The peer uses an unsupported protocol version."""
    MALFORMED = "malformed"
    """The frames are not a valid message, or exceed a limit."""
    WRONG_JOB = "wrong-job"
    """The peer belongs to another job."""
    WRONG_KEY = "wrong-key"
    """The peer does not have the job's key."""
    NOT_A_MEMBER = "not-a-member"
    """(rank, attempt) is not in the desired state: it was replaced, scaled away or never assigned."""
    DUPLICATE = "duplicate"
    """Another live process has already joined as this (rank, attempt)."""
    SCHEMA = "schema"
    """The peer's model has different tensors than the job's."""
    NOT_JOINED = "not-joined"
    """The peer has not completed the join."""
    UNSUPPORTED = "unsupported"
    """The model cannot be trained here (no trainable parameters, too large a message, ...)."""


class Outcome(StrEnum):
    """The outcome of a gradient."""

    ACCEPTED = "accepted"
    DROPPED = "dropped"
    REFUSED = "refused"


class Reason(StrEnum):
    """Why a gradient was dropped or refused."""

    LATE = "late"
    """The iteration already had N gradients."""
    ABANDONED = "abandoned"
    """The worker stopped computing it once it was late."""
    STALE = "stale"
    """In mode Async, it was older than maxStaleness."""
    NOT_LIVE = "not-live"
    """The worker was replaced, lost or fenced before it committed."""
    DUPLICATE_RANK = "duplicate-rank"
    """A gradient from this rank was already accepted in this iteration."""
    UNASKED = "unasked"
    """This (iteration, ticket) was not assigned to this worker."""
    NOT_FINITE = "not-finite"
    """It contains NaN or infinity."""
    INCOMPLETE = "incomplete"
    """Chunks are missing."""
    MALFORMED = "malformed"
    """The commit is inconsistent (no examples, negative scale, ...)."""
    ENDED = "ended"
    """The job ended before it arrived."""


class Region(Struct, frozen=True, forbid_unknown_fields=True):
    """A handle to the aggregator's shared memory, which a worker on the same host can map."""

    path: Short
    number: Index
    """Unique within the creating process, unlike the path, which may be reused."""
    size: Index


class DataShard(NamedTuple):
    """The part of a stream that its method `shard(index, total)` returns."""

    index: Rank  # type: ignore[assignment]  # it hides a method of tuples that is of no use here
    total: Annotated[int, Meta(ge=1, le=2000)]


class DataShardBatch(NamedTuple):
    """A mini-batch of a data shard. Its number counts on through all epochs."""

    shard: DataShard
    number: Index


Mobility = Literal[
    "movable",
    "no-state",
    "unusable-state",
    "not-independent",
    "not-copyable",
    "not-repeatable",
    "other-dataset",
]
"""Whether a worker can continue the data shards of others, or why not. `not-independent`: the data shard is
the stream itself. `not-repeatable`: another call of `shard` would see other data. `other-dataset`: the script
has switched its dataset, so the worker counts for itself."""


# ---- worker to aggregator ------------------------------------------------------------------------------


class Hello(Message, tag="hello", frozen=True):
    """The first message on a connection."""

    job: Short
    """UID of the job."""
    rank: Rank
    attempt: Index
    start: Index
    """Number of earlier in-place restarts of this attempt."""
    incarnation: Nonce
    """Random per process, to distinguish a reconnect from a second process."""
    protocol: int
    """The protocol version for this connection."""
    schema_hash: Digest
    nonce: Nonce


Role = Literal["trainable", "frozen", "buffer", "written", "trained-and-written"]
"""What changes a tensor, in order: the optimizer, nothing, forward, the program, optimizer and program."""


class TensorEntry(Struct, frozen=True, forbid_unknown_fields=True):
    """One tensor of the model."""

    name: Short
    """Canonical name, as `named_parameters` gives it."""
    dtype: Literal[
        "float64", "float32", "bfloat16", "float16", "int64", "int32", "int16", "int8", "uint8", "bool"
    ]
    shape: Annotated[tuple[Index, ...], Meta(max_length=16)]
    role: Role
    aliases: tuple[Short, ...] = ()
    """Other state_dict keys of the same storage (tied weights)."""


class Proof(Message, tag="proof", frozen=True):
    """Answers the challenge with a proof of the job's key, and lists the model's tensors in order."""

    mac: Mac
    schema: Annotated[tuple[TensorEntry, ...], Meta(max_length=100_000)]
    device: Short | UnsetType = UNSET
    """The devices that hold the model, for display. Since version 7."""


class FetchWeights(Message, tag="fetch-weights", frozen=True):
    """Answers the challenge to request the starting weights, without joining. Since version 5."""

    mac: Mac


class ProgramDigests(Message, tag="program-digests", frozen=True):
    """SHA-256 of the program's files that were not yet reported on this connection. Since version 5."""

    files: Annotated[dict[Short, Digest], Meta(max_length=MAX_PROGRAM_FILES)]


class Initial(Message, tag="initial", frozen=True):
    """One chunk of a worker's initial state (payload: bytes of `section` from `offset`)."""

    section: Literal["moving", "frozen"]
    offset: Index


class InitialDone(Message, tag="initial-done", frozen=True):
    """Every chunk of the initial state has been sent."""

    digest: Digest
    """SHA-256 of the moving section followed by the frozen section."""
    batches_per_epoch: Index | None
    """Mini-batches per epoch; None if the dataset has no length."""
    loaded: bool | UnsetType = UNSET
    """The worker has loaded the starting weights into this state. Since version 5."""


class Ready(Message, tag="ready", frozen=True):
    """The worker is ready for work. The message is idempotent, and repeated on a timer."""

    holds: int
    """Iteration of the complete parameters that it has, or -1."""
    batches_per_epoch: Index | None = None
    maps: bool = False
    """It can map the aggregator's memory, so parameters need not be sent."""
    frozen: Digest | UnsetType = UNSET
    """SHA-256 of the frozen section that its program has built. Since version 4."""
    dataset_length: Index | UnsetType | None = UNSET
    """The examples in its dataset; None for a stream, and omitted without a dataset. Since version 11."""
    own_shard: bool | UnsetType = UNSET
    """It reads its own shard of a stream; omitted otherwise. Since version 14."""
    mobility: Mobility | UnsetType = UNSET
    """With `own_shard`, whether it can also read other data shards. Since version 16."""


class ParameterOrder(Message, tag="parameter-order", frozen=True):
    """Asks the aggregator or a shard to send its `moving` section in this order. Since version 10."""

    total: Index
    """Size of the section in bytes. The order does not apply to a section of another size."""
    offsets: Annotated[tuple[Index, ...], Meta(max_length=100_000)]
    """Where each range begins. It ends at the next higher offset."""


class Progress(Message, tag="progress", frozen=True):
    """The worker has loaded its mini-batch, or knows when it will finish. Since version 10."""

    iteration: Index
    ticket: Index
    size: Index = 0
    """The tensor elements in the mini-batch; 0 if unknown."""
    remaining: Annotated[float, Meta(ge=0, le=1e9)] | None = None
    """Expected seconds until COMMIT; None when the mini-batch has just been loaded."""


class CatchingUp(Message, tag="catching-up", frozen=True):
    """The worker is still reading its stream up to its ticket's mini-batch. Since version 14."""

    position: Index
    target: Index


class StreamState(Message, tag="stream-state", frozen=True):
    """A state from which a worker can read mini-batch `first` of the stream. Since version 14."""

    first: Index
    data: Annotated[bytes, Meta(max_length=MAX_STREAM_STATE_BYTES)]
    """Only workers decode it."""
    is_shard: bool
    """It is of a data shard, and not of a stream that all workers share."""
    shard: DataShard | UnsetType = UNSET
    """Which one; if omitted, the one with the index of the worker's rank. Since version 16."""


class ShardRestored(Message, tag="shard-restored", frozen=True):
    """The worker has loaded a state of a data shard, to continue there or as a trial. Since version 16."""

    shard: DataShard
    is_exact: bool
    """Whether the data shard continued with the same examples as before."""


class ShardRead(Message, tag="shard-read", frozen=True):
    """The worker's own data shard continues at `position` if `ticket` is applied. Since version 14.

    It is sent only for a ticket that did not name its mini-batch.
    """

    ticket: Index
    position: Index


class DataFingerprint(Message, tag="data-fingerprint", frozen=True):
    """A hash of what the worker has read, to be compared with those of the others. Since version 15."""

    kind: Literal["stream", "shard", "batch", "example", "changing", "generator", "other-dataset"]
    """`stream`: mini-batch `number` of a stream that all workers share. `shard`: the same of the worker's own
    shard, which only its processes compare. `batch`: a mini-batch that it trains on. `example`: example
    `number` of those that all workers read twice. `changing`: both reads, if they had nothing in common.
    `generator`: the first state of a generator that has its own seed, and is used in every step.
    `other-dataset`: the script has switched its dataset, so numbers no longer identify mini-batches."""
    digest: Annotated[bytes, Meta(max_length=32)] = b""
    number: Index = 0
    epoch: Index = 0
    """For a `batch`, its pass over the data."""
    name: Short = ""
    """For a `generator`, where the program keeps it."""


class Chunk(Message, tag="chunk", frozen=True):
    """Part of a gradient (payload: bytes from `offset` of the flat gradient in the wire dtype)."""

    iteration: Index
    ticket: Index
    shard: Annotated[int, Meta(ge=0, le=0)]
    """Unused, but required by older versions."""
    offset: Index
    pieces: (
        Annotated[tuple[Annotated[int, Meta(ge=1, le=2**62)], ...], Meta(max_length=100_000)] | UnsetType
    ) = UNSET
    """With Int8, the element counts of the separately quantized pieces. Since version 5."""
    companded: bool | UnsetType = UNSET
    """With Int8, the levels are those of the values' fourth roots. Since version 6."""


class Timing(Struct, frozen=True, forbid_unknown_fields=True):
    """A worker's timings for one gradient, in seconds on its own clock."""

    compute: float = 0.0
    """Forward and backward, injected slowness included."""
    data: float = 0.0
    push: float = 0.0
    cpu: float = 0.0
    run_queue: float = 0.0
    """Runnable but waiting for a CPU (/proc/self/schedstat); 0 where unknown."""
    throttled: float = 0.0
    """Throttled by its CFS quota; 0 where unknown."""
    injected: float = 0.0
    """Step time requested by the injection profile; 0 without one."""


class Commit(Message, tag="commit", frozen=True):
    """The gradient is complete (payload: the model's buffers, if it has any).

    Since version 3 the payload may be missing: the buffers were sent earlier (`apart`), or are unchanged.
    """

    epoch: Index
    attempt: Index
    iteration: Index
    ticket: Index
    scale: float
    """Factor by which norm clipping scaled the gradient, at most 1."""
    examples: Index
    finite: bool
    norm: float
    """Global norm before clipping."""
    loss: float
    absent: Annotated[tuple[Index, ...], Meta(max_length=100_000)] = ()
    """Indices (among the trainable tensors) whose gradient is None."""
    timing: Timing = Timing()
    metrics: Annotated[dict[Short, float], Meta(max_length=64)] = {}
    written: bool = False
    """The gradient has been written to the memory that WELCOME named; no chunk was sent."""
    returns: bool = False
    """The worker no longer reads the shared parameters, so their memory may be reused."""
    ready: bool = False
    """Also acts as READY, with the parameters of this iteration."""
    weight: float | UnsetType = UNSET
    """The gradient's weight in place of `examples`, such as its labelled tokens. Since version 3."""
    apart: bool | UnsetType = UNSET
    """The buffers were sent in BUFFERS, or written after the gradient in shared memory. Since version 3."""
    metric_weights: Annotated[dict[Short, float], Meta(max_length=64)] | UnsetType = UNSET
    """The weight of each of the `metrics` that was logged after the previous gradient's push, in place of
    this gradient's weight. Since version 5."""
    outputs: tuple[tuple[bytes, float], ...] | UnsetType = UNSET
    """For a chief, the encoded output and the weight of each micro-batch. Since version 6."""
    skipped: Short | UnsetType = UNSET
    """With a chief, why the script skipped the mini-batch. There is no gradient. Since version 8."""
    threads: ThreadLoads | UnsetType = UNSET
    """The program's other threads that are not idle, the busiest first. Since version 13."""
    keyed: bool | UnsetType = UNSET
    """Its examples were chosen by the keyed permutation. Since version 14."""


class Buffers(Message, tag="buffers", frozen=True):
    """Part of a gradient's buffers (payload: bytes of their section from `offset`).

    Sent before COMMIT if the buffers are too large for it. Since version 3.
    """

    iteration: Index
    ticket: Index
    offset: Index


class Roles(Message, tag="roles", frozen=True):
    """Some of the model's tensors have a new role or shape, starting with this ticket.

    The rest of the ticket uses this layout, and its gradient is sent, not written. Since version 3.
    """

    iteration: Index
    ticket: Index
    schema: Annotated[tuple[TensorEntry, ...], Meta(max_length=100_000)]


class Abandoned(Message, tag="abandoned", frozen=True):
    """The worker gave up a mini-batch because it was late or unreadable."""

    iteration: Index
    ticket: Index
    timing: Timing = Timing()
    unreadable: Detail | UnsetType = UNSET
    """The error that the dataset raised. Since version 3."""
    repeat: bool | UnsetType = UNSET
    """The worker asks for the same ticket again, to compute it without overlap or with a smaller loss scale.
    Since version 10."""


class Exhausted(Message, tag="exhausted", frozen=True):
    """The worker's data has no batch for this ticket or any later one."""

    iteration: Index
    ticket: Index


_AFTER_EXCEPTION_NAME: Final = ": "
_AFTER_EXAMPLE: Final = " raised "
SHORT_BATCH: Final = "the program fails in an epoch's short last mini-batch"
"""How `unreadable` begins if the worker has found that the mini-batch's size is the cause."""
SKIPPED_BATCH: Final = "its loss was None"
"""The `unreadable` of a mini-batch that the program has skipped. An older aggregator retries it first."""
EVALUATION_ABORTED: Final = "aborted"
"""The `error` of an evaluation that the worker gave up, on request or because it must stop or reconnect."""


class Evaluated(Message, tag="evaluated", frozen=True):
    """Result of an evaluation; `error` is set instead when it failed or was aborted.

    Beside `metrics`, it says why one that `stopWhen` or `checkpoint.best` needs is not a number.
    """

    iteration: Index
    metrics: Annotated[dict[Short, float], Meta(max_length=64)] = {}
    seconds: float = 0.0
    error: Detail | None = None


class Finished(Message, tag="finished", frozen=True):
    """The program asks to end the job successfully. Repeated until LEAVE arrives. Since version 3."""

    iteration: Index
    """Iteration of the latest parameters that the program has seen."""
    why: Detail


class Noticed(Message, tag="noticed", frozen=True):
    """A warning about the program. Since version 3."""

    reason: Short
    """A CamelCase identifier."""
    fact: Detail
    remedy: Detail


class Note(Message, tag="note", frozen=True):
    """A warning on a separate connection, sent in place of PROOF. Since version 5."""

    mac: Mac
    reason: Short
    fact: Detail
    remedy: Detail
    process: Index = 0
    """Which of the worker's processes sends it."""
    until_joined: bool = False
    """The warning applies only while no worker has joined."""
    fingerprint: Annotated[bytes, Meta(max_length=32)] = b""
    """If set, the warning applies only when another rank or process sends the same fingerprint."""


class Heartbeat(Message, tag="heartbeat", frozen=True):
    """The worker process is alive."""

    progress: Index
    """Increases whenever the training thread passes a boundary (bucket, micro-batch, wait)."""
    phase: Short
    """starting | waiting | data | compute | push | evaluate | after-loop. A chief sends `chief`, and while
    it is busy also a space and its script's line."""


class Goodbye(Message, tag="goodbye", frozen=True):
    """The worker leaves voluntarily."""

    reason: Short


class ShardUnreachable(Message, tag="shard-unreachable", frozen=True):
    """The worker has no connection to a shard. It has given up its work, and waits for SHARDS. Since
    version 6.
    """

    connection: Index
    shard: Index
    detail: Detail


# ---- aggregator to worker ------------------------------------------------------------------------------


class Challenge(Message, tag="challenge", frozen=True):
    """Asks the peer to prove that it has the job's key."""

    nonce: Nonce
    epoch: Index


class Welcome(Message, tag="welcome", frozen=True):
    """The worker has joined; `mac` proves that the aggregator also has the key."""

    mac: Mac
    epoch: Index
    iteration: Index
    send_initial: bool
    """The job has no parameters yet, so the worker must send its own."""
    gradient: Region | None = None
    """Shared memory to which a worker on the same host may write its gradients, if any."""


class WeightsHeader(Message, tag="weights", frozen=True):
    """Answer to FETCH-WEIGHTS: the `state_dict` whose bytes follow. Since version 5."""

    mac: Mac
    source: Detail = ""
    """The file or checkpoint that the weights were read from."""
    tensors: Annotated[tuple[TensorEntry, ...], Meta(max_length=100_000)] = ()
    """The tensors under the file's keys; empty if the aggregator has no starting weights."""
    metadata: str | None = None
    """The `_metadata` of the `state_dict`, as JSON; None: use that of the worker's model."""


class WeightsChunk(Message, tag="weights-chunk", frozen=True):
    """Part of the starting weights (payload: bytes of tensor `index` from `offset`). Since version 5."""

    index: Index
    offset: Index


class Refused(Message, tag="refused", frozen=True):
    """The peer is not admitted, or sent an unexpected message."""

    code: RefusalCode
    detail: Detail


class Parameters(Message, tag="parameters", frozen=True):
    """Part of the parameters (payload: bytes of `section` from `offset`)."""

    epoch: Index
    iteration: Index
    section: Literal["moving", "frozen", "ema"]
    offset: Index
    total: Index
    """Size of the whole section in bytes."""
    memory: Region | None = None
    """Shared memory that holds the whole section, in place of a payload."""
    form: Literal["change", "bfloat16", "own"] | UnsetType = UNSET
    """`change`: the payload is an Int8 delta from the previous iteration. `own`: there is no payload, because
    the worker's frozen section equals the job's. Since version 4. `bfloat16`: the payload is a bfloat16
    delta. Since version 6."""
    index: Index | UnsetType = UNSET
    """After PARAMETER-ORDER, the number of the chunk within its section, from 0. Since version 10."""


class Layout(Message, tag="layout", frozen=True):
    """The job's tensors after a change of roles. Since version 3."""

    schema: Annotated[tuple[TensorEntry, ...], Meta(max_length=100_000)]
    gradient: Region | None = None
    """Replaces the region from WELCOME."""


class Shards(Message, tag="shards", frozen=True):
    """The shards to attach to, in place of any earlier ones and their parameters. Since version 6."""

    connection: Index
    """The number under which the worker attaches."""
    addresses: tuple[tuple[Short, Nonce], ...]
    """The endpoint of each shard, and the nonce that its proofs include."""
    owners: dict[Short, tuple[Index, ...]]
    """For each parameter, the shards that hold its slices (see `backupsync.wire.partition`)."""


class ShardMoved(Message, tag="shard-moved", frozen=True):
    """Another shard now serves a part; attach to it under the same connection. Since version 9."""

    shard: Index
    address: tuple[Short, Nonce]
    serial: Index | None = None
    """The gradient whose chunks for this part must be sent again."""


class DataShardReads(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a worker reads of a sharded stream for one assignment."""

    batches: dict[Index, DataShardBatch]
    """The mini-batch of each of the assignment's tickets."""
    following: DataShardBatch | None = None
    """The mini-batch to prefetch after those."""
    held: tuple[DataShard, ...] | None = None
    """The data shards that the worker keeps open; None for all that it has."""
    states: dict[Index, bytes] = {}
    """By ticket, a state before its mini-batch, until the worker has sent a gradient of that data shard."""
    trial: bytes | None = None
    """A state of the first ticket's data shard, which the worker restores only to see whether it is exact."""


class Assign(Message, tag="assign", frozen=True):
    """Compute the gradient of this ticket on the parameters of this iteration."""

    epoch: Index
    iteration: Index
    ticket: Index
    next_ticket: Index | None
    """A hint for prefetching."""
    to_the_end: bool
    """Compute to completion even when late, for an uncensored sample of the compute time."""
    rates: tuple[Keywords, ...] | UnsetType = UNSET
    """With local steps, the settings of the optimizer's groups for each step. Since version 4."""
    shared_blocks: bool | UnsetType = UNSET
    """To replay an older trace: pack each Int8 chunk as one piece. Since version 5."""
    companded: bool | UnsetType = UNSET
    """With Int8, send companded chunks. Since version 6."""
    serial: Index | UnsetType = UNSET
    """With shards, the number under which the gradient is sent to them. Since version 6."""
    loss: float | UnsetType = UNSET
    """With a chief, the mean loss of the previous iteration. Since version 6."""
    chief: Index | UnsetType = UNSET
    """The attempt of the chief whose parameters these are. Since version 8."""
    state: dict[str, bytes] | UnsetType = UNSET
    """The state that the chief has published with them, if any. Since version 8."""
    ranges: dict[Index, tuple[tuple[Index, Index], ...]] | UnsetType = UNSET
    """The examples of `ticket` and `next_ticket`, if a resume has changed them. Since version 11. It also has
    those of each of the `batches` that is not a whole mini-batch."""
    batches: Annotated[tuple[Index, ...], Meta(min_length=1)] | UnsetType = UNSET
    """While workers are missing, the tickets to accumulate into one gradient, of which `ticket` is the first.
    Since version 14."""
    order: OrderKind | UnsetType = UNSET
    """How to shuffle a map-style dataset; omitted for `list`. Since version 14."""
    stream_state: bytes | UnsetType = UNSET
    """Until the worker's first gradient, a state of the stream before every unfinished ticket. Since version
    14."""
    shard_position: Index | UnsetType = UNSET
    """With the state of a shard, its first mini-batch that is in no update. Since version 14."""
    legacy_data: bool | UnsetType = UNSET
    """The job began before version 15, and keeps reading its data as it did then. Since version 15."""
    data_shards: DataShardReads | UnsetType = UNSET
    """For a sharded stream, what to read. It replaces `stream_state` and `shard_position`. Since version
    16."""


class Verdict(Message, tag="verdict", frozen=True):
    """The outcome of the worker's gradient."""

    iteration: Index
    ticket: Index
    outcome: Outcome
    place: Index | None = None
    """Order of acceptance in its iteration, from 0."""
    reason: Reason | None = None


class Stale(Message, tag="stale", frozen=True):
    """The iteration that the worker is computing already has N gradients."""

    iteration: Index


class Evaluate(Message, tag="evaluate", frozen=True):
    """Evaluate a copy of the parameters just sent (section ema, or moving when there is no average)."""

    iteration: Index
    averaged: bool


class AbortEvaluation(Message, tag="abort-evaluation", frozen=True):
    """Stop evaluating, because the worker is needed for training or the deadline has passed."""

    iteration: Index


class Leave(Message, tag="leave", frozen=True):
    """Exit, because the job has ended or is suspended, or this worker is being replaced or restarted."""

    why: Literal["succeeded", "failed", "suspended", "fenced", "restart", "scaled"]
    detail: Detail = ""
    result: Index | UnsetType = UNSET
    """Iteration of the final parameters, just sent for a program that uses them. Since version 3."""


FromWorker = (
    Hello
    | Proof
    | FetchWeights
    | ProgramDigests
    | Initial
    | InitialDone
    | Ready
    | ParameterOrder
    | Progress
    | CatchingUp
    | StreamState
    | ShardRead
    | ShardRestored
    | DataFingerprint
    | Chunk
    | Buffers
    | Commit
    | Roles
    | Abandoned
    | Exhausted
    | Evaluated
    | Finished
    | Noticed
    | Note
    | Heartbeat
    | Goodbye
    | ShardUnreachable
)
FromAggregator = (
    Challenge
    | Welcome
    | WeightsHeader
    | WeightsChunk
    | Refused
    | Layout
    | Shards
    | ShardMoved
    | Parameters
    | Assign
    | Verdict
    | Stale
    | Evaluate
    | AbortEvaluation
    | Leave
)


def exception_reason(error: BaseException) -> str:
    """Return the `Goodbye.reason` of a worker whose program has raised `error`."""
    return f"{type(error).__name__}{_AFTER_EXCEPTION_NAME}{error}"


def unreadable_reason(error: BaseException, index: int | None) -> str:
    """Return `Abandoned.unreadable` for an error, which the example with this `index` may have raised."""
    source = "" if index is None else f"dataset[{index}]{_AFTER_EXAMPLE}"
    return f"{source}{exception_reason(error)}"


def example_in(reason: str) -> str:
    """Return the example that `unreadable_reason` has named, as `dataset[357]`, or an empty string."""
    example, separator, _ = reason.partition(_AFTER_EXAMPLE)
    return example if separator and re.fullmatch(r"dataset\[\d+]", example) else ""


def is_exception_reason(reason: str) -> bool:
    """Return whether a `Goodbye.reason` comes from `exception_reason`."""
    name, separator, _ = reason.partition(_AFTER_EXCEPTION_NAME)
    return bool(separator) and name.isidentifier()
