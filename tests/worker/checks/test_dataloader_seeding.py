"""With a user-defined DataLoader, workers get different mini-batches but the same model."""

import pytest

from backupsync.protocol.wire.messages import InitialDone, Ready
from backupsync.runtime.exit_codes import Exit

SCRIPT = """
import torch
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset
import backupsync_worker

data = TensorDataset(torch.arange(64.))
loader = LOADER
with backupsync_worker.join() as session:
    EARLY
    model = session.attach(nn.Linear(1, 1))
    LATE
    for _ in session:
        x, = next(batches)
        print("seen", x.tolist(), flush=True)
        session.push(model(x[:, None]).square().mean())
"""
BEGIN = "batches = iter(loader)"


class Stream:
    """A stream that shuffles by Python's own generator."""

    SOURCE = (
        "DataLoader(type('S', (torch.utils.data.IterableDataset,), {'__iter__': lambda self: "
        "((torch.tensor(float(i)),) for i in __import__('random').sample(range(64), 64))})(), batch_size=4)"
    )


@pytest.mark.parametrize(
    ("loader", "early"),
    [
        ("DataLoader(data, 4, shuffle=True)", False),
        ("DataLoader(data, 4, shuffle=True, num_workers=1, multiprocessing_context='fork')", True),
        ("DataLoader(data, 4, sampler=RandomSampler(data))", False),
        (Stream.SOURCE, False),
    ],
    ids=["made before join", "with a process, begun before attach", "a sampler of one's own", "a stream"],
)
def test_each_worker_reads_different_mini_batches(aggregator, spawn, tmp_path, loader, early):
    text = SCRIPT.replace("LOADER", loader)
    text = text.replace("EARLY", BEGIN if early else "").replace("LATE", "" if early else BEGIN)
    (tmp_path / "own.py").write_text(text)
    seen, digests = [], set()
    for rank in (0, 1, 1):
        worker = spawn({"program": {"script": "own.py"}}, rank=rank)
        aggregator.welcome(send_initial=True)
        digests.add(aggregator.receive(InitialDone).digest)
        for iteration in range(2):
            aggregator.one_iteration(iteration, 2 * iteration + rank)
        aggregator.receive(Ready)
        aggregator.dismiss()
        assert worker.wait() == Exit.SUCCESS
        seen.append([line for line in worker.output.splitlines() if line.startswith("seen")])
    assert len(digests) == 1, "all workers should start with the same model"
    assert len(seen[0]) == 2
    assert seen[0][0] != seen[1][0]
    assert seen[1] == seen[2], "a worker's draws should be reproducible"
