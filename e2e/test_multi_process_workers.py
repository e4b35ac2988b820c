"""Multi-process workers in non-root pods with a read-only file system."""

import pytest

from support.api import name_of
from support.manifest import endless
from support.namespace import Namespace
from support.trace_invariants import accepted_by, check_rounds
from support.traces import read_traces
from support.warning_events import LOST_WORKER


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_WORKER)
def test_a_pod_of_two_processes_is_one_worker_and_is_replaced_as_one(ns: Namespace) -> None:
    job = ns.start(
        "processes", **endless(), aggregation={"workers": 2, "backupWorkers": 0}, worker={"processes": 2}
    )
    assert job.wait_until_live(2) == {(0, 1), (1, 1)}
    job.wait_for_more(5)
    victim = job.worker(1)
    assert victim is not None
    assert job.launch(victim)["manifest"]["spec"]["worker"] == {"processes": 2}

    ns.api.delete("pod", ns.name, name_of(victim))

    job.wait_until_replaced(victim)
    job.wait(lambda: accepted_by(read_traces(job)[1], 1, 2))
    assert [rank["crashes"] for rank in job.status["ranks"]] == [0, 0]
    assert check_rounds(read_traces(job)[1]) > 0
