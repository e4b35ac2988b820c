"""Converting pods into the planner's replicas."""

import logging
import subprocess
import sys
from typing import Any

import pytest

from backupsync.planner.kube.names import pod_name, replica_labels
from backupsync.planner.kube.pod_status import unsuitable_image
from backupsync.planner.lifecycle.state.descriptions import describe_exit
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.protocol.control_api import AggregatorStatus, MemberStatus
from backupsync.runtime.exit_codes import ExitKind
from backupsync.runtime.logs import formatter
from backupsync.runtime.termination_message import encode_final_status
from backupsync_operator.k8s.pod_observer import replicas

NOW = 1_800_000_000.0
WORKER, AGGREGATOR = ReplicaId("worker", 1, 2), ReplicaId("aggregator", 0, 3)


def at(seconds: float) -> str:
    from backupsync.planner.kube.job_status import time_of

    return str(time_of(NOW + seconds))


def pod(state: dict[str, Any] | None = None, *, id_: ReplicaId = WORKER, **more: Any) -> dict[str, Any]:
    status: dict[str, Any] = {"phase": more.pop("phase", "Running"), **more.pop("status", {})}
    if state is not None:
        ready = "running" in state
        own = {"name": id_.role, "state": state, "ready": ready, "restartCount": more.pop("restarts", 0)}
        status["containerStatuses"] = [{"name": "sidecar", "state": {"running": {}}}, own]
    labels = replica_labels("digits", "u", id_)
    metadata = {"name": pod_name("digits", id_), "labels": labels, **more.pop("metadata", {})}
    return {"metadata": metadata, "spec": {"nodeName": more.pop("node", "n1")}, "status": status}


def replica_of(made: dict[str, Any], answer: AggregatorStatus | None = None, nodes: Any = None) -> Replica:
    return replicas([made], answer, nodes, NOW, 30.0)[0]


def terminated(code: int, **more: Any) -> dict[str, Any]:
    return {"terminated": {"exitCode": code, "reason": "Error" if code else "Completed", **more}}


def test_the_termination_message_omits_the_list_of_extension_modules():
    """When an older worker segfaults, that list is all that the kubelet keeps."""
    ended = replica_of(
        pod(terminated(139, message="lib, scipy.sparse.linalg._propack (total: 155)"), phase="Failed")
    )
    assert (ended.exit_code, ended.message) == (139, "")


def test_a_running_container():
    replica = replica_of(pod({"running": {}}))
    assert (replica.id, replica.phase, replica.node, replica.ready) == (WORKER, "Running", "n1", True)
    assert replica.exit is None


def test_pods_that_are_not_replicas_are_ignored():
    names = ("digits-worker", "digits-worker-1-x", "digits-checkpoint", "digits-aggregator-", "-worker-1-1")
    assert replicas([{"metadata": {"name": name}} for name in names], None, None, NOW, 30.0) == ()


@pytest.mark.parametrize("id_", [WORKER, AGGREGATOR])
@pytest.mark.parametrize("labels", [None, {}, replica_labels("digits", "u", ReplicaId("worker", 0, 1))])
def test_a_pod_is_identified_by_its_name_not_its_labels(id_, labels):
    assert replica_of(pod({"running": {}}, id_=id_, metadata={"labels": labels})).id == id_


def test_replicas_come_in_order():
    made = [pod({}, id_=ReplicaId("worker", rank, 1)) for rank in (2, 0, 1)]
    assert [r.id.rank for r in replicas(made, None, None, NOW, 30.0)] == [0, 1, 2]


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (0, ExitKind.SUCCEEDED),
        (1, ExitKind.RETRYABLE),
        (65, ExitKind.PERMANENT),
        (69, ExitKind.RETRYABLE),
        (75, ExitKind.ASKED),
        (76, ExitKind.ASKED),
        (78, ExitKind.PERMANENT),
        (137, ExitKind.RETRYABLE),  # a SIGKILL that no out-of-memory killer sent
        (143, ExitKind.RETRYABLE),
    ],
)
def test_the_exit_code_determines_the_exit_kind(code, kind):
    replica = replica_of(pod(terminated(code, message="boom"), phase="Failed"))
    assert (replica.phase, replica.exit, replica.exit_code, replica.message) == ("Exited", kind, code, "boom")


