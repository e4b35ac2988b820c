"""What `helm --wait`, Flux, Argo CD and `kubectl wait` make of a job, wherever it is in its life."""

from typing import Any

import pytest
from gitops_page import argo_health, verdict
from planned_world import World

from backupsync.lifecycle.types import Rejection, ReplicaId
from backupsync_operator.cr_conditions import refused
from backupsync_operator.cr_status import View, status_of
from backupsync_operator.render import Images

GENERATION = 4


def resource(status: dict[str, Any] | None) -> dict[str, Any]:
    return {"metadata": {"generation": GENERATION}, "status": status}


def seen(world: World) -> dict[str, Any]:
    """The custom resource of that world's job."""
    images = Images(worker="w", aggregator="a")
    view = View(world.job, GENERATION, tuple(world.replicas.values()), images, "0.1.0")
    return resource(status_of(world.status, view, None, world.now))


def judged(of: dict[str, Any]) -> tuple[str, str]:
    """By Helm and Flux, and by Argo CD."""
    return verdict(of), argo_health(of)


def conditions(of: dict[str, Any]) -> dict[str, str]:
    return {condition["type"]: condition["status"] for condition in of["status"]["conditions"]}


@pytest.fixture
def world() -> World:
    made = World()
    made.pods = True
    return made


def test_a_job_that_trains_is_there(world):
    world.look()
    assert judged(seen(world)) == ("InProgress", "Progressing")
    world.up()
    assert judged(seen(world)) == ("Current", "Healthy")


def test_a_job_that_waits_for_room_is_under_way(world):
    world.stuck = {("worker", rank): ("Unschedulable", "0/3 nodes are available") for rank in range(3)}
    world.up()
    assert judged(seen(world)) == ("InProgress", "Progressing")


def test_a_job_that_has_succeeded_is_ready(world):
    world.up()
    world.finish("Succeeded")
    world.look()
    assert judged(seen(world)) == ("Current", "Healthy")
    assert conditions(seen(world)) | {"Ready": "True", "Succeeded": "True"} == conditions(seen(world))


def test_a_job_that_has_failed_is_waited_for_no_longer(world):
    world.up()
    world.finish("Failed", "Diverged", "10 gradients in a row were not finite")
    world.look()
    assert judged(seen(world)) == ("Failed", "Degraded")
    stalled = next(c for c in seen(world)["status"]["conditions"] if c["type"] == "Stalled")
    assert (stalled["reason"], stalled["message"]) == ("Diverged", "10 gradients in a row were not finite")


def test_a_suspended_job_is_as_its_manifest_wants_it_and_not_ready(world):
    world.up()
    world.policy["suspend"] = True
    for _ in range(4):
        world.look()
        world.obey()
    assert world.status.phase == "Suspended"
    assert judged(seen(world)) == ("Current", "Suspended")
    assert "Ready" not in conditions(seen(world)), "who waits for training goes on waiting"


def test_a_queued_job_is_under_way(world):
    world.held = "queue team-a: insufficient quota for cpu"
    world.look()
    assert seen(world)["status"]["state"] == "Queued"
    assert judged(seen(world)) == ("InProgress", "Suspended")


def test_a_template_that_the_api_server_refuses_is_a_failure_until_it_is_mended(world):
    world.rejections = (Rejection(replica=ReplicaId("worker", 0, 1), reason="Invalid", message="no such"),)
    world.look()
    assert judged(seen(world)) == ("Failed", "Degraded")
    world.rejections = ()
    world.up()
    assert judged(seen(world)) == ("Current", "Healthy")


def test_a_manifest_that_is_refused_is_a_failure_and_its_time_stands():
    first = refused([], "InvalidSpec", "wire.transport = Ipc", GENERATION, 1000.0)
    again = refused(first, "InvalidSpec", "wire.port = 8080", GENERATION, 2000.0)
    of = resource({"observedGeneration": GENERATION, "conditions": again})
    assert judged(of) == ("Failed", "Degraded")
    assert {c["type"]: c["lastTransitionTime"] for c in again} == dict.fromkeys(
        ("Accepted", "Stalled"), "1970-01-01T00:16:40Z"
    )
    assert {c["message"] for c in again} == {"wire.port = 8080"}
