"""A manifest that enforces the replacement of stragglers can be tried with one worker."""

import pytest
from message_facts import mentions
from real_jobs.local_job import LocalJob

from backupsync_client.cli.validation import check_job, read_job


@pytest.mark.parametrize("rule", ["BreakEven", "Threshold"])
@pytest.mark.parametrize("mode", ["Enforce", "DryRun"])
def test_a_mode_that_needs_peers_only_warns(tmp_path, mode, rule):
    job = LocalJob(tmp_path, "one").write(aggregation={"workers": 1}, stragglers={"mode": mode, "rule": rule})
    problems, (warning,) = check_job(job.manifest, read_job(job.manifest))
    assert problems == []
    assert mentions(warning, "stragglers.mode", mode, "one worker", "Observe")
