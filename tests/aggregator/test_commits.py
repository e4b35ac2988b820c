"""What the fields of a worker's COMMIT change in the aggregator."""

import numpy as np
import pytest
from msgspec import UNSET
from safetensors.numpy import load_file

from backupsync.protocol.wire import messages as wire


@pytest.mark.parametrize("maps", [True, False])
def test_a_program_that_may_read_its_model_gets_the_final_parameters(start, join, tmp_path, maps):
    out = tmp_path / "out"
    # With a backup worker, the job could end before the aggregator has read rank 1's commit.
    no_backup = {"workers": 2, "backupWorkers": 0}
    aggregator = start(
        {"aggregation": no_backup, "training": {"iterations": 1}}, checkpoint_directory=str(out)
    )
    peers = [join(aggregator, 0, maps=maps), join(aggregator, 1, maps=maps)]
    for peer, assign, returns in zip(peers, [p.assigned() for p in peers], (False, True), strict=True):
        peer.push(assign)
        peer.commit(assign, returns=returns)
    assert [peer.await_leave().result for peer in peers] == [1, UNSET]
    assert [peer.held for peer in peers] == [1, 0]
    np.testing.assert_array_equal(peers[0].parameters(), load_file(out / "model.safetensors")["w"])


def test_a_weight_counts_in_place_of_examples(start, join):
    aggregator = start({"training": {"iterations": 2}})
    peers = [join(aggregator, rank) for rank in range(2)]
    begin = {}
    for (peer, assign), weight in zip([(p, p.assigned()) for p in peers], (4.0, 12.0), strict=True):
        begin = peer.parameters()
        peer.push(assign, np.full_like(begin, weight).tobytes())
        peer.commit(assign, **({"weight": weight} if peer is peers[1] else {}))
        assert peer.expect(wire.Verdict).outcome is wire.Outcome.ACCEPTED
    peers[0].assigned()
    mean = (4 * 4 + 12 * 12) / 16
    np.testing.assert_allclose(peers[0].parameters(), begin - 0.5 * mean, rtol=1e-6)
