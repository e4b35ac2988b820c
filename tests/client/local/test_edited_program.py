"""The program's files are edited while its job trains."""

import json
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
RESUMES = """
import json, os, pathlib, time, torch, torch.distributed as dist
from project import data

SCRIPT = 1
state = pathlib.Path(__file__).with_name("state.txt")


class Examples(torch.utils.data.Dataset):
    def __len__(self):
        return 1

    def __getitem__(self, _):
        return SCRIPT, data.VALUE


if __name__ == "__main__":
    json.loads(pathlib.Path("config.json").read_text())
    resumed = state.exists()
    if resumed:
        import resuming
    [loaded] = torch.utils.data.DataLoader(Examples(), None, num_workers=1, multiprocessing_context="CONTEXT")
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    state.touch()
    while not resumed:
        model(torch.ones(1)).backward()
        optimizer.step()
        assert not os.path.exists("crash")
        time.sleep(0.02)
    result = pathlib.Path(data.__file__).with_name(f"result-{dist.get_rank()}")
    result.write_text(str([SCRIPT, data.VALUE, resuming.VALUE, *loaded]))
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


def write_project(job, version: int, context: str = "fork") -> None:
    files = {
        "train.py": RESUMES.replace("SCRIPT = 1", f"SCRIPT = {version}").replace("CONTEXT", context),
        "project/__init__.py": "",
        "project/data.py": f"VALUE = {version}",
        "resuming.py": f"VALUE = {version}",
    }
    (job.directory / "project").mkdir(exist_ok=True)
    for name, text in files.items():
        (job.directory / name).write_text(text)


def start_resuming(job, *options: str, workers: int = 1, **program: str) -> None:
    (job.directory / "config.json").write_text("1")
    spec = {
        "program": (program or {"script": "train.py"}) | {"ddp": True, "resumes": True},
        "aggregation": {"workers": workers, "backupWorkers": 0},
        "training": {},
    }
    job.manifest.write_text(yaml.safe_dump(job_document({"name": job.name}, spec)))
    job.start(*options).wait(lambda: job.iteration > 2)


def versions_used(job) -> list[set[int]]:
    """Wait for the job's success, and return the versions of the code that each rank has run."""
    assert job.finish() == 0, job.explain()
    return [set(json.loads(file.read_text())) for file in job.directory.glob("project/result-*")]


def test_ranks_that_restart_after_an_edit_run_the_jobs_own_version(job):
    write_project(job, 1, "forkserver")
    start_resuming(job)
    write_project(job, 22, "forkserver")
    (job.directory / "crash").touch()
    assert versions_used(job) == [{1}]
    assert job.status.ranks[0].attempts == 2
    assert "ProgramEdited" not in job.status.remarked


def test_a_new_worker_runs_the_jobs_own_module_although_it_was_deleted(job):
    write_project(job, 1)
    start_resuming(job, "--standalone", workers=2, module="train")
    write_project(job, 22)
    (job.directory / "train.py").unlink()
    job.kill(job.worker_pid(1))
    assert versions_used(job) == [{1}, {1}]


@pytest.mark.parametrize("stop", ["Ctrl-C", "suspension"])
def test_a_ddp_job_that_its_user_resumes_runs_the_edited_code(job, stop):
    write_project(job, 1)
    start_resuming(job)
    write_project(job, 22)
    if stop == "Ctrl-C":
        job.interrupt()
        job.finish()
        job.start()
    else:
        job.call("suspend", job.name, "--local")
        job.wait(lambda: job.status.phase == "Suspended")
        job.call("resume", job.name, "--local")
    assert versions_used(job) == [{22}]


def test_ranks_do_not_restart_with_an_edited_configuration(job):
    write_project(job, 1)
    start_resuming(job)
    (job.directory / "config.json").write_text("2")
    job.wait(lambda: "ProgramEdited" in job.status.remarked)
    (job.directory / "crash").touch()
    assert job.finish() == 1
    (failed,) = (condition for condition in job.status.conditions if condition.type == "Failed")
    assert failed.reason == "ProgramDiffers"
    assert mentions(failed.message, "config.json", "undo the change", "--resume")
    job.start("--resume")
    assert versions_used(job) == [{1}]
