"""The aggregator's HTTP API: desired state, status, metrics and health."""

import json
import socket
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import msgspec
import pytest

from backupsync.protocol.control_api import AggregatorStatus, CheckpointIntervals, Desired
from backupsync.protocol.launch_config import control_token
from backupsync.protocol.wire import messages as wire
from backupsync_aggregator.control_server import Mailbox


@pytest.fixture
def aggregator(start):
    return start()


def test_control_requests_without_the_token_are_rejected(aggregator, desired_state):
    state = desired_state(generation=2)
    body = msgspec.json.encode(state)
    assert aggregator.http("/control", body)[0] == 401
    assert aggregator.post_desired(state, token="guess")[0] == 401
    assert aggregator.post_desired(state, token=control_token(b"x" * 32))[0] == 401
    assert aggregator.status().applied == (0, 1)


def test_a_newer_state_is_applied_and_echoed(aggregator, desired_state):
    code, body = aggregator.post_desired(desired_state(generation=5))
    assert (code, json.loads(body)) == (200, {"applied": [0, 5]})
    aggregator.until_status(lambda s: s.applied == (0, 5), "the newer state")


def test_the_status_says_that_the_job_waits_for_pending_pods(aggregator, desired_state):
    assert aggregator.post_desired(desired_state(generation=2, waiting=True))[0] == 200
    aggregator.until_status(
        lambda s: "the other workers cannot start yet" in s.message, "the word of the engine"
    )


def test_an_edited_window_takes_effect(start, join, desired_state):
    aggregator = start({"training": {"iterations": 100}})
    edited = msgspec.structs.replace(aggregator.status().settings, window_iterations=4, window_seconds=1e-6)
    aggregator.post_desired(desired_state(generation=2, settings=edited))
    aggregator.until_status(lambda status: status.settings == edited, "the new settings")
    peers = [join(aggregator, rank) for rank in range(2)]
    for peer in peers:
        peer.ready()
    for _ in range(9):
        for peer in peers:
            peer.answer(peer.assigned())
    assert aggregator.metric("backupsync_window_id") == 2


@pytest.mark.parametrize("fields", [{}, {"iterations": 0}, {"iterations": 5, "seconds": -1}])
def test_invalid_checkpoint_intervals_are_a_bad_request(aggregator, desired_state, fields):
    launched = aggregator.status().settings
    edited = msgspec.structs.replace(launched, checkpoint_intervals=CheckpointIntervals(**fields))
    code, body = aggregator.post_desired(desired_state(generation=2, settings=edited))
    assert code == 400 and "checkpoint_intervals" in json.loads(body)["error"]
    assert aggregator.status().settings == launched


def test_an_older_state_is_rejected_with_the_current_generation(aggregator, desired_state):
    aggregator.post_desired(desired_state(generation=5))
    code, body = aggregator.post_desired(desired_state(generation=4))
    assert (code, json.loads(body)) == (409, {"applied": [0, 5]})


def test_the_same_state_may_be_sent_again(aggregator, desired_state):
    assert [aggregator.post_desired(desired_state(generation=3))[0] for _ in range(2)] == [200, 200]


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{",
        b"[]",
        b"\xff\xfe",
        b'{"term": 0}',
        b"[" * 100_000,
        b'{"term":0,"generation":9,"members":[],"workers":0,"backup_workers":0}',
        b'{"term":0,"generation":9,"members":[{"rank":-1,"attempt":1}],"workers":1,"backup_workers":0}',
        b'{"term":0,"generation":9,"members":[],"workers":1,"backup_workers":0,"surprise":1}',
    ],
)
def test_a_malformed_state_is_a_bad_request(aggregator, body):
    code, answer = aggregator.http("/control", body, control_token(bytes(range(32))))
    assert code == 400
    assert json.loads(answer)["error"]
    assert aggregator.status().applied == (0, 1)


def test_a_body_beyond_the_limit_is_not_read(aggregator):
    connection = HTTPConnection("127.0.0.1", aggregator.port, timeout=20)
    with closing(connection):
        connection.putrequest("POST", "/control")
        connection.putheader("Authorization", f"Bearer {control_token(bytes(range(32)))}")
        connection.putheader("Content-Length", str(1024 * 1024 + 1))
        connection.endheaders()
        assert connection.getresponse().status == 413


def test_a_request_line_beyond_the_limit_is_refused_before_it_ends(aggregator):
    with socket.create_connection(("127.0.0.1", aggregator.port), timeout=20) as connection:
        connection.sendall(b"GET /".ljust(64 * 1024 + 1, b"a"))
        assert b" 414 " in connection.recv(100)


def test_unfinished_requests_do_not_block_other_clients(aggregator, capfd):
    with ExitStack() as slow:
        address = ("127.0.0.1", aggregator.port)
        held = [slow.enter_context(socket.create_connection(address)) for _ in range(100)]
        for connection in held:
            connection.sendall(b"GET /status HTTP/1.1\r\nX-Slow: ")
        assert aggregator.http("/healthz") == (200, b"ok\n")
        held[0].settimeout(20)
        assert held[0].recv(1) == b"", "the oldest connection should be closed"
    assert aggregator.http("/healthz") == (200, b"ok\n")
    assert "Traceback" not in capfd.readouterr().err


def test_unknown_pages_return_404_and_healthz_answers(aggregator):
    assert aggregator.http("/nonesuch")[0] == 404
    assert aggregator.http("/control")[0] == 404
    assert aggregator.http("/healthz") == (200, b"ok\n")


