"""The join handshake: authenticating the aggregator and handling refusals."""

import secrets

import pytest
import zmq
from torch import nn

from backupsync.errors import BackupSyncError, Refused
from backupsync.protocol.wire.auth import aggregator_proof, matches, peer_proof
from backupsync.protocol.wire.frames import MAX_HEADER_BYTES
from backupsync.protocol.wire.messages import (
    Challenge,
    Hello,
    Proof,
    Ready,
    RefusalCode,
    Stale,
    Verdict,
    Welcome,
)
from backupsync.protocol.zmq_client import ConnectionLost, resolve
from backupsync.runtime.exit_codes import Exit
from backupsync_worker.connection.membership import exit_code

from .line_training import finish
from .scripted_aggregator import DEADLINE

QUICK = {"workers": 2, "wire": {"heartbeatSeconds": 0.05, "timeoutSeconds": 0.4}}


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (RefusalCode.DUPLICATE, Exit.FENCED),
        (RefusalCode.WRONG_KEY, Exit.CONFIGURATION),
        (RefusalCode.WRONG_JOB, Exit.CONFIGURATION),
        (RefusalCode.PROTOCOL, Exit.CONFIGURATION),
        (RefusalCode.SCHEMA, Exit.BAD_INPUT),
        (RefusalCode.UNSUPPORTED, Exit.BAD_INPUT),
        (RefusalCode.MALFORMED, Exit.CRASHED),
    ],
)
def test_a_refusal_ends_the_worker_with_its_own_exit_code(aggregator, start, code, expected):
    worker = start()
    aggregator.refuse(code, "because")
    with pytest.raises(Refused, match="because") as caught:
        worker.join()
    assert exit_code(caught.value) == expected
    assert ("installBackupSync" in str(caught.value)) == (code == RefusalCode.PROTOCOL)


def test_a_new_worker_retries_until_the_backend_has_registered_it(aggregator, start):
    worker = start()
    aggregator.refuse(RefusalCode.NOT_A_MEMBER)
    aggregator.refuse(RefusalCode.NOT_A_MEMBER)
    aggregator.welcome()
    finish(aggregator, worker)


def test_a_new_worker_that_is_never_registered_is_fenced(aggregator, start):
    worker = start({"aggregation": QUICK})
    while worker.thread.is_alive():
        if aggregator.socket.poll(20):
            aggregator.refuse(RefusalCode.NOT_A_MEMBER)
    with pytest.raises(Refused) as caught:
        worker.join()
    assert exit_code(caught.value) == Exit.FENCED


def test_a_removed_worker_is_fenced_at_once(aggregator, start):
    worker = start()
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.disconnect()
    aggregator.open()
    aggregator.refuse(RefusalCode.NOT_A_MEMBER)
    with pytest.raises(Refused):
        worker.join()


def test_a_worker_may_be_started_before_its_aggregator(aggregator, start):
    aggregator.disconnect()
    worker = start()
    assert worker.thread.is_alive()
    aggregator.open()
    aggregator.welcome()
    finish(aggregator, worker)


def test_hello_is_repeated_on_new_connections_until_it_is_answered(aggregator, start):
    worker = start({"aggregation": QUICK | {"wire": {"heartbeatSeconds": 0.05, "timeoutSeconds": 2}}})
    first = aggregator.receive(Hello)
    route = aggregator.route
    second = aggregator.receive(Hello)
    assert aggregator.route != route
    assert first.incarnation == second.incarnation
    assert first.nonce != second.nonce
    aggregator.welcome()
    finish(aggregator, worker)


def test_an_aggregator_without_the_key_is_rejected(aggregator, start):
    worker = start()
    hello, challenge = aggregator.greet()
    aggregator.receive(Proof)
    aggregator.send(Welcome(aggregator_proof(secrets.token_bytes(32), hello, challenge), 1, 0, False))
    aggregator.welcome()
    finish(aggregator, worker)


def test_an_aggregator_cannot_raise_its_epoch_after_proving_itself(aggregator, start):
    worker = start()
    hello, challenge = aggregator.greet(epoch=1)
    aggregator.receive(Proof)
    aggregator.send(Welcome(aggregator_proof(aggregator.key, hello, challenge), 7, 0, False))
    aggregator.welcome(epoch=1)
    finish(aggregator, worker)


def test_an_epoch_that_was_only_claimed_does_not_count(aggregator, start):
    worker = start()
    aggregator.greet(epoch=99)
    aggregator.receive(Proof)
    aggregator.send(Welcome(secrets.token_bytes(32), 99, 0, False))
    aggregator.welcome(epoch=1)
    finish(aggregator, worker)


@pytest.mark.parametrize("nonsense", [Stale(0), Verdict(0, 0, "dropped")])
def test_a_reply_other_than_a_challenge_is_rejected(aggregator, start, nonsense):
    worker = start()
    aggregator.receive(Hello)
    aggregator.send(nonsense)
    aggregator.welcome()
    finish(aggregator, worker)


