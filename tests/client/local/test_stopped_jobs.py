"""What the commands do with a stopped job whose starting weights or checkpoint directory have changed."""

from pathlib import Path

import pytest
from documents import job_document
from message_facts import mentions
from msgspec import UNSET, structs
from typer.testing import CliRunner

from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.spec import BackupSyncJob
from backupsync_client.cli.app import app
from backupsync_client.local import checkpoint_ownership
from backupsync_client.local.job_setup import RunOptions, check_can_start, prepare
from backupsync_client.local.state_directory import JobDirectory

CHECKPOINT = "checkpoint-00000000-epoch-00000001"


@pytest.fixture(autouse=True)
def _weights(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("a", "b"):
        (tmp_path / name).touch()


def manifest(name="digits", *, init_from=None, **checkpoint):
    document = job_document({"name": name}, {"checkpoint": checkpoint})
    if init_from:
        document["spec"]["training"]["initFrom"] = init_from
    return BackupSyncJob.model_validate(document)


def start_and_stop(job, state="state", *, saves=True, replace=False):
    """Admit a job as `backupsync run` does, and leave the state of a run that was stopped."""
    directory = JobDirectory(Path(state).absolute(), job.metadata.name)
    options = RunOptions(replace=replace)
    with directory.lock.held(directory.name):
        check_can_start(job, directory, options)
        prepared = prepare(job, Path("job.yaml"), directory, options)
    directory.write_status(JobStatus(phase="Suspended"))
    if saves:
        Path(prepared.settings.checkpoint_directory, CHECKPOINT).mkdir(exist_ok=True)
    return directory


def from_path(path):
    return {"from": {"path": path}}


@pytest.mark.parametrize("saves", [False, True], ids=["before a checkpoint", "with a checkpoint"])
@pytest.mark.parametrize(
    ("first", "second", "field"),
    [
        ({"init_from": "a"}, {"init_from": "b"}, "spec.training.initFrom"),
        ({}, {"init_from": "b"}, "spec.training.initFrom"),
        (from_path("a"), {"init_from": "b"}, "spec.training.initFrom"),
        (from_path("a"), from_path("b"), "spec.checkpoint.from"),
        ({}, from_path("b"), "spec.checkpoint.from"),
        ({}, from_path("missing/b"), "spec.checkpoint.from"),
        (from_path("a"), from_path("missing/b"), "spec.checkpoint.from"),
        ({"init_from": "a"}, from_path("missing/b"), "spec.checkpoint.from"),
        ({"init_from": "a"}, from_path("b"), "spec.checkpoint.from"),
    ],
)
def test_other_starting_weights_are_refused_and_not_ignored(first, second, field, saves):
    directory = start_and_stop(manifest(**first), saves=saves)
    stored = directory.read_job()
    with pytest.raises(BackupSyncError, match=rf"^{field}.* = '(missing/)?b'"):
        start_and_stop(manifest(**second))
    assert directory.read_job() == stored


def test_the_refusal_names_the_earlier_weights_and_its_remedy_works(tmp_path):
    start_and_stop(manifest(init_from="a"), saves=False)
    with pytest.raises(BackupSyncError) as refusal:
        start_and_stop(manifest(init_from="b"))
    assert mentions(str(refusal.value), str(tmp_path / "a"), "--replace")
    directory = start_and_stop(manifest(init_from="b"), replace=True)
    assert directory.read_job().spec.training.init_from == str(tmp_path / "b")


@pytest.mark.parametrize("weights", [{"init_from": "a"}, from_path("a")])
def test_starting_weights_can_be_removed_only_once_the_job_has_a_checkpoint(weights):
    start_and_stop(manifest(**weights), saves=False)
    with pytest.raises(BackupSyncError, match=r"is not set.*--replace"):
        start_and_stop(manifest())
    stored = start_and_stop(manifest(**weights)).read_job()
    assert start_and_stop(manifest()).read_job() == stored


@pytest.mark.parametrize("weights", [{"init_from": "a"}, from_path("a")])
def test_a_job_with_a_checkpoint_resumes_although_its_starting_weights_are_gone(weights):
    stored = start_and_stop(manifest(**weights)).read_job()
    Path("a").unlink()
    assert start_and_stop(manifest(**weights)).read_job() == stored


def test_a_job_that_started_from_another_resumes_only_with_that_one():
    source = start_and_stop(manifest("source"))
    start_and_stop(manifest("other"))
    job = manifest(**{"from": {"job": "source"}})
    stored = start_and_stop(job).read_job()
    assert start_and_stop(job).read_job() == stored
    with pytest.raises(BackupSyncError, match=r"spec\.checkpoint\.from\.job = 'other'"):
        start_and_stop(manifest(**{"from": {"job": "other"}}))
    source.remove()
    assert start_and_stop(job).read_job() == stored


def from_job(name):
    return manifest(**{"from": {"job": name}})


def forget_the_sources_name(directory):
    """Leave the state as versions wrote it that did not record `checkpoint.from.job`."""
    directory.write_settings(structs.replace(directory.read_settings(), source_job=UNSET))


@pytest.mark.parametrize(
    ("checkpoint", "is_recorded"), [({}, True), ({"path": "elsewhere"}, True), ({}, False)]
)
def test_another_source_is_refused_also_if_no_job_has_that_name(checkpoint, is_recorded):
    source = start_and_stop(manifest("first", **checkpoint))
    location = source.read_settings().checkpoint_directory
    directory = start_and_stop(from_job("first"))
    if not is_recorded:
        forget_the_sources_name(directory)
    stored = directory.read_job()
    source.remove()
    with pytest.raises(BackupSyncError) as refusal:
        start_and_stop(from_job("better"))
    assert mentions(str(refusal.value), "spec.checkpoint.from.job = 'better'", location, "remove the field")
    assert start_and_stop(from_job("first")).read_job() == stored


def test_a_job_of_an_older_version_resumes_although_its_source_had_a_path_and_is_gone():
    source = start_and_stop(manifest("first", path="elsewhere"))
    start_and_stop(manifest("other"))
    directory = start_and_stop(from_job("first"))
    forget_the_sources_name(directory)
    stored = directory.read_job()
    with pytest.raises(BackupSyncError, match=r"spec\.checkpoint\.from\.job = 'other'"):
        start_and_stop(from_job("other"))
    assert start_and_stop(from_job("first")).read_job() == stored
    source.remove()
    assert start_and_stop(from_job("first")).read_job() == stored


def call(*arguments):
    return CliRunner().invoke(app, [*arguments, "--local", "--state-dir", "state"])


@pytest.fixture(params=["digits", "other"], ids=["by a job of the same name", "by another job"])
def taken_over(request):
    """The checkpoint directory of the stopped job `digits`, which a job in another state now owns."""
    start_and_stop(manifest(path="out"))
    Path("out").rename("moved")
    start_and_stop(manifest(request.param, path="out"), state="second-state")
    return Path("out").absolute()


@pytest.mark.parametrize("command", ["get-model", "checkpoints"])
def test_another_runs_checkpoints_are_not_shown_as_the_jobs(taken_over, command):
    result = call(command, "digits")
    assert result.exit_code == 2
    assert mentions(result.stderr, "job digits", str(taken_over), "another run")


def test_another_runs_checkpoints_are_not_used_as_starting_weights(taken_over):
    with pytest.raises(BackupSyncError, match=r"spec\.checkpoint\.from\.job = digits: .*another run"):
        start_and_stop(manifest("tuned", **{"from": {"job": "digits"}}))


@pytest.mark.parametrize("options", [[], ["--checkpoints"]])
def test_deleting_a_job_leaves_another_runs_checkpoints_and_does_not_call_them_its_own(taken_over, options):
    result = call("delete", "digits", *options)
    assert result.stdout == "job digits: deleted\n"
    assert (taken_over / CHECKPOINT).exists()


def test_a_job_whose_replacement_was_killed_is_deleted_with_the_checkpoints_in_its_state():
    directory = start_and_stop(manifest())
    checkpoint_ownership.claim(directory.checkpoints, "digits", "uid-of-the-replacement")
    assert call("delete", "digits", "--checkpoints").exit_code == 0
    assert not directory.path.exists()
