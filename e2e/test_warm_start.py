"""Warm start from the checkpoint on an earlier job's PVC, even after that job was deleted."""

import pytest

from support.api import name_of
from support.namespace import Namespace


@pytest.mark.full
@pytest.mark.allow_warnings("NothingToBeginWith", "EarlierJobTrains")
def test_a_job_warm_starts_from_a_deleted_job_and_keeps_no_pod_if_there_is_no_checkpoint(
    ns: Namespace,
) -> None:
    second = ns.start("second", checkpoint={"from": {"job": "first"}})
    second.wait(lambda: second.condition("Ready").get("reason") == "NothingToBeginWith")
    assert "spec.checkpoint.from.job = first" in second.condition("Ready")["message"]
    assert not second.pods()

    first = ns.start_durable("first")
    first.wait_until_succeeded()
    first.delete()
    first.wait_until_gone()

    aggregator = second.wait(second.aggregator)
    second.wait_until_succeeded()
    log = ns.api.kubectl("--namespace", ns.name, "logs", name_of(aggregator))
    assert "starting from the parameters of /var/run/backupsync/earlier/" in log
