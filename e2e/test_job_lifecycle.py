"""The job lifecycle: deletion, live changes of N and b, suspension, and cleanup after completion."""

import pytest

from backupsync.trace import Resized
from support.api import Object, name_of, path_of
from support.job import Job, alive, ending_without_error, rank_of, uids
from support.manifest import endless, job_manifest
from support.namespace import Namespace
from support.trace_invariants import check_rounds
from support.traces import read_directory, read_traces
from support.waiting import wait
from support.warning_events import LOST_WORKER

OWNED = ("pod", "service", "secret", "budget")


def left_of(ns: Namespace, job: str) -> list[str]:
    """Return every object in the namespace that belongs to the job, except events."""
    return sorted(
        f"{kind}/{name_of(o)}"
        for kind in (*OWNED, "claim", "job")
        for o in ns.api.list(kind, ns.name)
        if name_of(o) == job or name_of(o).startswith(f"{job}-")
    )


def test_deleting_a_running_job_leaves_only_its_pvc(ns: Namespace) -> None:
    job = ns.start_durable("gone", **endless(), aggregation={"workers": 2, "backupWorkers": 1})
    job.wait_until_live(3)
    assert len(left_of(ns, "gone")) == 9, left_of(ns, "gone")
    assert not job.get()["metadata"].get("finalizers"), "no finalizer can block the deletion"

    job.delete()

    wait(lambda: left_of(ns, "gone") == ["claim/gone-checkpoint"], explain=job.explain)


@pytest.mark.full
def test_the_pvc_is_deleted_with_its_job_if_retention_says_so(ns: Namespace) -> None:
    job = ns.start_durable("tidy", **endless(), checkpoint={"retention": "Delete"})
    job.wait_until_live(2)
    job.delete()
    wait(lambda: left_of(ns, "tidy") == [], explain=job.explain)


@pytest.mark.allow_warnings(*LOST_WORKER)
def test_n_and_b_change_live_and_no_other_pod_restarts(ns: Namespace) -> None:
    job = ns.start("scaled", **endless(), aggregation={"workers": 2, "backupWorkers": 1})
    job.wait_until_live(3)
    first = uids(job.pods())

    ns.api.kubectl("--namespace", ns.name, "scale", "bsj/scaled", "--replicas=3")
    job.wait_until_live(4)
    job.wait(lambda: (a := job.answer()) is not None and (a.required, a.backups) == (3, 1))
    assert first < uids(job.pods())
    scale = ns.api.raw("GET", _scale_path(ns, job))
    assert b'"replicas":3' in scale.replace(b" ", b"")
    job.wait(lambda: job.status["replicas"] == 3)

    patch = '{"spec":{"aggregation":{"backupWorkers":0}}}'
    ns.api.kubectl("-n", ns.name, "patch", "bsj", "scaled", "--type=merge", "-p", patch)
    job.wait(lambda: (a := job.answer()) is not None and (a.required, a.backups) == (3, 0))
    job.wait(lambda: {rank_of(p) for p in job.pods("worker") if alive(p)} == {0, 1, 2})
    assert first <= uids(job.pods()), "ranks that stayed were left alone"
    job.wait_for_more(5)
    job.wait(lambda: len(sizes(job)) == 2)  # the trace is written once a second
    assert sizes(job) == [(3, 1), (3, 0)]
    assert check_rounds(read_traces(job)[1]) > 0


def test_a_suspended_job_has_no_pods_and_resumes_from_its_checkpoint(ns: Namespace) -> None:
    slow = {"entrypoint": "linear:Slowing"}  # it cannot finish before it has been suspended
    training = {"iterations": 80}
    job = ns.start_durable("resting", program=slow, training=training, checkpoint={"everyIterations": 1000})
    job.wait_for_iteration(10)
    job.wait(lambda: job.status["workers"]["live"] == job.status["workers"]["desired"])

    with ending_without_error(job):
        job.patch(runPolicy={"suspend": True})
        job.wait(lambda: job.state == "Suspended")
        assert all(ended(pod) for pod in job.pods()), "a suspended job has freed its resources"

    assert job.holds("Suspended")
    at = job.status["progress"]["iteration"]
    assert 10 <= at < 80
    job.patch(runPolicy={"suspend": False})
    job.wait_until_succeeded()
    assert not job.holds("Suspended")
    assert job.status["progress"]["iteration"] == 80
    if ns.volumes.reachable:
        second = read_directory(ns.volumes.directory("resting"))[2]
        assert check_rounds(second) == 80 - at, (
            "nothing was trained twice: suspension had written a checkpoint"
        )


@pytest.mark.full
def test_a_job_created_suspended_has_no_pods_until_it_is_resumed(ns: Namespace) -> None:
    job = ns.start("unborn", runPolicy={"suspend": True})
    job.wait(lambda: job.holds("Suspended"))
    assert job.pods() == []
    assert "startTime" not in job.status
    job.patch(runPolicy={"suspend": False})
    job.wait_until_succeeded()


