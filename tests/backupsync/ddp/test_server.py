"""What the aggregator of a DDP job records and logs, with given messages and times."""

from contextlib import suppress

import pytest

from backupsync.ddp.server import RankServer
from backupsync.protocol.wire import ddp_messages as wire
from backupsync.protocol.wire.auth import peer_proof
from backupsync.protocol.wire.frames import Rejected, decode, encode
from backupsync.protocol.wire.messages import PROTOCOL, RefusalCode
from backupsync.trace import Gradient, Iteration, Membership

KEY = bytes(range(32))


class Served:
    """A server to which all ranks have connected. A rank's route is its number."""

    def __init__(self, workers, processes=1):
        self.lines = []
        self.logged = []
        self.closed_ranks = set()
        self.last_answer = None
        self.server = RankServer(
            "job",
            KEY,
            1,
            processes=processes,
            send=self.answer,
            record=self.lines.append,
            log=self.logged.append,
        )
        self.server.set_members(dict.fromkeys(range(workers), 1), 1, 0.0)
        for rank in range(workers * processes):
            hello = wire.RankHello("job", rank, 1, PROTOCOL, bytes(32))
            self.send(rank, hello)
            self.send(rank, wire.RankProof(peer_proof(KEY, hello, self.last_answer)))

    def answer(self, route, frames):
        self.last_answer, _ = decode(frames, 0, wire.TO_RANK)
        return route[0] not in self.closed_ranks

    def send(self, rank, message, now=0.0):
        self.server.receive(bytes([rank]), encode(message), now)

    def recorded(self, kind):
        return [line for line in self.lines if isinstance(line, kind)]


def test_the_workers_that_computed_are_counted_and_placed_by_their_speed():
    job = Served(3)
    for rank, forward in enumerate([2.0, 3.0, 1.0]):
        job.send(rank, wire.Done(iteration=0, forward=forward, examples=4 + rank, skipped=rank == 1))
    assert [(line.rank, line.place) for line in job.recorded(Gradient)] == [(2, 0), (0, 1), (1, None)]
    (iteration,) = job.recorded(Iteration)
    assert (iteration.required, iteration.accepted, iteration.live, iteration.examples) == (2, 2, 3, 10)


def test_a_closed_connection_is_lost_a_second_later_so_that_its_last_messages_count():
    job = Served(3)
    job.closed_ranks = {1, 2}
    job.server.tick(0.0)
    job.server.tick(0.9)
    job.send(1, wire.Goodbye(), 0.9)
    job.server.tick(1.0)
    departures = [(line.rank, line.event, line.at) for line in job.recorded(Membership) if line.at]
    assert departures == [(1, "released", 0.9), (2, "lost", 1.0)]
    assert list(job.server.live) == [0]


@pytest.mark.parametrize(
    ("seconds", "finished_ranks", "is_logged"),
    [(10, 0, True), (10, 3, True), (10, 4, False), (2, 0, False)],
    ids=["none has finished", "one has not finished", "all have finished", "no standstill"],
)
def test_a_short_standstill_is_logged_at_the_end_unless_all_ranks_finished(
    seconds, finished_ranks, is_logged
):
    job = Served(2, processes=2)
    busy = wire.Position(line="data.py, line 7", started={"0": 8})
    waits = wire.Position(collective="all_reduce", group="0", number=9, started={"0": 9})
    for now in range(seconds):
        for rank, position in enumerate([waits, waits, waits, busy]):
            job.send(rank, wire.Heartbeat(position=position), now)
        job.server.tick(now)
    for rank in range(finished_ranks):
        job.send(rank, wire.Goodbye(), seconds)
    assert not job.logged
    job.server.flush(seconds)
    assert ["data.py, line 7" in text for text in job.logged] == ([True] if is_logged else [])


@pytest.mark.parametrize(("later_hellos", "is_admitted"), [(4095, True), (4096, False)])
def test_4096_ranks_may_be_in_their_handshake_at_once(later_hellos, is_admitted):
    job = Served(1)
    job.server.set_members({0: 1, 1: 1}, 1, 0.0)
    hello = wire.RankHello("job", 1, 1, PROTOCOL, bytes(32))
    job.send(1, hello)
    proof = wire.RankProof(peer_proof(KEY, hello, job.last_answer))
    for number in range(later_hellos):
        job.server.receive(f"route {number}".encode(), encode(hello), 0.0)
    with suppress(Rejected):
        job.send(1, proof)
    assert (1 in job.server.live) == is_admitted


def test_a_long_refusal_is_cut_to_what_a_rank_can_decode(monkeypatch):
    def refuse(*_):
        raise Rejected(RefusalCode.WRONG_JOB, "x" * 5000)

    job = Served(1)
    monkeypatch.setattr("backupsync.protocol.wire.auth.Authenticator.challenge", refuse)
    with pytest.raises(Rejected):
        job.send(1, wire.RankHello("job", 1, 1, PROTOCOL, bytes(32)))
    assert job.last_answer.detail == "x" * 4096
