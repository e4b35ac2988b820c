"""The rule types of an injection profile, shared by the injector and the simulator.

A rule multiplies the step time by a factor or adds seconds to it. The profiles in examples/profiles/ cite the
measurements behind their parameters.
"""

from abc import ABC, abstractmethod
from enum import StrEnum
from fnmatch import fnmatchcase
from functools import partial
from typing import Annotated, Literal, NamedTuple, Self

from pydantic import Field, model_validator
from typing_extensions import override

from backupsync.inject import distributions
from backupsync.spec.validation import SpecModel

Index = Annotated[int, Field(ge=0)]


class Step(NamedTuple):
    """Identifies one step of one worker process."""

    rank: int
    attempt: int
    start: int
    node: str
    iteration: int
    ticket: int


class Effect(NamedTuple):
    """What a rule does to a step. In the simulator, the values are arrays over many steps."""

    factor: float = 1.0
    seconds: float = 0.0
    kill: bool = False


class DrawnBy(StrEnum):
    """Whether a random slowdown is drawn once per rank and iteration, per iteration, or per mini-batch."""

    STEP = "Step"
    """The random slowdown is drawn independently for each rank and iteration."""
    ITERATION = "Iteration"
    """The random slowdown is drawn once per iteration, and is the same for all ranks."""
    TICKET = "Ticket"
    """The random slowdown is drawn once per mini-batch, on any rank: the step time depends on the data."""


class _Rule(SpecModel, ABC):
    ranks: list[Index] | None = Field(default=None, min_length=1)
    """Ranks that the rule applies to. Default: all."""
    attempts: list[Index] | None = Field(default=None, min_length=1)
    """Attempts that the rule applies to: 1 is a rank's first worker, 2 its replacement, and so on. Default:
    all."""
    nodes: list[str] | None = Field(default=None, min_length=1)
    """Nodes that the rule applies to, as shell patterns. Default: all."""
    first_iteration: int = Field(default=0, ge=0)
    """First iteration that the rule applies to."""
    iterations: int | None = Field(default=None, ge=1)
    """Number of iterations that the rule applies to. Default: until the job ends."""

    def selects(self, rank: int, attempt: int, node: str) -> bool:
        """Whether the slowdown rule applies to the worker with this rank, attempt and node name."""
        return (
            (self.ranks is None or rank in self.ranks)
            and (self.attempts is None or attempt in self.attempts)
            and (self.nodes is None or any(fnmatchcase(node, pattern) for pattern in self.nodes))
        )

    def effect(self, seed: int, step: Step) -> Effect:
        """Return how this slowdown rule affects a step that it applies to; `seed` is the rule's seed."""
        return self.sample(distributions.Sampler(seed, partial(self._key, step)))

    @abstractmethod
    def sample(self, random: distributions.Sampler) -> Effect:
        """Draw this rule's slowdown for one training step, with the random numbers of `random`."""

    def _key(self, step: Step, label: str) -> tuple[int | str, ...]:
        return label, step.rank, step.iteration


class _RandomRule(_Rule):
    drawn_by: DrawnBy = DrawnBy.STEP
    """How often the slowdown is drawn: Step once per rank and iteration, Iteration once for all ranks, Ticket
    once per mini-batch."""

    @override
    def _key(self, step: Step, label: str) -> tuple[int | str, ...]:
        match self.drawn_by:
            case DrawnBy.STEP:
                return "step", step.rank, step.iteration, label
            case DrawnBy.ITERATION:
                return "iteration", step.iteration, label
            case DrawnBy.TICKET:
                return "ticket", step.ticket, label


class Normal(_RandomRule):
    """Multiplies the step time by a normally distributed factor around 1, like a healthy worker's jitter."""

    kind: Literal["Normal"]
    deviation: float = Field(gt=0)
    """Standard deviation of the factor on the step time, whose mean is 1."""

    @override
    def sample(self, random: distributions.Sampler) -> Effect:
        return Effect(random.draw(distributions.normal, 1.0, self.deviation))


class LogNormal(_RandomRule):
    """Multiplies the step time by a lognormal factor with median 1, which gives skewed jitter."""

    kind: Literal["LogNormal"]
    sigma: float = Field(gt=0)
    """Standard deviation of the logarithm of the factor on the step time."""

    @override
    def sample(self, random: distributions.Sampler) -> Effect:
        return Effect(random.draw(distributions.lognormal, self.sigma))


class Gumbel(_RandomRule):
    """Multiplies the step time by a long-tailed factor, as a language model's sequence lengths do."""

    kind: Literal["Gumbel"]
    loc: float
    """Mode of the Gumbel-distributed factor on the step time."""
    scale: float = Field(gt=0)
    """Scale of the Gumbel-distributed factor on the step time."""

    @override
    def sample(self, random: distributions.Sampler) -> Effect:
        return Effect(random.draw(distributions.gumbel, self.loc, self.scale))


class Exponential(_RandomRule):
    """Multiplies the step time by 1 plus an exponential variable, as in the gradient coding literature."""

    kind: Literal["Exponential"]
    mean: float = Field(gt=0)
    """Mean amount by which the factor on the step time exceeds 1."""

    @override
    def sample(self, random: distributions.Sampler) -> Effect:
        return Effect(1.0 + random.draw(distributions.exponential, self.mean))


