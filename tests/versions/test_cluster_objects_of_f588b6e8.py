"""The jobs and the Lease in `data/f588b6e8/cluster` are read by the client and the operator."""

import json
from pathlib import Path

import pytest

from backupsync.planner.kube.suspicions import is_in_force, read_cleared, read_suspicions
from backupsync.spec import stored_job
from backupsync_client.job_types import parse_job
from backupsync_operator.status.planner_state import dump_state, load_state

DATA = Path(__file__).parent / "data" / "f588b6e8" / "cluster"
JOBS = pytest.mark.parametrize(
    ("name", "state", "iteration"),
    [
        ("runs", "Running", 46),
        ("suspended", "Suspended", 12),
        ("finished", "Succeeded", 5),
        ("ddp", "Running", 12),
    ],
)


def read(name):
    return json.loads((DATA / name).read_text())


@JOBS
def test_the_client_reads_a_job(name, state, iteration):
    document = read(f"{name}.job.json")
    job = parse_job(document)
    assert (job.name, job.state, job.progress.iteration) == (name, state, iteration)
    assert [(condition.type, condition.reason) for condition in job.conditions] == [
        (condition["type"], condition["reason"]) for condition in document["status"]["conditions"]
    ]
    spec = stored_job(document).spec
    assert (spec.aggregation.workers, spec.is_ddp) == (1, name == "ddp")


@JOBS
def test_the_operator_loses_nothing_of_its_state(name, state, iteration):
    stored = read(f"{name}.job.json")["status"]["memory"]
    memory = load_state(stored)
    assert (memory.phase, memory.aggregator.attempt) == (state, 1)
    assert 0 < memory.progress.iteration <= iteration  # the state is written less often than the progress
    written = json.loads(json.dumps(dump_state(memory)))
    later_conditions = stored.pop("later_conditions", [])
    stored["conditions"] += later_conditions
    # These told the versions of aggregators and operators apart, which nothing does any more.
    del stored["progress"]["speaks"], stored["intervals_at_launch"], stored["straggler_rule"]["is_new_job"]
    assert written == stored


def test_the_lease_keeps_its_suspected_and_cleared_nodes():
    annotations = read("lease.json")["metadata"]["annotations"]
    slow, cleared = read_suspicions(annotations)
    assert (slow.node, slow.job, slow.evidence) == ("node1", "samples/runs", "worker 0 was slow on node1")
    assert (slow.found_at, slow.expires_at, slow.annotates_node) == (1799174400.5, 1799178000.5, True)
    assert (cleared.node, cleared.annotates_node) == ("node2", False)
    dismissed = read_cleared(annotations)
    assert [is_in_force(found, dismissed, now=1799175000) for found in (slow, cleared)] == [True, False]
