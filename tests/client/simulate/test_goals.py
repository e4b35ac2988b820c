"""BackupSync's threshold rule meets its goals on seeds that were not used for tuning."""

import pytest

from backupsync.spec import StragglerSpec
from backupsync_client.simulate.comparison import FIRST_SEED, compare
from backupsync_client.simulate.job_model import JobShape
from backupsync_client.simulate.scenarios import builtin_scenarios
from backupsync_client.simulate.straggler_rules import THIRD_PARTY_RULES, backupsync_rule

SPEC = StragglerSpec(rule="Threshold")
JOBS = 2


@pytest.fixture(scope="module")
def result():
    shape = JobShape()
    seeds = range(FIRST_SEED, FIRST_SEED + JOBS)
    return compare(
        builtin_scenarios([], shape, seeds, 2.0),
        [backupsync_rule(SPEC, shape), *THIRD_PARTY_RULES],
        shape,
        FIRST_SEED,
    )


def test_few_healthy_workers_are_replaced(result):
    [mine] = [line for line in result.totals if line.rule == "ours"]
    assert mine.false_per_10000 <= 0.2
    worst = max(line.false_per_10000 for line in result.lines if line.rule == "ours")
    assert worst <= 0.2, "in no scenario either"


def test_every_straggler_is_found_in_time(result):
    mine = [line for line in result.lines if line.rule == "ours" and line.stragglers]
    assert {line.scenario for line in mine} >= {"persistent", "double", "double-tail", "beyond"}
    assert all(line.found == line.stragglers for line in mine)
    assert max(line.delay_windows_max or 0 for line in mine) <= SPEC.patience.with_slack + 1


def test_no_third_party_rule_is_better_in_both_false_positives_and_delay(result):
    mine, *peers = result.totals
    for peer in peers:
        assert peer.false_per_10000 > mine.false_per_10000 or (
            peer.delay_windows_median is not None
            and mine.delay_windows_median is not None
            and peer.delay_windows_median >= mine.delay_windows_median
        ), peer.rule


def test_third_party_rules_also_detect_stragglers(result):
    shares = {line.rule: line.found / line.stragglers for line in result.totals}
    assert min(shares.values()) > 0.9
