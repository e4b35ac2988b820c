"""The CLI against a cluster, from submitting a manifest to fetching the model."""

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from safetensors.torch import load_file

from backupsync.planner.kube import names
from support.api import Object, name_of
from support.cli import Cli
from support.fault_injection import FaultInjector
from support.manifest import endless, job_manifest, on_node, pod_template, worker_template
from support.namespace import SOURCES, Namespace
from support.waiting import wait
from support.warning_events import LOST_WORKER


@pytest.fixture
def run(ns: Namespace, tmp_path: Path) -> Iterator[Cli]:
    """The CLI, running in this test's namespace and temporary directory."""
    commands = Cli(ns, tmp_path)
    yield commands
    commands.close()


def packed(name: str, **sections: object) -> Object:
    """A manifest that mounts no program, so that `submit` must upload it."""
    return job_manifest(name, **{"worker": {"template": pod_template("worker")}, **sections})


def readers(ns: Namespace) -> list[Object]:
    """The pods that read checkpoint volumes."""
    return ns.api.list("pod", ns.name, "app.kubernetes.io/component=get-model")


@pytest.mark.acceptance
def test_a_job_is_submitted_with_its_program_followed_and_its_model_fetched(ns: Namespace, run: Cli) -> None:
    shutil.copy(SOURCES / "linear.py", run.folder)
    claim = {"everyIterations": 5, "volumeClaimTemplate": ns.volumes.template("packed")}
    job = ns.job("packed")
    path = run.write(packed("packed", checkpoint=claim, training={"emaDecay": 0.9}))

    done = run("submit", path, "--follow")

    assert done.code == 0, done.err
    assert "program: linear.py (" in done.err
    assert re.search(r"packed: Succeeded  iteration 20/20 .*mse ", done.err)
    config = ns.api.get("configmap", ns.name, names.program_name("packed"))
    assert [owner["uid"] for owner in config["metadata"]["ownerReferences"]] == [job.uid]
    again = run("submit", path)
    assert again.code == 2
    assert "already exists" in again.err

    done = run("get-model", "packed", "--out", "model", "--ema")

    assert done.code == 0, done.err
    for name in ("model.safetensors", "model-ema.safetensors"):
        assert load_file(run.folder / "model" / name).keys() == {"weight", "bias"}
    wait(lambda: not readers(ns))

    assert run("status", "packed", "-o", "json").json["progress"]["iteration"] == 20
    assert [explanation["name"] for explanation in run("list", "-o", "json").json] == ["packed"]
    job.wait(lambda: job.has_event("Completed"))  # events are written after the status
    assert "Completed" in {event["reason"] for event in run("events", "packed", "-o", "json").json}
    assert "the job's state is Succeeded" in run("explain", "packed", "-o", "json").json["reasons"]
    assert "packed  Succeeded" in run("status", "packed").out

    done = run("delete", "packed", "--wait", "--timeout", "120")

    assert (
        done.out
        == "job packed: deleted; its checkpoints are kept in PersistentVolumeClaim packed-checkpoint\n"
    )
    wait(lambda: ns.api.find("configmap", ns.name, names.program_name("packed")) is None)


