"""The one account of a job's time."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from backupsync.analysis.waiting.slow_workers import SlowWorker
from backupsync.analysis.waiting.time_shares import PARTS, describe_shares, time_shares
from backupsync.analysis.waiting.totals import Finding, TimeBreakdown
from backupsync.protocol.status_fields import JobTime

RATIOS = st.floats(0, 1)
MEASURED_PARTS = sorted(PARTS.keys() - {"computing", "restarts", "repeated_work"})


@given(st.dictionaries(st.sampled_from(MEASURED_PARTS), RATIOS), RATIOS, RATIOS)
def test_the_parts_add_up_before_and_after_rounding(measured, restart_ratio, repeated_share):
    shares = time_shares(measured, restart_ratio, (1 - restart_ratio) * repeated_share)
    assert sum(shares.values()) == pytest.approx(1)
    assert sum(map(int, re.findall(r"(\d+)%", describe_shares(shares)))) == 100


def test_a_finding_has_the_same_figure_as_its_part_also_after_restarts():
    slow = Finding(cause="compute", ratio=0.5, ranks=(2,), message="waiting for rank 2")
    breakdown = TimeBreakdown(waiting_ratio=0.55, communication_ratio=0.1, findings=(slow,))
    time = JobTime(training_seconds=45, slow_worker_seconds=35, restart_seconds=20)
    assert breakdown.lines(time.restart_ratio) == [
        "the job's time: 28% computing, 40% waiting for slow workers, 4% waiting for other workers "
        "(late but not persistently slow), 8% communicating, 20% restarting or waiting for nodes",
        "  40% waiting for rank 2",
    ]


@pytest.mark.parametrize(
    ("slow_workers", "part"), [((), "other_waiting"), ((SlowWorker(rank=1, cause="data"),), "slow_workers")]
)
def test_a_stalling_loader_counts_as_a_slow_worker_only_once_that_is_confirmed(slow_workers, part):
    findings = (Finding(cause="data", ratio=0.3, ranks=(1,)),)
    assert (
        TimeBreakdown(waiting_ratio=0.3, findings=findings, slow_workers=slow_workers).shares()[part] == 0.3
    )
