"""The operator passes on what the planner needs to know about a slow aggregator."""

from msgspec import structs

from backupsync.protocol.control_api import AggregatorStatus, AggregatorTiming
from backupsync_operator.controller.aggregator_poller import relevant_fields
from backupsync_operator.k8s.informer_cache import strip_unused_fields
from backupsync_operator.k8s.kinds import PODS
from backupsync_operator.k8s.pod_observer import replicas

HEALTHY = AggregatorTiming(iteration_seconds=0.3, exchange_seconds=0.1, usual_exchange_seconds=0.1)


def test_the_first_timing_and_each_slow_window_wake_the_reconciler():
    def fields(timing, **changes):
        timing = timing and structs.replace(timing, **changes)
        return relevant_fields(AggregatorStatus(job="a", uid="u", epoch=1, phase="Training", timing=timing))

    assert fields(None) != fields(HEALTHY) == fields(HEALTHY, iteration_seconds=0.31)
    assert (
        fields(HEALTHY)
        != fields(HEALTHY, cause="compute")
        != fields(HEALTHY, cause="compute", lost_seconds=9)
    )


def test_the_cpu_limit_is_that_of_the_aggregators_own_container():
    containers = [
        {"name": "proxy", "resources": {"limits": {"cpu": "1"}}},
        {"name": "aggregator", "resources": {"limits": {"cpu": "10m"}}},
    ]
    pod = {"metadata": {"name": "drill-aggregator-1"}, "spec": {"containers": containers}}
    (replica,) = replicas([strip_unused_fields(PODS, pod)], None, None, 0.0, 30.0)
    assert replica.cpu_limit == "10m"