def test_a_running_sidecar_does_not_hide_the_exit():
    replica = replica_of(pod(terminated(1), phase="Running"))
    assert replica.phase == "Exited"
    assert replica.has_running_sidecars
    assert not replica_of(pod(terminated(1), phase="Failed")).has_running_sidecars


def test_a_native_sidecar_does_not_keep_the_pod_alive():
    pod_object = pod(terminated(0), phase="Running")
    pod_object["status"]["initContainerStatuses"] = [{"name": "proxy", "state": {"running": {}}}]
    pod_object["status"]["containerStatuses"] = [
        c for c in pod_object["status"]["containerStatuses"] if c["name"] == "worker"
    ]
    assert not replica_of(pod_object).has_running_sidecars


@pytest.mark.parametrize("code", [1, 137])
def test_the_kernels_out_of_memory_killer_is_named_by_the_kubelet(code):
    replica = replica_of(pod(terminated(code, reason="OOMKilled")))
    assert replica.exit is ExitKind.OUT_OF_MEMORY


def test_a_memory_error_of_the_program_is_recognized():
    replica = replica_of(pod(terminated(137, message="RuntimeError: CUDA out of memory")))
    assert replica.exit is ExitKind.OUT_OF_MEMORY


@pytest.mark.parametrize(
    "status",
    [
        {"reason": "Evicted", "message": "The node was low on resource: memory."},
        {"reason": "NodeShutdown", "message": "Pod was terminated in response to imminent node shutdown."},
        {"reason": "Terminated"},
        {"reason": "Preempting", "message": "Preempted in order to admit critical pod"},
        {"reason": "UnexpectedAdmissionError", "message": "Allocate failed"},
        {"reason": "OutOfcpu", "message": "Node didn't have enough resource: cpu"},
        {"reason": "NodeAffinity"},
    ],
)
@pytest.mark.parametrize("state", [None, terminated(137), terminated(0), terminated(143)])
def test_an_external_termination_is_a_disruption(status, state):
    replica = replica_of(pod(state, phase="Failed", status=status))
    assert replica.exit is ExitKind.DISRUPTED
    assert replica.disruption == status["reason"]
    assert status.get("message", "") in replica.message


def test_an_eviction_through_the_api_is_seen_while_the_pod_ends():
    conditions = [
        {
            "type": "DisruptionTarget",
            "status": "True",
            "reason": "EvictionByEvictionAPI",
            "message": "drained",
        }
    ]
    pod_object = pod(
        {"running": {}}, status={"conditions": conditions}, metadata={"deletionTimestamp": at(20)}
    )
    replica = replica_of(pod_object)
    assert (replica.phase, replica.stopping, replica.disruption) == ("Running", True, "EvictionByEvictionAPI")
    ended = replica_of(pod(terminated(143), phase="Failed", status={"conditions": conditions}))
    assert ended.exit is ExitKind.DISRUPTED
    assert "drained" in ended.message


def test_a_disruption_does_not_hide_bad_input():
    conditions = [{"type": "DisruptionTarget", "status": "True", "reason": "EvictionByEvictionAPI"}]
    assert replica_of(pod(terminated(65), status={"conditions": conditions})).exit is ExitKind.PERMANENT


@pytest.mark.parametrize("initialized", ["True", "False"])
def test_an_eviction_blames_an_init_container_only_before_the_pod_is_initialized(initialized):
    status = {
        "reason": "Evicted",
        "message": "Pod ephemeral local storage usage exceeds the total limit of containers 1Gi. ",
        "conditions": [{"type": "Initialized", "status": initialized}],
        "initContainerStatuses": [{"name": "native", "state": {"terminated": {"exitCode": 137}}}],
    }
    replica = replica_of(pod({"state": {"running": {}}}, phase="Failed", status=status))
    assert ("native had not finished" in replica.message) is (initialized == "False")


@pytest.mark.parametrize(
    "message",
    [
        "Pod ephemeral local storage usage exceeds the total limit of containers 1Gi. ",
        'Usage of EmptyDir volume "backupsync-scratch" exceeds the limit "1Gi". ',
        'Container worker exceeded its local ephemeral storage limit "1Gi". ',
    ],
)
def test_an_eviction_for_the_pods_own_limit_is_not_a_disruption(message):
    replica = replica_of(
        pod(terminated(137), phase="Failed", status={"reason": "Evicted", "message": message})
    )
    assert replica.exit is ExitKind.RETRYABLE
    assert replica.disruption == ""
    assert replica.message == f"evicted: {message.strip()}"
    reported = replica_of(
        pod(terminated(75), phase="Failed", status={"reason": "Evicted", "message": message})
    )
    assert reported.exit is ExitKind.RETRYABLE, "even though it exited cleanly"
    alone = replica_of(pod(None, phase="Failed", status={"reason": "Evicted", "message": message}))
    assert (alone.exit, alone.message) == (ExitKind.RETRYABLE, replica.message)


