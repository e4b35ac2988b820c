"""The messages of the wire protocol, as tagged structs.

A message is a msgpack header and an optional payload frame of raw tensor bytes. On one host it may name
shared memory instead. Nothing is ever unpickled. A field that is `UNSET` is not sent.
"""

import re
from enum import StrEnum
from typing import Annotated, Any, Final, Literal, NamedTuple

from msgspec import UNSET, Meta, Struct, UnsetType

from backupsync.analysis.busy_threads import ThreadLoad
from backupsync.protocol.batch_ranges import LengthGrouping, OrderKind
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.stream_start import COMPARED_EXAMPLES, DIGEST_BYTES

PROTOCOL: Final = 24
"""The version of the messages between all processes of a job. Any change of a message needs a new one."""

MAX_STREAM_STATE_BYTES: Final = 1 << 20
MAX_THREADS: Final = 16
WEIGHTS_CHUNK_BYTES: Final = 2 * 1024 * 1024
MAX_PROGRAM_FILES: Final = 4096
LOCAL_PARAMETERS: Final = "<frozen parameters in order>"
"""The name of the local frozen parameters in `ProgramDigests`. It is stored, and must not change."""
LOCAL_PARAMETER_SUMS: Final = "<frozen parameters>"
"""The same for a hash that ignores the order of their values, which is all that older checkpoints have."""
EXAMPLE_LENGTHS: Final = "<example lengths>"
"""The name of the example lengths for `groupByLength` in `ProgramDigests`."""
AFTER_LOOP: Final = "after-loop"
"""The `phase` that a worker's heartbeat reports once its script has left the training loop."""

Index = Annotated[int, Meta(ge=0, le=2**62)]
Rank = Annotated[int, Meta(ge=0, lt=2000)]
Share = Annotated[float, Meta(ge=0, le=1)]
Short = Annotated[str, Meta(max_length=512)]
Detail = Annotated[str, Meta(max_length=4096)]
Nonce = Annotated[bytes, Meta(min_length=32, max_length=32)]
Mac = Annotated[bytes, Meta(min_length=32, max_length=32)]
Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]
ThreadLoads = Annotated[tuple[ThreadLoad, ...], Meta(max_length=MAX_THREADS)]
Keywords = tuple[dict[str, float | tuple[float, ...]], ...]
GroupValues = tuple[dict[str, Any], ...]
"""Some settings of each of an optimizer's parameter groups, as plain data."""


class Message(Struct, frozen=True, tag_field="op", forbid_unknown_fields=True):
    """Base class of all messages, which are tagged by `op`."""


class RefusalCode(StrEnum):
    """Why the aggregator refuses a peer, a message or a gradient."""

    PROTOCOL = "protocol"
    """The peer speaks another protocol version."""
    MALFORMED = "malformed"
    """The frames are not a valid message, or exceed a limit."""
    WRONG_JOB = "wrong-job"
    """The peer belongs to another job."""
    WRONG_KEY = "wrong-key"
    """The peer does not have the job's key."""
    NOT_A_MEMBER = "not-a-member"
    """The worker is not on the job's list of workers: it was replaced, scaled away or never assigned."""
    DUPLICATE = "duplicate"
    """Another live process has already joined with the same rank and attempt."""
    SCHEMA = "schema"
    """The peer's model has different tensors than the job's."""
    PROGRAM = "program"
    """The worker runs another version of the user's program than the job."""
    NOT_JOINED = "not-joined"
    """The peer sent a message before it had completed the handshake with which it joins the job."""
    UNSUPPORTED = "unsupported"
    """The aggregator cannot train the model, as when it has no trainable parameters or is too large."""


class Outcome(StrEnum):
    """What became of a gradient: it is part of an update, was dropped (as when late), or was invalid."""

    ACCEPTED = "accepted"
    DROPPED = "dropped"
    REFUSED = "refused"


