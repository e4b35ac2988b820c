"""The messages between the ranks of a DDP job and their aggregator. None of them carries a tensor.

An iteration is one all-reduce of gradients. A backward pass is identified by its iteration and its `index`
within that iteration, which is above 0 only with gradient accumulation. Every rank counts both from 0.
"""

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct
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
    """The proof of the job's key from a worker's agent, the process that launches its ranks.

    The agent's `RankHello` names the worker's first rank.
    """


class SupervisorProof(RankProof, tag="supervisor-proof", frozen=True):
    """The proof of the job's key from a supervisor, the process that restarts a pod's ranks in place.

    Each restart of the ranks raises the attempt number, but the supervisor's `RankHello` has the one with
    which its pod was created.
    """


class Ready(Message, tag="ready", frozen=True):
    """A DDP rank tells the aggregator that it has finished a forward pass, and that backward is next."""

    iteration: Index
    index: Index
    forward: Seconds
    waits: bool = False
    """Whether the rank waits for the aggregator's `Decision`, which says if it may leave out this backward
    pass, before it continues."""


class Wait(Struct, frozen=True, forbid_unknown_fields=True):
    """A collective before backward in which the rank has waited for the others."""

    place: Literal["other", "buffers", "forward"]
    """Where the rank waited: between two passes (`other`), in DDP's broadcast of the buffers (`buffers`), or
    from the start of the forward pass on (`forward`)."""
    after: Seconds
    """The seconds that the rank had worked since its previous backward pass when it reached this collective.
    Time spent waiting in collectives is not included."""
    name: Short
    """What identifies the collective in which the rank waited: the script's line that called it or, for DDP's
    broadcast of the model's buffers, the name of one of them."""


class Done(Message, tag="done", frozen=True, kw_only=True):
    """A DDP rank's report that it has computed a backward pass, or left it out because it is slow.

    Its times for the phases of the step are those of the rank's device.
    """

    iteration: Index
    last: bool = True
    """Whether this backward pass all-reduced the gradients, which ends the iteration. False for the earlier
    passes of gradient accumulation."""
    skipped: bool = False
    skippable: bool = True
    """Whether the rank could have left out this backward pass, had the aggregator permitted that because it
    is slow."""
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
    """Whether `examples` can be trusted as the number of examples. Otherwise it is only the first dimension
    of the model's input, which may also be a length."""
    loss: float | None = None
    device: Short = "cpu"
    index: Index = 0
    size: Index = 0
    """The number of elements in the model's input tensors."""
    all_reduce: Seconds = 0.0
    """The seconds for which the rank waited for the all-reduce of the gradients."""
    waits: tuple[Wait, ...] = ()
    ddp: bool = True
    """Whether the script has a DistributedDataParallel model. A script without one reports all passes of an
    iteration as a single pass."""
    balanced_size: Index = 0
    """The batch size that `backupsync.ddp.balance` has assigned to the rank, even if this batch was an
    epoch's short last one; 0 without balancing."""
    loading: Seconds | None = None
    """The seconds that the rank waited for training data while its device was idle; None if the script uses
    no `DataLoader`."""
    after_model: Seconds = 0.0
    """The seconds of `forward` that came after the model had returned, in which the script computes the loss
    and often logs."""
    gc_other: Seconds = 0.0
    gc_compute: Seconds = 0.0
    """The seconds of Python garbage collection during forward and backward. `gc_other` has those between two
    passes."""
    system: Seconds = 0.0
    """The seconds of the rank's CPU time (`cpu`) that were spent in the kernel."""
    line: Short = ""
    """The script's line at which the rank was sampled most often between two passes, outside forward and
    backward."""
    batches: Index = 0
    """How many batches of training data the rank has fetched so far."""
    can_balance: bool | None = None
    """Whether `backupsync.ddp.balance`, which gives slower ranks smaller batches, accepts the loader of the
    training data; None if the script uses no `DataLoader`."""
    loader_start: Seconds = 0.0
    """The seconds of the data loading time (`loading`) from `iter(loader)` to the first batch."""
    worker_start: Seconds = 0.0
    """The seconds spent starting the DataLoader's worker processes, which are part of `loader_start`."""
    launching: Seconds = 0.0
    """On a GPU, the seconds that the host spent in forward and backward, launching the kernels."""
    forward_line: Short = ""
    backward_line: Short = ""
    """The script's line at which the rank was sampled most often during backward. `forward_line` is the same
    for the model's forward."""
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
    """How many batches of training data the rank has fetched from a `DataLoader`."""
    backward_passes: Index = 0
    """The number of backward passes that the rank has begun, including one that has not ended."""
    process_groups: Index = 0
    """How many process groups the rank has begun to create, including the default group and those that it is
    not in."""


