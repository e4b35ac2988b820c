"""Realistic pod templates: which ones run, and which reason the job reports for those that do not."""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.api import Object, name_of
from support.cli import Cli
from support.job import Job, alive, attempt_of
from support.manifest import endless, job_manifest, pod_template, worker_template
from support.namespace import SOURCES, Namespace
from support.waiting import wait
from support.warning_events import LOST_AGGREGATOR, LOST_WORKER, STUCK_POD

pytestmark = pytest.mark.full

RESTRICTED = {
    "runAsNonRoot": True,
    "runAsUser": 65532,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}
ABSENT = {"image": "localhost/absent:1", "imagePullPolicy": "Never"}
NATIVE = {"restartPolicy": "Always"}
ONE = {"workers": 1}


@pytest.fixture
def backupsync(ns: Namespace, tmp_path: Path) -> Iterator[Cli]:
    commands = Cli(ns, tmp_path)
    yield commands
    commands.close()


def shell(name: str, script: str, **more: object) -> Object:
    """A container of the worker's image that runs `script`."""
    values = dict(value.split("=", 1) for value in json.loads(os.environ["E2E_VALUES"]))
    image = f"{values['worker.image.repository']}:{values['worker.image.tag']}"
    return {
        "name": name,
        "image": image,
        "command": ["sh", "-c", script],
        "securityContext": RESTRICTED,
    } | more


def beside(template: Object, *sidecars: Object) -> Object:
    template["spec"]["containers"] += sidecars
    template["spec"]["terminationGracePeriodSeconds"] = 2
    return template


def both(pod: Object, container: Object | None = None) -> Object:
    """Return spec sections that give both templates the same fields."""
    pod = {"terminationGracePeriodSeconds": 2, **pod}
    return {role: {"template": pod_template(role, pod, container)} for role in ("worker", "aggregator")}


def event(job: Job, reason: str) -> str:
    """Wait for an event of the job, even of one that has failed; return its message."""
    found = lambda: next((e.message for e in job.events() if e.reason == reason), None)  # noqa: E731
    return wait(found, explain=job.explain)


@pytest.mark.allow_warnings("ContainerMisnamed")
def test_a_misnamed_container_is_reported_everywhere(ns: Namespace, backupsync: Cli) -> None:
    template = {"spec": {"containers": [shell("pytorch", "true", env=[{"name": "SLOPE", "value": "5"}])]}}
    manifest = job_manifest("misnamed", aggregation=ONE)
    manifest["spec"]["worker"] = {"template": template}
    (backupsync.folder / "linear.py").write_text((SOURCES / "linear.py").read_text())
    warning = "container `pytorch` will run as a sidecar"

    submitted = backupsync("submit", backupsync.write(manifest), "--follow")

    assert submitted.code == 0, submitted.err
    assert f"note: spec.worker.template: {warning}" in " ".join(submitted.err.split())
    job = ns.job("misnamed")
    assert warning in event(job, "ContainerMisnamed")
    assert warning in job.status["remarks"][0]["message"]
    for command in ("status", "explain"):
        assert warning in " ".join(backupsync(command, "misnamed").out.split())


@pytest.mark.exclusive
@pytest.mark.allow_warnings("Unschedulable")
def test_host_network_workers_join_and_a_port_conflict_is_explained(ns: Namespace) -> None:
    labels = {"pod-security.kubernetes.io/enforce": "privileged"}
    ns.api.patch("namespace", None, ns.name, {"metadata": {"labels": labels}})
    host = {"hostNetwork": True}
    job = ns.start(
        "hostnet",
        **endless(),
        aggregation={"workers": 1, "backupWorkers": len(ns.api.list("node"))},
        worker={"template": worker_template(host)},
        aggregator={"template": pod_template("aggregator", host)},
    )
    job.wait_for_iteration(3, timeout=300)
    assert "each node fits only one worker" in event(job, "Unschedulable")


