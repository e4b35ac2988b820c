"""A simulator of straggler rules: jobs with backup workers by the hour, in fractions of a second.

The world (`world`) takes step times from an injection profile (`pace`), ends an iteration by its N-th arrival
and makes the aggregator's windows (`windows`); rules (`rules`, `assessing`) judge them, and `score` keeps the
account of whom they struck, found and saved. Needs numpy, as the data plane does.
"""

from backupsync_client.simulate.assessing import ours
from backupsync_client.simulate.compare import ALL, Asked, Comparison, Line, compare
from backupsync_client.simulate.contenders import NEVER, ORACLE, PEERS, Rule
from backupsync_client.simulate.run import FIRST_SEED, TUNING_SEEDS, Setting, simulate
from backupsync_client.simulate.scenarios import SCENARIOS, Scenario
from backupsync_client.simulate.score import Found, Score, total
from backupsync_client.simulate.tables import render
from backupsync_client.simulate.world import Shape

__all__ = [
    "ALL",
    "FIRST_SEED",
    "NEVER",
    "ORACLE",
    "PEERS",
    "SCENARIOS",
    "TUNING_SEEDS",
    "Asked",
    "Comparison",
    "Found",
    "Line",
    "Rule",
    "Scenario",
    "Score",
    "Setting",
    "Shape",
    "compare",
    "ours",
    "render",
    "simulate",
    "total",
]
