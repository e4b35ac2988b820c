"""Runs small scripts in forks of a process that has already imported their packages."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from real_jobs.threaded_job import ThreadedJob

from .small_scripts import Scripts


@pytest.fixture
def scripts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fork_server: None) -> Iterator[Scripts]:
    monkeypatch.chdir(tmp_path)
    with ThreadedJob(tmp_path, "script") as job:
        yield Scripts(job)
