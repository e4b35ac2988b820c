"""Ranks and a real aggregator process: authentication, permissions, and the loss of the aggregator."""

import asyncio
import subprocess
import sys
from contextlib import ExitStack

import msgspec
import pytest
import zmq
from waiting import until

from backupsync.ddp import standalone
from backupsync.protocol.wire import ddp_messages as wire
from backupsync.protocol.wire.auth import peer_proof
from backupsync.protocol.wire.frames import decode, encode
from backupsync.protocol.wire.messages import PROTOCOL, Challenge, RefusalCode
from backupsync.spec import WireSpec
from backupsync_worker.ddp.connection import Connection, Credentials, _Outage

KEY = bytes(range(32))


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def start_aggregator(stack, endpoint):
    command = [sys.executable, "-m", standalone.__name__]
    process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    stack.callback(process.kill)
    process.stdin.write(msgspec.json.encode(standalone.Settings(endpoint, KEY, 2, 1, 1, None)) + b"\n")
    process.stdin.flush()
    return process, f"tcp://127.0.0.1:{int(process.stdout.readline())}"


def open_socket(stack, kind):
    socket = stack.enter_context(stack.enter_context(zmq.Context()).socket(kind))
    socket.linger = 0
    return socket


def connect(stack, endpoint, rank, **wire_options):
    connection = Connection()
    stack.callback(connection.close)
    stack.callback(connection.say_goodbye, finished=True, prints=False)
    connection.open(Credentials(endpoint, standalone.JOB, KEY, rank, wire=WireSpec(**wire_options)))
    return connection


@pytest.mark.integration
def test_a_permission_ends_with_its_aggregator_and_the_next_one_permits_again(stack):
    process, endpoint = start_aggregator(stack, "tcp://127.0.0.1:0")
    fast, slow = (connect(stack, endpoint, rank) for rank in range(2))
    iteration = 0

    def slow_rank_may_skip():
        nonlocal iteration
        fast.send(wire.Done(iteration=iteration, forward=1, backward=2))
        slow.send(wire.Done(iteration=iteration, forward=50, backward=100))
        iteration += 1
        return slow.pace.slow and slow.ask(wire.Ready(iteration, 0, 50, waits=True))

    asyncio.run(until(slow_rank_may_skip))
    assert slow.poll_skip_permission(iteration, 0)
    assert not fast.ask(wire.Ready(iteration, 0, 1, waits=True))
    process.kill()
    process.wait()
    asyncio.run(until(lambda: not slow.poll_skip_permission(iteration, 0)))
    assert not slow_rank_may_skip()
    start_aggregator(stack, endpoint)
    asyncio.run(until(slow_rank_may_skip))


def test_only_a_rank_of_this_job_with_its_key_is_admitted(stack):
    dealer = open_socket(stack, zmq.DEALER)
    dealer.connect(start_aggregator(stack, "tcp://127.0.0.1:0")[1])

    def answer_to(frames):
        dealer.send_multipart(frames)
        return decode(dealer.recv_multipart(), 0, wire.TO_RANK)[0]

    def join(key=KEY, job=standalone.JOB, rank=0, attempt=1, protocol=PROTOCOL):
        answer = answer_to(encode(hello := wire.RankHello(job, rank, attempt, protocol, bytes(32))))
        if not isinstance(answer, Challenge):
            return answer
        return answer_to(encode(wire.RankProof(peer_proof(key, hello, answer))))

    assert answer_to([b"GET /"]).code == RefusalCode.MALFORMED
    assert answer_to(encode(wire.Ready(0, 0, 0.0))).code == RefusalCode.NOT_JOINED
    assert join(key=bytes(32)).code == RefusalCode.WRONG_KEY
    assert join(job="another").code == RefusalCode.WRONG_JOB
    assert join(protocol=0).code == RefusalCode.PROTOCOL
    assert join(rank=2).code == join(attempt=2).code == RefusalCode.NOT_A_MEMBER
    assert isinstance(join(), wire.RankWelcome)


def test_a_rank_takes_no_permission_from_a_server_without_the_key(stack):
    router = open_socket(stack, zmq.ROUTER)
    endpoint = f"tcp://127.0.0.1:{router.bind_to_random_port('tcp://127.0.0.1')}"
    rank = connect(stack, endpoint, 0, heartbeatSeconds=0.5, timeoutSeconds=1.0)
    welcomes = 0
    while welcomes < 2:  # it hangs up, and tries again
        route, *frames = router.recv_multipart()
        if isinstance(decode(frames, 0, wire.FROM_RANK)[0], wire.RankHello):
            router.send_multipart([route, *encode(Challenge(bytes(32), 1))])
        else:
            welcomes += 1
            router.send_multipart([route, *encode(wire.RankWelcome(bytes(32)))])
            router.send_multipart([route, *encode(wire.Decision(0, 0, skip=True))])
    assert not rank.poll_skip_permission(0, 0)


def test_a_missing_aggregator_matters_after_the_timeout_or_once_the_rank_has_trained_without_it():
    outage = _Outage(started_at=100, timeout_seconds=10)
    assert [outage.check_training(0, now) for now in (109, 111)] == [False, True]
    for progress in (5, 9):
        outage.end()
        assert [outage.check_training(progress + steps, 200) for steps in (0, 0, 1)] == [False, False, True]


def test_a_forked_child_can_warn_although_the_parents_thread_held_the_lock(launch):
    launch("""
        import signal, threading
        from backupsync import reasons
        from backupsync_worker.ddp.connection import Connection

        connection = Connection()
        connection.start(None)
        holder = threading.Thread(target=connection._lock.acquire)
        holder.start()
        holder.join()
        if not os.fork():
            signal.alarm(60)
            connection.warn(reasons.Remark(reasons.DDP_NOT_USED, "a fact", "a remedy"))
            os._exit(0)
        assert os.wait()[1] == 0
    """)
