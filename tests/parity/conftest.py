"""Jobs of public architectures."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from real_jobs.threaded_job import ThreadedJob


@pytest.fixture
def job(tmp_path: Path, fork_server: None) -> Iterator[ThreadedJob]:
    # Cleaning up kills the processes whose command line has the job's name; the forkserver's has "parity".
    with ThreadedJob(tmp_path, "parity-job") as made:
        yield made
