"""Workers that start later have the same starting weights as the first, and an edited program is named."""

import torch
from message_facts import mentions
from safetensors.torch import save_file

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
import json, pathlib, tiny
from backupsync import join

here = pathlib.Path(__file__).parent
settings = json.loads((here / "settings.json").read_text())
with join() as session:
    output = here / "output.json"
    output.write_text(json.dumps(session.rank))
    output.read_text()
    program = tiny.Tiny()
    model = session.attach(program.model(), program.dataset())
    for _ in session:
        import imported_late
        session.push(program.loss(model, session.batch()))
"""


def test_a_worker_that_runs_edited_files_is_named_and_so_is_a_resume_with_them(jobs):
    job = jobs("edited")
    files = {"train.py": EDITABLE, "settings.json": "1", "imported_late.py": "", "unused.py": ""}
    for name, text in files.items():
        (job.directory / name).write_text(text)

    def edit(*names):
        for name in names:
            with (job.directory / name).open("a") as file:
                file.write("\n")

    job.write(program={"entrypoint": None, "script": "train.py"}, training=FOREVER).start()
    job.wait_for_iteration(1)
    for rank in (0, 1):
        job.wait_until_accepted(rank, 1)
    edit("unused.py")
    job.kill(job.worker_pid(1))
    job.wait_until_accepted(1, 2)
    edit("imported_late.py")
    job.kill(job.worker_pid(0))
    job.wait_until_accepted(0, 2)
    assert job.stop() == 130, job.explain()
    # Only the first difference is reported, so this also shows that unused.py has caused no warning.
    assert mentions(warnings_of(job)["ProgramDiffers"], "worker 0 (attempt 2)", "imported_late.py")
    assert "ProgramChanged" not in warnings_of(job)
    edit("train.py", "settings.json", "tiny.py")
    job.start().wait_for_more(1)
    assert job.stop() == 130, job.explain()
    assert "of train.py, tiny.py, settings.json than" in warnings_of(job)["ProgramChanged"]
    assert "at iteration 0 " not in warnings_of(job)["ProgramChanged"]
