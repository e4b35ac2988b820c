"""A fast simulator that compares straggler detection rules on jobs with backup workers.

It takes step times from an injection profile, ends each iteration at the N-th gradient, builds the
aggregator's measurement windows, lets each rule act on them and scores the result. Requires NumPy.

- A row is one job under one rule, and an index into the simulator's arrays.
- A block is a run of iterations that the aggregator analyzes for slow workers. In `step_times`, it is the
  `BLOCK` iterations from `block * BLOCK` on.
- An episode is a slowdown of a machine that ends by itself.
- A true straggler is permanently slower than a healthy worker by at least the scenario's `straggler_factor`.
  Restarting or replacing any other worker is a false positive.
- A progress callback gets the fraction of the work that is done.
"""

from backupsync_client.simulate.comparison import (
    ALL,
    FIRST_SEED,
    TUNING_SEEDS,
    Comparison,
    NamedSetting,
    RuleResult,
    Setting,
    compare,
    simulate,
)
from backupsync_client.simulate.job_model import JobShape
from backupsync_client.simulate.scenarios import BREAK_EVEN_SCENARIOS, SCENARIOS, Scenario
from backupsync_client.simulate.scoring import Detection, Score, total
from backupsync_client.simulate.straggler_rules import (
    NEVER,
    ORACLE,
    THIRD_PARTY_RULES,
    Rule,
    backupsync_rule,
    other_backupsync_rule,
)
from backupsync_client.simulate.tables import render

__all__ = [
    "ALL",
    "BREAK_EVEN_SCENARIOS",
    "FIRST_SEED",
    "NEVER",
    "ORACLE",
    "SCENARIOS",
    "THIRD_PARTY_RULES",
    "TUNING_SEEDS",
    "Comparison",
    "Detection",
    "JobShape",
    "NamedSetting",
    "Rule",
    "RuleResult",
    "Scenario",
    "Score",
    "Setting",
    "backupsync_rule",
    "compare",
    "other_backupsync_rule",
    "render",
    "simulate",
    "total",
]