@pytest.mark.parametrize(
    ("resource", "three", "two"), [("pods", "3", "2"), ("requests.memory", "192Mi", "128Mi")]
)
@pytest.mark.allow_warnings(*LOST_AGGREGATOR, "Forbidden", "WorkerGaveWay")
def test_the_aggregator_gets_its_share_of_a_quota(ns: Namespace, resource: str, three: str, two: str) -> None:
    ns.set_quota({resource: three})
    job = ns.start_durable("squeezed", **endless(), aggregation={"workers": 1, "backupWorkers": 2})
    job.wait_until_live(2, timeout=300)
    assert "exceeded quota" in event(job, "Forbidden")

    if resource == "pods":  # its replacement needs quota that only a backup worker can free
        ns.set_quota({resource: two})
    ns.api.delete("pod", ns.name, "squeezed-aggregator-1")

    job.wait(lambda: attempt_of(job.aggregator() or job.pods()[0]) == 2 and job.iteration(), timeout=300)
    job.wait_for_more()
    assert job.has_event("WorkerGaveWay") is (resource == "pods")
    assert {rank["crashesTotal"] for rank in job.status["ranks"]} == {0}


@pytest.mark.allow_warnings(*LOST_WORKER, "SidecarNotRunning", "ErrImageNeverPull")
def test_sidecars_that_cannot_start_do_not_hide_running_replicas(ns: Namespace, backupsync: Cli) -> None:
    logs = shell("logs", "true", **ABSENT)
    job = ns.start(
        "unseen",
        **endless(),
        aggregation=ONE,
        aggregator={"template": beside(pod_template("aggregator"), logs)},
        worker={"template": beside(worker_template(), logs)},
    )
    job.wait(lambda: job.holds("Ready"), timeout=300)
    assert (
        "unseen-aggregator-1 runs without sidecar logs: ErrImageNeverPull"
        in job.condition("Ready")["message"]
    )
    assert "sidecar logs" in event(job, "SidecarNotRunning")
    assert "Running: sidecar logs: ErrImageNeverPull" in " ".join(backupsync("explain", "unseen").out.split())

    ns.api.delete("pod", ns.name, "unseen-worker-0-1")

    job.wait(lambda: job.status["ranks"][0]["attempt"] == 2 and job.holds("Ready"), timeout=300)
    job.wait(lambda: job.status["workers"]["live"] == 1 and job.status["aggregator"]["ready"])


@pytest.mark.allow_warnings(*STUCK_POD, "PendingDeadlineExceeded", "InitContainerStopped")
def test_a_pending_job_names_the_pod_and_what_it_waits_for(ns: Namespace, backupsync: Cli) -> None:
    def mounting(source: Object) -> Object:
        return both(
            {"volumes": [{"name": "v", **source}]}, {"volumeMounts": [{"name": "v", "mountPath": "/v"}]}
        )

    key = {"configMapKeyRef": {"name": "programs", "key": "no-key"}}
    fetch = shell("fetch", "echo waiting for the bucket; sleep 9999")
    never = {"tcpSocket": {"port": 9999}}  # without a probe, running briefly is enough for the pod to proceed
    proxy = shell("proxy", "echo no certificate; exit 2", startupProbe=never, **NATIVE)
    cases = {
        "map": (mounting({"configMap": {"name": "no-map"}}), 'configmap "no-map" not found'),
        "secret": (mounting({"secret": {"secretName": "no-secret"}}), 'secret "no-secret" not found'),
        "claim": (mounting({"persistentVolumeClaim": {"claimName": "no-claim"}}), '"no-claim" not found'),
        "key": (both({}, {"env": [{"name": "A", "valueFrom": key}]}), "no-key"),
        "image": (both({"initContainers": [shell("proxy", "", **ABSENT, **NATIVE)]}), "init container proxy"),
        "native": (both({"initContainers": [proxy]}), "init container proxy: exit code 2: no certificate"),
        "hangs": (both({"initContainers": [fetch]}), "init container fetch: it is still running"),
    }
    policy = {"pendingDeadlineSeconds": 90}
    jobs = {name: ns.start(name, aggregation=ONE, runPolicy=policy, **cases[name][0]) for name in cases}

    jobs["hangs"].wait(lambda: jobs["hangs"].condition("Ready")["reason"] == "Initializing")
    assert "[init container fetch] waiting for the bucket" in backupsync("logs", "hangs", "--rank", "0").out
    assert "container fetch: waiting for the bucket" in " ".join(backupsync("explain", "hangs").out.split())
    assert "no-map" in event(jobs["map"], "FailedMount")
    for name, job in jobs.items():
        message = job.wait_until_failed(timeout=180)["message"]
        assert cases[name][1] in message
        assert f"{name}-aggregator-1, {name}-worker-0-1" in message
    assert "waiting for the bucket" in event(jobs["hangs"], "InitContainerStopped")

    jobs["map"].delete()
    jobs["map"].wait_until_gone()
    ns.start("map", aggregation=ONE, **both({}, ABSENT))
    event(jobs["map"], "ErrImageNeverPull")
    assert "no-map" not in backupsync("events", "map").out, "those were the events of an earlier job"