class Reason(StrEnum):
    """Why a gradient is not part of an update: it was dropped (as when late), or refused as invalid."""

    LATE = "late"
    """The gradient arrived after its iteration already had the N that it needs."""
    ABANDONED = "abandoned"
    """The worker stopped computing the gradient, because it was already late or the program left its loop."""
    STALE = "stale"
    """In mode Async, the gradient's parameters are more than `maxStaleness` updates old."""
    NOT_LIVE = "not-live"
    """The worker was replaced or lost before it had delivered the whole gradient."""
    DUPLICATE_RANK = "duplicate-rank"
    """A gradient from this rank was already accepted in this iteration."""
    UNASKED = "unasked"
    """The gradient is for a mini-batch and iteration that were not assigned to this worker."""
    NOT_FINITE = "not-finite"
    """The gradient contains NaN or infinity."""
    INCOMPLETE = "incomplete"
    """Some chunks of the gradient had not arrived when the worker declared it complete."""
    MALFORMED = "malformed"
    """The COMMIT message that completes the gradient is inconsistent (no examples, negative scale, ...)."""
    ENDED = "ended"
    """The job ended before the gradient arrived."""


class Region(Struct, frozen=True, forbid_unknown_fields=True):
    """A handle to the aggregator's shared memory, which a worker on the same host can map."""

    path: Short
    number: Index
    """An id that is unique within the creating process, unlike `path`, which may be reused."""
    size: Index


class DataShard(NamedTuple):
    """One shard of a streamed dataset: the examples that its method `shard(index, total)` returns."""

    index: Rank  # type: ignore[assignment]  # it hides a method of tuples that is of no use here
    total: Annotated[int, Meta(ge=1, le=2000)]


class DataShardBatch(NamedTuple):
    """Identifies one mini-batch of one shard of a streamed dataset. `number` is not reset between epochs."""

    shard: DataShard
    number: Index


StartExtent = Literal["growing", "limit", "whole"]
"""How far the hashes of a stream's start reach. `growing`: more will follow. `limit`: as far as the worker
hashes. `whole`: to the end of the first pass."""
Ending = Literal["data", "pass", "no-restart"]
"""What has ended when a worker has no mini-batch. `data`: all passes that the job asks for. `pass`: the last
pass that `DataShardReads` allows, although the data shard has another. `no-restart`: a stream that had no
examples in a later pass."""
Mobility = Literal[
    "movable",
    "no-state",
    "unusable-state",
    "not-independent",
    "not-copyable",
    "not-repeatable",
    "other-dataset",
    "samples",
]
"""Whether a worker can take over other workers' shards of a streamed dataset (`movable`), or why not.

`no-state` and `unusable-state`: a data shard has no `state_dict`, or none that works. `not-independent`: the
stream's `shard` method returns the stream itself. `not-copyable`: the stream cannot be copied or sent to a
loader process. `not-repeatable`: another call of `shard` would see other data. `other-dataset`: the script
has switched its dataset, so the worker itself keeps track of how far it has read.
"""


# ---- worker to aggregator ------------------------------------------------------------------------------


class Hello(Message, tag="hello", frozen=True):
    """A worker's first message to the aggregator on a connection, which says who it is."""

    job: Short
    """UID of the job."""
    rank: Rank
    attempt: Index
    start: Index
    """The number of times that this worker has been restarted in place, without getting a new pod."""
    incarnation: Nonce
    """A random value that identifies the process, to tell a reconnect from a second process."""
    protocol: int
    schema_hash: Digest
    nonce: Nonce


Role = Literal["trainable", "frozen", "buffer", "written", "trained-and-written"]
"""What changes a tensor of the model. `trainable`: the optimizer. `frozen`: nothing. `buffer`: the forward
pass. `written`: the user's program. `trained-and-written`: both the optimizer and the program."""


class TensorEntry(Struct, frozen=True, forbid_unknown_fields=True):
    """Describes one tensor of the model, without its values: its name, dtype, shape and what changes it."""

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
    device: Short = ""
    """The devices that hold the joining worker's model, for display."""


class FetchWeights(Message, tag="fetch-weights", frozen=True):
    """Answers the challenge with a proof of the job's key, and asks for the weights without joining."""

    mac: Mac


