"""Jobs with real processes, run by the local backend in a thread or by the command line."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from real_jobs.local_job import jobs_of
from real_jobs.threaded_job import ThreadedJob, copy_programs


@pytest.fixture
def jobs(tmp_path: Path, fork_server: None) -> Iterator[Callable[[str], ThreadedJob]]:
    with jobs_of(ThreadedJob, tmp_path) as make:
        yield make


@pytest.fixture(scope="module")
def module_jobs(
    tmp_path_factory: pytest.TempPathFactory, fork_server: None
) -> Iterator[Callable[[str], ThreadedJob]]:
    """Jobs shared by the tests of one module."""
    with jobs_of(ThreadedJob, tmp_path_factory.mktemp("jobs")) as make:
        yield make


@pytest.fixture(scope="session")
def programs() -> Callable[[Path], None]:
    """Copies the programs of these tests into a directory."""
    return copy_programs