class Position(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Where a rank that makes no progress is stuck: its line of code, its stack and its collective."""

    line: Short = ""
    """The line at which the rank is stuck: the innermost one of the user's code or, if there is none, of any
    code."""
    stack: Detail = ""
    in_loader: bool = False
    out_of_data: bool = False
    """Whether the rank's training data has ended since its last forward pass."""
    collective: Short = ""
    """The name of the collective in which the stuck rank waits; empty if it waits in none."""
    group: Short = ""
    number: Index | None = None
    """The sequence number of the collective in which the rank waits, within the process group `group`; None
    if PyTorch's flight recorder does not have it."""
    recorded: bool = True
    """Whether PyTorch's flight recorder has entries for every backend that has started a collective in this
    rank. If not, an unfinished collective may be missing."""
    started: Annotated[dict[Short, Index], Meta(max_length=64)] = {}
    """By process group, how many collectives the stuck rank has started."""
    exception: Short = ""
    """The type and the line of an exception that the rank is handling, if any."""
    gpu_phase: Short = ""
    """The oldest phase of the stuck rank's training step that its GPU has not finished; empty if there is
    none."""
    still_seconds: Seconds = 0.0
    """For how long the rank has made no progress, fetched no batch and reached no other line."""


class Heartbeat(Message, tag="rank-heartbeat", frozen=True):
    """A sign of life that each rank sends every second, with its progress.

    Each worker's agent, which launches the ranks, sends it too, but leaves the fields empty.
    """

    node: Short = ""
    progress: Index = 0
    """A counter that changes when the rank has communicated or finished a backward pass, so that a hang can
    be noticed."""
    position: Position | None = None
    counts: Counts | None = None
    """The rank's numbers of batches, backward passes and process groups so far; None if they cannot be
    compared with the other ranks'."""


class Stack(Message, tag="stack", frozen=True):
    """The aggregator asks a worker's agent where one of its unresponsive ranks is stuck.

    The agent answers with the same message, and sets `position`.
    """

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
    """The state of a pod's ranks, from the supervisor process that starts and stops them.

    It is sent every second, and after each change. `SupervisorStatus` explains the fields.
    """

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
    """The aggregator tells a slow DDP rank whether it may leave out (skip) a backward pass.

    This usually answers the rank's question, but a late rank may get the permission without asking.
    """

    iteration: Index
    index: Index
    skip: bool


class Pace(Message, tag="pace", frozen=True):
    """Tells a rank whether to ask the aggregator if it may skip a backward pass.

    A rank that is `slow` asks before every one.
    """

    slow: bool
    has_backups: bool = False
    """Whether the job has backup workers and is past its warm-up, so that any rank may come to skip."""


class Continue(Message, tag="continue", frozen=True):
    """Tells a pod's supervisor to keep running its ranks, or to keep waiting.

    This withdraws an earlier `StopAfterStep`.
    """


class StartRanks(Message, tag="start-ranks", frozen=True):
    """Tells a pod's supervisor process to start its DDP ranks. `attempt` rises with each restart."""

    attempt: Index
    first_pod: Index
    """The attempt number, which rises with each restart of the DDP ranks, at which the pod of worker 0 was
    created; later restarts may keep that pod. It is part of that pod's host name, which the other pods need
    in order to reach it."""


class StopRanks(Message, tag="stop-ranks", frozen=True):
    """Tells a pod's supervisor process to stop its DDP ranks as after SIGTERM.

    It kills those that still run after `grace_seconds`.
    """

    grace_seconds: Seconds


class StopAfterStep(Message, tag="stop-after-step", frozen=True):
    """Asks worker 0 to stop the ranks of all workers at the end of a training step.

    If no step ends within `seconds`, no rank is stopped.
    """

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
