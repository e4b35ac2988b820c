"""A job with a large project starts only after its upload pod has received the whole archive."""

from dataclasses import replace

import pytest
from documents import terminated
from kubernetes_fakes.operator_cluster import forever, job
from kubernetes_fakes.pod_rendering import context_of, environment

from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.launch_config import AggregatorLaunch, WorkerLaunch
from backupsync_operator import render
from backupsync_operator.render import project
from backupsync_operator.render.pod_defaults import PodDefaults

PROGRAM = {"entrypoint": "digits:Digits", "archive": {"sha256": "a" * 64}}
CLAIM = {"volumeClaimTemplate": {"spec": {"resources": {"requests": {"storage": "1Gi"}}}}}


def claims_of(pod):
    volumes = pod["spec"]["volumes"]
    return [one["persistentVolumeClaim"]["claimName"] for one in volumes if "persistentVolumeClaim" in one]


async def upload(cluster, code, **spec):
    """Create a job, end its upload pod with this exit code, and return that pod."""
    await cluster.api.put("backupsyncjobs", job(**forever(), program=PROGRAM, **spec))
    await cluster.until("the wait", lambda: cluster.condition("Accepted").get("reason") == "UploadPending")
    assert cluster.pods() == {"digits-upload"}
    pod = cluster.api.get("pods", "digits-upload")
    await cluster.api.change("pods", "digits-upload", {"status": terminated("upload", code, "", "no data")})
    return pod


@pytest.mark.parametrize(("checkpoint", "claim"), [({}, "digits-upload"), (CLAIM, "digits-checkpoint")])
def test_only_the_aggregator_mounts_the_uploaded_archive(run, checkpoint, claim):
    async def body(cluster):
        async with cluster.operator():
            receiver = await upload(cluster, 0, checkpoint=checkpoint)
            await cluster.until("training", lambda: cluster.state() == "Running")
        async with cluster.operator():
            await cluster.api.gone("pods", "digits-worker-0-1")
            worker = await cluster.until("a new pod", lambda: cluster.api.get("pods", "digits-worker-0-2"))
        assert "digits-upload" not in cluster.pods()
        aggregator = cluster.api.get("pods", "digits-aggregator-1")
        assert [claims_of(pod) for pod in (receiver, aggregator, worker)] == [[claim], [claim], []]
        served = environment(aggregator, AggregatorLaunch).project_archive
        assert served == receiver["spec"]["containers"][0]["command"][-1]
        assert {"fetch", "a" * 64} < set(worker["spec"]["initContainers"][0]["command"])
        launch = environment(worker, WorkerLaunch)
        assert launch.upload

    run(body)


def test_a_failed_upload_starts_nothing(run):
    async def body(cluster):
        async with cluster.operator():
            await upload(cluster, 1)
            await cluster.until("failure", lambda: cluster.condition("Accepted")["reason"] == "UploadFailed")
            assert "no data" in cluster.status()["message"]
            assert cluster.pods() == {"digits-upload"}

    run(body)


def test_the_upload_pod_has_the_aggregators_annotations_except_those_for_its_containers():
    defaults = PodDefaults(annotations={"karpenter.sh/do-not-disrupt": "true"})
    own = {"example.com/team": "a", "container.apparmor.security.beta.kubernetes.io/aggregator": "unconfined"}
    context = context_of({"program": PROGRAM}, {"annotations": own})
    context = replace(context, defaults={"aggregator": defaults, "worker": PodDefaults()})
    made = project.upload_pod(context, render.pod(context, ReplicaId("aggregator", 0, 1)))
    assert made["metadata"]["annotations"] == {"karpenter.sh/do-not-disrupt": "true", "example.com/team": "a"}
