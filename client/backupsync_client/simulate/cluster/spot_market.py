"""When a job's spot machines are lost and replaced, drawn from the rates of two public traces.

The traces are those of Bamboo (Thorpe et al., NSDI 2023; github.com/uclasystem/bamboo, MIT licence). Each
follows a fleet on AWS that keeps asking for its full size, for eleven hours.
"""

import random
from collections.abc import Iterator
from itertools import count
from typing import Final, NamedTuple

from msgspec import Struct


class MachineChange(NamedTuple):
    """The names of the spot machines that a job gains and loses at one moment. No name is ever reused."""

    seconds: float
    """When the change happens, in seconds since the job's start, at which it has all of its machines."""
    added: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()


class SpotMarket(Struct, frozen=True, kw_only=True, rename="camel"):
    """The rates at which spot machines are lost and replaced, in bursts that come at random times."""

    losses_per_hour: float
    lost_share: float
    """The mean fraction of the running machines that are lost in one burst."""
    arrivals_per_hour: float
    replaced_share: float
    """The mean fraction of the missing machines that are replaced in one burst."""

    def draw(self, machines: int, seconds: float, choose: random.Random) -> Iterator[MachineChange]:
        """Yield random changes over `seconds` for a job that wants `machines`. The first adds them all."""
        names = (f"spot-{number}" for number in count())
        running = [next(names) for _ in range(machines)]
        yield MachineChange(0.0, added=tuple(running))
        bursts_per_hour = self.losses_per_hour + self.arrivals_per_hour
        now = 0.0
        while (now := now + choose.expovariate(bursts_per_hour / 3600)) < seconds:
            if choose.random() < self.losses_per_hour / bursts_per_hour:
                lost = choose.sample(running, _burst_size(len(running), self.lost_share, choose))
                running = [name for name in running if name not in lost]
                yield MachineChange(now, lost=tuple(lost))
            else:
                size = _burst_size(machines - len(running), self.replaced_share, choose)
                added = [next(names) for _ in range(size)]
                running += added
                yield MachineChange(now, added=tuple(added))


def _burst_size(machines: int, mean_share: float, choose: random.Random) -> int:
    """Draw how many of `machines` one burst affects. It varies about as much as in Bamboo's traces."""
    share = choose.uniform(0.0, 2 * mean_share)
    return sum(choose.random() < share for _ in range(machines))


P3: Final = SpotMarket(losses_per_hour=7.2, lost_share=0.088, arrivals_per_hour=6.8, replaced_share=0.242)
"""The spot market's rates in Bamboo's public trace of 32 AWS p3 machines, of which 75 % run on average."""
G4DN: Final = SpotMarket(losses_per_hour=4.6, lost_share=0.121, arrivals_per_hour=4.4, replaced_share=0.106)
"""The spot market's rates in Bamboo's public trace of 24 AWS g4dn machines, of which 53 % run on average."""
