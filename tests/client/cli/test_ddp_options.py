"""The options of DDP mode, and what the local backend decides for a DDP job before it starts a process."""

import shlex
from pathlib import Path

import pytest
import yaml

from backupsync.errors import BackupSyncError
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.spec import SkipPolicy, parse_manifest
from backupsync_client.cli.job_source import JobOptions
from backupsync_client.cli.script_rerun import local_rank_warning, reason_to_replace
from backupsync_client.formatting import with_option
from backupsync_client.local.job_setup import RunOptions, check_can_start, prepare
from backupsync_client.local.launch_config import Gpus
from backupsync_client.local.state_directory import JobDirectory

from .command_line import call, printed

JOINS = """
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata: {name: train}
spec:
  program: {script: train.py}
  aggregation: {workers: 3}
  training: {batchSize: 8, iterations: 10, optimizer: {name: SGD, lr: 0.1}}
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "no-cluster"))
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("print(1)\n")
    Path("joins.yaml").write_text(JOINS)


@pytest.fixture
def stopped(tmp_path):
    """The state of a DDP job that was stopped at iteration 7."""
    directory = JobDirectory(tmp_path / "state", "train")
    with directory.lock.held("train"):
        prepare(job_of("--workers 3 train.py"), Path("train.py"), directory, RunOptions())
    progress = AggregatorStatus(job="train", uid="u", epoch=1, phase="Suspended", iteration=7)
    directory.write_status(JobStatus(phase="Suspended", progress=progress))
    return directory


def job_of(arguments, command="run"):
    return parse_manifest(printed(f"{command} --dry-run {arguments}"))


@pytest.mark.parametrize("command", ["run", "submit"])
@pytest.mark.parametrize(
    ("target", "expected"),
    [("train.py", ("train", "train.py", None)), ("-m pkg.fit", ("pkg-fit", None, "pkg.fit"))],
)
def test_the_options_describe_the_job_and_the_rest_is_the_scripts(command, target, expected):
    own = ["--workers", "9", "-m", "x", "--ddp", "-h"]
    options = "--script-resumes --workers 7 --backup-workers 1 --processes 2"
    job = job_of(f"{options} {target} {shlex.join(own)}", command)
    program = job.spec.program
    assert (job.metadata.name, program.script, program.module) == expected
    assert (program.ddp, program.resumes, program.argv) == (True, True, own)
    assert (job.spec.aggregation.total, job.spec.worker.process_count) == (8, 2)


@pytest.mark.parametrize("command", ["run", "submit"])
@pytest.mark.parametrize("target", ["train.py", "-m train"])
def test_a_script_runs_in_ddp_mode_with_or_without_the_option(command, target):
    options = "--workers 2 --script-resumes --hang-timeout 600 --skip-policy Throughput"
    job = job_of(f"{options} {target}", command)
    assert job.spec.is_ddp
    assert job == job_of(f"--ddp {options} {target}", command)


@pytest.mark.parametrize("command", ["run", "submit"])
def test_the_script_of_a_manifest_runs_in_ddp_mode_only_with_the_option(command):
    assert not job_of("joins.yaml", command).spec.is_ddp
    assert job_of("joins.yaml --ddp --set training=null", command).spec.is_ddp


@pytest.mark.parametrize(("option", "mode"), [("", "ReadWriteOnce"), ("--script-resumes", "ReadWriteMany")])
def test_only_a_script_that_resumes_needs_a_shared_volume(option, mode):
    claim = expected_job(job_of(f"{option} train.py", "submit")).spec.claim_template
    assert claim["spec"]["accessModes"] == [mode]


@pytest.mark.parametrize("command", ["run", "submit"])
def test_a_script_saves_on_sigterm_only_if_the_option_says_so(command):
    assert job_of("--script-resumes train.py", command).spec.program.saves_on_sigterm is None
    job = job_of("--script-resumes --script-saves-on-sigterm train.py", command)
    assert job.spec.program.saves_on_sigterm


@pytest.mark.parametrize("command", ["run", "submit"])
def test_a_scripts_data_is_trusted_only_if_an_option_says_so(command):
    assert not job_of("train.py", command).spec.trusts_data
    assert job_of("--script-shuffles train.py", command).spec.program.shuffles
    for option in ("--script-shuffles", "--skip-policy IterationTime"):
        assert job_of(f"{option} train.py", command).spec.trusts_data


def test_a_module_is_uploaded_with_its_package_and_what_that_imports():
    Path("pkg").mkdir()
    for name, text in {"pkg/fit.py": "import helper", "pkg/config.json": "{}", "helper.py": "x = 1"}.items():
        Path(name).write_text(text)
    program, _ = yaml.safe_load_all(printed("submit --dry-run -m pkg.fit"))
    assert set(program["data"]) == {"pkg_fit.py", "pkg_config.json", "helper.py"}


def test_a_suggested_option_goes_before_a_module_without_options():
    assert with_option("-m pkg.fit", "--state-dir d") == "--state-dir d -m pkg.fit"


def test_a_suggested_option_goes_before_the_module():
    source = JobOptions(Path("pkg.fit"), ["a b"], module=True).source()
    program = job_of(with_option(source.command_line, "--script-resumes")).spec.program
    assert (program.module, program.argv, program.resumes) == ("pkg.fit", ["a b"], True)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("run --script-saves-on-sigterm train.py", "add --script-resumes"),
        ("run --set program.savesOnSigterm=true train.py", "requires ddp and resumes"),
        ("run --hang-timeout 0 train.py", "runPolicy.hangTimeoutSeconds = 0"),
        ("run --debug train.py", "torchrun --nproc-per-node 1"),
        ("submit --dry-run --standalone train.py", "only to `backupsync run`"),
        ("run -m train.py", "omit -m"),
        ("run --workers 2 --shards 2 train.py", "--shards 2: a script runs in DDP mode"),
        ("submit --dry-run --shards 2 -m train", "--shards 2: a script runs in DDP mode"),
        ("run --virtual profile.yaml train.py", "use --inject"),
        ("run --replay trace.jsonl train.py", "omit the option"),
        ("get-model train --local", "saves the model itself"),
    ],
)
def test_what_has_no_meaning_is_refused_with_a_remedy(stopped, line, words):
    result = call(line)
    assert result.exit_code == 2
    assert words in result.stderr


@pytest.mark.parametrize("command", ["run", "submit"])
def test_the_skip_policy_is_in_the_manifest_only_if_it_is_given(command):
    assert "skipPolicy" not in printed(f"{command} --dry-run train.py")
    job = job_of("--skip-policy iterationtime train.py", command)
    assert job.spec.aggregation.skip_policy is SkipPolicy.ITERATION_TIME


def test_standalone_needs_a_manifest_of_a_ddp_job_and_is_not_part_of_it():
    assert "set spec.program.ddp" in call("run joins.yaml --standalone").stderr
    Path("ddp.yaml").write_text(printed("run --dry-run train.py"))
    assert "does not hold --standalone" in call("run ddp.yaml --standalone --dry-run").stderr


def test_a_resumed_job_can_gain_standalone_and_keeps_it_until_it_is_replaced(stopped):
    def is_standalone(**options):
        job = job_of("--script-resumes --workers 3 train.py")
        with stopped.lock.held("train"):
            prepare(job, Path("train.py"), stopped, RunOptions(**options))
        return stopped.read_settings().standalone

    assert not is_standalone()
    assert is_standalone(standalone=True)
    assert is_standalone()
    assert not is_standalone(replace=True)


def test_a_running_job_keeps_its_number_of_workers(stopped):
    with stopped.lock.held("train"):
        assert "keep the sum at 3" in call("scale train --local --backup-workers 1").stderr
        printed("scale train --local --workers 2 --backup-workers 1")
        printed("suspend train --local")
        printed("scale train --local --workers 4")
    assert stopped.read_job().spec.aggregation.total == 5


def test_a_stopped_job_continues_only_if_its_script_resumes(stopped):
    plain, resuming = job_of("train.py"), job_of("--script-resumes train.py")
    assert not reason_to_replace(resuming, stopped)
    check_can_start(resuming, stopped, RunOptions())
    assert "--script-resumes" in reason_to_replace(plain, stopped)
    with pytest.raises(BackupSyncError, match=r"program\.resumes.*--replace"):
        check_can_start(plain, stopped, RunOptions())
    with pytest.raises(BackupSyncError, match=r"program\.ddp = false"):
        check_can_start(job_of("joins.yaml"), stopped, RunOptions())


def test_a_stopped_job_resumes_only_in_its_directory(stopped, monkeypatch, tmp_path):
    job = job_of("--script-resumes train.py")
    monkeypatch.chdir(stopped.path)
    with pytest.raises(BackupSyncError, match=f"was stopped in {tmp_path},"):
        check_can_start(job, stopped, RunOptions())


def test_a_failed_job_can_be_resumed_although_its_state_has_no_checkpoint(stopped):
    job = job_of("--script-resumes train.py")
    stopped.write_status(JobStatus(phase="Failed", progress=stopped.read_status().progress))
    with pytest.raises(BackupSyncError, match="with --resume"):
        check_can_start(job, stopped, RunOptions())
    check_can_start(job, stopped, RunOptions(resume=True))


def test_each_worker_sees_only_its_own_gpus():
    gpus = Gpus("VISIBLE", ("0", "2", "3"), others=("1",))
    assert [gpus.only_for_worker(rank, 2)["VISIBLE"] for rank in range(2)] == ["0,2", "3,1"]
    assert [gpus.only_for_worker(rank, 1)["VISIBLE"] for rank in range(5)] == ["0", "2", "3", "1", "0"]
    assert Gpus().only_for_worker(1, 1) == {}


@pytest.mark.parametrize(
    ("line", "warns"),
    [
        ("if args.local_rank == 0:", True),
        ("if local_rank not in [-1, 0]:", True),
        ('if int(os.environ.get("LOCAL_RANK", 0)) == 0:', True),
        ('if os.environ["LOCAL_RANK"] != "0":', True),
        ("if local_rank == -1:  # or local_rank == 0", False),
        ("local_rank = 0", False),
    ],
)
def test_a_script_that_singles_out_local_rank_zero_gets_a_warning(line, warns):
    Path("train.py").write_text(f"import os\n{line}\n")
    assert ("line 2" in local_rank_warning(job_of("--workers 2 train.py").spec, Path())) == warns
    assert not local_rank_warning(job_of("--processes 2 train.py").spec, Path())
