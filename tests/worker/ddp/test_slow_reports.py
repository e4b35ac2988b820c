"""What real ranks report about slow training."""

import pytest
from message_facts import mentions

pytestmark = pytest.mark.integration

LATE_RANKS = """
import time

def backend(graph, inputs):
    time.sleep(1.5)
    return graph.forward

class Net(torch.nn.Linear):
    def forward(self, x):
        return activation(super().forward(x))

enable(0)
activation = torch.compile(lambda x: x.sin(), backend=backend, dynamic=False)
model = torch.nn.parallel.DistributedDataParallel(Net(1, 1))
if rank == {hooked}:
    import logger
    model.module.weight.register_hook(lambda gradient: logger.log(step))
for step in range(65):
    length = step if rank == {compiling} and step in (10, 20) else 2
    model(torch.full((length, 1), 1.0 + rank)).sum().backward()
"""
UNTIL_REPORTED = """
from pathlib import Path
for _ in range(600):
    if any(" iterations:" in log.read_text() for log in Path().glob("*.log")):
        break
    time.sleep(0.05)
"""
"""An aggregator that is behind when the script ends prints only its summary."""


def test_a_rank_with_a_slow_hook_is_named_with_the_line_of_the_hook(launch, tmp_path):
    (tmp_path / "logger.py").write_text("import time\ndef log(step): time.sleep(3 if step == 10 else 0)")
    output = launch(LATE_RANKS.format(hooked=0, compiling=None) + UNTIL_REPORTED)
    assert mentions(output, "waiting for rank 0", "in backward (logger.py, line 2)", "1 more hook")
    assert "waiting for rank 0" in output.partition("after 62 iterations:")[2].partition("65 iterations")[0]
    assert "remedy" not in output


def test_a_rank_that_compiles_again_is_named_with_its_number_of_graphs(launch):
    output = launch(LATE_RANKS.format(hooked=None, compiling=1))
    assert mentions(output, "waiting for rank 1", "in forward", "compiled 2 more graphs")
    assert "remedy" not in output


EPOCHS = """
import time
from torch.utils.data import DataLoader, TensorDataset

def pause(*_):
    time.sleep(1)

class SlowSampler:
    def __iter__(self):
        pause()
        yield from range(4)

def loader(**options):
    data = TensorDataset(torch.rand(4, 1) + rank)
    return DataLoader(data, num_workers=1, multiprocessing_context="fork", **options)

enable(0)
model = wrap()
{setup}
for epoch in range(4):
    for (x,) in {loader}:
        model(x).sum().backward()
"""


@pytest.mark.parametrize(
    ("setup", "loader", "advised"),
    [
        ("os.register_at_fork(before=pause)", "loader()", True),
        ("data = loader(worker_init_fn=pause)", "data", True),
        ("data = loader(sampler=SlowSampler())", "data", False),
        ("data = loader(sampler=SlowSampler(), persistent_workers=True)", "data", False),
    ],
    ids=["a new dataset in each epoch", "worker_init_fn", "a slow sampler", "persistent workers"],
)
def test_the_start_of_a_loader_is_reported(launch, setup, loader, advised):
    output = launch(EPOCHS.format(setup=setup, loader=loader))
    assert "starting the data loader" in output
    assert ("persistent_workers=True" in output) == advised


BUSY_THREAD = """
import threading, time
import logger

class Net(torch.nn.Linear):
    def forward(self, x):
        for _ in range(8):
            time.sleep(0.001)
        return super().forward(x)

enable(0)
model = torch.nn.parallel.DistributedDataParallel(Net(1, 1))
if rank == 0:
    threading.Thread(target=logger.run, daemon=True).start()
for step in range(22):
    model(torch.full((2, 1), 1.0 + rank)).sum().backward()
"""


def test_a_rank_with_a_busy_thread_is_named_with_the_line_of_the_thread(launch, tmp_path):
    (tmp_path / "logger.py").write_text(
        "import ctypes\ndef run():\n  while 1: ctypes.PyDLL(None).usleep(15000)"
    )
    output = launch(BUSY_THREAD)
    assert mentions(output, "waiting for rank 0", "unknown cause", "1 more busy thread (logger.py, line 3)")
    assert "remedy" not in output
