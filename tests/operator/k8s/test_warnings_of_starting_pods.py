"""Warnings that the kubelet also writes about a healthy pod are reported late, or not at all."""

import pytest
from simulations.simulated_backend import World

from backupsync.planner.lifecycle.roles.pending_pods import SETTLING_SECONDS
from backupsync.planner.lifecycle.types.actions import EmitEvent
from backupsync_operator.k8s.pod_observer import cause


@pytest.mark.parametrize(
    ("reason", "message", "later"),
    [
        ("Unhealthy", "Startup probe failed: connect: connection refused", [("Normal", "Initializing")]),
        ("Unhealthy", "Readiness probe failed: 503", [("Warning", "Unhealthy")]),
        ("FailedMount", "failed to sync secret cache: timed out waiting", [("Warning", "FailedMount")]),
        ("FailedAttachVolume", "Multi-Attach error for volume", [("Warning", "FailedAttachVolume")]),
        ("FailedCreatePodSandBox", "failed to assign an IP address", [("Warning", "FailedCreatePodSandBox")]),
        ("NetworkNotReady", "cni plugin not initialized", [("Warning", "NetworkNotReady")]),
        ("DNSConfigForming", "Nameserver limits were exceeded", []),
        ("FailedToRetrieveImagePullSecret", "attempting to pull the image may not succeed", []),
    ],
)
def test_a_usual_warning_is_reported_only_if_the_pod_stays_pending(reason, message, later):
    world = World(workers=1, backups=0)
    world.pods = True
    event = {"metadata": {}, "type": "Warning", "reason": reason, "message": message}
    world.stuck = {("aggregator", 0): cause([event])}

    def events_after(seconds: float) -> list[tuple[str, str]]:
        world.now += seconds
        return [(a.kind, a.reason) for a in world.reconcile().actions if isinstance(a, EmitEvent)]

    assert events_after(0) == events_after(0) == events_after(SETTLING_SECONDS - 1) == []
    assert world.condition("Ready").reason == "AggregatorNotReady"
    assert events_after(1) == later
