"""Diagnostics of a failed worker: the cause, the location in the program, and a readable log."""

import re

import pytest

from support.api import Object
from support.cpu_throttling import Throttler
from support.fault_injection import FaultInjector
from support.job import Job, alive, attempt_of, uids
from support.manifest import LONG, prefer_node, worker_template
from support.namespace import Namespace
from support.stragglers import detection_spec, event_ranks, start_of, wait_until_healthy
from support.waiting import wait
from support.warning_events import CRASHED_WORKER, LOST_WORKER, SLOW_WORKER

START_SECONDS = 75
"""Longer than the timeout for an unresponsive worker that was not asked to restart."""


def replaced(job: Job) -> str:
    """Return the message of the first WorkerReplaced event."""
    return next((event.message for event in job.events() if event.reason == "WorkerReplaced"), "")


def log_of(ns: Namespace, pod: str) -> str:
    return str(ns.api.kubectl("--namespace", ns.name, "logs", pod))


@pytest.mark.allow_warnings("BackoffLimitExceeded")
def test_a_segmentation_fault_is_reported_with_its_signal_and_stack(ns: Namespace) -> None:
    job = ns.start("segfault", program={"entrypoint": "linear:Segfaulting"}, runPolicy={"backoffLimit": 0})
    message = job.wait_until_failed()["message"]
    assert "killed by signal 11 (SIGSEGV)" in message
    assert "in fail" in message, "the user's own function is shown"
    assert "Extension modules" not in message
    assert "Fatal Python error: Segmentation fault" in log_of(ns, "segfault-worker-0-1")


@pytest.mark.exclusive
@pytest.mark.full
@pytest.mark.allow_warnings(*CRASHED_WORKER, "WorkerHung")
def test_a_hang_is_reported_with_its_location_and_log(ns: Namespace) -> None:
    job = ns.start(
        "hanging",
        program={"entrypoint": "linear:Hanging", "args": {"at": 5, "attempts": 1}},
        aggregation={"wire": {"timeoutSeconds": 5, "stallSeconds": 10}},
        training={"iterations": 40},
    )
    job.wait_until_succeeded()
    output = replaced(job)
    assert re.match(r"worker 0 \(attempt 1\) on node \S+ hung; attempt 2 starts in 0 s", output)
    assert "it is stuck in fail (/program/linear.py, line " in output
    assert output.endswith("threading.Event().wait()")
    assert "thread MainThread (most recent call last)" in log_of(ns, "hanging-worker-0-1")


@pytest.mark.exclusive
@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_WORKER, "WorkerHung")
def test_a_program_that_hangs_before_joining_is_replaced_and_its_location_reported(ns: Namespace) -> None:
    job = ns.start(
        "late",
        program={"entrypoint": "linear:NeverJoining", "args": {"attempts": 1, "step_seconds": 0.1}},
        aggregation={"workers": 1, "backupWorkers": 1},
        training={"iterations": LONG},
        stragglers={"surge": {"pendingSeconds": 20}},
    )
    job.wait(lambda: replaced(job), timeout=300)
    assert "it has not joined the job within" in replaced(job)
    job.wait(lambda: any(event.reason == "WorkerHung" for event in job.events()))
    output = next(event.message for event in job.events() if event.reason == "WorkerHung")
    assert output.endswith("): threading.Event().wait()")


@pytest.mark.full
@pytest.mark.allow_warnings(*CRASHED_WORKER, "BackoffLimitExceeded")
def test_a_crash_loop_backs_off_sets_a_stable_condition_and_fails_the_job(ns: Namespace) -> None:
    job = ns.start(
        "looping",
        program={"entrypoint": "linear:Crashing", "args": {"at": 20}},
        training={"iterations": LONG},
        aggregation={"workers": 1},
        runPolicy={"backoffLimit": 2},
    )
    job.wait(lambda: job.holds("CrashLooping", "WorkersCrash"))
    job.wait(lambda: job.worker(0) is not None and attempt_of(job.worker(0) or {}) == 3)
    assert job.holds("CrashLooping")
    assert job.wait_until_failed()["reason"] == "BackoffLimitExceeded"
    assert any("attempt 3 starts in 10 s" in event.message for event in job.events())


@pytest.mark.full
def test_every_log_can_be_read_after_success(ns: Namespace) -> None:
    job = ns.start("finished", aggregation={"workers": 2, "backupWorkers": 1})
    job.wait_until_succeeded()
    wait(lambda: not any(alive(pod) for pod in job.pods()), explain=job.explain)
    names = sorted(pod["metadata"]["name"] for pod in job.pods())
    assert names == ["finished-aggregator-1", *(f"finished-worker-{rank}-1" for rank in range(3))]
    assert all("at the aggregator's request (succeeded)" in log_of(ns, name) for name in names[1:])


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*SLOW_WORKER)
def test_a_program_that_starts_slowly_is_waited_for_when_it_is_restarted(
    ns: Namespace, faults: FaultInjector, throttler: Throttler
) -> None:
    rule = detection_spec(program={"start_seconds": START_SECONDS})
    rule["program"]["entrypoint"] = "linear:SlowStarting"
    job = ns.start("slow-start", **rule, worker={"template": worker_template(prefer_node(faults.victim))})
    wait_until_healthy(job)
    slow = _pod(job)

    throttler.throttle(slow, share=0.02)  # slow enough to be detected on a busy machine
    job.wait(lambda: event_ranks(job, "StragglerRestarted") == [1], timeout=180)
    throttler.lift()

    job.wait(lambda: start_of(job, 1) == 1, timeout=3 * START_SECONDS)
    assert uids([_pod(job)]) == uids([slow]), "in place: the pod stays"
    rank = next(rank for rank in job.status["ranks"] if rank["rank"] == 1)
    assert (rank["attempt"], rank["crashesTotal"], rank["losses"]) == (1, 0, 0)


def _pod(job: Job) -> Object:
    pod = job.worker(1)
    assert pod is not None
    return pod