def test_invalid_bytes_end_the_connection_but_not_the_worker(aggregator, start):
    worker = start()
    aggregator.receive(Hello)
    aggregator.socket.send_multipart([aggregator.route, b"BSYN\x02\xff\xff"])
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.socket.send_multipart([aggregator.route, b"GET / HTTP/1.1"])
    aggregator.welcome()
    finish(aggregator, worker)


def test_the_proof_covers_every_field_of_the_hello(aggregator, start):
    worker = start()
    hello, challenge = aggregator.greet()
    proof = aggregator.receive(Proof)
    other = Hello(**{f: getattr(hello, f) for f in hello.__struct_fields__} | {"rank": 2})
    assert matches(peer_proof(aggregator.key, hello, challenge), proof.mac)
    assert not matches(peer_proof(aggregator.key, other, challenge), proof.mac)
    again = Challenge(secrets.token_bytes(32), 1)
    assert not matches(peer_proof(aggregator.key, hello, again), proof.mac)
    aggregator.send(Welcome(aggregator_proof(aggregator.key, hello, challenge), 1, 0, False))
    finish(aggregator, worker)


def test_a_worker_stopped_before_joining_exits_successfully(aggregator, start):
    worker = start()
    aggregator.receive(Hello)
    worker.stop.requested = True
    with pytest.raises(SystemExit) as caught:
        worker.join()
    assert caught.value.code == Exit.SUCCESS
    assert worker.session.exit_code == Exit.SUCCESS


class TestCurve:
    """`security.encryption: Curve`: the keys of both sides follow from the job's key."""

    @pytest.fixture
    def aggregator(self, endpoint, key, scripted):
        peer = scripted(endpoint, key, curve=True)
        yield peer
        peer.close()

    def test_a_complete_iteration_is_sent_encrypted(self, aggregator, start):
        worker = start({"security": {"encryption": "Curve"}})
        aggregator.welcome()
        assert aggregator.one_iteration(0, 0)[0].finite
        finish(aggregator, worker)

    def test_a_message_of_maximum_size_is_sent_encrypted(self, aggregator, start):
        def mean(model, batch):
            return model(batch[0]).mean()

        aggregation = {"workers": 2, "wire": {"chunkBytes": 32 * 1024 * 1024}}
        worker = start(
            {"security": {"encryption": "Curve"}, "aggregation": aggregation}, nn.Linear(2, 1_500_000), mean
        )
        aggregator.welcome()
        assert aggregator.schema.section_bytes(aggregator.schema.moving) > MAX_HEADER_BYTES
        assert aggregator.one_iteration(0, 0)[0].finite
        finish(aggregator, worker)

    def test_a_worker_without_encryption_does_not_get_through(self, aggregator, start):
        with aggregator.socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL) as monitor:
            worker = start({"aggregation": QUICK})
            assert monitor.poll(1000 * DEADLINE), "no handshake failed"
            aggregator.socket.disable_monitor()
        assert not aggregator.socket.poll(0)
        worker.stop.requested = True
        with pytest.raises(SystemExit):
            worker.join()


def test_an_unreadable_key_is_an_error_that_names_the_file(launch_of, start):
    worker = None
    with pytest.raises(BackupSyncError, match=r"secret key, .*missing"):
        worker = start(key_file="/nonexistent/missing")
    assert worker is None


class TestAddresses:
    """Host names are resolved here: libzmq would do it once, silently."""

    def test_a_name_becomes_an_address(self):
        assert resolve("tcp://localhost:80") in ("tcp://127.0.0.1:80", "tcp://[::1]:80")

    def test_several_addresses_are_tried_in_turn(self, monkeypatch):
        found = [(2, 1, 6, "", ("10.0.0.1", 80)), (10, 1, 6, "", ("fd00::1", 80, 0, 0))]
        monkeypatch.setattr("socket.getaddrinfo", lambda *_, **__: found)
        assert [resolve("tcp://a:80", turn) for turn in range(3)] == [
            "tcp://10.0.0.1:80", "tcp://[fd00::1]:80", "tcp://10.0.0.1:80",
        ]  # fmt: skip

    def test_an_ipv6_address_keeps_its_brackets(self):
        assert resolve("tcp://[::1]:80") == "tcp://[::1]:80"

    def test_a_path_stays_as_it_is(self):
        assert resolve("ipc:///tmp/a") == "ipc:///tmp/a"

    @pytest.mark.parametrize("endpoint", ["tcp://host.invalid:80", "tcp://127.0.0.1:http!"])
    def test_an_unresolvable_name_is_a_lost_connection(self, endpoint, monkeypatch):
        def fail(*_, **__):
            raise OSError("no such host")

        monkeypatch.setattr("socket.getaddrinfo", fail)
        with pytest.raises(ConnectionLost, match="tcp://"):
            resolve(endpoint)


def test_tcp_works_as_ipc_does(start, key, scripted):
    peer = scripted("tcp://127.0.0.1:*", key)
    try:
        worker = start(endpoint=peer.socket.getsockopt(zmq.LAST_ENDPOINT).rstrip(b"\0").decode())
        peer.welcome()
        assert peer.one_iteration(0, 0)[0].finite
        finish(peer, worker)
    finally:
        peer.close()
