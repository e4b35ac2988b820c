"""The messages between the ranks of a DDP job and their aggregator. None of them carries a tensor.

An iteration is one all-reduce of gradients. A backward pass is identified by its iteration and its `index`
within that iteration, which is above 0 only with gradient accumulation. Every rank counts both from 0.
"""

from typing import Annotated, Final, Literal, TypeVar

from msgspec import Meta, Struct, structs
from msgspec.msgpack import Decoder

from backupsync.wire.messages import (
    Challenge,
    Detail,
    Index,
    Mac,
    Message,
    Nonce,
    Refused,
    Short,
    ThreadLoads,
)

DDP_PROTOCOL: Final = 6
SUPPORTED_DDP_PROTOCOLS: Final = (1, 2, 3, 4, 5, 6)
IDLE_SECONDS: Final = 4.0
"""How long a rank must have made no progress before its heartbeats have its position."""
M = TypeVar("M", bound=Message)
Seconds = Annotated[float, Meta(ge=0, le=1e9)]


class RankHello(Message, tag="rank-hello", frozen=True):
    """The first message of a rank."""

    job: Short
    rank: Index
    """The rank in the script's process group."""
    attempt: Index
    protocol: int
    nonce: Nonce


class RankProof(Message, tag="rank-proof", frozen=True):
    """Answers the challenge with a proof of the job's key."""

    mac: Mac


class AgentProof(RankProof, tag="agent-proof", frozen=True):
    """The proof of a worker's agent, whose `RankHello` names the worker's first rank."""


class SupervisorProof(RankProof, tag="supervisor-proof", frozen=True):
    """The proof of a worker's supervisor, whose `RankHello` has its pod's attempt. Since protocol 5."""


class ReadyV1(Message, tag="ready", frozen=True):
    """`Ready` in protocol 1."""

    iteration: Index
    index: Index
    forward: Seconds
    waits: bool = False
    """Whether the rank waits for a `Decision` before it continues."""


class Ready(ReadyV1, tag="ready-2", frozen=True):
    """The rank has finished the forward pass that precedes a backward pass."""

    other: Seconds = 0.0
    size: Index = 0
    data_was_late: bool = False
    """Whether `other` exceeded `Pace.late_seconds`, in a way that a skip could make up for."""


class DoneV1(Message, tag="done", frozen=True, kw_only=True):
    """`Done` in protocol 1."""

    iteration: Index
    last: bool = True
    """Whether gradients were all-reduced, which ends the iteration."""
    skipped: bool = False
    skippable: bool = True
    """False if the rank would not have skipped the pass even with permission."""
    other: Seconds = 0.0
    """Time since the previous pass outside forward and backward, mostly for the optimizer and for data."""
    forward: Seconds = 0.0
    backward: Seconds = 0.0
    """Excludes the wait for the all-reduce."""
    cpu: Seconds = 0.0
    run_queue: Seconds = 0.0
    throttled: Seconds = 0.0
    examples: Index = 0
    loss: float | None = None
    device: Short = "cpu"


class Wait(Struct, frozen=True, forbid_unknown_fields=True):
    """A collective before backward in which the rank has waited for the others."""

    place: Literal["other", "buffers", "forward"]
    """Between two passes, in DDP's broadcast of the buffers, or from the forward pass on."""
    after: Seconds
    """How much of the pass's `other` and `forward` came before it. They do not include the wait."""
    name: Short
    """The script's line, or one of the buffers."""


class DoneV2(DoneV1, tag="done-2", frozen=True, kw_only=True):
    """`Done` in protocol 2."""

    index: Index | None = None
    size: Index = 0
    """The number of elements in the model's input tensors."""
    all_reduce: Seconds = 0.0
    """The wait for the all-reduce."""
    waits: tuple[Wait, ...] = ()