@pytest.mark.full
@pytest.mark.allow_warnings("ProgramRefused")
def test_wait_distinguishes_success_failure_and_timeout(ns: Namespace, run: Cli) -> None:
    ns.start("quick")
    ns.start("wrong", program={"entrypoint": "linear:Nowhere"})
    ns.start("endless", **endless())

    done = run("wait", "quick", "--timeout", "240", "-o", "json")
    assert (done.code, done.json["state"]) == (0, "Succeeded"), done.err
    done = run("wait", "wrong", "--timeout", "240")
    assert done.code == 1, done.err
    assert "job wrong: has Failed, so it will not reach the state succeeded: " in done.err
    assert run("wait", "wrong", "--for", "failed").code == 0
    assert run("wait", "endless", "--for", "running", "--timeout", "240").code == 0
    done = run("wait", "endless", "--timeout", "1")
    assert done.code == 124
    assert "did not reach the state succeeded within 1 s; it is Running" in done.err
    gone = run.start("wait", "endless", "--for", "deleted")
    assert run("delete", "endless").code == 0
    assert gone.end() == 0
    assert run("wait", "absent").code == 2


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_WORKER)
def test_logs_are_followed_from_before_the_first_pod_to_a_replacement_worker(ns: Namespace, run: Cli) -> None:
    job = ns.start("followed", **endless())
    follow = run.start("logs", "followed", "--rank", "0", "--follow")
    everyone = run.start("logs", "followed", "--all", "--follow")
    follow.wait_for_line('"attempt": 1')
    everyone.wait_for_line("aggregator-1   | ")
    job.wait_until_live(2)
    victim = job.worker(0)
    assert victim is not None

    ns.api.delete("pod", ns.name, name_of(victim))

    follow.wait_for_line('"attempt": 2')
    everyone.wait_for_line("worker-0-2     | ")
    shown = run("logs", "followed", "--rank", "0").out
    assert '"attempt": 2' in shown
    assert '"attempt": 1' not in shown
    job.delete()
    assert (follow.end(), everyone.end()) == (0, 0)


@pytest.mark.allow_warnings("Unschedulable")
def test_explain_shows_why_a_pod_is_not_running(ns: Namespace, run: Cli) -> None:
    ns.start("stuck", worker={"template": worker_template(on_node("no-such-node"))})

    def explanation() -> str:
        return run("explain", "stuck").out

    wait(lambda: "(pods stuck-worker-0-1, stuck-worker-1-1)" in explanation(), explain=explanation)
    assert explanation().count("node affinity/selector") == 1
    assert "is waiting for room" in explanation()
    lost = run("logs", "stuck", "--rank", "0")
    assert lost.code == 2
    assert "stuck-worker-0-1 is Pending" in lost.err
    assert "use --follow to wait for it" in lost.err


@pytest.mark.full
def test_a_rejected_size_shows_the_api_servers_message(ns: Namespace, run: Cli) -> None:
    job = ns.start("sized", **endless())
    done = run("scale", "sized", "--workers", "0")
    assert done.code == 2
    assert "spec.aggregation.workers: " in done.err
    assert "greater than or equal to 1" in done.err

    done = run("scale", "sized", "--workers", "1", "--backup-workers", "1")

    assert done.out == "job sized: N = 1, b = 1\n"
    job.wait(lambda: (answer := job.answer()) is not None and (answer.required, answer.backups) == (1, 1))


@pytest.mark.full
def test_get_model_fetches_the_latest_checkpoint_of_a_running_job(ns: Namespace, run: Cli) -> None:
    job = ns.start("underway", **endless(), checkpoint={"everyIterations": 2})
    job.wait_for_iteration(2)

    done = run("get-model", "underway", "--out", "model")

    assert done.code == 0, done.err
    assert load_file(run.folder / "model" / "model.safetensors")["weight"].shape == (1, 4)
    assert readers(ns) == [], "the aggregator's own pod was read"
    job.delete()
    job.wait_until_gone()
    lost = run("get-model", "underway")
    assert lost.code == 2
    assert "neither is its PersistentVolumeClaim underway-checkpoint" in lost.err