class Pareto(_RandomRule):
    """Multiplies the step time by a heavy-tailed, Pareto-distributed factor of at least 1."""

    kind: Literal["Pareto"]
    alpha: float = Field(gt=0)
    """Tail index of the factor on the step time; its mean is infinite at 1 and below."""

    @override
    def sample(self, random: distributions.Sampler) -> Effect:
        return Effect(random.draw(distributions.pareto, self.alpha))


class BetaBinomialTail(_Rule):
    """Rare slow steps that come in mild bursts, as in a shared data centre.

    Each iteration draws one probability from Beta(alpha, beta). With that probability, a rank's factor is
    threshold + Exp(meanExcess); otherwise it is lognormal, capped at the threshold.
    """

    kind: Literal["BetaBinomialTail"]
    alpha: float = Field(gt=0)
    """First parameter of the Beta distribution from which each iteration draws the probability of a slow
    step."""
    beta: float = Field(gt=0)
    """Second parameter of the Beta distribution of the probability of a slow step, whose mean is alpha /
    (alpha + beta)."""
    threshold: float = Field(gt=1)
    """Smallest factor on the time of a slow step, and the largest on that of a healthy one."""
    mean_excess: float = Field(gt=0)
    """Mean of the exponentially distributed amount by which a slow step's time factor exceeds `threshold`."""
    sigma: float = Field(default=0.05, gt=0)
    """Standard deviation of the logarithm of the factor on a healthy step's time."""

    @override
    def sample(self, random: distributions.Sampler) -> Effect:
        slow = random.uniform("slow") < random.beta(self.alpha, self.beta, "probability")
        body = random.draw(distributions.lognormal, self.sigma, label="body")
        tail = self.threshold + random.draw(distributions.exponential, self.mean_excess, label="excess")
        return Effect(random.where(slow, tail, random.where(body < self.threshold, body, self.threshold)))

    @override
    def _key(self, step: Step, label: str) -> tuple[int | str, ...]:
        return (label, step.iteration) if label == "probability" else super()._key(step, label)


class Persistent(_Rule):
    """A constant slowdown, such as a bad machine. Limit it in time with firstIteration and iterations."""

    kind: Literal["Persistent"]
    factor: float = Field(gt=0)
    """Factor by which the time of every step is multiplied."""

    @override
    def sample(self, random: distributions.Sampler) -> Effect:
        return Effect(self.factor)


class Sometimes(_RandomRule):
    """A slowdown of some steps or, with drawnBy: Ticket, of some mini-batches."""

    kind: Literal["Sometimes"]
    probability: float = Field(gt=0, le=1)
    """Probability that a step (or iteration, or mini-batch) is slow."""
    factor: float = Field(gt=0)
    """Factor by which the time of a slow step is multiplied."""

    @override
    def sample(self, random: distributions.Sampler) -> Effect:
        return Effect(random.where(random.uniform() < self.probability, self.factor, 1.0))


class Pause(_RandomRule):
    """Adds a pause, such as a garbage collection, to some steps; by default independently in each worker."""

    kind: Literal["Pause"]
    every: float = Field(ge=1)
    """Mean number of steps between pauses."""
    minimum_seconds: float = Field(ge=0)
    """Shortest pause, in seconds."""
    maximum_seconds: float = Field(gt=0)
    """Longest pause, in seconds."""

    @model_validator(mode="after")
    def _ordered(self) -> Self:
        if self.maximum_seconds < self.minimum_seconds:
            raise ValueError(
                f"maximumSeconds {self.maximum_seconds:g} must not be below minimumSeconds "
                f"{self.minimum_seconds:g}"
            )
        return self

    @override
    def sample(self, random: distributions.Sampler) -> Effect:
        pauses = random.uniform() * self.every < 1.0
        span = self.maximum_seconds - self.minimum_seconds
        return Effect(seconds=pauses * (self.minimum_seconds + span * random.uniform("length")))


class Kill(_Rule):
    """Kills the process, like the out-of-memory killer, at its first step at or after firstIteration.

    By default it applies only to the first start of a rank's first worker, so the replacement survives.
    """

    kind: Literal["Kill"]
    attempts: list[Index] | None = Field(default=[1], min_length=1)
    """Attempts to kill: 1 is a rank's first worker, 2 its replacement, and so on; null means all."""
    starts: list[Index] | None = Field(default=[0], min_length=1)
    """Which starts of a worker's process to kill: 0 is the first, 1 the one after a restart in place, and so
    on; null means all."""

    @override
    def sample(self, random: distributions.Sampler) -> Effect:
        return Effect()

    @override
    def effect(self, seed: int, step: Step) -> Effect:
        return Effect(kill=self.starts is None or step.start in self.starts)


Rule = Annotated[
    Normal
    | LogNormal
    | Gumbel
    | Exponential
    | Pareto
    | BetaBinomialTail
    | Persistent
    | Sometimes
    | Pause
    | Kill,
    Field(discriminator="kind"),
]