class ProgramDigests(Message, tag="program-digests", frozen=True):
    """The SHA-256 of the program's files that a worker runs, and has not reported on this connection."""

    files: Annotated[dict[Short, Digest | None], Meta(max_length=MAX_PROGRAM_FILES)]
    """The digests by name. None stands for a file that the program has written, which no worker compares."""


class DescribeOptimizer(Message, tag="describe-optimizer", frozen=True):
    """A worker describes what `Program.optimizer` has returned, after it has first reported its files."""

    optimizer: OptimizerDescription


class Initial(Message, tag="initial", frozen=True):
    """A chunk of a worker's initial model for a new job, with the bytes from `offset` of `section`."""

    section: Literal["moving", "frozen"]
    offset: Index


class InitialDone(Message, tag="initial-done", frozen=True):
    """The worker has sent every chunk of its initial model, from which the job starts."""

    digest: Digest
    """The SHA-256 of the sections `moving` and `frozen`, as they were sent."""
    batches_per_epoch: Index | None
    """Mini-batches per epoch; None if the dataset has no length."""


class Ready(Message, tag="ready", frozen=True):
    """The worker is ready for work. The message is idempotent, and repeated on a timer."""

    holds: int
    """The iteration whose complete parameters the worker already has, or -1 if it has none."""
    batches_per_epoch: Index | None = None
    maps: bool = False
    """Whether the worker can map the aggregator's memory, so parameters need not be sent."""
    frozen: Digest | UnsetType = UNSET
    """The SHA-256 of its own frozen parameters. If they equal the job's, they need not be sent."""
    dataset_length: Index | UnsetType | None = UNSET
    """The number of examples in the worker's dataset; None for a stream, and omitted without a dataset."""
    mobility: Mobility | UnsetType = UNSET
    """Set if the worker reads a data shard. `samples` means that all data shards are the same stream."""
    stream_changed: bool | None = None
    """Whether the stream surely begins otherwise than `Welcome.stream_start`; None if not compared."""


class ParameterOrder(Message, tag="parameter-order", frozen=True):
    """Asks the aggregator or a shard to send the section `moving` in the order of `offsets`."""

    total: Index
    """The size in bytes of the section for which the order is meant. For any other, it is ignored."""
    offsets: Annotated[tuple[Index, ...], Meta(max_length=100_000)]
    """The byte offsets of the ranges to send. Each range ends at the next higher offset."""


class Progress(Message, tag="progress", frozen=True):
    """For `adaptiveWait`, reports that a worker has loaded its mini-batch, or when it expects to finish."""

    iteration: Index
    ticket: Index
    size: Index = 0
    """The number of tensor elements in the mini-batch; 0 if unknown."""
    remaining: Annotated[float, Meta(ge=0, le=1e9)] | None = None
    """The expected seconds until the gradient is delivered; None when the batch has just been loaded."""


class CatchingUp(Message, tag="catching-up", frozen=True):
    """The worker is still reading through its data stream to reach its mini-batch."""

    position: Index
    target: Index


class StreamStart(Message, tag="stream-start", frozen=True):
    """The hashes of a stream's first examples. A worker sends it again as it reads more of them."""

    digests: Annotated[bytes, Meta(max_length=COMPARED_EXAMPLES * DIGEST_BYTES)]
    """One hash after the other; empty if the examples depend on training, or the dataset was switched."""
    shard: DataShard | None = None
    """The data shard that begins with these examples; None for a stream that all workers share."""
    extent: StartExtent = "growing"
    has_state: bool = False
    """In a WELCOME message, whether the job has a state from which this stream continues."""
    seeds: Annotated[bytes, Meta(max_length=DIGEST_BYTES)] = b""
    """A hash of the stream's seeds that may differ at every start, such as one from the clock."""


class StreamState(Message, tag="stream-state", frozen=True):
    """A saved state of a worker's data stream, from which reading resumes at mini-batch `first`."""

    first: Index
    data: Annotated[bytes, Meta(max_length=MAX_STREAM_STATE_BYTES)]
    """The saved state of the streamed dataset, in an encoding that only workers read."""
    is_shard: bool
    """Whether the state is that of a data shard, and not of a stream that all workers share."""
    shard: DataShard | UnsetType = UNSET
    """If it is omitted, the data shard's index is the worker's rank."""


