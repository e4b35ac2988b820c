"""What `backupsync run` shows of a job's parameter groups."""

import pytest
from real_jobs.local_job import LocalJob

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("fork_server")]


def test_a_refused_group_is_printed_once(tmp_path):
    with LocalJob(tmp_path, "groups") as job:
        job.write(training={"optimizer": {"lr": 0.1, "groups": [{"match": ["stem"]}]}})
        assert job.run() == 1
        assert job.output.count("matches no trainable parameter") == 1
