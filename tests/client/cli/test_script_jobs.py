"""`run` and `submit` with a script in place of a manifest."""

import shlex
from pathlib import Path

import pytest
import yaml
from documents import manifest_text

from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.spec import parse_manifest
from backupsync_client.cli.job_source import JobOptions
from backupsync_client.cli.script_rerun import reason_to_replace
from backupsync_client.cluster.submission import read_submission
from backupsync_client.formatting import with_option
from backupsync_client.local.state_directory import JobDirectory, RunSettings

from .command_line import call, printed


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "no-cluster"))
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("print(1)\n")
    Path("job.yaml").write_text(manifest_text("workers: 4, backupWorkers: 2"))


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


@pytest.mark.parametrize("command", ["run", "submit"])
def test_everything_after_the_script_belongs_to_it(command):
    own = ["--lr", "3e-4", "--workers", "9", "-h", "--", "--name", "no", "y", "0o7", "", "a b", "b.py"]
    text = printed(f"{command} --dry-run --workers 6 --backup-workers=2 train.py {shlex.join(own)}")
    job = parse_manifest(text)
    size = job.spec.aggregation
    assert (job.metadata.name, job.spec.is_ddp, job.spec.program.argv) == ("train", True, own)
    assert (size.workers, size.backup_workers) == (6, 2)
    assert "batchSize" not in text and "optimizer" not in text


def test_options_follow_a_manifest_even_if_a_value_looks_like_a_script():
    job = parse_manifest(printed("run --set 'program.argv=[a]' --trace t.py job.yaml --workers 3 --dry-run"))
    assert (job.spec.aggregation.workers, job.spec.aggregation.backup_workers) == (3, 2)
    assert not job.spec.is_ddp


@pytest.mark.parametrize(
    ("script", "name"), [("src/Run_CLM.v2.py", "run-clm-v2"), ("é.py", "job"), ("a" * 44 + "_b.py", "a" * 44)]
)
def test_the_job_is_named_after_the_script(script, name):
    write({script: ""})
    job = parse_manifest(printed(f"run --dry-run --processes 2 {script}"))
    assert (job.metadata.name, job.spec.program.script, job.spec.worker.processes) == (name, script, 2)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("run absent.py", "absent.py: no such script"),
        ("run job.yaml extra", "unexpected extra argument 'extra'"),
        ("run --workers 0 train.py", "spec.aggregation.workers = 0"),
        ("run --set training.batchSize=8 train.py", "the script decides this"),
        ("run --context prod train.py -x", "backupsync submit --context prod train.py -x"),
        ("submit --dry-run absent.py", "name that with --image"),
        ("submit --dry-run --image= train.py", "--image '': is empty"),
        ("submit --dry-run --storage= train.py", "--storage '': is empty"),
        ("submit --dry-run --storage=1Gi --set checkpoint.storage=2Gi train.py", "pass only one"),
        ("submit job.yaml --dry-run --gpus 1", "--gpus 1: applies only to a script"),
        ("submit --dry-run --program job.yaml train.py", "does not contain train.py"),
        ("validate train.py", "backupsync run --dry-run train.py"),
    ],
)
def test_bad_input_is_refused_with_a_remedy(line, expected):
    result = call(line)
    assert (result.exit_code, expected in result.stderr) == (2, True), result.stderr


def test_a_script_may_size_its_volume_with_the_manifests_field():
    write({"train.py": ""})
    checkpoint = parse_manifest(
        printed("submit --dry-run --set checkpoint.storage=2Gi train.py")
    ).spec.checkpoint
    assert (checkpoint.storage, checkpoint.volume_claim_template) == ("2Gi", None)


def test_submit_uploads_the_script_with_its_imports_and_its_output_can_be_submitted_again():
    code = {
        "train.py": "import os, model  \n",
        "model.py": "from layers.norm import x\nimport train\n",
        "layers/norm.py": "x = 'é'",
    }
    write({f"src/{name}": text for name, text in code.items()} | {"src/unused.py": ""})
    text = printed("submit --dry-run --image team/image:1 --gpus 4 --storage 50Gi src/train.py")
    config_map, _ = yaml.safe_load_all(text)
    assert sorted(config_map["data"].values()) == sorted(code.values())
    assert "namespace" not in text
    spec = parse_manifest(text).spec
    assert (spec.program.script, spec.worker.process_count) == ("train.py", 4)
    assert spec.worker.template["spec"]["containers"][0]["image"] == "team/image:1"
    assert spec.checkpoint.volume_claim_template["spec"]["resources"]["requests"] == {"storage": "50Gi"}
    Path("kept.yaml").write_text(text)
    assert read_submission(Path("kept.yaml"), None, "team").others == (config_map,)