class DataShardRestored(Message, tag="shard-restored", frozen=True):
    """The worker has restored a data shard from a saved state, to continue there or only as a test."""

    shard: DataShard
    is_exact: bool
    """Whether it then yielded the same examples as it originally did from there."""


class DataShardBatchRead(Message, tag="shard-read", frozen=True):
    """Says that the worker's data shard continues at `position` once `ticket` is applied.

    The message is sent only if the assignment did not say which mini-batch to read.
    """

    ticket: Index
    position: Index


class DataFingerprint(Message, tag="data-fingerprint", frozen=True):
    """A hash of what the worker has read, to be compared with those of the others."""

    kind: Literal["stream", "shard", "batch", "example", "changing", "other-dataset"]
    """What was hashed.

    `stream`: mini-batch `number` of a streamed dataset that all workers share. `shard`: mini-batch `number`
    of the worker's own shard of such a dataset; this hash is compared only among that worker's processes.
    `batch`: a mini-batch that the worker trains on. `example`: `dataset[number]`, one of the few that every
    worker reads twice as a check. `changing`: both of those reads, if they had nothing in common, or many
    reads of one example that keeps changing.
    `other-dataset`: nothing; the script has switched its dataset, so numbers no longer identify mini-batches.
    """
    digest: Annotated[bytes, Meta(max_length=32)] = b""
    number: Index = 0
    epoch: Index = 0
    """If `kind` is `batch`, the training epoch that the hashed mini-batch belongs to."""
    name: Short = ""
    """If `kind` is `changing`, the example that changes between reads."""


MAX_OWN_EXAMPLES: Final = 200_000
"""How many examples of their own loaders a job's processes report together. Independent shuffles of a billion
examples then share about ten."""
MAX_HASHED_FIELDS: Final = 8
"""How many fields of a mini-batch, such as images and labels, are hashed one by one."""
FIELD_HASH_FORMAT: Final = "<II"
"""The `struct` format of the hashes of one field of an example: that of its shape, and that of its values."""


class OwnBatches(Message, tag="own-batches", frozen=True):
    """A hash of the first mini-batches of a script's own loader, or of one of their fields."""

    process: Index
    digest: Digest
    is_proof: bool
    """Whether another process with the same hash surely trains on the same mini-batches."""


class OwnExamples(Message, tag="own-examples", frozen=True):
    """The examples of a mini-batch in the first pass over a script's own loader."""

    process: Index
    began_at: Index
    """The iteration of the process's first step; 0 if the script does not know its rank."""
    sampler_epoch: int | None
    dataset_length: Index
    dataset_digest: Annotated[bytes, Meta(max_length=32)]
    """A hash of how the dataset is built; empty if it cannot be pickled."""
    padding: Index
    """The processes' samplers repeat fewer examples than this to get equal lengths."""
    indices: tuple[Index, ...]
    hashes: tuple[Annotated[bytes, Meta(max_length=8 * MAX_HASHED_FIELDS)], ...]
    """For each example, the hashes of its fields in `FIELD_HASH_FORMAT`."""
    is_complete: bool
    """Whether `hashes` cover all fields of the mini-batch."""


class Chunk(Message, tag="chunk", frozen=True):
    """Part of a worker's gradient.

    The payload is the bytes from `offset` of the flat gradient, in the dtype that the job uses to send it.
    """

    iteration: Index
    ticket: Index
    offset: Index
    pieces: Annotated[tuple[Annotated[int, Meta(ge=1, le=2**62)], ...], Meta(max_length=100_000)] = ()
    """The number of elements in each piece of the chunk that was narrowed or quantized separately."""
    narrowed: tuple[bool, ...] = ()
    """For each piece, whether its float32 values are sent as bfloat16, which holds them exactly. Empty if
    none is."""