@pytest.mark.parametrize("role", ["worker", "aggregator"])
@pytest.mark.allow_warnings(
    *STUCK_POD, "BackoffLimitExceeded", "AggregatorBackoffLimitExceeded", "InitContainerStopped"
)
def test_a_failed_init_container_leaves_its_log(ns: Namespace, backupsync: Cli, role: str) -> None:
    inits = [shell("proxy", "sleep 9999", **NATIVE), shell("fetch", "echo 'bucket not found' >&2; exit 3")]
    templates = both({}, ABSENT) | {role: both({"initContainers": inits})[role]}
    job = ns.start("fetches", aggregation=ONE, runPolicy={"backoffLimit": 0}, **templates)
    assert job.wait_until_failed()["message"].endswith("init container fetch: bucket not found")
    whose = ("--rank", "0") if role == "worker" else ("--aggregator",)
    for follow in ((), ("--follow",)):
        assert (
            backupsync("logs", "fetches", *whose, *follow).out == "[init container fetch] bucket not found\n"
        )


@pytest.mark.parametrize(
    ("how", "processes", "named"),
    [("abort", 1, "SIGABRT"), ("abort", 2, "SIGABRT"), ("SIGBUS", 1, "SIGBUS"), ("SIGKILL", 1, "SIGKILL")],
)
@pytest.mark.allow_warnings("BackoffLimitExceeded")
def test_a_fatal_signal_is_reported(
    ns: Namespace, backupsync: Cli, how: str, processes: int, named: str
) -> None:
    job = ns.start(
        "aborts",
        program={"entrypoint": "linear:Signalling", "args": {"how": how}},
        aggregation=ONE,
        worker={"processes": processes},
        runPolicy={"backoffLimit": 0},
    )
    message = job.wait_until_failed(timeout=300)["message"]
    explained = backupsync("explain", "aborts").out
    for output in (message, explained):
        assert named in output
        assert "SIGSEGV" not in output
        assert '"level": ' not in output, "the log is shown as text"


@pytest.mark.parametrize(("program", "output"), [("Crashing", "ValueError"), ("Hungry", "out of memory")])
@pytest.mark.allow_warnings("BackoffLimitExceeded")
def test_a_crash_beside_a_sidecar_is_not_reported_as_a_hang(ns: Namespace, program: str, output: str) -> None:
    limits = {"resources": {"requests": {"cpu": "10m"}, "limits": {"memory": "700Mi"}}}
    job = ns.start(
        "beside",
        program={"entrypoint": f"linear:{program}"},
        aggregation=ONE,
        worker={"template": beside(worker_template(container=limits), shell("proxy", "sleep 9999"))},
        runPolicy={"backoffLimit": 0},
    )
    assert output in job.wait_until_failed(timeout=300)["message"]
    wait(lambda: not [name_of(pod) for pod in job.pods() if alive(pod)], explain=job.explain)
    event(job, "BackoffLimitExceeded")
    assert len(job.pods("worker")) == 1, "the crashed pod is kept for its log"
    assert not job.has_event("WorkerHung")
    assert not job.has_event("ContainerMisnamed")
