"""The messages between the ranks of a DDP job and their aggregator. None of them carries a tensor.

An iteration is one all-reduce of gradients. A backward pass is identified by its iteration and its `index`
within that iteration, which is above 0 only with gradient accumulation. Every rank counts both from 0.
"""

from typing import Annotated, Final, Literal, TypeVar

from msgspec import Meta, Struct
from msgspec.msgpack import Decoder

from backupsync.wire.messages import Challenge, Detail, Index, Mac, Message, Nonce, Refused, Short

DDP_PROTOCOL: Final = 2
SUPPORTED_DDP_PROTOCOLS: Final = (1, 2)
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


class Done(DoneV1, tag="done-2", frozen=True, kw_only=True):
    """The rank has computed or skipped a backward pass. The times are those of its device."""

    index: Index | None = None
    size: Index = 0
    """The number of elements in the model's input tensors."""
    all_reduce: Seconds = 0.0
    """The wait for the all-reduce."""
    waits: tuple[Wait, ...] = ()


class RankNotice(Message, tag="rank-notice", frozen=True):
    """A warning about the script."""

    reason: Short
    fact: Detail
    remedy: Detail


class Goodbye(Message, tag="goodbye", frozen=True):
    """The rank's script has finished."""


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


FromRank = RankHello | RankProof | Ready | ReadyV1 | Done | DoneV1 | RankNotice | Goodbye
ToRank = Challenge | RankWelcome | Refused | Decision | Pace | PaceV1
FROM_RANK: Final[Decoder[FromRank]] = Decoder(FromRank)
TO_RANK: Final[Decoder[ToRank]] = Decoder(ToRank)
_IN_PROTOCOL_1: Final[dict[type[Message], type[Message]]] = {Ready: ReadyV1, Done: DoneV1, Pace: PaceV1}


def convert(message: Message, kind: type[M]) -> M:
    """Return a message as its counterpart in the other protocol, with the fields that both have."""
    if type(message) is kind:
        return message
    return kind(**{name: getattr(message, name) for name in kind.__struct_fields__ if hasattr(message, name)})


def for_protocol(message: Message, protocol: int) -> Message:
    """Return a message as a peer with this protocol version understands it."""
    return convert(message, _IN_PROTOCOL_1.get(type(message), type(message))) if protocol == 1 else message