@pytest.mark.parametrize(
    ("arguments", "script", "uploads"),
    [
        ("--program src src/jobs/fit.py", "jobs/fit.py", True),
        ("--program src jobs/fit.py", "jobs/fit.py", True),
        ("--image team/image:1 /app/fit.py", "/app/fit.py", False),
        ("--no-program src/jobs/fit.py", "src/jobs/fit.py", False),
    ],
)
def test_the_script_has_the_path_that_it_has_in_the_pod(arguments, script, uploads):
    write({"src/jobs/fit.py": ""})
    *config_maps, job = yaml.safe_load_all(printed(f"submit --dry-run {arguments}"))
    assert (job["spec"]["program"]["script"], bool(config_maps)) == (script, uploads)


def test_an_image_gets_backupsync_and_the_packages_installed():
    write({"train.py": ""})
    text = printed("submit --dry-run --image pytorch:2.8 --package peft --package timm==1.0 train.py")
    spec = parse_manifest(text).spec
    assert (spec.worker.install_backup_sync, spec.program.requirements) == (True, ["peft", "timm==1.0"])
    assert spec.program.script == "train.py"


@pytest.mark.parametrize("installs", [False, True])
def test_a_manifests_program_is_uploaded_for_an_image_without_backupsync(installs):
    template = {"spec": {"containers": [{"name": "worker", "image": "pytorch:2.8"}]}}
    write({"train.py": ""})
    job = yaml.safe_load(printed("run --dry-run train.py"))
    job["spec"]["worker"] = {"installBackupSync": installs, "template": template}
    write({"job.yaml": yaml.safe_dump(job)})
    assert ("kind: ConfigMap" in printed("submit --dry-run job.yaml")) == installs


def test_the_hint_to_resume_selects_the_same_job():
    options = JobOptions(
        Path("train.py"), ["--note", "a b"], 6, 2, name="mine", settings=["training.threads=3"]
    )
    job = parse_manifest(printed(f"run {with_option(options.source().command_line, '--dry-run')}"))
    assert (job.metadata.name, job.spec.aggregation.total, job.spec.training.threads) == ("mine", 8, 3)
    assert job.spec.program.argv == ["--note", "a b"]


def earlier_run(arguments, phase, iteration=40, checkpoint=None):
    directory = JobDirectory(Path("state").absolute(), "train")
    directory.create()
    directory.write_job(parse_manifest(printed(f"run --dry-run --name train {arguments}")))
    facts = {"manifest_source": arguments, "program_directory": str(Path.cwd()), "checkpoint_directory": "c"}
    directory.write_settings(RunSettings(uid="u", **facts))
    progress = AggregatorStatus(
        job="train", uid="u", epoch=1, phase="Training", iteration=iteration, checkpoint_iteration=checkpoint
    )
    directory.write_status(JobStatus(phase=phase, progress=progress))
    return directory


@pytest.mark.parametrize(
    ("earlier", "reason"),
    [
        (("train.py --lr 1", "Suspended"), ""),
        (("--workers 3 ./train.py --lr 1", "Running"), ""),
        (("train.py --lr 1", "Failed", 40, 30), "has failed"),
        (("train.py --lr 2", "Suspended"), "had other arguments"),
        (("train.py --lr 1", "Suspended", 0), "did not train"),
        (("train.py --lr 1", "Failed"), "has failed"),
        (("train.py --lr 1", "Succeeded", 40, 40), "has succeeded"),
    ],
)
def test_an_earlier_run_is_kept_only_if_the_same_command_can_resume_it(earlier, reason):
    job = parse_manifest(printed("run --dry-run --script-resumes train.py --lr 1"))
    assert reason_to_replace(job, earlier_run(*earlier)) == reason


@pytest.mark.parametrize("earlier", [("job.yaml", "Succeeded"), ("other/train.py", "Suspended")])
def test_a_script_never_replaces_another_job_with_its_name(earlier):
    write({"other/train.py": ""})
    with pytest.raises(BackupSyncError, match=r"belongs to another job .* pass --name"):
        reason_to_replace(parse_manifest(printed("run --dry-run train.py")), earlier_run(*earlier))
