"""`submit` against an API server: Secrets and claims, `--replace` and `--resume`."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml
from documents import manifest_text
from kubernetes_fakes.api_errors import status
from message_facts import mentions
from typer.testing import CliRunner

from backupsync.checkpoints.layout import ClaimOwner
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import (
    aggregator_location,
    checkpoint_location,
    requested_size,
)
from backupsync.spec.defaults import defaults_of
from backupsync_client.cli.app import app
from backupsync_client.cluster import replacement
from backupsync_client.cluster.checkpoint_volume import owned_by, parse_job, submitted_job

from .cluster_objects import JOBS

CORE = "/api/v1/namespaces/team"
JOB, CLAIM = f"{JOBS}/train", f"{CORE}/persistentvolumeclaims/train-checkpoint"


@pytest.fixture(autouse=True)
def project(kubeconfig, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("first")


def submit(options="", target="train.py"):
    return CliRunner().invoke(app, ["submit", *options.split(), target])


def started(fake, status):
    """Give the job this status, with the defaults that the operator records."""
    job = fake.objects[JOB]
    return fake.put(JOB, job | {"status": status | {"defaults": defaults_of(submitted_job(job))}})


def earlier_job(fake, options="", state="Succeeded", *, owns_claim=False):
    assert submit(options).exit_code == 0
    job = started(fake, {"state": state})
    fake.put(CLAIM, parse_job(job).spec.claim_template | {"metadata": owned_by(job) if owns_claim else {}})
    Path("train.py").write_text("edited")
    return parse_job(job)


def test_missing_secrets_keys_and_claims_are_named_before_anything_is_created(fake):
    fake.put(f"{CORE}/secrets/wandb", {"data": {"token": "eA=="}})
    before = fake.objects
    refused = submit("--secret hub --secret A=wandb:api --mount sets:/data")
    assert refused.exit_code == 2 and fake.objects == before
    assert mentions(refused.stderr, "Secret hub") and mentions(refused.stderr, "PersistentVolumeClaim sets")
    assert mentions(refused.stderr, "Secret wandb", "no key api", "token")
    assert submit("--secret A=wandb:token").exit_code == 0


@pytest.mark.parametrize(
    ("options", "warns"),
    [("--mount sets:/data", True), ("--mount sets:/data:ro", False), ("--mount sets:/data --dry-run", True)],
)
def test_a_claim_that_is_written_beside_the_jobs_own_is_warned_of_first(fake, options, warns):
    fake.put(f"{CORE}/persistentvolumeclaims/sets", {"spec": {"accessModes": ["ReadWriteMany"]}})
    result = submit(options)
    before_submission = result.stderr.partition("submitted to")[0]
    assert result.exit_code == 0
    assert ("fsGroup" in before_submission) is warns


def test_the_manuals_options_for_writing_to_a_shared_claim_end_the_warning(fake):
    fake.put(f"{CORE}/persistentvolumeclaims/team", {"spec": {"accessModes": ["ReadWriteMany"]}})
    result = submit(
        "--workers 4 --mount team:/team --set checkpoint.path=/team/runs/images "
        "--set worker.template.spec.securityContext.supplementalGroups=[2000]"
    )
    assert result.exit_code == 0 and "fsGroup" not in result.stderr


@pytest.mark.parametrize("code", [403, 400])
def test_a_user_who_cannot_read_secrets_can_submit(fake, code):
    fake.refusals.append(("GET", f"{CORE}/secrets/hub", code, status(code, "Refused", "no")))
    result = submit("--secret hub")
    assert result.exit_code == 0 and mentions(result.stderr, "Secret hub", "not checked")


def test_a_manifest_may_name_a_secret_that_is_created_later():
    worker = "{template: {spec: {containers: [{name: worker, envFrom: [{secretRef: {name: hub}}]}]}}}"
    Path("job.yaml").write_text(f"{manifest_text('workers: 1')}\n  worker: {worker}")
    result = submit(target="job.yaml")
    assert result.exit_code == 0 and mentions(result.stderr, "Secret hub", "not found")


def manifest_with_config_map() -> None:
    Path("job.yaml").write_text(
        manifest_text("workers: 1").replace("program: {", "program: {configMap: my-code, ")
    )
    Path("digits.py").write_text("class Digits: ...")


def test_a_manifests_config_map_is_used_as_it_is(fake):
    manifest_with_config_map()
    fake.put(f"{CORE}/configmaps/my-code", {"data": {"digits.py": "earlier"}})
    before = fake.objects
    result = submit("--name train", "job.yaml")
    assert result.exit_code == 0 and mentions(result.stderr, "ConfigMap my-code", "nothing is uploaded")
    assert "not found" not in result.stderr
    assert fake.objects == before | {JOB: fake.objects[JOB]}
    assert fake.objects[JOB]["spec"]["program"]["configMap"] == "my-code"


def test_a_missing_config_map_is_named_with_the_command_that_creates_it():
    manifest_with_config_map()
    result = submit(target="job.yaml")
    assert result.exit_code == 0 and mentions(result.stderr, "not found", "kubectl create configmap my-code")


def test_an_upload_needs_a_manifest_without_a_config_map(fake):
    manifest_with_config_map()
    refused = submit("--program digits.py", "job.yaml")
    assert refused.exit_code == 2 and mentions(refused.stderr, "my-code", "--set program.configMap=null")
    assert submit("--name train --set program.configMap=null", "job.yaml").exit_code == 0
    assert "digits.py" in fake.objects[f"{CORE}/configmaps/train-program"]["data"]


@pytest.mark.parametrize("kind", ["", "--script-resumes"])
def test_a_replacement_runs_the_new_code_in_the_same_directory(fake, kind):
    before = earlier_job(fake, kind)
    assert "--replace" in submit(kind).stderr
    assert submit(f"--replace {kind}").exit_code == 0
    after = submitted_job(fake.objects[JOB])
    assert checkpoint_location(after, "new") == checkpoint_location(before, "uid-train")
    assert fake.objects[f"{CORE}/configmaps/train-program"]["data"] == {"train.py": "edited"}
    if "resumes" in kind:
        assert aggregator_location(after, "new").traces != aggregator_location(before, "uid-train").traces


def test_a_claim_that_its_job_owns_survives_the_replacement(fake):
    earlier_job(fake, "--set checkpoint.retention=Delete", owns_claim=True)
    assert submit("--replace --set checkpoint.retention=Delete").exit_code == 0
    assert fake.objects[CLAIM]["metadata"]["ownerReferences"]


def test_an_interrupted_replacement_can_be_repeated(fake):
    earlier_job(fake, "--set checkpoint.runDirectory=oldest")
    fake.refusals.append(("POST", f"{CORE}/configmaps", 403, status(403, "Forbidden", "quota")))
    assert submit("--replace").exit_code == 2 and JOB not in fake.objects
    assert submit("--replace").exit_code == 0
    assert fake.objects[JOB]["spec"]["checkpoint"]["runDirectory"] == "oldest"


@pytest.mark.parametrize(
    ("state", "options", "remedy"),
    [
        ("Running", "", "backupsync suspend"),
        ("Failed", "--secret hub", "Secret hub"),
        ("Failed", "--script-resumes", "ReadWriteMany"),
    ],
)
def test_a_refused_replacement_changes_nothing(fake, state, options, remedy):
    earlier_job(fake, state=state)
    before = fake.objects
    assert remedy in submit(f"--replace {options}").stderr and fake.objects == before


def test_a_replacement_compares_its_storage_with_the_claim(fake):
    earlier_job(fake, "--storage 2Gi")
    Path("job.yaml").write_text(manifest_text("workers: 1"))
    before = fake.objects
    fake.refusals.append(("PATCH", CLAIM, 403, status(403, "Forbidden", "must support resize")))
    refused = submit("--replace --name train --set checkpoint.storage=3Gi", "job.yaml")
    assert mentions(refused.stderr, "has 2Gi", "asks for 3Gi", "must support resize", "--storage 2Gi")
    assert fake.objects == before
    assert submit("--replace --name train --set checkpoint.storage=2Gi", "job.yaml").exit_code == 0
    assert fake.objects[JOB]["spec"]["checkpoint"] == {"storage": "2Gi"}


def test_replace_also_submits_the_first_job(fake):
    assert submit("--replace").exit_code == 0
    assert "runDirectory" not in fake.objects[JOB]["spec"].get("checkpoint", {})


def test_a_replacement_with_the_default_volume_takes_a_smaller_claim_as_it_is(fake):
    earlier_job(fake, "--storage 2Gi")
    assert submit("--replace").exit_code == 0
    assert fake.objects[JOB]["spec"]["checkpoint"] == {"runDirectory": "uid-train"}
    assert fake.objects[CLAIM]["spec"]["resources"]["requests"] == {"storage": "2Gi"}


@pytest.mark.parametrize(
    ("options", "has_template"),
    [
        ("", False),
        ("--mount data:/data:ro", False),
        ("--mount data:/data", True),
        ("--set checkpoint.volumeClaimTemplate.spec.storageClassName=fast", True),
    ],
)
def test_a_script_always_gets_a_volume_for_its_working_directory(options, has_template):
    *_, job = yaml.safe_load_all(submit(f"--dry-run {options}").stdout)
    assert ("checkpoint" in job["spec"]) == has_template
    assert requested_size(submitted_job(job).spec.claim_template) == "25Gi"


def test_a_replacement_may_ask_for_more_if_the_claim_can_be_expanded(fake):
    earlier_job(fake, "--storage 2Gi")
    assert submit("--replace --storage 3Gi").exit_code == 0


TRAINED = {"state": "Failed", "progress": {"iteration": 40}}
ON_CLAIM = "--name train --set checkpoint.storage=10Gi"


def failed_job(fake, options, target="train.py"):
    """Leave a job that has failed after it trained, and its claim."""
    Path("job.yaml").write_text(manifest_text("workers: 1"))
    assert submit(options, target).exit_code == 0
    job = parse_job(started(fake, TRAINED))
    if job.spec.claim_template:
        fake.put(CLAIM, job.spec.claim_template | {"metadata": {}})
    return job


@pytest.mark.parametrize(
    ("options", "target"),
    [
        (ON_CLAIM, "job.yaml"),
        ("--name train --set checkpoint.path=s3://bucket/run", "job.yaml"),
        ("--script-resumes", "train.py"),
        ("--name train", "job.yaml"),
    ],
    ids=["claim", "object store", "ddp", "default volume"],
)
def test_a_job_is_resumed_again_and_again_in_its_first_directory(fake, options, target):
    before = failed_job(fake, options, target)
    for successor in ("second", "third"):
        result = submit(f"--resume {options}", target)
        assert result.exit_code == 0 and mentions(result.stderr, "resumes", "uid-train")
        resumed = fake.objects[JOB]
        assert resumed["spec"]["checkpoint"]["resumeFrom"] == "uid-train"
        assert checkpoint_location(submitted_job(resumed), successor) == checkpoint_location(
            before, "uid-train"
        )
        fake.put(JOB, resumed | {"metadata": resumed["metadata"] | {"uid": successor}})
        started(fake, TRAINED)


@pytest.mark.parametrize("first", ["", "--set checkpoint.from.job=first"])
def test_a_resume_with_another_source_is_refused_before_the_job_is_replaced(fake, first):
    failed_job(fake, f"{ON_CLAIM} {first}", "job.yaml")
    before = fake.objects
    result = submit(f"--resume {ON_CLAIM} --set checkpoint.from.job=better", "job.yaml")
    assert mentions(
        " ".join(result.stderr.split()), "spec.checkpoint.from = {job: better}", "remove the field"
    )
    assert result.exit_code != 0 and fake.objects == before


@pytest.mark.parametrize("source", ["checkpoint.from.job=first", "training.initFrom=s3://bucket/model"])
def test_the_original_source_can_be_left_out_at_one_resume_and_named_at_the_next(fake, source):
    failed_job(fake, f"{ON_CLAIM} --set {source}", "job.yaml")
    for options in ("", f"--set {source}"):
        result = submit(f"--resume {ON_CLAIM} {options}", "job.yaml")
        assert result.exit_code == 0, result.stderr
        started(fake, TRAINED)


def held_back(fake, reason, **status):
    """Give the job the status of one that the operator does not start, which has no defaults."""
    accepted = {"type": "Accepted", "status": "False", "reason": reason, "message": ""}
    fake.put(JOB, fake.objects[JOB] | {"status": {"state": "Pending", "conditions": [accepted]} | status})


@pytest.mark.parametrize("reason", ["UploadPending", "InvalidSpec"])
def test_a_resume_on_the_default_volume_can_be_repeated_if_its_job_has_not_started(fake, reason):
    failed_job(fake, "--name train", "job.yaml")
    assert submit("--resume --name train", "job.yaml").exit_code == 0
    held_back(fake, reason)
    again = submit("--resume --name train", "job.yaml")
    assert again.exit_code == 0, again.stderr
    assert fake.objects[JOB]["spec"]["checkpoint"] == {"resumeFrom": "uid-train"}


def test_a_job_that_was_refused_for_its_mount_can_be_replaced(fake):
    fake.put(f"{CORE}/persistentvolumeclaims/sets", {"spec": {"accessModes": ["ReadWriteMany"]}})
    assert submit("--mount sets:/data").exit_code == 0
    held_back(fake, "InvalidSpec")
    result = submit("--replace --mount sets:/data:ro")
    assert result.exit_code == 0, result.stderr
    assert "readOnly" in json.dumps(fake.objects[JOB]["spec"])


def test_a_started_job_with_an_invalid_edit_is_not_replaced(fake):
    assert submit().exit_code == 0
    held_back(fake, "InvalidSpec", state="Running", startTime="2027-01-01T00:00:00Z")
    before = fake.objects
    assert "is Running" in submit("--replace").stderr and fake.objects == before


@pytest.mark.parametrize("invalid", [{"training": {"batchSize": 0}}, {"worker": {"template": {"spec": 1}}}])
def test_a_refused_job_whose_spec_cannot_be_read_has_to_be_deleted(fake, invalid):
    assert submit().exit_code == 0
    fake.put(JOB, fake.objects[JOB] | {"spec": fake.objects[JOB]["spec"] | invalid})
    held_back(fake, "InvalidSpec")
    before = fake.objects
    assert "backupsync delete train" in submit("--replace").stderr and fake.objects == before


def suspending_job(fake, **status):
    """Leave a job that still runs although it has been asked to suspend, and its claim."""
    failed_job(fake, ON_CLAIM, "job.yaml")
    job = fake.objects[JOB]
    spec = job["spec"] | {"runPolicy": {"suspend": True, "suspendGraceSeconds": 0.25}}
    return fake.put(JOB, job | {"spec": spec, "status": {"state": "Running"} | status})


@pytest.mark.parametrize("state", ["Suspended", "Failed"])
def test_a_resume_waits_for_a_suspension_and_continues_from_its_end(fake, state):
    job = suspending_job(fake)
    with ThreadPoolExecutor() as pool:
        submitting = pool.submit(submit, f"--resume {ON_CLAIM}", "job.yaml")
        fake.wait_until(lambda requests: any((r.method, r.path) == ("GET", JOBS) for r in requests))
        assert fake.asked("DELETE", JOB) == []
        fake.put(JOB, job | {"status": TRAINED | {"state": state}})
    result = submitting.result()
    assert result.exit_code == 0 and mentions(result.stderr, "is being suspended", "waiting", "120.25 s")
    assert fake.objects[JOB]["spec"]["checkpoint"]["resumeFrom"] == "uid-train"


def test_a_suspension_that_does_not_end_in_time_changes_nothing(fake, monkeypatch):
    monkeypatch.setattr(replacement, "_POD_EXIT_SECONDS", -0.25)
    suspending_job(fake)
    before = fake.objects
    refused = submit(f"--resume {ON_CLAIM}", "job.yaml")
    assert mentions(refused.stderr, "still being suspended", "backupsync explain train")
    assert refused.exit_code == 2 and fake.objects == before


def test_a_refused_suspension_is_explained_without_a_wait(fake):
    refusal = {"type": "Suspended", "status": "False", "reason": "SuspendRefused", "message": "no volume"}
    suspending_job(fake, conditions=[refusal])
    refused = submit(f"--resume {ON_CLAIM}", "job.yaml")
    assert refused.exit_code == 2 and mentions(refused.stderr, "is Running", "no volume")
    assert "waiting" not in refused.stderr and "backupsync suspend" not in refused.stderr


def test_a_resumed_script_keeps_the_directory_that_a_replacement_gave_it(fake):
    failed_job(fake, "--script-resumes --set checkpoint.runDirectory=oldest")
    assert submit("--resume --script-resumes").exit_code == 0
    checkpoint = parse_job(fake.objects[JOB]).spec.checkpoint
    assert (checkpoint.resume_from, checkpoint.run_directory) == ("uid-train", "oldest")


@pytest.mark.parametrize(
    ("change", "facts"),
    [
        ("--set training.seed=7", ("spec.training.seed = 7", "seed 0", "--replace")),
        ("--set checkpoint.path=elsewhere", ("elsewhere", "keep the earlier spec.checkpoint")),
        ("--replace", ("--replace", "only one")),
    ],
)
def test_a_refused_resume_changes_nothing(fake, change, facts):
    failed_job(fake, ON_CLAIM, "job.yaml")
    before = fake.objects
    refused = submit(f"--resume {ON_CLAIM} {change}", "job.yaml")
    assert refused.exit_code == 2 and mentions(refused.stderr, *facts) and fake.objects == before


@pytest.mark.parametrize(
    ("target", "fact"), [("job.yaml", "kept no checkpoints"), ("train.py", "--script-resumes")]
)
def test_a_job_that_could_only_start_over_is_not_resumed(fake, target, fact):
    failed_job(fake, "--name train", target)
    if target == "job.yaml":  # as under an operator that gives no default volume
        fake.put(JOB, fake.objects[JOB] | {"status": TRAINED})
    before = fake.objects
    assert mentions(submit("--resume --name train", target).stderr, fact) and fake.objects == before


def test_a_job_that_has_not_trained_starts_over_and_says_so(fake):
    earlier_job(fake, state="Failed")
    assert mentions(submit("--resume").stderr, "had not trained")
    assert "resumeFrom" not in fake.objects[JOB]["spec"].get("checkpoint", {})


def test_a_deleted_job_is_resumed_from_the_annotation_on_its_claim(fake):
    assert mentions(submit("--resume").stderr, "does not exist", "without --resume")
    claim = {"spec": {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "10Gi"}}}}
    fake.put(CLAIM, claim | {"metadata": {}})
    assert mentions(submit("--resume").stderr, "backupsync checkpoints train", "checkpoint.resumeFrom=UID")
    fake.put(CLAIM, claim | {"metadata": {"annotations": {names.RESUME_ANNOTATION: "first"}}})
    assert submit("--resume --script-resumes").exit_code == 0
    assert fake.objects[JOB]["spec"]["checkpoint"]["resumeFrom"] == "first"


def test_a_deleted_job_is_resumed_from_the_claims_in_its_object_store(fake, tmp_path, monkeypatch):
    monkeypatch.setattr(replacement, "ObjectStore", lambda _: ObjectStore(f"file://{tmp_path}/run"))
    Path("job.yaml").write_text(manifest_text("workers: 1"))
    options = "--resume --name train --set checkpoint.path=s3://bucket/run"
    assert mentions(submit(options, "job.yaml").stderr, "has no checkpoints")
    Path("run/claims").mkdir(parents=True)
    owner = ClaimOwner(job="second", run="first").text("a-host")
    Path("run/claims/epoch-00000002.json").write_text(json.dumps({"epoch": 2, "owner": owner}))
    assert submit(options, "job.yaml").exit_code == 0
    assert fake.objects[JOB]["spec"]["checkpoint"]["resumeFrom"] == "first"


@pytest.mark.parametrize(("options", "refuses"), [("", True), ("--script-resumes", False)])
def test_suspend_says_at_once_that_a_script_that_does_not_resume_trains_on(fake, options, refuses):
    earlier_job(fake, options, "Running")
    result = CliRunner().invoke(app, ["suspend", "train", "--cluster"])
    printed = " ".join(result.stdout.split())
    assert result.exit_code == (1 if refuses else 0)
    assert mentions(printed, "SuspendRefused", "delete it", "--script-resumes") == refuses
    assert ("is being suspended" in printed) != refuses
