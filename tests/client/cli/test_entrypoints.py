"""Static checks of `spec.program.entrypoint`."""

import pytest
from message_facts import mentions
from real_jobs.local_job import LocalJob

from backupsync_client.cli.validation import check_entrypoint, check_job, read_job

PROGRAM = """
raise SystemExit("nobody runs this")
from other import Elsewhere
class Mine: pass
Made = type("Made", (), {})
"""


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "mine.py").write_text(PROGRAM)
    (tmp_path / "open.py").write_text("from mine import *\n")
    (tmp_path / "lazy.py").write_text("def __getattr__(name): return dict\n")
    (tmp_path / "torn.py").write_text("class Mine(:\n")
    (tmp_path / "fast.cpython-311.so").write_bytes(b"\x7fELF")
    (tmp_path / "whole").mkdir()
    (tmp_path / "whole" / "__init__.py").write_text("from whole.part import Part\n")
    (tmp_path / "whole" / "part.py").write_text("class Part: pass\n")
    return tmp_path


@pytest.mark.parametrize(
    "entrypoint",
    [
        "mine:Mine",
        "mine:Elsewhere",
        "mine:Made",
        "open:Any",
        "lazy:Any",
        "fast:Any",
        "whole:Part",
        "whole.part:Part",
    ],
)
def test_a_plausible_entrypoint_passes_without_being_run(folder, entrypoint):
    assert check_entrypoint(entrypoint, folder) == ([], [])


@pytest.mark.parametrize(
    ("entrypoint", "facts"),
    [
        ("mine:Mnie", ["no class Mnie", "Mine?"]),
        ("mine.py:Mine", ["not a package", "mine:Mine?"]),
        ("whole.prat:Part", ["there is no module 'prat' in"]),
        ("torn:Mine", ["is not valid Python: invalid syntax"]),
    ],
)
def test_a_wrong_entrypoint_is_reported_with_a_remedy(folder, entrypoint, facts):
    (problem,), remarks = check_entrypoint(entrypoint, folder)
    assert str(problem).startswith(f"spec.program.entrypoint = '{entrypoint}': ")
    assert mentions(problem.remedy, *facts)
    assert remarks == []


def test_a_missing_module_may_be_in_the_image(folder):
    problems, (remark,) = check_entrypoint("mien:Mine", folder)
    assert problems == []
    assert mentions(remark, "not checked", "no module 'mien'")
    assert remark.endswith("did you mean mine?")


@pytest.mark.parametrize(
    ("source", "optimizer", "is_refused"),
    [
        ("class Mine(Program):\n    def configure_optimizers(self): ...", None, True),
        ("class Mine(Program): ...", {"name": "SGD", "lr": 0.1}, False),
        ("class Mine(Program):\n    def optimizer(self, model): ...", None, False),
        ("class Mine(Program): ...\nMine.optimizer = build", None, False),
        ("class Mine(Recipe): ...", None, False),
        ("@with_muon\nclass Mine(Program): ...", None, False),
    ],
)
def test_a_job_that_certainly_has_no_optimizer_is_invalid(tmp_path, source, optimizer, is_refused):
    job = LocalJob(tmp_path, "mine")
    job.write(program={"entrypoint": "mine:Mine"}, training={"optimizer": optimizer})
    (job.directory / "mine.py").write_text(source)
    problems, _ = check_job(job.manifest, read_job(job.manifest))
    assert len(problems) == is_refused
    assert all(mentions(each.remedy, "optimizer(self, model)", "training.optimizer") for each in problems)
