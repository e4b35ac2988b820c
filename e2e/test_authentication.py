"""Authentication: pods in the same namespace try to join a job with a wrong key or without one."""

import json
import secrets

import pytest

from backupsync.planner.kube import names
from support.api import Object, name_of
from support.job import Job, uids
from support.manifest import PROGRAMS, endless
from support.namespace import Namespace
from support.waiting import wait

pytestmark = pytest.mark.allow_warnings("PeerRefused")


def intruder(job: Job, name: str, command: list[str], env: dict[str, str], key: str) -> Object:
    """Create a pod with the worker image that does not belong to the job."""
    of = job.worker(0)
    assert of is not None
    container = {
        "name": "stranger",
        "image": next(c["image"] for c in of["spec"]["containers"] if c["name"] == "worker"),
        "command": command,
        "env": [{"name": k, "value": v.replace("$", "$$")} for k, v in env.items()],
        "volumeMounts": [
            {"name": "key", "mountPath": names.KEY_DIRECTORY},
            {"name": "scratch", "mountPath": names.SCRATCH_DIRECTORY},
            {"name": "tmp", "mountPath": "/tmp"},
            {"name": "programs", "mountPath": names.PROGRAM_DIRECTORY},
        ],
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "runAsNonRoot": True,
            "runAsUser": 65532,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        },
    }
    volumes = [
        {"name": "key", "configMap": {"name": key}},
        {"name": "scratch", "emptyDir": {}},
        {"name": "tmp", "emptyDir": {}},
        {"name": "programs", "configMap": {"name": PROGRAMS}},
    ]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name},
        "spec": {"restartPolicy": "Never", "containers": [container], "volumes": volumes},
    }


def worker_launch(job: Job) -> Object:
    """Return a real worker's launch configuration. An attacker can guess all of it except the key."""
    of = job.worker(0)
    assert of is not None
    return job.launch(of)


def ended(ns: Namespace, name: str) -> Object | None:
    """Return the terminated state of the intruder's container once it has exited."""
    pod = ns.api.get("pod", ns.name, name)
    states = [s["state"] for s in pod["status"].get("containerStatuses", [])]
    return next((s["terminated"] for s in states if "terminated" in s), None)


def test_a_peer_with_the_wrong_key_is_refused_counted_and_told_why(ns: Namespace) -> None:
    job = ns.start("guarded", **endless())
    job.wait_until_live(2)
    before = uids(job.pods())
    ns.config("wrong-key", {"key": secrets.token_bytes(32).hex()})
    launch = {**worker_launch(job), "rank": 1}

    pod = intruder(
        job,
        "stranger",
        ["python3", "-m", "backupsync_worker"],
        {"BACKUPSYNC_WORKER": json.dumps(launch)},
        "wrong-key",
    )
    ns.api.create("pod", ns.name, pod)

    end = job.wait(lambda: ended(ns, "stranger"))
    assert end["exitCode"] == 78, "EX_CONFIG: it is told that its key is wrong"
    assert job.metric('backupsync_refused_messages_total{code="wrong-key"}') >= 1
    answer = job.answer()
    assert answer is not None
    assert "wrong-key" in {refusal.code for refusal in answer.refusals}
    job.wait(lambda: "wrong-key" in json.dumps([e.message for e in job.events()]))
    job.wait_for_more(3)
    assert uids(job.pods()) == before
    assert len(job.live()) == 2


@pytest.mark.full
def test_a_peer_without_a_key_is_refused(ns: Namespace) -> None:
    job = ns.start("keyless", **endless())
    job.wait_until_live(2)
    ns.config("no-key", {"nothing": ""})
    known = worker_launch(job)
    launch = {"endpoint": known["endpoint"], "uid": known["uid"], "rank": 1, "attempt": 1}

    pod = intruder(
        job,
        "stranger",
        ["python3", f"{names.PROGRAM_DIRECTORY}/unauthenticated_peer.py"],
        {"STRANGER": json.dumps(launch)},
        "no-key",
    )
    ns.api.create("pod", ns.name, pod)

    wait(lambda: ended(ns, name_of(pod)), explain=job.explain)
    logs = ns.api.kubectl("--namespace", ns.name, "logs", "stranger")
    assert "never refused" not in logs
    assert "refused" in logs
    assert job.metric('backupsync_refused_messages_total{code="not-joined"}') >= 1
    job.wait_for_more(3)
    assert len(job.live()) == 2
