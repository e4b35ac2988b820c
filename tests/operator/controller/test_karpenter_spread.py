"""A job warns once if the default spread of its GPU workers makes Karpenter start a machine for each."""

from dataclasses import replace

import pytest
from kubernetes_fakes.operator_cluster import forever, job
from kubernetes_fakes.pod_rendering import context_of
from message_facts import mentions

from backupsync import reasons
from backupsync_operator.k8s.nodes import KARPENTER_LABEL
from backupsync_operator.render.pod_defaults import PodDefaults
from backupsync_operator.render.pods import spreads_gpu_workers

SPREAD = {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "ScheduleAnyway"}
ONE_GPU = {"limits": {"nvidia.com/gpu": 1}}


def worker(resources=ONE_GPU, **pod_spec):
    return {"template": {"spec": {"containers": [{"name": "worker", "resources": resources}], **pod_spec}}}


@pytest.mark.parametrize(
    ("section", "defaults", "spreads"),
    [
        (worker(), {}, True),
        (worker({}), {}, False),
        (worker({}), {"resources": ONE_GPU}, True),
        (worker({"claims": [{"name": "gpu"}]}), {}, True),
        (worker({"limits": {"nvidia.com/gpu": "0"}}), {}, False),
        (worker(topologySpreadConstraints=[]), {}, False),
        (worker(topologySpreadConstraints=[SPREAD]), {}, False),
        (worker(affinity={"nodeAffinity": {}}), {}, False),
        (worker(), {"topologySpreadConstraints": []}, False),
        (worker(), {"topologySpreadConstraints": [SPREAD | {"maxSkew": 7}]}, True),
        (worker(), {"topologySpreadConstraints": [SPREAD | {"maxSkew": 8}]}, False),
        (worker(), {"topologySpreadConstraints": [SPREAD | {"topologyKey": "zone"}]}, False),
        (worker(), {"topologySpreadConstraints": [SPREAD | {"whenUnsatisfiable": "DoNotSchedule"}]}, False),
    ],
)
def test_only_a_default_preference_that_separates_gpu_workers_counts(section, defaults, spreads):
    context = context_of({"aggregation": {"workers": 7, "backupWorkers": 1}, "worker": section})
    pod_defaults = PodDefaults(**{"topologySpreadConstraints": [SPREAD]} | defaults)
    assert spreads_gpu_workers(replace(context, defaults={"worker": pod_defaults})) == spreads


def test_a_job_warns_once_when_a_worker_gets_a_node_of_karpenter(run):
    with_default = {"worker_pods": {"topologySpreadConstraints": [SPREAD]}}

    async def body(cluster):
        def events():
            return [one for one in cluster.api.all("events") if one["reason"] == reasons.SPREAD_ADDS_NODES]

        def is_in_status():
            remarks = cluster.status().get("remarks") or ()
            return any(remark["reason"] == reasons.SPREAD_ADDS_NODES for remark in remarks)

        async def bind(pod, node):
            await cluster.api.change("pods", pod, {"spec": {"nodeName": node}})
            await cluster.quiet()

        await cluster.api.put("nodes", {"metadata": {"name": "fixed"}})
        await cluster.api.put("nodes", {"metadata": {"name": "added", "labels": {KARPENTER_LABEL: "gpus"}}})
        async with cluster.operator(**with_default):
            await cluster.api.put("backupsyncjobs", job(**forever(), worker=worker()))
            await cluster.until("training", lambda: cluster.state() == "Running" and len(cluster.pods()) == 4)
            await bind("digits-worker-0-1", "fixed")
            await bind("digits-aggregator-1", "added")
            assert not events()
            await bind("digits-worker-1-1", "added")
            await cluster.until("warned", lambda: events() and is_in_status())

        async with cluster.operator(**with_default):
            await cluster.quiet()
            await bind("digits-worker-1-1", "fixed")
            await bind("digits-worker-2-1", "added")
            (event,) = events()
            assert (event["type"], event["count"]) == ("Warning", 1)
            assert mentions(
                event["message"], "Karpenter", "spec.worker.template.spec.topologySpreadConstraints"
            )

        async with cluster.operator():
            await cluster.until("no warning without the default", lambda: not is_in_status())

    run(body)