@pytest.mark.full
def test_a_job_is_suspended_and_resumed_from_the_command_line(ns: Namespace, run: Cli) -> None:
    job = ns.start_durable("paused", **endless())
    job.wait_for_iteration(5)
    assert run("suspend", "paused").code == 0
    assert run("wait", "paused", "--for", "suspended", "--timeout", "120").code == 0
    before = run("status", "paused", "-o", "json").json["progress"]["iteration"]
    wait(lambda: not job.pods("worker"))

    done = run("get-model", "paused", "--out", "model")
    assert done.code == 0, done.err
    assert f"(iteration {before:,}, " in done.out
    assert run("resume", "paused").code == 0
    assert run("wait", "paused", "--for", "running", "--timeout", "120").code == 0
    assert job.wait_for_more() > before
    assert run("delete", "paused", "--checkpoints", "--wait", "--timeout", "120").code == 0
    assert ns.api.find("claim", ns.name, names.claim_name("paused")) is None


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOST_WORKER)
def test_wait_and_logs_survive_a_restart_of_the_api_server(
    ns: Namespace, run: Cli, faults: FaultInjector
) -> None:
    job = ns.start("outlast", **endless())
    waiting = run.start("wait", "outlast", "--for", "deleted")
    follow = run.start("logs", "outlast", "--rank", "0", "--follow")
    job.wait_until_live(2)
    follow.wait_for_line('"attempt": 1')

    faults.restart_api_server()

    victim = job.worker(0)
    assert victim is not None
    ns.api.delete("pod", ns.name, name_of(victim))
    follow.wait_for_line('"attempt": 2')
    assert len(follow.lines) == len(set(follow.lines)), "no line came twice"
    job.delete()
    assert (waiting.end(), follow.end()) == (0, 0)


@pytest.mark.full
def test_an_interrupted_download_leaves_no_reader_pod(ns: Namespace, run: Cli) -> None:
    job = ns.start_durable("kept")
    job.wait_until_succeeded()
    job.wait(lambda: not [pod for pod in job.pods("aggregator") if pod["status"]["phase"] == "Running"])
    reading = run.start("get-model", "kept", "--image", "no.such.registry/image:1")
    wait(lambda: readers(ns))

    reading.interrupt()

    assert reading.end() == 130
    wait(lambda: not readers(ns))
    assert list(run.folder.iterdir()) == [], "no partial download is left"


@pytest.mark.full
def test_the_model_of_a_deleted_job_can_be_fetched(ns: Namespace, run: Cli) -> None:
    job = ns.start_durable("past")
    job.wait_until_succeeded()
    image = job.status["images"]["aggregator"]
    job.delete()
    job.wait_until_gone()

    lost = run("get-model", "past")
    assert lost.code == 2
    assert "--image IMAGE" in lost.err
    done = run("get-model", "past", "--image", image, "--out", "model")
    assert done.code == 0, done.err
    assert load_file(run.folder / "model" / "model.safetensors")["weight"].shape == (1, 4)


def test_a_missing_namespace_is_reported_and_nothing_is_created(ns: Namespace, run: Cli) -> None:
    manifest = packed("lost")
    manifest["metadata"]["namespace"] = "no-such-namespace"
    path = run.write(manifest)
    done = run("submit", path)
    assert done.code == 2
    assert "metadata.namespace is no-such-namespace, but --namespace is" in done.err
    manifest["spec"]["aggregation"]["workers"] = 0
    del manifest["metadata"]["namespace"]
    done = run("submit", run.write(manifest))
    assert done.code == 2
    assert "spec.aggregation.workers = 0" in done.err
    assert ns.api.list("job", ns.name) == []


@pytest.mark.exclusive
@pytest.mark.full
def test_an_adaptive_job_stops_waiting_for_a_slow_worker_and_plan_agrees(ns: Namespace, run: Cli) -> None:
    args = {"cpu_seconds": 0.001, "heavy": 2, "heavy_cpu_seconds": 0.4}
    sections: Object = {
        "program": {"entrypoint": "linear:Computing", "args": args},
        "aggregation": {"workers": 3, "backupWorkers": 0, "choose": "Adapt"},
        "training": {"iterations": 1_000_000, "scaling": "Adaptive"},
        "stragglers": {"window": {"iterations": 12, "seconds": 1, "samples": 3}},
    }
    job = ns.start("adapts", **sections)

    job.wait(lambda: job.holds("WellSplit", "SplitKept"))

    assert "N = 2, b = 1" in job.condition("WellSplit")["message"]
    assert "SplitChanged: the job now uses N = 2, b = 1" in run("explain", "adapts", "--all").out
    job.wait(
        lambda: (
            "The job already uses this split into workers and backup workers: keep N and b."
            in run("plan", "adapts").out
        )
    )
