"""The worlds that rules are judged in: the profiles of examples/profiles/, at random moments on random ranks.

Each makes an injection profile from a seed. Sources of the figures: the comments of examples/profiles/*.yaml.
What is slow for good begins after the warm-up, in the first third of the job, and belongs to the first
attempt of its rank unless said otherwise: a replacement stands on another machine.
"""

import random
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from backupsync.inject import Profile
from backupsync_client.simulate.world import Shape

Rules = list[dict[str, Any]]
HEALTHY: Final[Rules] = [{"kind": "Normal", "deviation": 0.005}]
TAIL: Final[Rules] = [
    {"kind": "BetaBinomialTail", "alpha": 3.10, "beta": 209.5, "threshold": 1.379, "meanExcess": 0.7}
]
GUMBEL: Final[Rules] = [{"kind": "Gumbel", "loc": 0.954, "scale": 0.1115}]


class Scenario(NamedTuple):
    """A kind of world."""

    name: str
    what: str
    rules: Callable[[random.Random, Shape, float], Rules]
    """From a generator, the shape and the seconds of a healthy step."""
    heals_by_restart: bool = False
    """What persists belongs to the process and not to its machine."""

    def profile(self, seed: int, shape: Shape, step_seconds: float) -> Profile:
        """Return the profile of one job."""
        draw = random.Random(f"{self.name}/{seed}")
        rules = self.rules(draw, shape, step_seconds)
        made = {"seed": draw.getrandbits(62), "stepSeconds": step_seconds, "rules": rules}
        return Profile.model_validate(made)


def _noise(rules: Rules) -> Callable[[random.Random, Shape, float], Rules]:
    return lambda _draw, _shape, _step: rules


def _slow(
    noise: Rules, factor: float, count: Callable[[Shape], int] = lambda _: 1, **binding: Any
) -> Callable[[random.Random, Shape, float], Rules]:
    def rules(draw: random.Random, shape: Shape, _step: float) -> Rules:
        ranks = draw.sample(range(shape.workers), min(count(shape), shape.workers))
        first = _onset(draw, shape)
        bound = {"attempts": [1], **binding}
        lasting = {"kind": "Persistent", "factor": factor, "ranks": sorted(ranks), "firstIteration": first}
        return [*noise, {**lasting, **{key: value for key, value in bound.items() if value is not None}}]

    return rules


def _onset(draw: random.Random, shape: Shape) -> int:
    warm = 8 * shape.window_iterations
    return draw.randrange(warm, max(warm + 1, shape.iterations // 3))


def _pauses(_draw: random.Random, _shape: Shape, step: float) -> Rules:
    # Of 0.1-0.5 s where a step takes 0.1 s: in steps, so that they weigh as much at any pace.
    return [*HEALTHY, {"kind": "Pause", "every": 500, "minimumSeconds": step, "maximumSeconds": 5 * step}]


def _episodes(draw: random.Random, shape: Shape, step: float) -> Rules:
    """Each worker about every two hours 1.5-3 times slower, for 30 s to 10 min."""
    return [*HEALTHY, *_spells(draw, shape, step, every=7200, shortest=30, longest=600)]


def _spells(
    draw: random.Random, shape: Shape, step: float, *, every: float, shortest: float, longest: float
) -> Rules:
    """Spells of 1.5-3 times, of log-uniform length in seconds, on each worker at its own times."""
    rules: Rules = []
    for rank in range(shape.workers):
        at = draw.expovariate(step / every)
        while at < shape.iterations:
            lasts = max(1, round(shortest * (longest / shortest) ** draw.random() / step))
            slow = {"kind": "Persistent", "factor": draw.uniform(1.5, 3.0), "ranks": [rank]}
            rules.append({**slow, "firstIteration": int(at), "iterations": lasts})
            at += lasts + draw.expovariate(step / every)
    return rules


def _bursts(draw: random.Random, shape: Shape, step: float) -> Rules:
    """Noisy neighbours: each worker about every 20 minutes 1.5-3 times slower, for 30 s to 3 min."""
    return [*GUMBEL, *_spells(draw, shape, step, every=1200, shortest=30, longest=180)]


def _deaths(draw: random.Random, shape: Shape, step: float) -> Rules:
    """Each worker dies about every two hours and comes back in place."""
    rules = list(HEALTHY)
    for rank in range(shape.workers):
        at, start = draw.expovariate(step / 7200), 0
        while at < shape.iterations:
            rules.append(
                {
                    "kind": "Kill",
                    "ranks": [rank],
                    "firstIteration": int(at),
                    "attempts": None,
                    "starts": [start],
                }
            )
            at, start = at + draw.expovariate(step / 7200), start + 1
    return rules


def _job_wide(draw: random.Random, shape: Shape, step: float) -> Rules:
    """Half of the workers share a switch that is slow for half an hour: no replacement helps, time does.

    At least b + 2 of them: b + 1 slow workers of a small job look like (j), and are dealt with like it.
    """
    count = min(max(shape.backups + 2, shape.workers // 2), shape.workers)
    slow = {"kind": "Persistent", "factor": 2.0, "ranks": sorted(draw.sample(range(shape.workers), count))}
    return [
        *HEALTHY,
        {**slow, "firstIteration": _onset(draw, shape), "iterations": max(1, round(1800 / step))},
    ]


def _data(_draw: random.Random, _shape: Shape, _step: float) -> Rules:
    ticket = {"drawnBy": "Ticket"}
    return [GUMBEL[0] | ticket, {"kind": "Sometimes", "probability": 0.05, "factor": 1.8, **ticket}]


SCENARIOS: Final = (
    Scenario("healthy", "(a) 0.5 % jitter", _noise(HEALTHY)),
    Scenario("tail", "(b) a shared data centre's rare, bursty slow steps", _noise(TAIL)),
    Scenario("gumbel", "(c) independent slow steps, log-sd 0.14", _noise(GUMBEL)),
    Scenario("persistent", "(d) one worker 2.36 × slower, on its machine", _slow(HEALTHY, 2.36)),
    Scenario("double", "one worker 2 × slower amid (c)", _slow(GUMBEL, 2.0)),
    Scenario("double-tail", "one worker 2 × slower amid (b)", _slow(TAIL, 2.0)),
    Scenario("crawl", "one worker 10 × slower amid (c)", _slow(GUMBEL, 10.0)),
    Scenario("leak", "one worker 2 × slower amid (c) until its process restarts", _slow(GUMBEL, 2.0), True),
    Scenario("slightly-slow", "(e) one worker 1.1 × slower: no reason to replace it", _slow(HEALTHY, 1.10)),
    Scenario("pauses", "(f) garbage collection every 500 steps", _pauses),
    Scenario("episodes", "(g) 30 s to 10 min of 1.5-3 ×, then well again", _episodes),
    Scenario("bursts", "(c) with bursts of 30 s to 3 min of 1.5-3 ×", _bursts),
    Scenario("deaths", "(h) workers die and come back", _deaths),
    Scenario("data", "(i) slow mini-batches, whoever has them", _data),
    Scenario(
        "beyond", "(j) b + 1 workers 2.36 × slower", _slow(HEALTHY, 2.36, lambda shape: shape.backups + 1)
    ),
    Scenario("follows-rank", "one rank 2 × slower on every machine", _slow(HEALTHY, 2.0, attempts=None)),
    Scenario("job-wide", "half of the workers 2 × slower for half an hour", _job_wide),
)