class DoneV3(DoneV2, tag="done-3", frozen=True, kw_only=True):
    """`Done` in protocol 3."""

    ddp: bool = True
    """False in a script without a DDP model, which reports all passes of an iteration as one."""
    balanced_size: Index = 0
    """The batch size that `balance` has given the rank, also if this batch was a short last one."""
    loading: Seconds | None = None
    """The wait for training data, as far as the device was idle; None if the script uses no `DataLoader`."""
    after_model: Seconds = 0.0
    """The part of `forward` after the model had returned, which holds the loss and often some logging."""
    gc_other: Seconds = 0.0
    gc_compute: Seconds = 0.0
    """The host's garbage collection during `other`, and during forward and backward."""
    system: Seconds = 0.0
    """The part of `cpu` that was spent in the kernel."""
    line: Short = ""
    """The script's line at which the rank was seen most often during `other`."""


class DoneV4(DoneV3, tag="done-4", frozen=True, kw_only=True):
    """`Done` in protocols 4 and 5."""

    batches: Index = 0
    """The batches of training data that the rank has fetched so far."""
    can_balance: bool | None = None
    """Whether `balance` accepts the loader of the training data; None if the script uses no `DataLoader`."""
    loader_start: Seconds = 0.0
    """The part of `loading` from `iter(loader)` to the first batch."""
    worker_start: Seconds = 0.0
    """The part of that in which the loader's processes started."""
    launching: Seconds = 0.0
    """On a GPU, the host's time in forward and backward."""
    forward_line: Short = ""
    backward_line: Short = ""
    """The script's lines at which the rank was seen most often in the model's forward, and in backward."""
    compilations: Index = 0
    """The graphs that `torch.compile` has compiled since the previous pass."""
    hooks: Index = 0
    """The hooks on the model's modules and parameters."""
    modules: Index = 0


class Done(DoneV4, tag="done-6", frozen=True, kw_only=True):
    """The rank has computed or skipped a backward pass. The inherited times are those of its device."""

    threads: ThreadLoads = ()
    """The script's other threads that are not idle, the busiest first."""


