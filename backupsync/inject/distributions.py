"""Stateless random numbers for straggler injection.

Each draw hashes (seed, rule, step) to a uniform number and applies an inverse CDF. A profile therefore slows
the same rank in the same iteration in every run and in replay, whatever was dropped or restarted.
"""

import hashlib
import math
import random
from collections.abc import Callable
from statistics import NormalDist
from typing import Any, Final

_STANDARD: Final = NormalDist()


def digest(seed: int, *key: int | str) -> int:
    """Hash the seed and `key` to 64 bits."""
    text = "/".join(map(str, (seed, *key))).encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=8, person=b"backupsync-inj").digest(), "big")


def uniform(seed: int, *key: int | str) -> float:
    """Return a pseudo-random number strictly between 0 and 1, determined by `seed` and `key` alone."""
    return ((digest(seed, *key) >> 12) + 0.5) * 2.0**-52


def normal(u: float, mean: float, deviation: float) -> float:
    """Quantile of the normal distribution at u."""
    return mean + deviation * _STANDARD.inv_cdf(u)


def lognormal(u: float, sigma: float) -> float:
    """Quantile at u of the lognormal distribution with median 1, whose log has standard deviation `sigma`."""
    return math.exp(normal(u, 0.0, sigma))


def gumbel(u: float, loc: float, scale: float) -> float:
    """Quantile at u of the Gumbel distribution (of maxima)."""
    return loc - scale * math.log(-math.log(u))


def exponential(u: float, mean: float) -> float:
    """Quantile at u of the exponential distribution."""
    return -mean * math.log1p(-u)


def pareto(u: float, alpha: float) -> float:
    """Quantile at u of the Pareto distribution with minimum 1; 1e100 at most."""
    return float(max(1.0 - u, 1e-100**alpha) ** (-1.0 / alpha))


def beta(alpha: float, beta_: float, seed: int, *key: int | str) -> float:
    """Return a Beta(alpha, beta) sample from a generator seeded with `seed` and `key`."""
    return random.Random(digest(seed, *key)).betavariate(alpha, beta_)


class Sampler:
    """Draws the random numbers of one rule in one step. The simulator's subclass draws whole arrays."""

    def __init__(self, seed: int, key: Callable[[str], tuple[int | str, ...]]) -> None:
        """Each number is a hash of `seed` and of the `key` for its label, which names the draw."""
        self._seed = seed
        self._key = key

    def uniform(self, label: str = "") -> Any:
        """Draw from Uniform(0, 1). `label` names the draw: the same label gives the same value."""
        return uniform(self._seed, *self._key(label))

    def draw(self, quantile: Callable[..., float], *parameters: float, label: str = "") -> Any:
        """Return `quantile(u, *parameters)` for a uniform `u`. The same label gives the same `u`."""
        return quantile(self.uniform(label), *parameters)

    def beta(self, alpha: float, beta_: float, label: str) -> Any:
        """Draw a Beta(alpha, beta) value. By its `label`, the rule decides if all ranks get the same one."""
        return beta(alpha, beta_, self._seed, *self._key(label))

    def where(self, condition: Any, then: Any, otherwise: Any) -> Any:
        """Return `then` if `condition` holds, and else `otherwise`; a subclass does so for whole arrays."""
        return then if condition else otherwise
