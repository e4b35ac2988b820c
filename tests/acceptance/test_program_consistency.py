"""Workers that start later have the same starting weights as the first, and none trains an edited program."""

import pytest
import torch
from message_facts import mentions
from safetensors.torch import load_file, save_file

FOREVER = {"iterations": 10**7}


def warnings_of(job):
    return {remark.reason: remark.fact for remark in job.status.progress.remarks}


def test_every_copy_made_after_attach_has_the_starting_weights(jobs):
    job = jobs("reference")
    source = job.directory / "runs" / "first" / "model.safetensors"
    source.parent.mkdir(parents=True)
    save_file({"weight": torch.full((1, 4), 3.0)}, source)
    job.write(
        program={"entrypoint": None, "script": "reference_copy.py"},
        aggregation={"workers": 1},
        worker={"processes": 2},
        training={**FOREVER, "initFrom": str(source.parents[1])},
    ).start()
    job.wait_for_iteration(11)
    source.write_bytes(b"overwritten by another run")
    assert job.stop() == 130, job.explain()
    job.start().wait_for_more(3)
    assert job.stop() == 130, job.explain()
    assert [file.read_text() for file in job.directory.glob("reference-*")] == ["3.0"] * 4
    assert not warnings_of(job)


EDITABLE = """
import json, os, pathlib, tiny
from backupsync import join

here = pathlib.Path(__file__).parent
settings = json.loads((here / "settings.json").read_text())
with join() as session:
    output = here / "run_config.json"
    if output.exists():
        output.read_text()
    program = tiny.Tiny()
    model = session.attach(program.model(), program.dataset())
    for _ in session:
        import imported_late
        output.write_text(json.dumps(os.getpid()))
        session.push(program.loss(model, session.batch()))
"""


def test_a_worker_that_runs_edited_files_is_turned_away_until_a_resume_with_them(jobs):
    job = jobs("edited")
    files = {"train.py": EDITABLE, "settings.json": "1", "imported_late.py": "", "unused.py": ""}
    for name, text in (files | {"run_config.json": "0"}).items():
        (job.directory / name).write_text(text)

    def edit(*names):
        for name in names:
            with (job.directory / name).open("a") as file:
                file.write("\n")

    job.write(
        program={"entrypoint": None, "script": "train.py"},
        aggregation={"maxRequeues": 1},
        training=FOREVER,
        runPolicy={"backoffLimit": 1},
    ).start()
    job.wait_for_iteration(1)
    edit("unused.py")
    job.kill(job.worker_pid(1))
    job.wait_until_accepted(1, 2)
    assert not job.status.remarks
    edit("imported_late.py")
    job.kill(job.worker_pid(0))
    assert job.finish() == 1, job.explain()
    (failed,) = (condition for condition in job.status.conditions if condition.type == "Failed")
    assert failed.reason == "ProgramDiffers"
    assert mentions(failed.message, "worker 0 (attempt 4)", "of imported_late.py;", "resume the job")
    assert not warnings_of(job).keys() & {"ProgramChanged", "MiniBatchesLeftOut"}
    stopped_at = job.traced_iterations()
    edit("train.py", "settings.json", "tiny.py")
    job.start(resume=True).wait_for_more(1)
    assert job.stop() == 130, job.explain()
    assert "of train.py, tiny.py, settings.json than" in warnings_of(job)["ProgramChanged"]
    assert f"at iteration {stopped_at} " in warnings_of(job)["ProgramChanged"]


EDITS_ITSELF = """
from pathlib import Path
import backupsync, contextlib, time, torch

TARGET = 1.0

class Target(backupsync.Program):
    def model(self):
        return torch.nn.ParameterDict({"weight": torch.zeros(4), "bias": torch.zeros(4)})

    def dataset(self):
        return torch.arange(1024)

    def loss(self, model, batch):
        path = Path(__file__)
        if backupsync.current_iteration().ticket >= 10:
            with contextlib.suppress(FileExistsError):
                path.with_name("edited").touch(exist_ok=False)
                path.write_text(path.read_text().replace("TARGET = 1.0", "TARGET = 5.00", 1))
        time.sleep(0.01)
        return sum((tensor - TARGET).square().sum() for tensor in model.values())
"""


@pytest.mark.parametrize(
    "sections",
    [{}, {"aggregation": {"shards": 2}}, {"worker": {"processes": 2}}],
    ids=["plain", "shards", "processes"],
)
def test_the_model_is_that_of_the_program_with_which_the_job_has_started(jobs, sections):
    job = jobs("target")
    (job.directory / "target.py").write_text(EDITS_ITSELF)
    aggregation = {"belowQuorum": {"policy": "Redistribute"}} | sections.get("aggregation", {})
    changes = {"program": {"entrypoint": "target:Target"}, "training": FOREVER}
    job.write(**changes | sections | {"aggregation": aggregation}).start()
    job.wait(lambda: "\nTARGET = 5.00" in (job.directory / "target.py").read_text())
    job.wait(lambda: job.iteration > 0)
    job.kill(job.worker_pid(1))
    job.wait(lambda: job.status.refused_at is not None)
    assert mentions(job.status.remarks[0].message, "worker 1", "target.py")
    job.wait_for_more(100)
    assert job.stop() == 130, job.explain()
    assert sum(history.crashes_total for history in job.status.ranks) == 1, "only the killed worker"
    job.call("get-model", job.name, "--local", "--out", "model")
    weight = load_file(job.directory / "model" / "model.safetensors")["weight"]
    torch.testing.assert_close(weight, torch.ones(4), rtol=0, atol=1e-3)