def test_a_deadline_of_the_users_own_template_is_no_disruption():
    status = {
        "reason": "DeadlineExceeded",
        "message": "Pod was active on the node longer than the specified deadline",
    }
    assert replica_of(pod(terminated(143), phase="Failed", status=status)).exit is ExitKind.RETRYABLE
    alone = replica_of(pod(None, phase="Failed", status=status))
    assert (alone.exit, alone.disruption) == (ExitKind.RETRYABLE, "")


def test_an_unknown_container_status_is_a_disruption():
    made = terminated(137, reason="ContainerStatusUnknown", message="The container could not be located")
    assert replica_of(pod(made, phase="Failed")).exit is ExitKind.DISRUPTED


def test_an_init_container_that_fails_is_the_end_of_the_replica():
    init = {"name": "fetch", "state": terminated(3, message="no such bucket")}
    waiting = {"waiting": {"reason": "PodInitializing"}}
    replica = replica_of(pod(waiting, phase="Failed", status={"initContainerStatuses": [init]}))
    assert replica.phase == "Exited"
    assert replica.exit is ExitKind.RETRYABLE
    assert replica.exit_code is None, "an init container does not use our exit codes"
    assert replica.message == "init container fetch: no such bucket"


def test_an_init_container_may_run_out_of_memory_too():
    init = {"name": "fetch", "state": terminated(137, reason="OOMKilled")}
    assert (
        replica_of(pod(None, phase="Failed", status={"initContainerStatuses": [init]})).exit
        is ExitKind.OUT_OF_MEMORY
    )


def test_a_command_that_cannot_be_started_is_reported():
    message = 'failed to create containerd task: exec: "launch": executable file not found in $PATH'
    replica = replica_of(pod(terminated(128, reason="StartError", message=message), phase="Failed"))
    assert (replica.exit, replica.message) == (ExitKind.RETRYABLE, message)


@pytest.mark.parametrize(
    ("printed", "remedy"),
    [
        ("/opt/conda/bin/python3: No module named backupsync_worker\n", "spec.worker.installBackupSync"),
        ("Unknown option: -P\nusage: python3 [option] ...", "has a Python older than 3.11"),
        ('failed to create task: exec: "python3": executable file not found in $PATH', "has no python3"),
    ],
)
def test_an_image_that_cannot_run_the_worker_is_not_retried(printed, remedy):
    replica = replica_of(pod(terminated(1, reason="Error", message=printed), phase="Failed"))
    assert replica.exit is ExitKind.PERMANENT
    assert remedy in replica.message


@pytest.mark.integration
@pytest.mark.parametrize("module", ["backupsync_aggregator", "backupsync_aggregator.shard"])
def test_the_workers_image_without_backupsync_cannot_run_a_server_either(module):
    printed = subprocess.run(
        [sys.executable, "-I", "-S", "-m", module], capture_output=True, text=True
    ).stderr
    ended = {"state": {"terminated": {"message": printed}}}
    assert "spec.worker.installBackupSync" in unsuitable_image("shard", ended)


def scheduled(reason: str, message: str) -> dict[str, Any]:
    return {"conditions": [{"type": "PodScheduled", "status": "False", "reason": reason, "message": message}]}


@pytest.mark.parametrize("reason", ["Unschedulable", "SchedulingGated"])
def test_an_unscheduled_pod_is_pending_with_the_schedulers_message(reason):
    replica = replica_of(
        pod(None, phase="Pending", node="", status=scheduled(reason, "0/3 nodes are available"))
    )
    assert (replica.phase, replica.reason, replica.message) == ("Pending", reason, "0/3 nodes are available")


