"""How `helm --wait`, Flux, Argo CD and `kubectl wait` see a job in each phase."""

from typing import Any

import pytest
from gitops_page import argo_health, verdict
from simulations.simulated_backend import World

from backupsync.planner.lifecycle.types.observed import Rejection, ReplicaId
from backupsync_operator.render import Images
from backupsync_operator.status.builder import StatusInputs, rejected_conditions, status_of

GENERATION = 4


def resource(status: dict[str, Any] | None) -> dict[str, Any]:
    return {"metadata": {"generation": GENERATION}, "status": status}


def seen(world: World) -> dict[str, Any]:
    """Return the custom resource of the simulated job."""
    images = Images(worker="w", aggregator="a")
    view = StatusInputs(world.job, GENERATION, tuple(world.replicas.values()), images, "0.1.0")
    return resource(status_of(world.status, view, None, world.now))


def rollout_states(of: dict[str, Any]) -> tuple[str, str]:
    """Return the rollout state according to Helm and Flux, and according to Argo CD."""
    return verdict(of), argo_health(of)


def conditions(of: dict[str, Any]) -> dict[str, str]:
    return {condition["type"]: condition["status"] for condition in of["status"]["conditions"]}


@pytest.fixture
def world() -> World:
    made = World()
    made.pods = True
    return made


def test_a_training_job_is_rolled_out(world):
    world.reconcile()
    assert rollout_states(seen(world)) == ("InProgress", "Progressing")
    world.up()
    assert rollout_states(seen(world)) == ("Current", "Healthy")


def test_a_job_that_waits_for_capacity_is_in_progress(world):
    world.stuck = {("worker", rank): ("Unschedulable", "0/3 nodes are available") for rank in range(3)}
    world.up()
    assert rollout_states(seen(world)) == ("InProgress", "Progressing")


def test_a_job_that_has_succeeded_is_ready(world):
    world.up()
    world.finish("Succeeded")
    world.reconcile()
    assert rollout_states(seen(world)) == ("Current", "Healthy")
    assert conditions(seen(world)) | {"Ready": "True", "Succeeded": "True"} == conditions(seen(world))


def test_a_failed_job_is_reported_as_failed(world):
    world.up()
    world.finish("Failed", "Diverged", "10 gradients in a row were not finite")
    world.reconcile()
    assert rollout_states(seen(world)) == ("Failed", "Degraded")
    stalled = next(c for c in seen(world)["status"]["conditions"] if c["type"] == "Stalled")
    assert (stalled["reason"], stalled["message"]) == ("Diverged", "10 gradients in a row were not finite")


def test_a_suspended_job_is_rolled_out_but_not_ready(world):
    world.up()
    world.policy["suspend"] = True
    for _ in range(4):
        world.reconcile()
        world.obey()
    assert world.status.phase == "Suspended"
    assert rollout_states(seen(world)) == ("Current", "Suspended")
    assert "Ready" not in conditions(seen(world)), "a wait for Ready keeps waiting"


def test_a_queued_job_is_in_progress(world):
    world.held = "queue team-a: insufficient quota for cpu"
    world.reconcile()
    assert seen(world)["status"]["state"] == "Queued"
    assert rollout_states(seen(world)) == ("InProgress", "Suspended")


def test_a_rejected_template_is_a_failure_until_it_is_fixed(world):
    world.rejections = (Rejection(replica=ReplicaId("worker", 0, 1), reason="Invalid", message="no such"),)
    world.reconcile()
    assert rollout_states(seen(world)) == ("Failed", "Degraded")
    world.rejections = ()
    world.up()
    assert rollout_states(seen(world)) == ("Current", "Healthy")


def test_a_rejected_manifest_is_a_failure_and_keeps_its_transition_time():
    first = rejected_conditions([], "InvalidSpec", "wire.transport = Ipc", GENERATION, 1000.0)
    again = rejected_conditions(first, "InvalidSpec", "wire.port = 8080", GENERATION, 2000.0)
    of = resource({"observedGeneration": GENERATION, "conditions": again})
    assert rollout_states(of) == ("Failed", "Degraded")
    assert {c["type"]: c["lastTransitionTime"] for c in again} == dict.fromkeys(
        ("Accepted", "Stalled"), "1970-01-01T00:16:40Z"
    )
    assert {c["message"] for c in again} == {"wire.port = 8080"}
