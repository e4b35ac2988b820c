"""Workers on the aggregator's host exchange gradients and parameters through shared memory."""

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

from backupsync.protocol.wire import messages as wire
from backupsync.protocol.wire.shared_memory import SharedMemory
from backupsync_aggregator.round.events import MemberId

from .test_incoming_gradients import MEMBER, commit, gradients, held

GONE = MemberId(1, 1)


def write(memory: SharedMemory, values: torch.Tensor) -> None:
    memory.data[:] = values.numpy().tobytes()


def test_sharing_workers_train_to_the_same_model_as_sending_ones(start, join, tmp_path):
    models = []
    for maps in (False, True):
        out = tmp_path / str(maps)
        aggregator = start(checkpoint_directory=str(out), trace_file=str(out) + ".jsonl")
        peers = [join(aggregator, rank, maps=maps) for rank in range(3)]
        for _ in range(3):
            assigns = [peer.assigned() for peer in peers]
            for peer, assign in zip(peers, assigns, strict=True):
                peer.answer(assign)
        for peer in peers:
            peer.await_leave()
        assert aggregator.stop() == 0
        models.append(load_file(out / "model.safetensors")["w"])
    np.testing.assert_array_equal(*models)


def test_parameters_mapped_by_a_slow_worker_stay_unchanged_while_others_train(start, join):
    aggregator = start({"training": {"iterations": 10}})
    peers = [join(aggregator, rank, maps=True) for rank in range(3)]
    assigns = [peer.assigned() for peer in peers]
    seen = bytes(peers[2].view)
    for _ in range(4):
        for rank in range(2):
            assert peers[rank].answer(assigns[rank]).outcome is wire.Outcome.ACCEPTED
        assigns[:2] = [peer.assigned() for peer in peers[:2]]
    assert bytes(peers[0].view) != seen
    assert bytes(peers[2].view) == seen
    assert peers[2].answer(assigns[2]).reason is wire.Reason.LATE
    assert peers[2].assigned().iteration == 4
    assert bytes(peers[2].view) == bytes(peers[0].view)


def test_parameters_mapped_by_a_script_stay_until_it_starts_the_next_version(start, join):
    aggregator = start({"training": {"iterations": 20}})
    peers = [join(aggregator, rank, maps=True) for rank in range(3)]
    assigns = [peer.assigned() for peer in peers]
    view = peers[2].view
    seen = bytes(view)
    peers[2].push(assigns[2])
    peers[2].commit(assigns[2])
    peers[2].ready()  # the next version is shared with it, though it may be about to leave its loop
    for _ in range(5):
        for peer, assign in zip(peers[:2], assigns[:2], strict=True):
            peer.push(assign)
            peer.commit(assign, returns=True)
        assigns[:2] = [peer.assigned() for peer in peers[:2]]
    assert bytes(peers[0].view) != seen
    assert bytes(view) == seen


def test_released_parameters_are_shared_again_with_a_worker_that_must_repeat(start, join):
    aggregator = start({"training": {"iterations": 10, "maxLeftOut": 1}})
    peers = [join(aggregator, rank, maps=True) for rank in range(3)]
    assigns = [peer.assigned() for peer in peers]
    seen = bytes(peers[2].view)
    peers[2].commit(assigns[2], returns=True, finite=False)
    assert peers[2].expect(wire.Verdict).reason is wire.Reason.NOT_FINITE
    again = peers[2].assigned()
    assert again.iteration == assigns[2].iteration
    for peer, assign in zip(peers[:2], assigns[:2], strict=True):
        peer.push(assign)
        peer.commit(assign, returns=True)
    assert [peer.assigned().iteration for peer in peers[:2]] == [1, 1]
    assert bytes(peers[0].view) != seen
    assert bytes(peers[2].view) == seen


def test_parameters_mapped_by_a_lost_worker_are_never_overwritten(start, join):
    aggregator = start({"training": {"iterations": 20}})
    peers = [join(aggregator, rank, maps=True) for rank in range(3)]
    assigns = [peer.assigned() for peer in peers]
    view = peers[2].view
    seen = bytes(view)
    peers[2].close()
    for _ in range(6):  # the first message to it, that its iteration is complete, finds it gone
        for rank in range(2):
            peers[rank].answer(assigns[rank])
        assigns[:2] = [peer.assigned() for peer in peers[:2]]
    aggregator.until_status(lambda s: [m.state for m in s.members] == ["Live", "Live", "Lost"], "its loss")
    assert bytes(view) == seen


def test_a_gradient_in_shared_memory_that_its_worker_reports_as_not_finite_is_refused(start, join):
    aggregator = start()
    peer, other = (join(aggregator, rank, maps=True) for rank in range(2))
    other.ready()
    assign = peer.assigned()
    broken = np.full(3000, np.nan, dtype=np.float32).tobytes()
    peer.push(assign, broken)
    peer.commit(assign, finite=False)
    assert peer.expect(wire.Verdict).reason is wire.Reason.NOT_FINITE


@pytest.mark.parametrize(
    "changes", [{"aggregation": {"wire": {"transport": "Ipc"}}}, {"security": {"encryption": "Curve"}}]
)
def test_nothing_is_shared_where_messages_were_asked_for(start, join, changes):
    peer = join(start(changes), joined=False, curve="security" in changes)
    assert peer.join().gradient is None


def test_an_accepted_gradient_is_kept_when_its_memory_serves_the_next_ticket():
    inbound, memory = gradients(), SharedMemory(12_000)
    inbound.expect(MEMBER, 3, 7, memory)
    write(memory, torch.ones(3000))
    assert inbound.commit(MEMBER, commit(written=True), None) == (True, True)
    inbound.settle(MEMBER, 7, accepted=True)
    inbound.expect(MEMBER, 3, 8, memory)
    write(memory, torch.zeros(3000))
    assert held(inbound).sum() == 3000
    inbound.release(MEMBER, 7)


@pytest.mark.parametrize(("returns", "regions"), [(False, 2), (True, 1)])
def test_versions_alternate_in_memory_unless_all_workers_released_the_last(start, join, returns, regions):
    aggregator = start({"aggregation": {"backupWorkers": 0}, "training": {"iterations": 20}})
    peers = [join(aggregator, rank, maps=True) for rank in range(2)]
    for _ in range(8):
        for peer, assign in [(peer, peer.assigned()) for peer in peers]:
            peer.push(assign)
            peer.commit(assign, returns=returns)
    assert len(set.union(*(peer.regions for peer in peers))) == regions
