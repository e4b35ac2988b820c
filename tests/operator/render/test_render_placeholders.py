"""A placeholder fits exactly where its replica would, runs none of its code, and is never taken for it."""

import json
from dataclasses import replace

import pytest
from documents import Object
from kubernetes_fakes.pod_rendering import context_of, repelled_by

from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import aggregator_storage
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus, Relocation
from backupsync_operator.k8s.nodes import CORDON
from backupsync_operator.render import budgets, pod, services
from backupsync_operator.render.placeholders import placeholder_pod
from backupsync_operator.render.scheduling import Placement

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
SHARED = {"volumeClaimTemplate": {"spec": {"accessModes": ["ReadWriteMany"]}}}
DDP = {"program": {"script": "train.py", "ddp": True}, "training": {}, "checkpoint": SHARED}
CORDONED = {"n2": [{"key": CORDON, "effect": "NoSchedule"}]}
AGGREGATOR = {"matchLabels": {names.ROLE_LABEL: "aggregator"}}


def rendered(template: Object | None = None, role: str = "aggregator", **fields) -> tuple[Object, Object]:
    """Return the aggregator's successor and its placeholder, given the spec of the template of `role`."""
    relocation = Relocation(attempt=2, stage="Starting", since=0.0, nodes=("n2",), placeholder=7)
    spec = DDP | {role: {"template": {"spec": template or {}}}}
    context = context_of(spec, status=JobStatus(relocation=relocation))
    context = replace(context, **{"leaving": CORDONED, **fields})
    return pod(context, ReplicaId("aggregator", 0, 2)), placeholder_pod(context, relocation)


def anti_affinity(made: Object) -> list[tuple[Object, str]]:
    terms = made["spec"].get("affinity", {}).get("podAntiAffinity", {}).get(REQUIRED, [])
    return [(term["labelSelector"], term["topologyKey"]) for term in terms]


def test_it_has_the_replicas_sizes_and_constraints_but_none_of_its_code():
    def container(name: str, cpu: str, **more) -> Object:
        secret = {"env": [{"name": "TOKEN", "value": "private"}], "command": ["private"], "image": name}
        return {"name": name, "resources": {"limits": {"cpu": cpu}}, **secret, **more}

    template = {
        "containers": [
            container("logs", "1"),
            container("aggregator", "8", securityContext={"privileged": True}),
        ],
        "initContainers": [container("fetch", "9"), container("proxy", "2", restartPolicy="Always")],
        "volumes": [{"name": "token", "secret": {"secretName": "private"}}],
        "priorityClassName": "high",
        "tolerations": [{"key": "gpu", "operator": "Exists"}],
    }
    real, made = rendered(template, placements={"aggregator": Placement(node_selector={"flavor": "a100"})})
    for field in ("priorityClassName", "tolerations", "nodeSelector"):
        assert made["spec"][field] == real["spec"][field]
    containers = [*made["spec"]["containers"], *made["spec"]["initContainers"]]
    sizes = [(c["resources"]["limits"]["cpu"], c.get("restartPolicy")) for c in containers]
    assert sizes == [("8", None), ("1", None), ("9", None), ("2", "Always")]
    assert {c["image"] for c in containers} == {"aggregator"}
    assert not [word for word in ("private", "privileged", "BACKUPSYNC_") if word in json.dumps(made)]
    assert not any(c["securityContext"]["allowPrivilegeEscalation"] for c in containers)


def test_it_mounts_the_checkpoints_read_only():
    _, made = rendered()
    (volume,) = made["spec"]["volumes"]
    (mount,) = made["spec"]["containers"][0]["volumeMounts"]
    assert volume["persistentVolumeClaim"] == {"claimName": "digits-checkpoint"}
    assert (mount["name"], mount["readOnly"]) == (volume["name"], True)


def test_nothing_selects_it_as_a_replica():
    _, made = rendered()
    context = context_of(DDP)
    selectors = [service["spec"]["selector"] for service in services(context, 2)]
    selectors += [budget["spec"]["selector"]["matchLabels"] for budget in budgets(context)]
    assert not [selector for selector in selectors if selector.items() <= made["metadata"]["labels"].items()]
    assert names.replica_of(made["metadata"]["labels"]) is None
    assert names.replica_named(made["metadata"]["name"]) is None
    assert (made["spec"]["containers"][0]["ports"], "hostname" in made["spec"]) == ([], False)


