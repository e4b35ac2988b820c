"""Fixtures: simulated backends for the planner, and a compact rendering of its plans."""

from collections.abc import Callable

import pytest
from simulations.simulated_backend import World

from backupsync.planner.lifecycle.types.actions import Delete, Plan, SendDesired, Start, Stop

MakeWorld = Callable[..., World]


@pytest.fixture
def make_world() -> MakeWorld:
    """Return a factory (workers, backups, checkpoint, **runPolicy) for a job in which nothing has started."""
    return World


@pytest.fixture
def world(make_world: MakeWorld) -> World:
    """A job of two workers and one backup that trains in pods."""
    result = make_world(workers=2, backups=1, backoffLimit=1)
    result.pods = True
    return result.up()


@pytest.fixture
def actions_of() -> Callable[[Plan], list[str]]:
    """Render a plan's actions as strings such as "Start worker-0-1", without events."""

    def render(result: Plan) -> list[str]:
        lines = []
        for action in result.actions:
            match action:
                case Start(replica=r) | Stop(replica=r):
                    name = (
                        f"{r.role}-{r.attempt}"
                        if r.role == "aggregator"
                        else f"{r.role}-{r.rank}-{r.attempt}"
                    )
                    lines.append(f"{type(action).__name__} {name}")
                case SendDesired():
                    lines.append("SendDesired")
                case Delete():
                    lines.append(type(action).__name__)
        return lines

    return render
