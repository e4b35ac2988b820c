"""A worker that exceeds the thresholds while its program has an extra busy thread."""

import pytest
from msgspec import structs

from backupsync.spec import StragglerRule

from .simulated_job import SimulatedJob


class JobWithThread(SimulatedJob):
    """Worker 0 has the thread."""

    def _sample(self, member):
        return structs.replace(super()._sample(member), extra_busy_threads=int(member.rank == 0))


@pytest.mark.parametrize(
    ("rule", "slow_rank", "remediated"),
    [
        (StragglerRule.BREAK_EVEN, 0, set()),
        (StragglerRule.BREAK_EVEN, 1, {1}),
        (StragglerRule.THRESHOLD, 0, {0}),
    ],
)
def test_only_the_break_even_rule_spares_it_and_still_judges_the_others(rule, slow_rank, remediated):
    job = JobWithThread(workers=5, backups=0).slow(slow_rank)
    job.scene["rule"] = rule
    job.warm().close(job.spec.patience.without_slack)
    assert {step.rank for step in job.steps} == remediated
    assert ("StragglerDetected" in job.reasons()) == bool(remediated)