class Timing(Struct, frozen=True, forbid_unknown_fields=True):
    """A worker's timings for one gradient, in seconds on its own clock."""

    compute: float = 0.0
    """The seconds in forward and backward, including any slowness that was injected for testing."""
    data: float = 0.0
    push: float = 0.0
    cpu: float = 0.0
    run_queue: float = 0.0
    """How long it was runnable, but waiting for a CPU (/proc/self/schedstat); 0 where unknown."""
    throttled: float = 0.0
    """The seconds for which the worker was throttled by its CPU limit (CFS quota); 0 where unknown."""
    injected: float = 0.0
    """The seconds to which straggler injection has stretched this step; 0 without that."""


class Commit(Message, tag="commit", frozen=True):
    """A worker declares that it has sent its whole gradient, and reports the loss and its timings.

    The payload is the model's buffers, if it has any. It is missing if the buffers were sent
    earlier (`apart`), or are unchanged.
    """

    epoch: Index
    attempt: Index
    iteration: Index
    ticket: Index
    scale: float
    """The factor by which clipping of the global norm scales the gradient, at most 1."""
    examples: Index
    finite: bool
    norm: float
    """The gradient's global norm before clipping."""
    loss: float
    absent: Annotated[tuple[Index, ...], Meta(max_length=100_000)] = ()
    """Indices (among the trainable tensors) whose gradient is None."""
    timing: Timing = Timing()
    metrics: Annotated[dict[Short, float], Meta(max_length=64)] = {}
    written: bool = False
    """Whether the gradient is in the shared memory of `Welcome.gradient`, and was not sent in chunks."""
    returns: bool = False
    """Whether the worker has stopped reading the shared parameters, so that their memory can be reused."""
    ready: bool = False
    """Whether this also asks for the next mini-batch, like a `Ready` that holds this iteration."""
    weight: float | UnsetType = UNSET
    """The gradient's weight in the mean, such as its labelled tokens. It defaults to `examples`."""
    apart: bool = False
    """Whether the buffers came in `Buffers` messages, or after the gradient in shared memory."""
    metric_weights: Annotated[dict[Short, float], Meta(max_length=64)] = {}
    """The weights of those `metrics` that belong to the previous gradient, but were logged after it."""
    threads: ThreadLoads = ()
    """The program's other threads that are not idle, the busiest first."""
    keyed: bool = False
    """Whether the examples were shuffled by the keyed permutation."""
    example_size: Annotated[float, Meta(gt=0, le=2**62)] | UnsetType = UNSET
    """A padded example's tensor elements or, with `groupByLength`, the mini-batch's greatest length."""
    own_data: bool = False
    """Whether the script has read the data itself, so that the ticket does not say which examples it had."""
    scheduled: GroupValues = ()
    """The settings that the program's `schedule` method has changed for this iteration; empty if none."""
    narrowed: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """The fraction of the gradient's elements that were sent as bfloat16 instead of float32."""


class Buffers(Message, tag="buffers", frozen=True):
    """The bytes from `offset` of a gradient's buffers, if they are too large for its `Commit`."""

    iteration: Index
    ticket: Index
    offset: Index


class AddedBuffer(Message, tag="added-buffer", frozen=True):
    """The next chunk of the initial value of a non-persistent buffer, which the next ROLES message adds."""

    name: Short


class Roles(Message, tag="roles", frozen=True):
    """Announces new roles or shapes of tensors from `ticket` on, whose gradient is sent in chunks."""

    iteration: Index
    ticket: Index
    schema: Annotated[tuple[TensorEntry, ...], Meta(max_length=100_000)]


class Abandoned(Message, tag="abandoned", frozen=True):
    """The worker gave up a mini-batch, as when it was too late or could not read it."""

    iteration: Index
    ticket: Index
    timing: Timing = Timing()
    unreadable: Detail | UnsetType = UNSET
    """The dataset's error if that is the reason, or `SKIPPED_BATCH` or `SHORT_BATCH`."""
    repeat: bool = False
    """Whether it asks for the mini-batch again, for a smaller loss scale or without overlap."""
    position: Index | None = None
    """If one example is `unreadable`, its position in the shuffled order, counted as in `Assign.ranges`."""