def test_the_aggregator_stays_healthy_during_a_long_checkpoint_write(monkeypatch):
    now = [0.0]
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    mailbox = Mailbox(Desired(term=0, generation=1, members=(), workers=1, backup_workers=0), lambda: None)
    with mailbox.writing():
        now[0] += 3600
        assert mailbox.alive
    assert mailbox.alive
    now[0] += 3600
    assert not mailbox.alive, "the server did not stop"


@pytest.mark.parametrize(
    ("phase", "reason", "idle_seconds", "is_saving"),
    [
        ("Training", "", 0, True),
        ("Training", "", 3600, False),
        ("Training", "ShardLost", 0, False),
        ("Evaluating", "", 0, False),
    ],
)
def test_before_its_write_a_suspension_waits_only_for_an_iteration_that_can_end(
    monkeypatch, phase, reason, idle_seconds, is_saving
):
    now = [0.0]
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    desired = Desired(term=0, generation=1, members=(), workers=1, backup_workers=0, suspend=True)
    mailbox = Mailbox(desired, lambda: None)
    mailbox.publish(AggregatorStatus(job="job", uid="uid", epoch=1, phase=phase, reason=reason))
    now[0] += idle_seconds
    assert mailbox.read().is_saving == is_saving


def test_the_status_lists_the_workers_and_their_counts(aggregator, join):
    peers = [join(aggregator, rank) for rank in range(2)]
    for peer, assign in [(p, p.assigned()) for p in peers]:
        peer.send(wire.Heartbeat(1, "push"))
        peer.push(assign)
        rank = peer.hello.rank
        peer.commit(
            assign,
            loss=0.25 + rank,
            metrics={"accuracy": 0.5 + rank / 2, "late": rank},
            metric_weights={"late": 1 + 6 * rank},
        )
        peer.expect(wire.Verdict)
    status = aggregator.until_status(lambda s: s.iteration == 1 and s.loss is not None, "an iteration")
    assert (status.phase, status.required, status.backups) == ("Training", 2, 1)
    assert (status.loss, status.metrics) == (0.75, {"accuracy": 0.75, "late": 0.875})
    assert (status.examples, status.examples_total, status.iterations_total) == (8, 24, 3)
    assert status.data_epochs == 2 / 100
    assert [(m.rank, m.state, m.accepted, m.phase) for m in status.members] == [
        (0, "Live", 1, "push"),
        (1, "Live", 1, "push"),
    ]


def test_numbers_that_json_cannot_carry_leave_the_status_readable(aggregator, join):
    peers = [join(aggregator, rank) for rank in range(2)]
    for peer, assign in [(p, p.assigned()) for p in peers]:
        peer.push(assign)
        peer.commit(assign, loss=float("nan"), metrics={"bad": float("inf"), "good": 1.0})
        peer.expect(wire.Verdict)
    status = aggregator.until_status(lambda s: s.iteration == 1, "an iteration")
    assert status.metrics == {"good": 1.0}


def test_n_and_b_change_while_the_job_runs(aggregator, join, desired_state):
    peers = [join(aggregator, rank) for rank in range(3)]
    aggregator.post_desired(desired_state(workers=3, backups=0, generation=2))
    aggregator.until_status(lambda s: s.applied == (0, 2), "the new state")
    for _ in range(2):
        for peer, assign in [(p, p.assigned()) for p in peers]:
            peer.answer(assign)
    aggregator.until_status(lambda s: (s.required, s.backups) == (3, 0), "N=3, b=0")


def test_a_restart_request_is_sent_to_the_worker_once(aggregator, join, desired_state):
    peer = join(aggregator, 0)
    aggregator.until_status(lambda s: s.members, "the member")
    aggregator.post_desired(desired_state(restart=((0, 1),), generation=2))
    assert peer.expect(wire.Leave).why == "restart"
    again = join(aggregator, 0, start=1)
    join(aggregator, 1)
    assert again.assigned().iteration == 0


def test_stop_dismisses_everyone_and_ends_the_process_with_success(aggregator, join, desired_state):
    peer = join(aggregator, 0)
    aggregator.until_status(lambda s: s.members, "the member")
    aggregator.post_desired(desired_state(stop=True, generation=2))
    assert peer.expect(wire.Leave).why == "suspended"
    assert aggregator.exit_code() == 0


def test_metric_labels_match_the_trace(aggregator, join):
    peers = [join(aggregator, rank) for rank in range(3)]
    assigns = [peer.assigned() for peer in peers]
    for peer, assign in zip(peers, assigns, strict=True):
        peer.answer(assign)
    aggregator.until_status(lambda s: s.iteration == 1, "an iteration")
    gradients = 'backupsync_gradients_total{{outcome="{}",rank="{}",reason="{}"}}'
    assert aggregator.metric(gradients.format("accepted", 0, "")) == 1
    assert aggregator.metric(gradients.format("dropped", 2, "late")) == 1
    aggregator.until(lambda: aggregator.metric("backupsync_iteration") == 1, "the iteration gauge")
    assert aggregator.metric("backupsync_iterations_total") == 1
    assert aggregator.metric("backupsync_examples_applied_total") == 8
    assert aggregator.metric("backupsync_examples_dropped_total") == 4
    assert aggregator.metric('backupsync_aggregator_phase{phase="Training"}') == 1
    assert aggregator.metric('backupsync_workers{state="Live"}') == 3
    assert aggregator.metric("backupsync_required_gradients") == 2
    assert aggregator.metric("backupsync_received_bytes_total") > 3 * 12000
    assert aggregator.metric("backupsync_sent_bytes_total") > 3 * 12000
