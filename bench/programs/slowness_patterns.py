"""The kinds of slowness that the benchmark `patterns` measures, and the iterations in which each applies."""

from collections.abc import Sequence
from typing import Final, NamedTuple

ADAPTING: Final = 8
"""Iterations after each change of pattern that are not measured, because a job is still adapting."""
BALANCING: Final = 20
"""The same for a job that balances its batches, where a machine is slow."""
NO_LOSS: Final = "<= 1.03"


class Setup(NamedTuple):
    """What a running job cannot change. Patterns with the same setup follow each other in one job."""

    machines: int = 8
    uneven: bool = False
    """Whether the dataset's sequences differ in length."""
    micro_batches: int = 1
    ddp_only: bool = False
    """Whether to leave out the sides that have a parameter server or balance their batches."""
    chats: bool = False
    """Whether the sequences have the lengths of real chats."""


class Slowness(NamedTuple):
    """The state of one machine in one iteration."""

    factor: float = 1.0
    """The factor by which its forward and backward passes are longer."""
    loading: float = 0.0
    """The time that it needs to load a whole mini-batch, in steps."""


class Pattern(NamedTuple):
    """Which machines are slow, in which way, and when."""

    title: str
    slowness: Slowness = Slowness()
    slow_machines: int = 1
    every: int = 1
    """The slowness applies in one of this many iterations."""
    moves_after: int = 0
    """Iterations after which another machine is the slow one; 0 for never."""
    block: int = 4
    """The iterations of one trial, which must be whole periods of the pattern."""
    setup: Setup = Setup()
    goal: str = NO_LOSS
    """For DDP mode's time per trained example."""
    iteration_goal: str = ""
    server_goal: str = "<= 1.05"
    """For the time per trained example with shards, `adaptiveWait` and `overlapForward`."""
    balanced_goal: str = ""
    """For the time per trained example with balanced batches, in both modes."""

    @property
    def has_equal_machines(self) -> bool:
        """Whether no machine is ever slow."""
        return self.slowness == Slowness()

    def at(self, iteration: int, machine: int) -> Slowness:
        """Return a machine's state, with iterations counted from the pattern's start."""
        moves = iteration // self.moves_after if self.moves_after else 0
        is_slow = (-1 - moves - machine) % self.setup.machines < self.slow_machines
        return self.slowness if is_slow and iteration % self.every == 0 else Slowness()


_SLOW: Final = Slowness(2.36)
PATTERNS: Final = {
    "equal": Pattern("no slow machine"),
    "one-1.15": Pattern("one machine 1.15 times slower", Slowness(1.15)),
    "one-1.4": Pattern(
        "one machine 1.4 times slower", Slowness(1.4), server_goal="<= 0.90", balanced_goal="<= 0.83"
    ),
    "one-2.36": Pattern("one machine 2.36 times slower", _SLOW, goal="<= 0.58", server_goal="<= 0.57"),
    "one-5": Pattern("one machine 5 times slower", Slowness(5)),
    "half-2": Pattern(
        "half of the machines 2 times slower", Slowness(2), slow_machines=4, balanced_goal="<= 0.77"
    ),
    "uneven": Pattern("batches of uneven cost", block=12, setup=Setup(uneven=True)),
    "stalls": Pattern(
        "a loader stalls in every fourth step",
        Slowness(loading=2),
        every=4,
        moves_after=4,
        server_goal="<= 0.82",
    ),
    "slow-loader": Pattern("one loader is always slow", Slowness(loading=1), balanced_goal="<= 0.67"),
    "three-ranks": Pattern(
        "one of three machines 1.25 times slower", Slowness(1.25), setup=Setup(3, ddp_only=True)
    ),
}
"""By the name that `--rows` takes."""
SERVER_PATTERNS: Final = [name for name, pattern in PATTERNS.items() if not pattern.setup.ddp_only]
"""The nine that a parameter server runs too."""
DDP_PATTERNS: Final = {
    "ddp-accumulate": Pattern(
        "one machine 2.36 times slower, four micro-batches",
        _SLOW,
        setup=Setup(micro_batches=4, ddp_only=True),
        iteration_goal="<= 0.55",
    ),
    "ddp-changing": Pattern(
        "another machine is 2.36 times slower every ten steps",
        _SLOW,
        moves_after=10,
        block=10,
        setup=Setup(ddp_only=True),
        iteration_goal="<= 0.55",
    ),
}
"""Each is a benchmark of its own."""
CHATS: Final = "chats"
"""The pattern of the benchmark `lengths`, whose trials are epochs."""
ALL_PATTERNS: Final = PATTERNS | DDP_PATTERNS | {CHATS: Pattern("lengths of chats", setup=Setup(chats=True))}


class Schedule(NamedTuple):
    """The patterns that one job goes through. It stays in the last one until it is killed."""

    names: Sequence[str]
    trials: int
    balanced: bool = False

    @property
    def setup(self) -> Setup:
        """The setup that all its patterns share."""
        return ALL_PATTERNS[self.names[0]].setup

    @property
    def iterations(self) -> int:
        """The iterations up to the end of the last trial."""
        return self.blocks(self.names[-1])[-1].stop

    def blocks(self, name: str) -> list[range]:
        """Return the measured iterations of a pattern, by trial."""
        first, size = self._start(name) + self._adapting(name), ALL_PATTERNS[name].block
        return [range(first + trial * size, first + (trial + 1) * size) for trial in range(self.trials)]

    def at(self, iteration: int, machine: int) -> Slowness:
        """Return a machine's state in one of the job's iterations."""
        name = next(name for name in reversed(self.names) if self._start(name) <= iteration)
        return ALL_PATTERNS[name].at(iteration - self._start(name), machine)

    def _adapting(self, name: str) -> int:
        return BALANCING if self.balanced and not ALL_PATTERNS[name].has_equal_machines else ADAPTING

    def _start(self, name: str) -> int:
        earlier = self.names[: self.names.index(name)]
        return sum(self._adapting(each) + self.trials * ALL_PATTERNS[each].block for each in earlier)
