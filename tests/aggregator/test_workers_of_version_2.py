"""A protocol 2 worker trains alongside a current one, and is sent no newer messages."""

import numpy as np
import pytest
from msgspec import UNSET
from protocol_v2 import require_version_2
from safetensors.numpy import load_file

from backupsync.trace import Gradient, read_trace
from backupsync.wire import messages as wire
from backupsync.wire.frames import largest_message


@pytest.fixture
def mixed(start, join):
    """An aggregator with a worker of each version, both on its second-to-last iteration."""
    aggregator = start({"training": {"iterations": 2}})
    return aggregator, [join(aggregator, rank, protocol=protocol) for rank, protocol in ((0, 2), (1, 3))]


def test_workers_of_both_versions_train_one_model(mixed, tmp_path):
    aggregator, peers = mixed
    for _ in range(2):
        for peer, assign in [(p, p.assigned()) for p in peers]:
            assert peer.answer(assign).outcome is wire.Outcome.ACCEPTED
    assert {peer.await_leave().why for peer in peers} == {"succeeded"}
    aggregator.stop()
    lines = [line for line in read_trace(tmp_path / "trace.jsonl") if isinstance(line, Gradient)]
    assert sorted((line.iteration, line.rank) for line in lines) == [(0, 0), (0, 1), (1, 0), (1, 1)]
    for frames in peers[0].received_frames:
        require_version_2(frames)


@pytest.mark.parametrize("maps", [True, False])
def test_a_program_that_may_read_its_model_gets_the_final_parameters(start, join, tmp_path, maps):
    out = tmp_path / "out"
    # With a backup worker, the job could end before the aggregator has read rank 1's commit.
    no_backup = {"workers": 3, "backupWorkers": 0}
    aggregator = start(
        {"aggregation": no_backup, "training": {"iterations": 1}}, checkpoint_directory=str(out)
    )
    peers = [join(aggregator, 0, maps=maps), join(aggregator, 1, maps=maps), join(aggregator, 2, protocol=2)]
    for peer, assign, returns in zip(peers, [p.assigned() for p in peers], (False, True, False), strict=True):
        peer.push(assign)
        peer.commit(assign, returns=returns)
    assert [peer.await_leave().result for peer in peers] == [1, UNSET, UNSET]
    assert [peer.held for peer in peers] == [1, 0, 0]
    np.testing.assert_array_equal(peers[0].parameters(), load_file(out / "model.safetensors")["w"])


def test_a_weight_counts_in_place_of_examples(mixed):
    _, peers = mixed
    begin = {}
    for (peer, assign), weight in zip([(p, p.assigned()) for p in peers], (4.0, 12.0), strict=True):
        begin = peer.parameters()
        peer.push(assign, np.full_like(begin, weight).tobytes())
        peer.commit(assign, **({"weight": weight} if peer.hello.protocol > 2 else {}))
        assert peer.expect(wire.Verdict).outcome is wire.Outcome.ACCEPTED
    peers[0].assigned()
    mean = (4 * 4 + 12 * 12) / 16
    np.testing.assert_allclose(peers[0].parameters(), begin - 0.5 * mean, rtol=1e-6)


def test_only_a_new_worker_may_have_buffers_beyond_one_message(start, join, model):
    large = (*model(), wire.TensorEntry("teacher", "uint8", (largest_message(0) + 64,), "buffer"))
    aggregator = start({"aggregation": {"wire": {"chunkBytes": 1 << 20}}})
    refusal = join(aggregator, 0, joined=False, entries=large, protocol=2).refusal()
    assert refusal.code == wire.RefusalCode.UNSUPPORTED
    assert "version" in refusal.detail
    new = join(aggregator, 1, joined=False, entries=large)
    new.prove()
    assert new.expect(wire.Welcome).send_initial