@pytest.mark.parametrize(
    ("reason", "shown"),
    [
        ("ImagePullBackOff", "ImagePullBackOff"),
        ("ErrImagePull", "ImagePullBackOff"),
        ("ErrImageNeverPull", "ErrImageNeverPull"),
        ("InvalidImageName", "InvalidImageName"),
        ("CreateContainerConfigError", "CreateContainerConfigError"),
    ],
)
@pytest.mark.parametrize("init", [False, True])
def test_a_container_that_cannot_start_is_pending_with_the_kubelets_message(reason, shown, init):
    waiting = {"waiting": {"reason": reason, "message": "no such image"}}
    state, status = waiting, {}
    if init:
        state, status = (
            {"waiting": {"reason": "PodInitializing"}},
            {"initContainerStatuses": [{"name": "i", "state": waiting}]},
        )
    replica = replica_of(pod(state, phase="Pending", status=status))
    assert (replica.phase, replica.reason, replica.message) == ("Pending", shown, "no such image")


@pytest.mark.parametrize("state", [None, {}, {"waiting": {"reason": "ContainerCreating"}}])
def test_a_pod_that_is_merely_starting_has_no_reason(state):
    replica = replica_of(pod(state, phase="Pending"))
    assert (replica.phase, replica.reason) == ("Pending", "")


def test_starts_are_the_kubelets_or_the_aggregators_count():
    member = MemberStatus(rank=1, attempt=2, start=3, state="Live", phase="compute")
    answer = AggregatorStatus(job="digits", uid="u", epoch=1, phase="Training", members=(member,))
    assert replica_of(pod({"running": {}}), answer).starts == 3
    assert replica_of(pod({"running": {}}, restarts=4), answer).starts == 4
    assert replica_of(pod({"running": {}}, id_=AGGREGATOR), answer).starts == 0


# ---- nodes


def node(status: str, since: float) -> dict[str, Any]:
    return {
        "n1": {
            "status": {"conditions": [{"type": "Ready", "status": status, "lastTransitionTime": at(since)}]}
        }
    }


@pytest.mark.parametrize(
    ("nodes", "ready", "lost"),
    [
        (node("True", -900), True, False),
        (node("Unknown", -10), False, False),
        (node("Unknown", -30), False, True),
        (node("False", -900), True, False),  # its kubelet responds and can still confirm an exit
        ({}, True, False),  # too new for our informer
        (None, True, False),
    ],
)
def test_a_node_is_lost_after_being_unreachable_for_the_grace_period(nodes, ready, lost):
    replica = replica_of(pod({"running": {}}), nodes=nodes)
    assert (replica.node_ready, replica.node_lost) == (ready, lost)


def test_a_pod_on_an_unreachable_node_is_not_ready():
    assert replica_of(pod({"running": {}}), nodes=node("Unknown", -1)).ready is False


@pytest.mark.parametrize("nodes", [None, {}, node("True", -900)])
@pytest.mark.parametrize(("due", "lost"), [(5, False), (-30, False), (-61, True)])
def test_a_long_overdue_termination_counts_as_a_lost_node(nodes, due, lost):
    pod_object = pod(
        {"running": {}}, metadata={"deletionTimestamp": at(due), "deletionGracePeriodSeconds": 30}
    )
    assert replica_of(pod_object, nodes=nodes).node_lost is lost


@pytest.mark.parametrize("more", [{"phase": "Unknown"}, {"status": {"reason": "NodeLost"}}])
def test_the_node_lost_reason_marks_the_node_as_lost(more):
    assert replica_of(pod({"running": {}}, **more)).node_lost


def test_an_unscheduled_pod_has_no_lost_node():
    replica = replica_of(
        pod(None, phase="Pending", node="", status=scheduled("Unschedulable", "x")), nodes={}
    )
    assert (replica.node, replica.node_lost) == ("", False)


# ---- aggregator exits


def test_the_aggregators_final_status_is_read_from_its_termination_message():
    last = AggregatorStatus(
        job="digits",
        uid="u",
        epoch=3,
        phase="Succeeded",
        reason="Completed",
        message="400 iterations",
        iteration=400,
    )
    replica = replica_of(
        pod(terminated(0, message=encode_final_status(last)), id_=AGGREGATOR, phase="Succeeded")
    )
    assert replica.final_status == last
    assert replica.message == "400 iterations"
    assert replica.exit is ExitKind.SUCCEEDED


@pytest.mark.parametrize("message", ["", "Traceback ...", "{", '{"job": 1}', "[1]", "null"])
def test_other_termination_messages_of_an_aggregator_stay_plain_text(message):
    replica = replica_of(pod(terminated(1, message=message), id_=AGGREGATOR, phase="Failed"))
    assert replica.final_status is None
    assert replica.message == message.strip()


