"""A shard, and the aggregator's socket for shards, serve only the job's own processes."""

import msgspec
import pytest
from message_facts import mentions
from simulations.simulated_network import Client
from simulations.simulated_sharded_job import AGGREGATOR, KEY, ShardedJob

from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.auth import attach_proof, peer_proof
from backupsync.protocol.wire.frames import FROM_AGGREGATOR
from backupsync.protocol.wire.messages import PROTOCOL, Hello, Note, RefusalCode
from backupsync.protocol.zmq_client import Address
from backupsync.runtime.exit_codes import Exit
from backupsync_aggregator.shard import main as shard_main

NONCE, WRONG_KEY = bytes(32), bytes(32)
CHUNK = shard.GradientChunk(serial=10**6, offset=0, total=4, pieces=(2,))


@pytest.fixture
def job():
    """A job that must keep training with its shards, whatever the test sends."""
    with ShardedJob(workers=1, shards=2) as job:
        job.start().train(1)
        live = job.live
        yield job
        job.train(1)
        assert job.live == live


def converse(job, endpoint, decoder, *messages):
    """Send each (message, payload) on one new connection, and return the answers, None for silence."""

    def talk():
        link, answers = Client(job.network, None, Address(endpoint), None, 4096, decoder), []
        for message, payload in messages:
            link.try_send(message, payload)
            goal = job.iteration + 2
            job.network.current.pause(lambda goal=goal: link.inbox or job.iteration >= goal)
            answers.append((link.receive() or [None])[0])
        return answers

    return job.exit_code(job.network.start("stranger", talk).name)


def to_shard(job, *messages):
    return converse(job, f"ipc://{job.shard(0)}", shard.SHARD_TO_WORKER, *messages)


def attach(job, connection=1000, key=KEY, index=0):
    nonce = job.parts.all[index].nonce
    return shard.Attach(connection, NONCE, attach_proof(key, "worker", nonce, connection, NONCE)), None


def test_a_shard_refuses_a_worker_without_a_proof_for_this_shard_and_connection(job):
    other_connection = msgspec.structs.replace(attach(job)[0], connection=1001), None
    wrong = attach(job, key=WRONG_KEY), attach(job, index=1), other_connection
    answers = to_shard(job, *wrong, (CHUNK, bytes(8)), (shard.Ping(), None))
    assert [answer.code for answer in answers] == [
        *[RefusalCode.WRONG_KEY] * 3,
        RefusalCode.NOT_JOINED,
        RefusalCode.MALFORMED,
    ]


def test_a_recorded_attach_is_refused_while_its_connection_lasts_and_afterwards(job):
    assert to_shard(job, attach(job, connection=0))[0].code is RefusalCode.DUPLICATE
    job.network.cut("worker 0", AGGREGATOR)
    job.train(2)
    assert 0 not in job.servers[job.shard(0)].parts[0].workers._connections
    assert to_shard(job, attach(job, connection=0))[0].code is RefusalCode.DUPLICATE


def test_a_shard_refuses_chunks_that_do_not_fit(job):
    beyond = msgspec.structs.replace(CHUNK, offset=3)
    wrong = (CHUNK, bytes(8)), (CHUNK, bytes(7)), (CHUNK, None), (beyond, bytes(8))
    attached, accepted, *refused = to_shard(job, attach(job), (CHUNK, bytes(8)), *wrong)
    assert (type(attached), accepted) == (shard.Attached, None)
    assert [answer.code for answer in refused] == [RefusalCode.MALFORMED] * 4


def test_the_aggregator_refuses_a_recorded_proof_and_reports_before_the_handshake(job):
    hello = shard.ShardHello("uid", 0, 1, PROTOCOL, "ipc://stranger", NONCE)
    endpoint = "ipc://shards", shard.AGGREGATOR_TO_SHARD
    (challenge,) = converse(job, *endpoint, (hello, None))
    proof = shard.ShardProof(peer_proof(KEY, hello, challenge))
    answers = converse(job, *endpoint, *[(one, None) for one in (shard.Report(1), proof, hello, proof)])
    assert [getattr(answer, "code", None) for answer in answers] == [
        RefusalCode.NOT_JOINED,
        RefusalCode.NOT_JOINED,
        None,
        RefusalCode.WRONG_KEY,
    ]


@pytest.mark.parametrize(
    ("wrong", "code", "facts"),
    [
        ("key", Exit.CONFIGURATION, ["not prove", "key"]),
        ("job", Exit.CONFIGURATION, ["job uid", "job another"]),
        ("version", Exit.CONFIGURATION, [f"protocol {PROTOCOL}", f"protocol {PROTOCOL + 1}", "image"]),
        ("attempt", Exit.FENCED, ["shard 0 (attempt 2)", "not", "current"]),
    ],
)
def test_a_refused_shard_exits_and_says_why(wrong, code, facts, monkeypatch, caplog):
    with ShardedJob() as job:
        (job.folder / "wrong").write_text(WRONG_KEY.hex())
        changes = {
            "key": {"key_file": str(job.folder / "wrong")},
            "job": {"uid": "another"},
            "attempt": {"attempt": 2},
        }
        monkeypatch.setattr(shard_main, "PROTOCOL", PROTOCOL + (wrong == "version"))
        job.start_aggregator()
        assert job.exit_code(job.start_shard(0, **changes.get(wrong, {})).name) == code
        assert mentions(caplog.text, *facts)
        assert not job.status.shards


def test_a_warning_from_a_process_that_has_not_joined_is_reported(job):
    ids = {"job": "uid", "rank": 0, "attempt": 1, "start": 0, "incarnation": NONCE}
    hello = Hello(**ids, protocol=PROTOCOL, schema_hash=NONCE, nonce=NONCE)

    def send():
        link = Client(job.network, None, Address("ipc://workers"), None, 4096, FROM_AGGREGATOR)
        link.try_send(hello, None)
        job.network.current.pause(lambda: link.inbox)
        mac = peer_proof(KEY, hello, link.receive()[0])
        link.try_send(Note(mac, "SavedOnWorker", "a fact", "a remedy"), None)
        job.network.current.pause(lambda: job.status.remarks)

    job.exit_code(job.network.start("notes", send).name)
    assert "SavedOnWorker" in [remark.reason for remark in job.status.remarks]
    assert not job.status.refusals
