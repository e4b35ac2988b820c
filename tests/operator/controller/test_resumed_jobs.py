"""`checkpoint.resumeFrom`: a new job continues an earlier one, and never writes beside it."""

import pytest
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from message_facts import mentions

from backupsync.planner.kube import names
from backupsync.protocol.launch_config import AggregatorLaunch, WorkerLaunch, from_environment

CLAIM = "digits-checkpoint"
STORE = {"path": "s3://bucket/run"}


def storing(name="digits", **checkpoint):
    return job(name, **forever(), checkpoint=checkpoint)


def launch_of(cluster: Cluster, pod, kind):
    variables = cluster.api.get("pods", pod)["spec"]["containers"][0]["env"]
    return from_environment(kind, {variable["name"]: variable.get("value", "") for variable in variables})


async def train(cluster: Cluster, manifest) -> str:
    """Create a job, wait until it has an iteration, and return its UID."""
    name = manifest["metadata"]["name"]
    created = await cluster.api.put("backupsyncjobs", manifest)
    await cluster.until("training", lambda: cluster.state(name) == "Running")
    return created["metadata"]["uid"]


async def fail(cluster: Cluster, name="digits") -> str:
    """Let a job fail, and return the message."""
    await cluster.api.change("backupsyncjobs", name, {"spec": {"runPolicy": {"activeDeadlineSeconds": 1e-6}}})
    await cluster.until("the failure", lambda: cluster.state(name) == "Failed")
    return cluster.condition("Failed", name)["message"]


async def delete(cluster: Cluster) -> None:
    await cluster.api.gone("backupsyncjobs", "digits")
    await cluster.until("its pods are gone", lambda: not cluster.pods())


def test_every_job_that_resumes_trains_in_the_first_ones_directory_under_its_uid(run):
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            first = await train(cluster, storing(storage="1Gi"))
            directory = launch_of(cluster, "digits-aggregator-1", AggregatorLaunch).checkpoint_directory
            for _ in range(2):
                assert mentions(
                    await fail(cluster), "submit FILE --resume", f"checkpoint.resumeFrom: {first}"
                )
                await delete(cluster)
                annotations = cluster.api.get("persistentvolumeclaims", CLAIM)["metadata"]["annotations"]
                assert annotations[names.RESUME_ANNOTATION] == first
                # The earlier job has made the warm start, so its source need not exist any more.
                warm_start = {"from": {"job": "gone"}}
                later = await train(cluster, storing(storage="1Gi", resumeFrom=first, **warm_start))
                launch = launch_of(cluster, "digits-aggregator-1", AggregatorLaunch)
                assert (launch.uid, launch.resumed_by, launch.checkpoint_directory) == (
                    first,
                    later,
                    directory,
                )
                worker = launch_of(cluster, "digits-worker-0-1", WorkerLaunch)
                assert worker.uid == first
            assert not {"Restored", "NotResumed"} & {event["reason"] for event in cluster.api.all("events")}

    run(body)


def test_an_aggregator_learns_whether_it_follows_a_resume_or_only_a_lost_aggregator(run):
    async def body(cluster: Cluster) -> None:
        async def resumes_of(attempt: int):
            pod = f"digits-aggregator-{attempt}"
            await cluster.until(pod, lambda: pod in cluster.running_pods() and cluster.state() == "Running")
            return launch_of(cluster, pod, AggregatorLaunch).resumes or 0

        async with cluster.operator():
            await train(cluster, storing(storage="1Gi"))
            await cluster.api.gone("pods", "digits-aggregator-1")
            assert await resumes_of(2) == 0
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": True}}})
            await cluster.until("no pods", lambda: cluster.state() == "Suspended" and not cluster.pods())
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": False}}})
            assert await resumes_of(3) == 1

    run(body)


def test_the_aggregator_gets_the_source_as_the_user_wrote_it_to_record_and_to_compare(run):
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await train(cluster, storing("first", storage="1Gi"))
            await fail(cluster, "first")
            uid = await train(cluster, storing(storage="1Gi", **{"from": {"job": "first"}}))
            launch = launch_of(cluster, "digits-aggregator-1", AggregatorLaunch)
            assert launch.checkpoint_from == "{job: first}"
            await cluster.api.gone("backupsyncjobs", "digits")
            await cluster.until("no pods", lambda: "digits-aggregator-1" not in cluster.pods())
            await train(cluster, storing(storage="1Gi", resumeFrom=uid, **{"from": {"job": "better"}}))
            launch = launch_of(cluster, "digits-aggregator-1", AggregatorLaunch)
            assert launch.resumed_by and launch.parsed_job.spec.checkpoint.from_.job == "better"

    run(body)


