"""Computes a worker's injected step times."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from backupsync.inject.profile import Profile, Resource, as_profile
from backupsync.inject.rules import Step


class InjectedStep(NamedTuple):
    """The artificial slowdown, or kill, to apply to one training step of a worker."""

    seconds: float | None
    """None if the profile prescribes no step times, so that `factor` stretches the real computation."""
    factor: float
    """The product of the slowdown factors of all rules that apply to the step; 1 means no slowdown."""
    extra_seconds: float
    """The total of the pauses that injection rules add to the step. `seconds` already includes it."""
    resource: Resource
    kill: bool

    @property
    def hog(self) -> bool:
        """Whether the step's artificial delay is spent busy-waiting rather than sleeping."""
        return self.resource is Resource.CPU

    def scaled(self, share: float) -> "InjectedStep":
        """Return this slowdown for a batch of `share` times the full size. Pauses are not scaled."""
        if self.seconds is None or share == 1:
            return self
        return self._replace(seconds=(self.seconds - self.extra_seconds) * share + self.extra_seconds)

    def due(self, computed: float) -> float:
        """Return the seconds that a step must take, if its real computation took `computed`."""
        injected = self.seconds if self.seconds is not None else computed * self.factor + self.extra_seconds
        return max(computed, injected)


_HEALTHY = InjectedStep(None, 1.0, 0.0, Resource.SLEEP, kill=False)


class Injector:
    """Computes the artificial slowdown of each step of one worker process, from an injection profile.

    Without a profile, nothing is slowed. Raises ProfileError if the profile is invalid.
    """

    def __init__(
        self, profile: Profile | dict[str, Any] | None, rank: int, attempt: int, node: str, start: int = 0
    ) -> None:
        self._profile = as_profile(profile)
        self._worker = (rank, attempt, start, node)

    def step(self, iteration: int, ticket: int) -> InjectedStep:
        """Return a step's slowdown, which depends only on the profile, the worker and the arguments."""
        if self._profile is None:
            return _HEALTHY
        step = Step(*self._worker, iteration, ticket)
        effect = self._profile.effect(step)
        factor = max(effect.factor, 0.0)
        base = self._profile.base_seconds(step.rank, iteration)
        seconds = None if base is None else base * factor + effect.seconds
        return InjectedStep(seconds, factor, effect.seconds, self._profile.resource, effect.kill)

    def steps(self, iteration: int, ticket: int, count: int) -> InjectedStep:
        """Return the total slowdown of `count` local steps, each of which is an iteration to the rules."""
        steps = [self.step(iteration * count + offset, ticket * count + offset) for offset in range(count)]
        return InjectedStep(
            None if steps[0].seconds is None else sum(step.seconds or 0.0 for step in steps),
            sum(step.factor for step in steps) / count,
            sum(step.extra_seconds for step in steps),
            steps[0].resource,
            any(step.kill for step in steps),
        )


class Place(NamedTuple):
    """Identifies the worker that the rules are matched against."""

    rank: int
    attempt: int = 1
    node: str = "local"


def local_node(rank: int, attempt: int) -> str:
    """Return the made-up node name of a worker in a local run. Each replacement gets a new one."""
    return f"node-{rank}" if attempt == 1 else f"node-{rank}-{attempt}"


def ideal_step_seconds(
    profile: Profile | dict[str, Any], iteration: int, places: Sequence[Place]
) -> list[float] | None:
    """Return the sorted step times of one iteration; None if the profile only stretches real times.

    For rules that are drawn by ticket, it assumes that every iteration uses len(places) mini-batches.
    """
    injected = [
        Injector(profile, *place).step(iteration, iteration * len(places) + index).seconds
        for index, place in enumerate(places)
    ]
    return None if None in injected else sorted(seconds for seconds in injected if seconds is not None)