def test_a_worker_has_no_final_status():
    last = encode_final_status(AggregatorStatus(job="digits", uid="u", epoch=3, phase="Succeeded"))
    assert replica_of(pod(terminated(1, message=last), phase="Failed")).final_status is None


# ---- sidecars, init containers and logs


def test_a_completed_pod_whose_script_was_only_stopped_has_not_succeeded():
    stopped = terminated(0, message="the script was stopped before it had finished")
    replica = replica_of(pod(stopped, phase="Succeeded"))
    assert (replica.exit, replica.exit_code) == (ExitKind.ASKED, 75)


def test_a_json_log_becomes_text_wherever_the_kubelet_truncated_it():
    lines = formatter("json", "worker", {"job": "digits", "rank": 1, "attempt": 2})
    error = (ValueError, ValueError('a "bad"\nbatch'), None)
    first, second, third = (
        lines.format(logging.LogRecord("x", logging.WARNING, "", 0, text, (), raised))
        for text, raised in (('read "a.csv"', None), ("failed", error), ("joined", None))
    )
    whole = replica_of(pod(terminated(137, message=f"{first}\n{second}\nplain {{}}\n"))).message
    assert whole == 'read "a.csv"\nfailed\nValueError: a "bad"\nbatch\nplain {}'
    for line in (first, second):
        for cut in range(1, len(line)):
            message = replica_of(pod(terminated(137, message=f"{line[cut:]}\n{third}"))).message
            assert message == "joined", line[cut:]


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_a_routine_log_line_is_not_given_as_the_cause_of_a_kill(log_format):
    lines = formatter(log_format, "worker", {"job": "digits", "rank": 1, "attempt": 2})
    joined = lines.format(logging.LogRecord("x", logging.INFO, "", 0, "joined", (), None))
    assert replica_of(pod(terminated(137, message=f"loading part 7\n{joined}\n"))).message == "loading part 7"
    killed = replica_of(pod(terminated(137, reason="OOMKilled", message=joined)))
    assert describe_exit(killed).endswith("give it more memory")
    assert describe_exit(killed).count("OOMKilled") == 1


def test_a_sidecar_that_never_started_is_named_and_keeps_the_pod():
    pod_object = pod({"running": {}}, phase="Pending")
    sidecar, own = pod_object["status"]["containerStatuses"]
    sidecar["state"] = {"waiting": {"reason": "ErrImagePull", "message": "no such image"}}
    assert replica_of(pod_object).broken_sidecars == ("sidecar sidecar: ImagePullBackOff: no such image",)
    own["state"] = terminated(1)
    assert replica_of(pod_object).has_running_sidecars


def initializing(*inits: dict[str, Any], phase: str = "Pending", **status: Any) -> Replica:
    waiting = {"waiting": {"reason": "PodInitializing"}}
    return replica_of(pod(waiting, phase=phase, status={"initContainerStatuses": list(inits), **status}))


def test_a_native_sidecar_is_not_blamed_for_the_init_container_after_it():
    proxy = {"name": "proxy", "state": terminated(137)}
    fetch = {"name": "fetch", "state": terminated(3, message="no bucket")}
    assert initializing(proxy, fetch, phase="Failed").message == "init container fetch: no bucket"
    assert initializing(proxy, phase="Failed", reason="Evicted").exit is ExitKind.DISRUPTED


CRASHED = {"restartCount": 2, "lastState": terminated(2, message="starting\nno certificate")}


@pytest.mark.parametrize(
    ("init", "reason", "message"),
    [
        ({"state": {"running": {}}}, "Initializing", "it is still running"),
        ({"state": {"running": {}}, "started": False}, "Initializing", "its startup probe has not passed"),
        ({"state": {"waiting": {"reason": "CrashLoopBackOff"}}, **CRASHED}, "CrashLoopBackOff", ": no cert"),
        ({"state": {"running": {}}, **CRASHED}, "CrashLoopBackOff", "exit code 2: no certificate"),
        ({"state": CRASHED["lastState"], **CRASHED}, "CrashLoopBackOff", "exit code 2: no certificate"),
    ],
)
def test_the_init_container_that_a_pod_waits_for_is_named(init, reason, message):
    replica = initializing({"name": "first", "state": terminated(0)}, {"name": "proxy", **init})
    assert (replica.reason, replica.init_container) == (reason, "init container proxy")
    assert message in replica.message
