"""Makes the script and its reference importable, and starts local jobs."""

import sys
from pathlib import Path

import pytest
from real_jobs import local_job

import backupsync.lightning  # noqa: F401 -- registers the name, also in a checkout that is not installed

sys.path.insert(0, str(Path(__file__).parent))


@pytest.fixture
def job(tmp_path, fork_server):
    with local_job.LocalJob(tmp_path / "job", "lightning") as job:
        yield job