class Exhausted(Message, tag="exhausted", frozen=True):
    """The worker's data has run out: it has no mini-batch for `ticket`, or any later one."""

    iteration: Index
    ticket: Index
    ending: Ending = "data"


_AFTER_EXCEPTION_NAME: Final = ": "
_AFTER_EXAMPLE: Final = " raised "
SHORT_BATCH: Final = "the program fails in an epoch's short last mini-batch"
"""Starts `Abandoned.unreadable` if the program fails because an epoch's last mini-batch is smaller."""
SKIPPED_BATCH: Final = "its loss was None"
"""The text in `Abandoned.unreadable` for a mini-batch that the program has skipped on purpose."""
EVALUATION_ABORTED: Final = "aborted"
"""The `error` of an evaluation that the worker gave up, on request or because it must stop or reconnect."""


class Evaluated(Message, tag="evaluated", frozen=True):
    """A worker's result of evaluating the model: its `metrics`, or an `error` if it failed or was aborted.

    If both are set, `error` says why a metric that `stopWhen` or `checkpoint.best` needs is not a number.
    """

    iteration: Index
    metrics: Annotated[dict[Short, float], Meta(max_length=64)] = {}
    seconds: float = 0.0
    error: Detail | None = None


class Finished(Message, tag="finished", frozen=True):
    """Asks to end the job successfully, on behalf of the program. It is repeated until a `Leave`."""

    iteration: Index
    """The iteration of the latest parameters that the program had seen."""
    why: Detail


class Noticed(Message, tag="noticed", frozen=True):
    """A worker's warning about the user's program. With the reason WrongData, it fails the job."""

    reason: Short
    fact: Detail
    remedy: Detail


class Note(Message, tag="note", frozen=True):
    """A warning from a process that has not joined, as the answer to a challenge on its own connection."""

    mac: Mac
    reason: Short
    fact: Detail
    remedy: Detail
    until_joined: bool = False
    """Whether the warning is withdrawn as soon as any worker has joined the job."""


class Heartbeat(Message, tag="heartbeat", frozen=True):
    """A worker's periodic message that tells the aggregator that it is alive, and what it is doing."""

    progress: Index
    """A counter of finished gradient buckets, micro-batches and waits, so that a hang can be noticed."""
    phase: Short
    """What the worker is doing: starting, waiting, data, compute, push, evaluate or after-loop."""


class Goodbye(Message, tag="goodbye", frozen=True):
    """A worker tells the aggregator that it is disconnecting of its own accord, and why."""

    reason: Short


class ShardUnreachable(Message, tag="shard-unreachable", frozen=True):
    """The worker cannot reach a shard. It has given up its mini-batch, and waits for new `Shards`."""

    connection: Index
    shard: Index
    detail: Detail


# ---- aggregator to worker ------------------------------------------------------------------------------


class Challenge(Message, tag="challenge", frozen=True):
    """Asks the peer to prove that it has the job's key."""

    nonce: Nonce
    epoch: Index


class Welcome(Message, tag="welcome", frozen=True):
    """The aggregator admits a worker to the job; `mac` proves that it has the job's key too."""

    mac: Mac
    epoch: Index
    iteration: Index
    send_initial: bool
    """Whether the joining worker must send its model's initial parameters, because the job has none yet."""
    gradient: Region | None = None
    """Shared memory to which a worker on the same host may write its gradients, if any."""
    stream_start: StreamStart | None = None
    """How the stream or this rank's data shard began before the resume, if that is yet to be checked."""


class WeightsHeader(Message, tag="weights", frozen=True):
    """Answers `FetchWeights` with the list of the starting weights, whose bytes follow in chunks."""

    mac: Mac
    source: Detail = ""
    """The file or checkpoint that the job's starting weights were read from."""
    tensors: Annotated[tuple[TensorEntry, ...], Meta(max_length=100_000)] = ()
    """They are named by their keys in the file. It is empty if there are no starting weights."""
    metadata: str | None = None
    """The `_metadata` of the `state_dict`, as JSON. If it is None, the worker uses its own model's."""
    frozen_digests: Annotated[dict[Short, Short], Meta(max_length=2)] = {}
    """The hex digests of the frozen parameters that the starting weights were trained with and leave out, by
    their names in `ProgramDigests`. Empty once the job has begun."""
    job_tensors: Annotated[tuple[Short, ...], Meta(max_length=100_000)] | None = None
    """The names of the tensors that the job synchronizes; None until it has begun."""


