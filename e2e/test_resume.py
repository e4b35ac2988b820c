"""A job that has ended is continued by a new one, with `checkpoint.resumeFrom` or `submit --resume`."""

import json
import re

import pytest
import torch
from safetensors.torch import load_file

from support.api import Object
from support.cli import Cli
from support.ddp import ddp_manifest, resumed_at
from support.manifest import LONG, endless, job_manifest, merged, pod_template
from support.namespace import Namespace
from support.s3 import BUCKET, S3Server
from support.warning_events import CRASHED_WORKER

PROGRAM = """
import torch
from backupsync import Program


class Regression(Program):
    def model(self):
        model = torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.Dropout(0.2), torch.nn.Linear(16, 1))
        model.register_buffer("step", torch.tensor(0))
        return model

    def dataset(self):
        return list(torch.randn(100, 4, generator=torch.Generator().manual_seed(0)))

    def loss(self, model, x):
        model.step += 1
        scale = 1.0 if model.step <= 25 else SECOND_HALF
        return scale * (model(x) - x.sum(1, keepdim=True)).square().mean()
"""
CORRECTED = PROGRAM.replace("SECOND_HALF", "0.5")


def regression(ns: Namespace, name: str, code: str) -> Object:
    """Return a job of the README's form with b = 0, whose weights depend on its schedule and its data.

    It has one worker, because the order in which several gradients arrive changes how their mean is rounded.
    """
    ns.config(name, {"train.py": code})
    return job_manifest(
        name,
        program={"entrypoint": "train:Regression", "configMap": name},
        aggregation={"workers": 1, "shards": 2, "adaptiveWait": True, "overlapForward": True, "wire": None},
        training={
            "iterations": 50,
            "optimizer": {"name": "AdamW"},
            "schedule": {"name": "CosineAnnealingLR"},
        },
        checkpoint={"storage": "1Gi"},
        worker=None,
        # Two retries skip a mini-batch before the job fails, as the defaults do after a few minutes.
        runPolicy={"backoffLimit": 2},
    )


def model_of(cli: Cli, name: str) -> dict[str, torch.Tensor]:
    fetched = cli("get-model", name, "--out", name)
    assert fetched.code == 0, fetched.err
    return load_file(cli.folder / name / "model.safetensors")


@pytest.mark.full
@pytest.mark.allow_warnings(*CRASHED_WORKER, "CrashLooping", "BackoffLimitExceeded")
@pytest.mark.allow_warnings("ProgramChanged", "WorkerCannotStart", "StillThere")
@pytest.mark.allow_warnings("ForwardNotOverlapped")  # Debian's torch cannot count a parameter's views
def test_a_corrected_program_ends_with_the_weights_of_an_undisturbed_run(ns: Namespace, cli: Cli) -> None:
    def kubectl(*arguments: str, text: str | None = None) -> None:
        ns.api.kubectl("--namespace", ns.name, *arguments, text=text)

    ns.start("undisturbed", regression(ns, "undisturbed", CORRECTED)).wait_until_succeeded(timeout=300)
    manifest = merged(regression(ns, "broken", PROGRAM), {"spec": {"aggregation": {"maxRequeues": 1}}})
    job = ns.start("broken", manifest)
    failure = job.wait_until_failed(timeout=400)["message"]
    assert "NameError" in failure
    assert job.status["progress"]["iteration"] == 25
    assert job.has_event("MiniBatchesLeftOut")
    (uid,) = re.findall(r"spec.checkpoint.resumeFrom: (\S+)", failure)

    kubectl("patch", "configmap", "broken", "--patch", json.dumps({"data": {"train.py": CORRECTED}}))
    kubectl("delete", "bsj", "broken")
    resumed = merged(manifest, {"spec": {"checkpoint": {"resumeFrom": uid}}})
    kubectl("apply", "-f", "-", text=json.dumps(resumed))

    job.wait_until_succeeded(timeout=300)
    assert "MiniBatchesLeftOut" not in {remark["reason"] for remark in job.status.get("remarks", ())}
    torch.testing.assert_close(model_of(cli, "broken"), model_of(cli, "undisturbed"), rtol=0, atol=0)
    assert [run["uid"] for run in cli("checkpoints", "broken", "-o", "json").json] == [uid]


@pytest.mark.full
@pytest.mark.allow_warnings("StillThere")
def test_a_resume_directly_after_suspend_waits_for_the_checkpoint(ns: Namespace, cli: Cli) -> None:
    checkpoint = {"everyIterations": LONG, "storage": "1Gi"}
    manifest = job_manifest("hasty", **endless(), aggregation={"workers": 1}, checkpoint=checkpoint)
    job = ns.start("hasty", manifest)
    reached = job.wait_for_iteration(5)
    assert cli("suspend", job.name).code == 0

    submitted = cli("submit", cli.write(manifest), "--resume")

    assert submitted.code == 0, submitted.err
    job.wait(lambda: job.status.get("progress", {}).get("checkpointIteration", 0) >= reached)


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings("ProgramRefused", "StillThere")
def test_a_deleted_job_gets_more_iterations_from_its_object_store(
    ns: Namespace, cli: Cli, store: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    credentials = pod_template("aggregator", container={"envFrom": [{"secretRef": {"name": "store"}}]})
    sections: Object = {"checkpoint": {"path": f"s3://{BUCKET}/run"}, "aggregator": {"template": credentials}}
    manifest = cli.write(job_manifest("stored", **sections))
    job = ns.start("stored", **sections)
    job.wait_until_succeeded()
    assert cli("delete", job.name, "--wait").code == 0
    for name, value in store.environment.items():
        monkeypatch.setenv(name, value)
    with_credentials = Cli(ns, cli.folder)
    longer = ("submit", manifest, "--resume", "--set", "training.iterations=30")

    assert with_credentials(*longer, "--set", "training.seed=7").code == 0
    assert "was stopped with seed 0" in job.wait_until_failed()["message"]
    assert with_credentials(*longer).code == 0

    job.wait_until_succeeded()
    assert job.status["progress"]["iteration"] == 30
    assert "resumes from iteration 20" in cli("logs", job.name, "--aggregator").out


@pytest.mark.full
@pytest.mark.allow_warnings("StillThere")
def test_a_ddp_script_continues_after_its_job_was_deleted(ns: Namespace, cli: Cli) -> None:
    manifest = ddp_manifest(ns, "deleted")
    job = ns.start("deleted", manifest)
    job.wait(lambda: job.status.get("progress", {}).get("iteration", 0) > 10, timeout=300)
    job.patch(runPolicy={"suspend": True})
    job.wait(lambda: job.state == "Suspended")
    assert cli("delete", job.name, "--wait").code == 0

    submitted = cli("submit", cli.write(manifest), "--resume")

    assert submitted.code == 0, submitted.err
    assert resumed_at(job, attempt=1) >= 10


@pytest.mark.full
@pytest.mark.allow_warnings("StillThere")
def test_a_suspended_ddp_job_continues_from_its_scripts_checkpoint(ns: Namespace, cli: Cli) -> None:
    manifest = ddp_manifest(ns, "ddp")
    job = ns.start("ddp", manifest)
    job.wait(lambda: job.status.get("progress", {}).get("iteration", 0) > 10, timeout=300)
    job.patch(runPolicy={"suspend": True})
    job.wait(lambda: job.state == "Suspended")

    submitted = cli("submit", cli.write(manifest), "--resume")

    assert submitted.code == 0, submitted.err
    assert resumed_at(job, attempt=1) >= 10
