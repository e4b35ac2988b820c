"""The aggregator's own work, such as writing a checkpoint, does not count as a worker's busy time."""

import pytest

from backupsync.protocol.wire.messages import Heartbeat, Outcome, Timing, Verdict
from backupsync.trace import Gradient, read_trace
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.network.transport import Link

from .running_aggregator import RunningAggregator

WAIT_MS = 60_000


@pytest.fixture
def link(monkeypatch) -> list[Link]:
    """The aggregator's own socket, once it has one."""
    links: list[Link] = []
    real = Link.__init__

    def init(self, *arguments):
        real(self, *arguments)
        links.append(self)

    monkeypatch.setattr(Link, "__init__", init)
    return links


@pytest.mark.parametrize(
    ("own", "at_most"), [(Timing(), 0.0), (Timing(compute=1e6), None)], ids=["idle", "liar"]
)
def test_an_answer_delayed_by_a_checkpoint_is_timed_from_its_arrival(
    start, join, tmp_path, monkeypatch, link, own, at_most
):
    real = CheckpointDirectory.save
    waited: list[int] = []

    def save(self, iteration, *rest):
        if iteration == 1:  # until an unread answer to the latest assignment has arrived
            waited.append(link[0].socket.poll(WAIT_MS))
        return real(self, iteration, *rest)

    monkeypatch.setattr(CheckpointDirectory, "save", save)
    aggregator: RunningAggregator = start(checkpoint_directory=str(tmp_path / "out"))
    first, second = (join(aggregator, rank) for rank in range(2))
    to_second = second.assigned()
    first.answer(first.assigned())
    first.ready()  # done with iteration 0, it is assigned iteration 1 as soon as that starts
    first.send(Heartbeat(1, "waiting"))
    aggregator.until_status(
        lambda s: s.members and s.members[0].phase == "waiting", "READY, said before that"
    )
    second.answer(to_second)
    assigned = first.expect(type(to_second))
    first.commit(assigned, timing=own)
    assert first.expect(Verdict).outcome is Outcome.REFUSED, "a commit without chunks should be refused"
    aggregator.stop()
    lines = [g for g in read_trace(tmp_path / "trace.jsonl") if isinstance(g, Gradient)]
    line = next(g for g in lines if g.outcome == "refused")
    assert waited == [1]
    if at_most is not None:
        assert line.busy_seconds == at_most
    else:
        assert 0.0 < line.busy_seconds <= line.arrival_seconds
