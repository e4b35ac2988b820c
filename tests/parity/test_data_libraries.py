"""Jobs on the streams of real libraries train on what a DataLoader reads, also after a stop and a resume."""

import importlib.util
import json
import re
import shutil
import sys
from itertools import product
from pathlib import Path

import forked_python
import library_programs
import pytest
from library_programs import BATCH, LENGTH, MODULES
from real_jobs.threaded_job import failed_with

from backupsync.checkpoints.layout import DOCUMENT
from backupsync.report.trace_history import History
from backupsync.trace import Noticed, Resumed

pytestmark = pytest.mark.parity
PAGE = Path(__file__).parents[2] / "docs" / "advanced" / "streams.md"


def write_data(job, library, first=0):
    # In its own process, because the libraries leave files open and keep shared memory.
    command = [sys.executable, "library_programs.py", library, str(first)]
    prepared = forked_python.run(command, cwd=job.directory, capture_output=True, text=True)
    assert prepared.returncode == 0, prepared.stderr


def write(job, library, loaders):
    module = MODULES[library]
    if importlib.util.find_spec(module) is None:
        pytest.skip(f"{module} is not installed; `make parity` installs it")
    blocks = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    recipes = [block for block in blocks if re.search(rf"^(import|from) {module}\b", block, re.MULTILINE)]
    (job.directory / "recipes.py").write_text("".join(recipes[:1]))
    shutil.copy(library_programs.__file__, job.directory)
    (job.directory / "site-packages").symlink_to(library_programs.LIBRARIES)
    write_data(job, library)
    job.write(
        program={
            "entrypoint": "library_programs:Train",
            "args": {"library": library, "directory": str(job.directory)},
        },
        aggregation={"workers": 1, "backupWorkers": 1},
        training={"batchSize": BATCH, "iterations": None, "epochs": 2, "loader": {"workers": loaders}},
    )


def trained_in_order(job) -> list[int]:
    computed = {}
    for log in job.directory.glob("computed-*.log"):
        for line in log.read_text().splitlines():
            iteration, ticket, *numbers = map(int, line.split())
            computed[iteration, ticket] = numbers
    applied = [one for one in History.read(job.trace).gradients if one.outcome == "accepted"]
    applied.sort(key=lambda one: one.ticket)
    return [number for one in applied for number in computed[one.iteration, one.ticket]]


def warnings(job) -> dict[str, str]:
    """The message of each warning about the data, by its reason."""
    of_data = {"DataDiffers", "SameMiniBatches", "DataSetUnseen", "StreamReadAgain", "DataChanged"}
    return {line.reason: line.fact for line in job.lines(Noticed) if line.reason in of_data}


def has_stored_state(job) -> bool:
    newest = max(job.home.checkpoints.glob("checkpoint-*"))
    return json.loads((newest / DOCUMENT).read_text())["progress"]["stream"]["shared"] is not None


@pytest.mark.parametrize(
    ("library", "loaders"),
    [
        *product(["datasets", "webdataset", "litdata", "mosaic", "torchdata"], [0, 1]),
        ("webdataset with shuffle", 0),
        ("parallel litdata", 0),
        ("bare mosaic", 0),
        ("remote mosaic", 0),
    ],
)
def test_two_epochs_with_a_resume_are_those_of_a_dataloader(job, library, loaders):
    write(job, library, loaders)
    (job.directory / "slow").touch()
    job.start().wait_for_iteration(65)
    job.stop()
    assert has_stored_state(job) is (library in ("datasets", "litdata", "mosaic", "remote mosaic"))
    (job.directory / "slow").unlink()
    assert job.run(resume=True) == 0, job.explain()
    assert job.lines(Resumed)
    first, second = json.loads((job.directory / "plain.json").read_text())
    assert sorted(first) == sorted(second) == list(range(LENGTH))
    assert first != second
    assert trained_in_order(job) == first + second
    expected = {"StreamReadAgain"} if library in ("datasets", "parallel litdata", "bare mosaic") else set()
    assert set(warnings(job)) == expected, warnings(job)


@pytest.mark.parametrize("library", ["parallel litdata", "bare mosaic"])
def test_a_resume_with_other_files_is_refused(job, library):
    write(job, library, 0)
    (job.directory / "slow").touch()
    job.start().wait_for_iteration(65)
    job.stop()
    (job.directory / "slow").unlink()
    shutil.rmtree(job.directory / "data")
    write_data(job, library, first=LENGTH)
    assert job.run(resume=True) == 1, job.explain()
    assert failed_with(job)[0] == "DataChanged"


def test_two_workers_on_one_machine_can_begin_a_mosaic_stream_at_the_same_time(job):
    write(job, "mosaic", 0)
    command = [
        sys.executable,
        "-c",
        "import library_programs; library_programs.read_mosaic_in_two_processes()",
    ]
    result = forked_python.run(command, cwd=job.directory, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert result.stdout.split() == [str(LENGTH)] * 2


def test_a_mosaic_file_that_cannot_be_downloaded_fails_the_job(job):
    write(job, "remote mosaic", 0)
    (job.directory / "data" / "shard.00002.mds.zstd").unlink()
    assert job.run() == 1, job.explain()
    assert f"of {LENGTH} examples" in failed_with(job)[1]


@pytest.mark.parametrize("loaders", [0, 1])
def test_webdataset_without_seeds_has_each_example_once_and_a_new_order_in_each_epoch(job, loaders):
    write(job, "unseeded webdataset", loaders)
    (job.directory / "slow").touch()
    job.start().wait_for_iteration(65)
    job.stop()
    (job.directory / "slow").unlink()
    assert job.run(resume=True) == 0, job.explain()
    trained = trained_in_order(job)
    assert sorted(trained[:LENGTH]) == sorted(trained[LENGTH:]) == list(range(LENGTH))
    assert trained[:LENGTH] != trained[LENGTH:]
    assert warnings(job) == {}


def test_a_resampled_webdataset_has_the_same_samples_in_all_workers_and_new_ones_in_each_epoch(job):
    write(job, "resampled webdataset", 0)
    assert job.run() == 0, job.explain()
    trained = trained_in_order(job)
    assert len(trained) == 2 * LENGTH
    assert sorted(trained[:LENGTH]) != sorted(trained[LENGTH:])
    assert warnings(job) == {}
