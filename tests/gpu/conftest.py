"""Every test in this folder needs a CUDA device, real or mock. `make test-gpu` runs them."""

import os
from importlib import import_module
from pathlib import Path

import pytest
from real_jobs import local_job
from real_jobs.threaded_job import ThreadedJob


@pytest.fixture
def mock_cuda():
    """The module that controls the mock. A test that asks for it is skipped on real GPUs."""
    return pytest.importorskip("mock_cuda", reason="needs the mock, and these GPUs are real")


@pytest.fixture
def two_gpus():
    if import_module("torch").cuda.device_count() < 2:
        pytest.skip("needs two CUDA devices")


@pytest.fixture
def jobs(tmp_path, monkeypatch, fork_server):
    """A factory of local jobs, by name."""
    monkeypatch.chdir(tmp_path)
    with local_job.jobs_of(ThreadedJob, tmp_path) as make:
        yield make


@pytest.fixture
def job(jobs):
    return jobs()


@pytest.fixture(scope="session", autouse=True)
def race_log(tmp_path_factory):
    """The file to which the mock appends the data races of this process and of all that it starts."""
    path = tmp_path_factory.mktemp("mock_cuda") / "races.log"
    os.environ["MOCK_CUDA_RACE_LOG"] = str(path)
    return path


@pytest.fixture(autouse=True)
def races(race_log):
    """Fail a test that causes a data race. One that expects races calls this fixture to take them."""

    def take() -> list[str]:
        lines = race_log.read_text().splitlines() if race_log.exists() else []
        race_log.unlink(missing_ok=True)
        return lines

    yield take
    found = take()
    assert not found, "\n".join(dict.fromkeys(found))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent):
            item.add_marker(pytest.mark.gpu)


def pytest_runtest_setup():
    if not import_module("torch").cuda.is_available():
        pytest.skip("there is no CUDA device; `make test-gpu` uses a mock")
