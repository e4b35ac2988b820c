"""The API server restarts under running jobs."""

import pytest

from support.fault_injection import FaultInjector
from support.job import uids
from support.manifest import endless
from support.namespace import Namespace
from support.operator import Operator
from support.warning_events import LOST_WORKER


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOST_WORKER)
def test_training_and_operator_survive_a_restart_of_the_api_server(
    ns: Namespace, faults: FaultInjector, operator: Operator
) -> None:
    job = ns.start("survivor", **endless())
    job.wait_until_live(2)
    before, at = uids(job.pods()), job.iteration()

    faults.restart_api_server()

    job.wait_for_iteration(at + 20)
    assert uids(job.pods()) == before
    job.wait_until_written_again()
    victim = job.worker(1)
    assert victim is not None
    ns.api.delete("pod", ns.name, victim["metadata"]["name"])
    job.wait_until_replaced(victim)
    late = ns.start("latecomer")
    late.wait_until_succeeded()
    operator.wait_until_ready()