class WeightsChunk(Message, tag="weights-chunk", frozen=True):
    """Part of the starting weights (payload: bytes of tensor `index` from `offset`)."""

    index: Index
    offset: Index


class Refused(Message, tag="refused", frozen=True):
    """The peer is not admitted, or sent an unexpected message."""

    code: RefusalCode
    detail: Detail


class Parameters(Message, tag="parameters", frozen=True):
    """A chunk of the parameters for a worker, with the bytes from `offset` of `section`."""

    epoch: Index
    iteration: Index
    section: Literal["moving", "frozen", "ema"]
    offset: Index
    total: Index
    """The size in bytes of the whole flat array (`section`) that this chunk belongs to."""
    memory: Region | None = None
    """Shared memory that holds the whole flat array of parameters (`section`), in place of a payload."""
    form: Literal["change", "bfloat16", "own"] | UnsetType = UNSET
    """`change` is an Int8 delta from the previous iteration, and `bfloat16` a bfloat16 delta. With `own`
    there is no payload, because the worker's frozen parameters equal the job's.
    """
    index: Index | UnsetType = UNSET
    """The chunk's number within `section`, from 0, if the worker has sent a `ParameterOrder`."""


class Layout(Message, tag="layout", frozen=True):
    """Tells a worker the job's new list of tensors, after a change such as unfreezing."""

    schema: Annotated[tuple[TensorEntry, ...], Meta(max_length=100_000)]
    gradient: Region | None = None
    """The worker's new shared memory for gradients; None if it must send them in messages."""


class Shards(Message, tag="shards", frozen=True):
    """Tells a worker its shards, which replace any earlier ones and the parameters from those."""

    connection: Index
    """The id that the worker presents to every shard when it connects."""
    addresses: tuple[tuple[Short, Nonce], ...]
    """Each shard's endpoint, and the nonce to include in the HMAC when connecting to it."""
    owners: dict[Short, tuple[Index, ...]]
    """By parameter name, the shards that hold its slices; see `backupsync.protocol.wire.partition`."""


class ShardMoved(Message, tag="shard-moved", frozen=True):
    """Tells a worker that a part has moved to another shard, which accepts its present connection id."""

    shard: Index
    address: tuple[Short, Nonce]
    serial: Index | None = None
    """The gradient, if any, whose chunks the worker must send again to that shard."""


