"""A rejection that waiting cannot resolve makes the job editable, whatever reason the API server gives."""

import pytest
from message_facts import mentions

from backupsync.planner.lifecycle.types.observed import Rejection, ReplicaId

QUOTA = "exceeded quota: q, requested: {0}, used: {1}, limited: {2}"
PERMANENT = [
    "failed quota: q: must specify limits.cpu for: aggregator; limits.memory for: aggregator",
    QUOTA.format("requests.cpu=9", "requests.cpu=0", "requests.cpu=8"),
    QUOTA.format("limits.memory=1025Mi,pods=1", "limits.memory=0,pods=4", "limits.memory=1Gi,pods=4"),
    QUOTA.format(*(f"requests.nvidia.com/gpu={count}" for count in (1, 0, 0))),
    "insufficient quota to match these scopes: [{PriorityClass In [high]}]",
    "maximum cpu usage per Container is 1, but limit is 2",
    "[minimum memory usage per Pod is 1Gi, but request is 67108864]",
    "cpu max limit to request ratio per Container is 2, but provided ratio is 100.000000",
    'violates PodSecurity "restricted:latest": host namespaces (hostNetwork=true)',
    "unable to validate against any security context constraint: [provider anyuid: Forbidden]",
    "ValidatingAdmissionPolicy 'images' with binding 'images' denied request: use our registry",
    'admission webhook "validation.gatekeeper.sh" denied the request: label team is missing',
    "no PriorityClass with name hihg was found",
    'pod rejected: RuntimeClass "nvida" not found',
    'error looking up service account lab/trainr: serviceaccount "trainr" not found',
]
TEMPORARY = [
    QUOTA.format("requests.cpu=8", "requests.cpu=500m", "requests.cpu=8"),
    QUOTA.format("limits.memory=900Mi", "limits.memory=1Gi", "limits.memory=1Gi"),
    'admission webhook "tenants.example.com" denied the request: exceeded quota',
    "status unknown for quota: q, resources: pods",
    'error looking up service account lab/default: serviceaccount "default" not found',
    'User "operator" cannot create resource "pods" in API group "" in the namespace "lab"',
]


@pytest.mark.parametrize("cause", [*PERMANENT, *TEMPORARY])
def test_a_forbidden_pod_makes_the_job_editable_unless_waiting_helps(make_world, cause):
    world = make_world(workers=1, backups=0)
    world.pods = True
    world.reconcile(lose=range(9))
    message = f'pods "digits-aggregator-1" is forbidden: {cause}'
    world.rejections = (
        Rejection(replica=ReplicaId("aggregator", 0, 1), reason="Forbidden", message=message),
    )
    world.reconcile(lose=range(9))

    accepted = world.condition("Accepted")
    assert cause in world.condition("Ready").message
    if cause in PERMANENT:
        assert (accepted.status, accepted.reason, world.status.start_time) == (
            "False",
            "TemplateRefused",
            None,
        )
        assert mentions(accepted.message, "apply it again", "the aggregator's pod", cause)
        assert world.status.quota_wait is None
    else:
        assert accepted.status == "True"

    world.rejections = ()
    world.settle()
    assert (world.status.phase, world.condition("Accepted").status) == ("Running", "True")
