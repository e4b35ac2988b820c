"""Container behaviour: in-place restart, SIGTERM to PID 1, and images that are run manually."""

from typing import Any

import msgspec
import pytest

from backupsync.planner.kube import names
from backupsync.protocol.control_api import AggregatorStatus, Desired, DesiredMember
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.termination_message import decode_final_status
from support.api import Api, Object, name_of
from support.job import Job
from support.manifest import endless
from support.namespace import Namespace
from support.waiting import wait
from support.warning_events import LOST_AGGREGATOR, LOST_WORKER

pytestmark = pytest.mark.full

STRANGE_UID = 1234567
"""A UID that no image defines, as on clusters that assign one per namespace."""
CONTROL_REQUEST = """
import sys, urllib.request
from pathlib import Path
from backupsync.protocol.launch_config import control_token
token = control_token(bytes.fromhex(Path(sys.argv[1]).read_text().strip()))
request = urllib.request.Request(f"http://127.0.0.1:{sys.argv[2]}/control", data=sys.stdin.buffer.read())
request.add_header("Authorization", f"Bearer {token}")
print(urllib.request.urlopen(request).status)
"""
SIGTERM = "import os, signal; os.kill(1, signal.SIGTERM)"


def ask_to_restart(job: Job, rank: int) -> None:
    """Request an in-place restart of a rank through the aggregator's control endpoint."""
    answer, pod = job.answer(), job.aggregator()
    assert answer is not None
    assert pod is not None
    term, generation = answer.applied
    members = tuple(DesiredMember(m.rank, m.attempt) for m in answer.members)
    desired = Desired(
        term=term,
        generation=generation + 1,
        members=members,
        workers=answer.required,
        backup_workers=answer.backups,
        restart=tuple((m.rank, m.attempt) for m in members if m.rank == rank),
    )
    python = ("python3", "-c", CONTROL_REQUEST, f"{names.KEY_DIRECTORY}/key", str(names.HTTP_PORT))
    run_in(job.api, pod, "aggregator", *python, text=msgspec.json.encode(desired).decode())


def run_in(api: Api, pod: Object, container: str, *command: str, text: str | None = None) -> str:
    """Run a command in a container."""
    stdin = ("-i",) if text is not None else ()
    place = ("-n", pod["metadata"]["namespace"], name_of(pod), "-c", container)
    return api.kubectl("exec", *stdin, *place, "--", *command, text=text)


def started_again(answer: AggregatorStatus | None, rank: int) -> bool:
    """Whether the rank's process has restarted and is training."""
    members = answer.members if answer else ()
    return any(m.rank == rank and m.start == 1 and m.state == "Live" for m in members)


def wait_until_ended(api: Api, pod: Object) -> Object:
    """Wait for the pod's only container to exit, and return its terminated state."""

    def ended() -> Object | None:
        now = api.find("pod", pod["metadata"]["namespace"], name_of(pod)) or {}
        statuses = (now.get("status") or {}).get("containerStatuses") or []
        state: Object = statuses[0]["state"] if statuses else {}
        return state.get("terminated")

    return wait(ended)


@pytest.mark.allow_warnings(*LOST_WORKER, "WorkerCrashed")
def test_a_worker_restarts_in_place_without_a_container_restart(ns: Namespace) -> None:
    job = ns.start("again", **endless())
    job.wait_until_live(2)
    pod = job.worker(1)
    assert pod is not None

    ask_to_restart(job, 1)

    job.wait(lambda: started_again(job.answer(), 1))
    job.wait_for_more()
    now = job.worker(1)
    assert now is not None
    assert now["metadata"]["uid"] == pod["metadata"]["uid"]
    assert now["status"]["containerStatuses"][0]["restartCount"] == 0
    output = job.api.kubectl("logs", "-n", ns.name, name_of(pod), "-c", "worker")
    assert "restarting in place (restart 1)" in output


@pytest.mark.allow_warnings(*LOST_AGGREGATOR)
def test_a_terminated_aggregator_leaves_its_final_status(ns: Namespace) -> None:
    job = ns.start_durable("told", **endless())
    job.wait_for_iteration(3)
    pod = job.aggregator()
    assert pod is not None
    before = job.iteration()

    run_in(job.api, pod, "aggregator", "python3", "-c", SIGTERM)

    how = wait_until_ended(job.api, pod)
    assert how["exitCode"] == Exit.RESTART, "the job continues"
    ending = decode_final_status(how["message"])
    assert ending is not None
    assert ending.reason == "Terminated"
    assert ending.checkpoint_iteration is not None
    assert ending.checkpoint_iteration >= before, "a checkpoint was written before the exit"
    job.wait(lambda: (a := job.answer()) is not None and a.epoch == 2 and a.iteration > before)
    assert {r["attempt"] for r in job.status["ranks"]} == {1}, "its workers waited"


def test_the_images_run_as_any_user_and_explain_a_missing_configuration(ns: Namespace) -> None:
    job = ns.start("images", **endless())
    job.wait(lambda: job.status.get("images"))
    images = job.status["images"]
    for role in ("worker", "aggregator"):
        ns.api.create("pod", ns.name, unconfigured_pod(role, images[role]))
        pod = ns.api.get("pod", ns.name, role)
        how = wait_until_ended(ns.api, pod)
        assert how["exitCode"] == Exit.CONFIGURATION
        assert f"BACKUPSYNC_{role.upper()} is not set" in how["message"]


def unconfigured_pod(role: str, image: str) -> dict[str, Any]:
    """An unconfigured pod of one of the images, with a read-only root file system and no volumes."""
    container = {
        "name": role,
        "image": image,
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
    }
    security = {"runAsNonRoot": True, "runAsUser": STRANGE_UID, "seccompProfile": {"type": "RuntimeDefault"}}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": role},
        "spec": {
            "restartPolicy": "Never",
            "automountServiceAccountToken": False,
            "securityContext": security,
            "containers": [container],
        },
    }