def test_a_job_without_the_field_names_the_earlier_job_on_its_claim(run):
    async def body(cluster: Cluster) -> None:
        def notices():
            return [
                event["message"] for event in cluster.api.all("events") if event["reason"] == "NotResumed"
            ]

        async with cluster.operator():
            first = await train(cluster, storing(storage="1Gi"))
            await fail(cluster)
            await delete(cluster)
            await train(cluster, storing(storage="1Gi"))
            [notice] = await cluster.until("the event", notices)
            assert f"checkpoint.resumeFrom: {first}" in notice

    run(body)


@pytest.mark.parametrize(
    ("checkpoint", "advises", "orphans"),
    [({}, False, False), (STORE, True, False), ({"storage": "1Gi", "retention": "Delete"}, True, True)],
)
def test_a_failure_gives_only_advice_that_keeps_the_checkpoints(run, checkpoint, advises, orphans):
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await train(cluster, storing(**checkpoint))
            message = await fail(cluster)
            assert ("resumeFrom" in message, "--cascade=orphan" in message) == (advises, orphans)

    run(body)


def test_no_empty_claim_is_created_for_a_job_that_is_to_resume(run):
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", storing(storage="1Gi", resumeFrom="old"))
            await cluster.until(
                "the report", lambda: cluster.condition("Ready").get("reason") == "NothingToBeginWith"
            )
            assert mentions(
                cluster.condition("Ready")["message"], "resumeFrom = old", CLAIM, "does not exist"
            )
            assert (cluster.pods(), cluster.api.all("persistentvolumeclaims")) == (set(), [])

    run(body)


def test_a_job_without_storage_cannot_resume(run):
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", storing(resumeFrom="old"))
            await cluster.until("the refusal", lambda: cluster.condition("Accepted").get("status") == "False")
            assert mentions(
                cluster.condition("Accepted")["message"], "resumeFrom = old", "checkpoint.storage"
            )

    run(body)


def test_jobs_in_one_object_store_train_one_after_the_other(run):
    async def body(cluster: Cluster) -> None:
        def training_jobs() -> set[str]:
            return {pod.partition("-")[0] for pod in cluster.running_pods()}

        async with cluster.operator():
            first = await train(cluster, storing(**STORE))
            for name in ("second", "third"):
                await cluster.api.put("backupsyncjobs", storing(name, **STORE, resumeFrom=first))
                await cluster.until(
                    "it waits",
                    lambda name=name: cluster.condition("Ready", name).get("reason") == "EarlierJobTrains",
                )
            assert training_jobs() == {"digits"}
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": True}}})
            await cluster.until(
                "the suspension", lambda: cluster.state() == "Suspended" and not cluster.pods()
            )
            # An edit ends the backoff, so that the job tries again at once.
            await cluster.api.change("backupsyncjobs", "second", {"spec": {"runPolicy": {"backoffLimit": 1}}})
            await cluster.until("the edit", lambda: cluster.status("second")["observedGeneration"] == 2)
            await cluster.quiet()
            assert training_jobs() == set()
            await cluster.api.gone("backupsyncjobs", "digits")
            await cluster.until("one trains", lambda: "Running" in map(cluster.state, ("second", "third")))
            await cluster.quiet()
            assert len(training_jobs()) == 1

    run(body)


def test_a_job_waits_for_the_last_checkpoint_of_its_deleted_predecessor(run):
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            first = await train(cluster, storing(storage="1Gi"))
            aggregator = cluster.api.get("pods", "digits-aggregator-1")
            await delete(cluster)
            # A later attempt has a name that none of the new job's pods needs.
            labels = aggregator["metadata"]["labels"] | {names.ATTEMPT_LABEL: "2"}
            owner = aggregator["metadata"]["ownerReferences"]
            metadata = {"name": "digits-aggregator-2", "labels": labels, "ownerReferences": owner}
            await cluster.api.put("pods", {"metadata": metadata, "spec": aggregator["spec"]})
            await cluster.api.put("backupsyncjobs", storing(storage="1Gi", resumeFrom=first))
            await cluster.until("a reconcile", lambda: cluster.condition("Ready"))
            await cluster.quiet()
            assert cluster.pods() == {"digits-aggregator-2"}
            await cluster.api.gone("pods", "digits-aggregator-2")
            await cluster.until("training", lambda: cluster.state() == "Running")

    run(body)
