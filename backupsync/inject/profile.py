"""The injection profile, which says which workers are slow and by how much."""

from enum import StrEnum
from functools import reduce
from pathlib import Path
from statistics import median_high
from typing import Any, Self

from pydantic import Field, ValidationError, model_validator

from backupsync.inject import distributions
from backupsync.inject.recorded_times import read_recorded
from backupsync.inject.rules import Effect, Rule, Step
from backupsync.spec.validation import DocumentError, Problem, SpecModel, parse, read_text


class ProfileError(DocumentError):
    """An invalid profile of artificial slowdowns; `problems` lists every error."""


class Resource(StrEnum):
    """Whether a worker sleeps or busy-waits during an artificial delay."""

    SLEEP = "Sleep"
    """Sleep, which uses no CPU, as if each worker had its own machine."""
    CPU = "Cpu"
    """Busy-wait, which takes CPU time from other processes."""


class Recorded(SpecModel):
    """Step times from a file, measured in another job, which the workers imitate."""

    path: str = Field(min_length=1)
    """Path of a CSV or JSONL file with the columns iteration, rank and seconds, relative to the profile."""
    scale: float = Field(default=1.0, gt=0)
    """Factor by which every step time from the file is multiplied before the workers imitate it."""
    times: dict[int, list[float | None]] | None = None
    """The step times in seconds for the workers to imitate, from the file at `path`, by rank and iteration,
    with None for a gap. They are filled in when the profile is loaded."""

    def seconds(self, rank: int, iteration: int) -> float | None:
        """Return a rank's step time, if it has any. The recording repeats, and gaps get its median."""
        if self.times is None or rank not in self.times:
            return None
        row = self.times[rank]
        index = iteration % max(map(len, self.times.values()))
        seconds = row[index] if index < len(row) else None
        if seconds is None:
            seconds = median_high(other for other in row if other is not None)
        return self.scale * seconds


class Profile(SpecModel):
    """A straggler injection profile, which says which workers to slow down artificially, and by how much."""

    seed: int = Field(default=0, ge=0, lt=2**63)
    """Random seed. Together with a rule's position in `rules` and the training step, it determines every
    random draw."""
    step_seconds: float | None = Field(default=None, gt=0)
    """Step time of a healthy worker, in seconds. A step takes this long times the slowdown factors in
    `rules`, or as long as the real computation if that is longer. If unset, the factors stretch the real
    computation."""
    recorded: Recorded | None = None
    """Step times from a file, used instead of stepSeconds."""
    resource: Resource = Resource.SLEEP
    """Whether a worker spends an artificial delay sleeping (Sleep) or busy-waiting (Cpu)."""
    rules: list[Rule] = []
    """The slowdown rules. If several apply to a step, their factors multiply and their seconds add up."""

    @model_validator(mode="after")
    def _one_base(self) -> Self:
        if self.step_seconds is not None and self.recorded is not None:
            raise ValueError("set stepSeconds or recorded, not both: each defines the base step time")
        return self

    def base_seconds(self, rank: int, iteration: int) -> float | None:
        """Return a step's time before the rules apply; None if they apply to the real computation."""
        return self.recorded.seconds(rank, iteration) if self.recorded else self.step_seconds

    def effect(self, step: Step) -> Effect:
        """Return the combined effect of the slowdown rules that apply to a worker's training step."""
        effects = (
            rule.effect(distributions.digest(self.seed, "rule", index), step)
            for index, rule in enumerate(self.rules)
            if _applies(rule, step)
        )
        return reduce(_combine, effects, Effect())

    def dump(self) -> dict[str, Any]:
        """Return the profile as plain data with defaults, for a launch configuration or a trace."""
        return self.model_dump(mode="json", by_alias=True)


def load_profile(path: Path) -> Profile:
    """Load a profile of artificial slowdowns, with any recorded step times. Raises ProfileError."""
    profile = parse_profile(read_text(path, ProfileError), str(path))
    if profile.recorded is None or profile.recorded.times is not None:
        return profile
    file = path.parent / profile.recorded.path
    times, problems = read_recorded(file)
    if problems:
        raise ProfileError(str(file), [Problem(*problem) for problem in problems])
    return profile.model_copy(update={"recorded": profile.recorded.model_copy(update={"times": times})})


def parse_profile(text: str, source: str = "profile") -> Profile:
    """Parse a YAML profile of artificial slowdowns. Raises ProfileError, naming `source`."""
    return parse(text, source, Profile, ProfileError)


def as_profile(profile: Profile | dict[str, Any] | None) -> Profile | None:
    """Validate a profile that is given as plain data. Raises ProfileError."""
    if profile is None or isinstance(profile, Profile):
        return profile
    try:
        return Profile.model_validate(profile)
    except ValidationError as error:
        raise ProfileError("injection", [Problem("profile", "", str(error))]) from error


def _applies(rule: Rule, step: Step) -> bool:
    elapsed = step.iteration - rule.first_iteration
    return (
        rule.selects(step.rank, step.attempt, step.node)
        and elapsed >= 0
        and (rule.iterations is None or elapsed < rule.iterations)
    )


def _combine(first: Effect, second: Effect) -> Effect:
    return Effect(first.factor * second.factor, first.seconds + second.seconds, first.kill or second.kill)
