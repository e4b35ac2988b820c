"""The program's files are edited while its job trains."""

import shutil
from pathlib import Path

import pytest
import yaml
from documents import job_document
from message_facts import mentions
from real_jobs.local_job import TINY

EDITS = [
    pytest.param("import time", "import tiem", "tiem", id="import"),
    pytest.param("def model(self):", "def model(self)", "SyntaxError", id="syntax"),
    pytest.param("class Tiny", "class Small", "has no class", id="class"),
    pytest.param("import time", "open('absent.yaml')", "absent.yaml", id="file"),
    pytest.param("import time", "import json; json.loads('{')", "JSONDecodeError", id="json"),
    pytest.param("Linear(4, 1)", "Linear(4, 2)", "differs from the job's: tensor 'weight'", id="model"),
    pytest.param(
        "x, y = batch", "x, y = bacth", "the job's program: it has a different version of tiny.py", id="loss"
    ),
]
TRAINS_WITH_DDP = """
import time, torch

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
while True:
    model(torch.ones(1)).backward()
    optimizer.step()
    time.sleep(0.02)
"""
LOOKS_BESIDE_ITSELF = """
import pathlib, sys, time
import early

here = pathlib.Path(sys.argv[1])
(here / "started").touch()
while not (here / "edited").exists():
    time.sleep(0.02)
import late
texts = [pathlib.Path(file).with_name("late.py").read_text() for file in (__file__, early.__file__)]
(here / "found").write_text("".join(texts))
"""


@pytest.mark.parametrize(("old", "new", "error"), EDITS)
def test_a_replacement_that_cannot_load_the_program_joins_once_that_is_corrected(job, old, new, error):
    job.write(
        program={"args": {"step_seconds": 0.05}},
        aggregation={"workers": 1, "backupWorkers": 1},
        training={"iterations": 10**6},
        runPolicy={"backoffLimit": 1},
    )
    job.start(PYTHONDONTWRITEBYTECODE="1")
    job.wait(lambda: job.iteration > 0 and all(member.joined for member in job.status.members))
    program = job.directory / "tiny.py"
    program.write_text(TINY.replace(old, new))
    job.kill(job.worker_pid(1))
    job.wait(lambda: job.status.ranks[1].start_failures >= 2)
    explanation = " ".join(job.call("explain", job.name, "--local").stdout.split())
    if "job's" in error:
        assert mentions(explanation, "turned away", error, "Undo the change"), explanation
    else:
        assert mentions(explanation, "WorkerCannotStart", error, "may have changed"), explanation
    program.write_text(TINY)
    job.wait(lambda: not job.status.remarks)
    assert (job.status.phase, job.status.ranks[0].attempts) == ("Running", 1)
    assert [member.rank for member in job.status.progress.members if member.state == "Live"] == [0, 1]


def test_a_job_whose_runner_was_killed_resumes_with_an_edited_program(job):
    job.write(aggregation={"workers": 1}, training={"iterations": 10**6}).start().wait_for_iteration(11)
    job.clean()
    job.wait_until_nothing_is_left()
    assert job.status.active
    (job.directory / "tiny.py").write_text(f"{TINY}\n")
    job.start().wait(lambda: "ProgramChanged" in job.status.remarked)


def publish(volume: Path, version: str, files: dict[str, str]) -> None:
    """Write a version of a ConfigMap into its volume, as the kubelet does."""
    (volume / version).mkdir()
    for name, text in files.items():
        (volume / version / name).write_text(text)
        if not (volume / name).is_symlink():
            (volume / name).symlink_to(f"..data/{name}")
    previous = (volume / "..data").resolve()
    (volume / "..data_tmp").symlink_to(version)
    (volume / "..data_tmp").replace(volume / "..data")
    if previous.name != "..data":
        shutil.rmtree(previous)


@pytest.mark.parametrize("kind", [{}, {"ddp": True}], ids=["script", "ddp"])
def test_a_running_script_still_finds_the_files_of_an_edited_config_map(job, kind):
    files = {"train.py": LOOKS_BESIDE_ITSELF, "early.py": "", "late.py": "1"}
    publish(job.directory, "..2026_01", files)
    program = {"script": "train.py", "argv": [str(job.directory)], **kind}
    spec = {"program": program, "aggregation": {"workers": 1, "backupWorkers": 0}}
    job.manifest.write_text(
        yaml.safe_dump(job_document({"name": job.name}, spec | ({"training": {}} if kind else {})))
    )
    job.start()
    job.wait((job.directory / "started").exists)
    publish(job.directory, "..2026_02", files | {"late.py": "2"})
    (job.directory / "edited").touch()
    job.finish()
    assert (job.directory / "found").read_text() == "22", job.explain()


def test_a_ddp_job_warns_when_its_config_map_is_edited(job):
    publish(job.directory, "..2026_01", {"train.py": TRAINS_WITH_DDP})
    spec = {
        "program": {"script": "train.py", "ddp": True},
        "aggregation": {"workers": 2, "backupWorkers": 0},
        "training": {},
    }
    job.manifest.write_text(yaml.safe_dump(job_document({"name": job.name}, spec)))
    job.start()
    job.wait(lambda: job.iteration > 5)
    assert "ProgramEdited" not in job.status.remarked
    publish(job.directory, "..2026_02", {"train.py": "import tiem"})
    job.wait(lambda: "ProgramEdited" in job.status.remarked)