@pytest.mark.full
@pytest.mark.allow_warnings("SuspendRefused")
def test_a_suspension_that_would_lose_everything_is_refused(ns: Namespace) -> None:
    job = ns.start("restless", **endless())
    # the operator has seen the progress too
    job.wait(lambda: (job.status.get("progress") or {}).get("iteration", 0) > 0)
    job.patch(runPolicy={"suspend": True})
    job.wait(lambda: job.has_event("SuspendRefused"))
    job.wait_for_more(3)
    assert job.state == "Running"
    assert not job.holds("Suspended")


@pytest.mark.full
def test_a_finished_job_is_never_restarted(ns: Namespace) -> None:
    job = ns.start("over")
    job.wait_until_succeeded()
    wait(lambda: all(ended(pod) for pod in job.pods()), explain=job.explain)
    completed = job.status["completionTime"]
    for pod in job.pods():
        ns.api.delete("pod", ns.name, name_of(pod))
    job.patch(aggregation={"workers": 3})
    wait(lambda: job.status["observedGeneration"] == 2 and not job.pods(), explain=job.explain)
    after = ns.start("after-it")  # by the time this job ends, the operator has had time to act
    after.wait_until_succeeded()
    assert job.pods() == []
    assert (job.state, job.status["completionTime"]) == ("Succeeded", completed)


@pytest.mark.full
def test_two_jobs_train_at_once_without_interfering(ns: Namespace) -> None:
    jobs = [ns.start(name, training={"iterations": 60}) for name in ("castor", "pollux")]
    for job in jobs:
        job.wait_until_succeeded()
        assert {r["crashesTotal"] for r in job.status["ranks"]} == {0}
        assert job.status["progress"]["iteration"] == 60
    held = [ns.api.get("secret", ns.name, f"{job.name}-key-{job.uid[:8]}") for job in jobs]
    assert held[0]["data"]["key"] != held[1]["data"]["key"]


@pytest.mark.full
def test_a_finished_job_is_deleted_after_its_ttl(ns: Namespace) -> None:
    job = ns.start_durable("fleeting", runPolicy={"ttlSecondsAfterFinished": 3})
    wait(lambda: job.find() is None, explain=job.explain, failure=job.failed)
    wait(lambda: left_of(ns, "fleeting") == ["claim/fleeting-checkpoint"], explain=job.explain)


@pytest.mark.full
@pytest.mark.parametrize(("policy", "kept"), [("Running", True), ("None", True), ("All", False)])
def test_pods_of_a_finished_job_follow_clean_pod_policy(ns: Namespace, policy: str, kept: bool) -> None:
    job = ns.start("finished", runPolicy={"cleanPodPolicy": policy})
    job.wait_until_succeeded()
    wait(lambda: all(ended(pod) for pod in job.pods()), explain=job.explain)
    if kept:
        assert len(job.pods()) == 3
        assert ns.api.kubectl("--namespace", ns.name, "logs", "finished-worker-0-1")
    else:
        wait(lambda: job.pods() == [], explain=job.explain)
    assert job.status["completionTime"]


@pytest.mark.exclusive
@pytest.mark.full
@pytest.mark.allow_warnings("DeadlineExceeded")
def test_a_job_that_is_active_for_too_long_fails(ns: Namespace) -> None:
    job = ns.start("hurried", **endless(), runPolicy={"activeDeadlineSeconds": 8})
    condition = job.wait_until_failed()
    assert condition["reason"] == "DeadlineExceeded"
    wait(lambda: all(ended(pod) for pod in job.pods()), explain=job.explain)


@pytest.mark.full
def test_a_job_of_another_controller_is_left_alone(ns: Namespace) -> None:
    theirs = ns.start("theirs", runPolicy={"managedBy": "example.com/elsewhere"})
    ours = ns.start("ours")
    ours.wait_until_succeeded()
    assert theirs.pods() == []
    assert left_of(ns, "theirs") == ["job/theirs"]


@pytest.mark.full
@pytest.mark.allow_warnings("StillThere")
def test_the_retained_model_is_complete_and_a_new_job_of_the_same_name_does_not_touch_it(
    ns: Namespace,
) -> None:
    job = ns.start_durable("kept", training={"iterations": 30})
    job.wait_until_succeeded()
    manifest = job_manifest("kept", **job.get()["spec"])
    job.delete()
    job.wait_until_gone()
    again = ns.start("kept", manifest)
    again.wait_until_succeeded()
    if ns.volumes.reachable:
        models = list(ns.volumes.directory("kept").rglob("model.safetensors"))
        assert len(models) == 2, "each in a directory of its own"


def sizes(job: Job) -> list[tuple[int, int]]:
    """Return the successive values of N and b in the trace."""
    return [(line.required, line.backups) for line in read_traces(job)[1] if isinstance(line, Resized)]


def ended(pod: Object) -> bool:
    """Whether all of a pod's containers have exited. Its phase lags behind them."""
    states = [container["state"] for container in pod["status"].get("containerStatuses", ())]
    over = pod["status"].get("phase") in ("Succeeded", "Failed")
    return over or (bool(states) and all("terminated" in state for state in states))


def _scale_path(ns: Namespace, job: Job) -> str:
    return path_of("job", ns.name, job.name, "scale")