class DataShardReads(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Which mini-batches of a sharded, streamed dataset a worker reads for one gradient."""

    batches: dict[Index, DataShardBatch]
    """For each assigned ticket, the data shard and the mini-batch in it to read."""
    following: tuple[DataShardBatch, ...] = ()
    """The mini-batches that the worker should prefetch after the assigned ones."""
    held: tuple[DataShard, ...] | None = None
    """The data shards that the worker should keep open; None to keep all that it has opened."""
    states: dict[Index, bytes] = {}
    """By ticket, an earlier state of its data shard, until the worker has delivered a gradient from it."""
    trial: bytes | None = None
    """A state of the first ticket's data shard, which the worker restores only to test and report on it."""
    passes: Index | None = None
    """How many passes over its data shards the worker may have begun; None for as many as the job has."""


class Assign(Message, tag="assign", frozen=True):
    """Tells a worker to compute the mini-batch `ticket` on this iteration's parameters."""

    epoch: Index
    iteration: Index
    ticket: Index
    next_tickets: tuple[Index, ...]
    """The tickets that the worker will probably get next, in order, as a hint for prefetching."""
    to_the_end: bool
    """Whether the worker must finish even if it is too late, so that its full time is measured."""
    rates: tuple[Keywords, ...] | UnsetType = UNSET
    """With local steps, the settings of each parameter group, such as `lr`, for each of those steps."""
    serial: Index | UnsetType = UNSET
    """With shards, the number that identifies this gradient in the worker's messages to them."""
    ranges: dict[Index, tuple[tuple[Index, Index], ...]] | UnsetType = UNSET
    """By ticket, the [start, stop) ranges of shuffled examples, where they do not follow from it. That is so
    if a resume has regrouped the examples or one is unreadable, and for a part of a mini-batch in `batches`.
    """
    batches: Annotated[tuple[Index, ...], Meta(min_length=1)] | UnsetType = UNSET
    """While the worker covers for missing ones, the tickets of this gradient, beginning with `ticket`."""
    order: OrderKind = "list"
    """How to shuffle a map-style dataset."""
    stream_state: bytes | UnsetType = UNSET
    """A state of the stream from before all unfinished tickets, until the worker's first gradient."""
    data_shards: DataShardReads | UnsetType = UNSET
    """For a sharded stream, what to read. It replaces `stream_state`."""
    grouping: LengthGrouping | UnsetType = UNSET
    """With `groupByLength`, how the shuffled examples are cut into windows that are each sorted by length."""
    progress: Share | None = None
    """The share of the job that precedes this iteration; None if the job's length is unknown."""


class Verdict(Message, tag="verdict", frozen=True):
    """Tells a worker whether its gradient was accepted, dropped (as when late) or invalid, and why."""

    iteration: Index
    ticket: Index
    outcome: Outcome
    place: Index | None = None
    """An accepted gradient's position among those of its iteration, from 0."""
    reason: Reason | None = None


class Stale(Message, tag="stale", frozen=True):
    """Tells a worker that its iteration already has N gradients, so that its own would come too late."""

    iteration: Index


class Evaluate(Message, tag="evaluate", frozen=True):
    """Tells a worker to evaluate the parameters that were just sent, or their average if `averaged`."""

    iteration: Index
    averaged: bool
    progress: Share | None = None
    """The share of the job that is done; None if the job's length is unknown."""


class AbortEvaluation(Message, tag="abort-evaluation", frozen=True):
    """Tells a worker to stop evaluating, because it is needed for training or the deadline has passed."""

    iteration: Index


class Leave(Message, tag="leave", frozen=True):
    """Tells a worker to exit, as the job has ended or is suspended, or it is replaced or scaled away."""

    why: Literal["succeeded", "failed", "suspended", "fenced", "restart", "scaled"]
    detail: Detail = ""
    result: Index | UnsetType = UNSET
    """The iteration of the final parameters, if they were just sent for the program to use."""


FromWorker = (
    Hello
    | Proof
    | FetchWeights
    | ProgramDigests
    | DescribeOptimizer
    | Initial
    | InitialDone
    | Ready
    | ParameterOrder
    | Progress
    | CatchingUp
    | StreamStart
    | StreamState
    | DataShardBatchRead
    | DataShardRestored
    | DataFingerprint
    | OwnBatches
    | OwnExamples
    | Chunk
    | Buffers
    | Commit
    | AddedBuffer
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
    """Return the text with which a worker reports that it leaves because its program raised `error`."""
    return f"{type(error).__name__}{_AFTER_EXCEPTION_NAME}{error}"


def unreadable_reason(error: BaseException, index: int | None) -> str:
    """Return the text that reports `error`, with `dataset[index]` as its source if that is known."""
    source = "" if index is None else f"dataset[{index}]{_AFTER_EXAMPLE}"
    return f"{source}{exception_reason(error)}"


def example_in(reason: str) -> str:
    """Return the example that a read error's text names, such as `dataset[357]`, or an empty string."""
    example, separator, _ = reason.partition(_AFTER_EXAMPLE)
    return example if separator and re.fullmatch(r"dataset\[\d+]", example) else ""


def is_exception_reason(reason: str) -> bool:
    """Return whether a worker's reason for leaving is an exception, in the form `TypeName: message`."""
    name, separator, _ = reason.partition(_AFTER_EXCEPTION_NAME)
    return bool(separator) and name.isidentifier()
