"""The messages between the ranks of a DDP job and their aggregator. None of them carries a tensor.

An iteration is one all-reduce of gradients. A backward pass is identified by its iteration and its `index`
within that iteration, which is above 0 only with gradient accumulation. Every rank counts both from 0.
"""

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct
from msgspec.msgpack import Decoder

from backupsync.protocol.wire.messages import (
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

IDLE_SECONDS: Final = 4.0
"""How long a rank must have made no progress before its heartbeats say where it is stuck, with its stack."""
Seconds = Annotated[float, Meta(ge=0, le=1e9)]


class RankHello(Message, tag="rank-hello", frozen=True):
    """A DDP rank's first message to the aggregator, which says who it is."""

    job: Short
    rank: Index
    """The rank in the script's process group."""
    attempt: Index
    protocol: int
    nonce: Nonce


class RankProof(Message, tag="rank-proof", frozen=True):
    """A DDP rank's answer to the aggregator's challenge, which proves that it holds the job's key."""

    mac: Mac


class AgentProof(RankProof, tag="agent-proof", frozen=True):
    """The proof of the job's key from a worker's agent, whose `RankHello` names the worker's first rank."""


class SupervisorProof(RankProof, tag="supervisor-proof", frozen=True):
    """The proof of the job's key from a supervisor, whose `RankHello` has its pod's first attempt."""


class Ready(Message, tag="ready", frozen=True):
    """A DDP rank tells the aggregator that it has finished a forward pass, and that backward is next."""

    iteration: Index
    index: Index
    forward: Seconds
    waits: bool = False
    """Whether the rank waits for the aggregator's `Decision` before it continues."""


class Wait(Struct, frozen=True, forbid_unknown_fields=True):
    """A collective before backward in which the rank has waited for the others."""

    place: Literal["other", "buffers", "forward"]
    """Between two passes, in DDP's broadcast of the buffers, or from the start of the forward pass on."""
    after: Seconds
    """How long the rank had worked since its previous backward pass, without waiting in collectives."""
    name: Short
    """The script's line that called the collective or, for DDP's broadcast, the name of a buffer."""


class Done(Message, tag="done", frozen=True, kw_only=True):
    """A rank's report that it has computed or skipped a backward pass, with the times of its device."""

    iteration: Index
    last: bool = True
    """Whether this pass all-reduced the gradients, which ends the iteration."""
    skipped: bool = False
    skippable: bool = True
    """Whether the rank could have skipped this pass, had the aggregator permitted that."""
    data_flaw: Short = ""
    """Why the rank's data may not be a random part of all data, if that keeps it from skipping; a clause."""
    dataset_length: Index = 0
    """The length of the dataset that the rank's sampler shuffles across all ranks; 0 if it relies on none."""
    other: Seconds = 0.0
    """Time since the previous pass outside forward and backward, mostly for the optimizer and for data."""
    forward: Seconds = 0.0
    backward: Seconds = 0.0
    """The seconds of the backward pass, without the wait for the all-reduce."""
    cpu: Seconds = 0.0
    run_queue: Seconds = 0.0
    throttled: Seconds = 0.0
    examples: Index = 0
    is_counted: bool = False
    """Whether `examples` is sure. Otherwise it is the input's first dimension, which may be a length."""
    loss: float | None = None
    device: Short = "cpu"
    index: Index = 0
    size: Index = 0
    """The number of elements in the model's input tensors."""
    all_reduce: Seconds = 0.0
    """The seconds for which the rank waited for the all-reduce of the gradients."""
    waits: tuple[Wait, ...] = ()
    ddp: bool = True
    """Whether the script has a DDP model. One without reports all passes of an iteration as one."""
    balanced_size: Index = 0
    """The size that `backupsync.ddp.balance` has assigned, even to an epoch's short last batch; or 0."""
    loading: Seconds | None = None
    """How long the rank waited for data while its device was idle; None without a `DataLoader`."""
    after_model: Seconds = 0.0
    """The part of `forward` after the model had returned, in which the script computes the loss."""
    gc_other: Seconds = 0.0
    gc_compute: Seconds = 0.0
    """Garbage collection during forward and backward. `gc_other` has that between two passes."""
    system: Seconds = 0.0
    """The seconds of the rank's CPU time (`cpu`) that were spent in the kernel."""
    line: Short = ""
    """The script's line at which the rank was sampled most often between two passes."""
    batches: Index = 0
    can_balance: bool | None = None
    """Whether `backupsync.ddp.balance` accepts the training loader; None without a `DataLoader`."""
    loader_start: Seconds = 0.0
    """The seconds of the data loading time (`loading`) from `iter(loader)` to the first batch."""
    worker_start: Seconds = 0.0
    """The seconds spent starting the DataLoader's worker processes, which are part of `loader_start`."""
    launching: Seconds = 0.0
    """On a GPU, the seconds that the host spent in forward and backward, launching the kernels."""
    forward_line: Short = ""
    backward_line: Short = ""
    """The line that was sampled most often during backward, as `forward_line` is for the forward."""
    compilations: Index = 0
    """How many graphs `torch.compile` has compiled since the previous pass."""
    hooks: Index = 0
    """The number of hooks on the model's modules and parameters."""
    modules: Index = 0
    threads: ThreadLoads = ()
    """The script's other threads that are not idle, the busiest first."""


class Counts(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How many batches, backward passes and process groups a rank has got through since it started."""

    batches: Index = 0
    backward_passes: Index = 0
    """The number of backward passes that the rank has begun, including one that has not ended."""
    process_groups: Index = 0
    """The process groups that it has begun to create, including the default and those without it."""


class Position(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Where a rank that makes no progress is stuck: its line of code, its stack and its collective."""

    line: Short = ""
    """The innermost line of the user's code or, if there is none, of any code."""
    stack: Detail = ""
    in_loader: bool = False
    out_of_data: bool = False
    """Whether the rank's training data has ended since its last forward pass."""
    collective: Short = ""
    """The name of the collective in which the stuck rank waits; empty if it waits in none."""
    group: Short = ""
    number: Index | None = None
    """That collective's sequence number within `group`; None if the flight recorder lacks it."""
    recorded: bool = True
    """Whether the flight recorder covers every backend. If not, a collective may be missing."""
    started: Annotated[dict[Short, Index], Meta(max_length=64)] = {}
    """By process group, how many collectives the stuck rank has started."""
    exception: Short = ""
    """The type and the line of an exception that the rank is handling, if any."""
    gpu_phase: Short = ""
    """The oldest phase of the training step that the GPU has not finished, if any."""
    still_seconds: Seconds = 0.0
    """For how long the rank has made no progress, fetched no batch and reached no other line."""


class Heartbeat(Message, tag="rank-heartbeat", frozen=True):
    """A rank's sign of life every second, with its progress. Each agent sends it too, but empty."""

    node: Short = ""
    progress: Index = 0
    """A counter that changes when the rank has communicated or finished a backward pass."""
    position: Position | None = None
    counts: Counts | None = None
    """None if they cannot be compared with the other ranks'."""


class Stack(Message, tag="stack", frozen=True):
    """Asks an agent where an unresponsive rank is stuck. It answers with `position` set."""

    rank: Index
    position: Position | None = None


class RankNotice(Message, tag="rank-notice", frozen=True):
    """A rank's warning about the user's script, which the job reports while training continues."""

    reason: Short
    fact: Detail
    remedy: Detail


class Goodbye(Message, tag="goodbye", frozen=True):
    """Sent by a rank when its script has finished, and by the ranks' launcher (agent) when it exits."""


class SupervisorState(Message, tag="supervisor-state", frozen=True, kw_only=True):
    """A supervisor's report, every second and after each change. `SupervisorStatus` explains the fields."""

    attempt: Index
    phase: Literal["Running", "Stopping", "Waiting"]
    exit_code: Index | None = None
    message: Detail = ""
    was_stopped: bool = False
    called_off: Index = 0


class RankWelcome(Message, tag="rank-welcome", frozen=True):
    """The aggregator admits a rank to the job; `mac` proves that it has the job's key too."""

    mac: Mac


class Decision(Message, tag="decision", frozen=True):
    """Tells a rank whether it may skip a backward pass. A late rank may get it without having asked."""

    iteration: Index
    index: Index
    skip: bool


class Pace(Message, tag="pace", frozen=True):
    """Tells a rank whether it is `slow`, and so must ask before every backward pass if it may skip it."""

    slow: bool
    has_backups: bool = False
    """Whether the job has backup workers and is past its warm-up, so that any rank may come to skip."""


class Continue(Message, tag="continue", frozen=True):
    """Tells a supervisor to keep its ranks running or to keep waiting, and withdraws a `StopAfterStep`."""


class StartRanks(Message, tag="start-ranks", frozen=True):
    """Tells a supervisor to start the ranks of `attempt`."""

    attempt: Index
    first_pod: Index
    """The attempt in which worker 0's pod was created, which is part of its host name."""


class StopRanks(Message, tag="stop-ranks", frozen=True):
    """Tells a supervisor to stop its ranks as after SIGTERM, and to kill them after `grace_seconds`."""

    grace_seconds: Seconds


class StopAfterStep(Message, tag="stop-after-step", frozen=True):
    """Asks worker 0 to stop all ranks at the end of a training step, if one ends within `seconds`."""

    request: Index
    seconds: Seconds


class Dismiss(Message, tag="dismiss", frozen=True):
    """Tells a pod's supervisor process that the job has ended, so that it exits once its ranks have."""


Command = Continue | StartRanks | StopRanks | StopAfterStep | Dismiss
"""What the aggregator tells a pod's supervisor to do with its ranks, in answer to each `SupervisorState`."""
FromRank = (
    RankHello
    | RankProof
    | AgentProof
    | SupervisorProof
    | SupervisorState
    | Ready
    | Done
    | Heartbeat
    | Stack
    | RankNotice
    | Goodbye
)
ToRank = Challenge | RankWelcome | Refused | Decision | Pace | Stack | Command
FROM_RANK: Final[Decoder[FromRank]] = Decoder(FromRank)
TO_RANK: Final[Decoder[ToRank]] = Decoder(ToRank)
