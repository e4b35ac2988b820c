"""`-m package.module` runs with a chief as it does with python."""

from pathlib import Path

import pytest
import yaml
from real_jobs.threaded_job import failed_with
from typer.testing import CliRunner

from backupsync.spec.job import RANDOM_SEED_LABEL
from backupsync_client.cli.app import app

TRAIN = """
import sys, torch, backupsync
from . import STEPS

model = backupsync.prepare(torch.nn.Linear(1, 1))
for _ in range(STEPS):
    backupsync.backward(lambda: model(torch.randn(2, 1)).mean())
torch.save((__name__, sys.argv), "result.pt")
"""


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "no-cluster"))
    Path("project").mkdir()
    for name, text in {"__init__": "STEPS = 2", "__main__": TRAIN, "train": TRAIN}.items():
        Path("project", f"{name}.py").write_text(text)


def manifest_of(command, arguments):
    result = CliRunner().invoke(app, f"{command} --dry-run {arguments}")
    assert result.exit_code == 0, result.output
    return result.stdout


def run(job, arguments):
    job.manifest.write_text(manifest_of("run", f"--name {job.name} {arguments}"))
    return job.run()


@pytest.mark.integration
@pytest.mark.parametrize(("module", "file"), [("project.train", "train.py"), ("project", "__main__.py")])
def test_a_module_trains_with_its_arguments(scripts, module, file):
    assert run(scripts.job, f"-m {module} --workers 9") == 0, scripts.job.explain()
    assert scripts.result == ("__main__", [str(Path("project", file).resolve()), "--workers", "9"])
    assert not scripts.warnings


@pytest.mark.integration
@pytest.mark.parametrize(
    ("arguments", "words"),
    [("project/train.py", "-m project.train"), ("-m absent.train", "no module absent")],
)
def test_a_wrong_target_is_explained(scripts, arguments, words):
    assert run(scripts.job, arguments) == 1
    assert words in failed_with(scripts.job)[1]


@pytest.mark.parametrize(
    ("option", "labels"), [("", {RANDOM_SEED_LABEL: "true"}), ("--set training.seed=0", None)]
)
def test_submit_uploads_the_package_and_labels_a_job_without_a_seed(option, labels):
    program, job = yaml.safe_load_all(manifest_of("submit", f"{option} -m project.train"))
    assert len(program["data"]) == 3
    assert job["spec"]["program"] == {"module": "project.train", "chief": True}
    assert (job["metadata"]["name"], job["metadata"].get("labels")) == ("project-train", labels)