class Counts(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a rank has done since it started."""

    batches: Index = 0
    """The batches of training data that it has fetched from a `DataLoader`."""
    backward_passes: Index = 0
    """Including one that has not ended."""
    process_groups: Index = 0
    """The groups that it has begun to create, including the default group and those that it is not in."""


class Position(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Where a rank is that stands still."""

    line: Short = ""
    """The innermost line of the user's code or, if there is none, of any code."""
    stack: Detail = ""
    in_loader: bool = False
    out_of_data: bool = False
    """Whether its training data has ended since its last forward pass."""
    collective: Short = ""
    """The collective in which it waits, if any."""
    group: Short = ""
    number: Index | None = None
    """The process group of that collective and its number there, if the flight recorder has them."""
    recorded: bool = True
    """Whether the flight recorder works."""
    started: Annotated[dict[Short, Index], Meta(max_length=64)] = {}
    """The number of collectives that it has started, by process group."""
    exception: Short = ""
    """The type and the line of an exception that it is handling. This and the next fields need protocol 4."""
    gpu_phase: Short = ""
    """The oldest phase of its training step that its GPU has not finished, if any."""
    still_seconds: Seconds = 0.0
    """For how long it has made no progress, fetched no batch and reached no other line."""


class HeartbeatV3(Message, tag="rank-heartbeat", frozen=True):
    """`Heartbeat` in protocol 3."""

    node: Short = ""
    progress: Index = 0
    """Changes when the rank has communicated or finished a backward pass."""
    position: Position | None = None


class Heartbeat(HeartbeatV3, tag="rank-heartbeat-4", frozen=True):
    """Sent every second by each rank and, without the fields, by each agent."""

    counts: Counts | None = None
    """None if the rank cannot be compared with the others."""


class Stack(Message, tag="stack", frozen=True):
    """Asks an agent for the position of a rank that does not respond, and is also the answer."""

    rank: Index
    position: Position | None = None


class RankNotice(Message, tag="rank-notice", frozen=True):
    """A warning about the script."""

    reason: Short
    fact: Detail
    remedy: Detail


class Goodbye(Message, tag="goodbye", frozen=True):
    """The rank's script has finished, or the agent exits."""


class SupervisorState(Message, tag="supervisor-state", frozen=True, kw_only=True):
    """Sent by a supervisor every second, and after each change. `SupervisorStatus` explains the fields."""

    attempt: Index
    phase: Literal["Running", "Stopping", "Waiting"]
    exit_code: Index | None = None
    message: Detail = ""
    was_stopped: bool = False
    called_off: Index = 0


class RankWelcome(Message, tag="rank-welcome", frozen=True):
    """The rank is admitted; `mac` proves that the aggregator also has the key."""

    mac: Mac


class Decision(Message, tag="decision", frozen=True):
    """Whether the rank may skip a backward pass. A late rank receives its permission without asking."""

    iteration: Index
    index: Index
    skip: bool


class PaceV1(Message, tag="pace", frozen=True):
    """`Pace` in protocol 1."""

    slow: bool


class Pace(PaceV1, tag="pace-2", frozen=True):
    """When the rank should ask for a decision: before each backward pass if it is `slow`."""

    late_seconds: Seconds | None = None
    """The time between two passes from which its data counts as late."""
    asks_if_late: bool = False
    """False without backup workers, where late data only goes into the prediction."""


class Continue(Message, tag="continue", frozen=True):
    """The supervisor keeps running its ranks, or keeps waiting. This withdraws a `StopAfterStep`."""


class StartRanks(Message, tag="start-ranks", frozen=True):
    """The supervisor starts the ranks of this attempt."""

    attempt: Index
    first_pod: Index
    """The attempt in which the pod of worker 0 was created, which is part of its host name."""


class StopRanks(Message, tag="stop-ranks", frozen=True):
    """The supervisor stops its ranks as after SIGTERM, and kills them after the grace period."""

    grace_seconds: Seconds


class StopAfterStep(Message, tag="stop-after-step", frozen=True):
    """Worker 0 stops the ranks of all workers if a step ends within `seconds`, and otherwise none."""

    request: Index
    seconds: Seconds


class Dismiss(Message, tag="dismiss", frozen=True):
    """The job has ended, so the supervisor exits as soon as it has no ranks."""


Command = Continue | StartRanks | StopRanks | StopAfterStep | Dismiss
"""The answer to each `SupervisorState`."""
FromRank = (
    RankHello
    | RankProof
    | AgentProof
    | SupervisorProof
    | SupervisorState
    | Ready
    | ReadyV1
    | Done
    | DoneV4
    | DoneV3
    | DoneV2
    | DoneV1
    | Heartbeat
    | HeartbeatV3
    | Stack
    | RankNotice
    | Goodbye
)
ToRank = Challenge | RankWelcome | Refused | Decision | Pace | PaceV1 | Stack | Command
FROM_RANK: Final[Decoder[FromRank]] = Decoder(FromRank)
TO_RANK: Final[Decoder[ToRank]] = Decoder(ToRank)
_OLDER: Final[dict[int, dict[type[Message], type[Message]]]] = {
    1: {Ready: ReadyV1, Done: DoneV1, Pace: PaceV1},
    2: {Done: DoneV2},
    3: {Done: DoneV3, Heartbeat: HeartbeatV3},
    4: {Done: DoneV4},
    5: {Done: DoneV4},
}


def convert(message: Message, kind: type[M]) -> M:
    """Return a message as its counterpart in another protocol, with the fields that both have."""
    if type(message) is kind:
        return message
    return kind(**{name: getattr(message, name) for name in kind.__struct_fields__ if hasattr(message, name)})


def for_protocol(message: Message, protocol: int) -> Message:
    """Return a message as a peer with this protocol version understands it."""
    if protocol < 4 and isinstance(message, Heartbeat) and message.position:
        position = structs.replace(message.position, exception="", gpu_phase="", still_seconds=0.0)
        message = structs.replace(message, position=position)
    older_kinds = _OLDER.get(protocol, {})
    return convert(message, older_kinds.get(type(message), type(message)))
