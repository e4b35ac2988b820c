"""The messages between the ranks of a DDP job and their aggregator. None of them carries a tensor.

An iteration is one all-reduce of gradients. A backward pass is identified by its iteration and its `index`
within that iteration, which is above 0 only with gradient accumulation. Every rank counts both from 0.
"""

from typing import Annotated, Final

from msgspec import Meta
from msgspec.msgpack import Decoder

from backupsync.wire.messages import Challenge, Detail, Index, Mac, Message, Nonce, Refused, Short

DDP_PROTOCOL: Final = 1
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


class Ready(Message, tag="ready", frozen=True):
    """The rank has finished the forward pass that precedes a backward pass."""

    iteration: Index
    index: Index
    forward: Seconds
    waits: bool = False
    """Whether the rank waits for a `Decision` before it continues."""


class Done(Message, tag="done", frozen=True, kw_only=True):
    """The rank has computed or skipped a backward pass. The times are those of its device."""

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


class Pace(Message, tag="pace", frozen=True):
    """Whether the rank was slow in the last iteration, and so should ask before each backward pass."""

    slow: bool


FromRank = RankHello | RankProof | Ready | Done | RankNotice | Goodbye
ToRank = Challenge | RankWelcome | Refused | Decision | Pace
FROM_RANK: Final[Decoder[FromRank]] = Decoder(FromRank)
TO_RANK: Final[Decoder[ToRank]] = Decoder(ToRank)