def test_it_takes_the_host_ports_without_their_names():
    real, made = rendered({"hostNetwork": True})
    ports = made["spec"]["containers"][0]["ports"]
    assert [port["containerPort"] for port in ports] == [5555, 8080]
    assert (made["spec"]["hostNetwork"], any("name" in port for port in ports)) == (True, False)
    assert len(real["spec"]["containers"][0]["ports"]) == len(ports)


@pytest.mark.parametrize(
    ("tolerations", "leaving", "avoided"),
    [([], CORDONED, False), ([{"operator": "Exists"}], CORDONED, True), ([], {}, True)],
)
def test_the_old_node_is_avoided_only_if_no_taint_keeps_pods_off_it(tolerations, leaving, avoided):
    successor, _ = rendered({"tolerations": tolerations}, leaving=leaving)
    assert ("n2" in json.dumps(successor["spec"].get("affinity"))) == avoided
    assert REQUIRED not in json.dumps(successor)
    predecessor = ReplicaId("aggregator", 0, 1)
    pod_nodes = {ReplicaId("worker", 0, 2): "n1", predecessor: "n2", ReplicaId("worker", 1, 2): "n2"}
    _, made = rendered({"tolerations": tolerations}, leaving=leaving, pod_nodes=pod_nodes, status=JobStatus())
    assert repelled_by(made["spec"].get("affinity")) == ({predecessor} if avoided else set())


@pytest.mark.parametrize(
    ("selector", "matches"),
    [
        (AGGREGATOR, True),
        ({"matchExpressions": [{"key": names.ROLE_LABEL, "operator": "Exists"}]}, True),
        ({"matchExpressions": [{"key": names.ROLE_LABEL, "operator": "In", "values": ["aggregator"]}]}, True),
        (
            {"matchExpressions": [{"key": names.ROLE_LABEL, "operator": "NotIn", "values": ["aggregator"]}]},
            False,
        ),
        ({"matchLabels": {"app": "database"}}, False),
    ],
)
def test_it_avoids_the_workers_that_would_repel_the_aggregator(selector, matches):
    term = {"labelSelector": selector, "topologyKey": "rack"}
    _, made = rendered({"affinity": {"podAntiAffinity": {REQUIRED: [term]}}}, role="worker")
    assert anti_affinity(made) == [({"matchLabels": context_of(DDP).selector("worker")}, "rack")] * matches


@pytest.mark.parametrize(("rule", "terms"), [("DoNotSchedule", [AGGREGATOR]), ("ScheduleAnyway", [])])
def test_a_required_spread_needs_an_empty_domain(rule, terms):
    spread = {"maxSkew": 1, "topologyKey": "rack", "whenUnsatisfiable": rule, "labelSelector": AGGREGATOR}
    _, made = rendered({"topologySpreadConstraints": [spread]})
    assert anti_affinity(made) == [(selector, "rack") for selector in terms]


def on_volume(**source: Object) -> Object:
    container = {"name": "aggregator", "volumeMounts": [{"name": "runs", "mountPath": "/runs"}]}
    template = {"spec": {"containers": [container], "volumes": [{"name": "runs", **source}]}}
    return {"checkpoint": {"path": "/runs/a"}, "aggregator": {"template": template}}


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({}, (False, None)),
        ({"checkpoint": SHARED}, (True, None)),
        ({"checkpoint": {"volumeClaimTemplate": {"spec": {}}}}, (False, None)),
        ({"checkpoint": {"path": "s3://bucket/run"}}, (True, None)),
        (on_volume(nfs={"server": "s", "path": "/"}), (True, None)),
        (on_volume(hostPath={"path": "/data"}), (False, None)),
        (on_volume(emptyDir={}), (False, None)),
        (on_volume(persistentVolumeClaim={"claimName": "runs"}), (False, "runs")),
        (DDP, (True, None)),
        (DDP | {"checkpoint": {"volumeClaimTemplate": {"spec": {}}}}, (False, None)),
    ],
)
def test_which_storage_is_known_to_be_reachable_from_other_nodes(spec, expected):
    assert aggregator_storage(context_of(spec).job) == expected
