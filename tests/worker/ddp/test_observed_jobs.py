"""Jobs that only have `BACKUPSYNC_OBSERVE`: what they serve, and that they train whatever goes wrong."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import forked_python
import pytest
from message_facts import mentions
from prometheus_client.parser import text_string_to_metric_families

from backupsync_aggregator.telemetry.metrics import Metrics

pytestmark = pytest.mark.integration

OBSERVE = """
from backupsync_worker.ddp.launch import own_launcher
def observe():
    assert own_launcher.observe(torch.__version__) == ""
"""
"""A forked rank has not run Python's start-up files."""
COUNT_COLLECTIVES = """
from backupsync_worker.ddp.graph import count_collectives
model = wrap()
train(model, 3)
before = count_collectives()
train(model, 40)
assert count_collectives() - before == 40
"""
SLOW_AND_RESTARTED = """
import itertools, os, re, sys, time, torch, torch.distributed as dist
from urllib.request import urlopen

class Model(torch.nn.Linear):
    def forward(self, x):
        time.sleep(0.01 + 0.03 * rank)
        return super().forward(x)

class Examples(torch.utils.data.IterableDataset):
    def __iter__(self):
        assert "backupsync" not in sys.modules
        while True:
            yield torch.ones(1)

def names_a_slow_worker():
    page = urlopen(f"http://127.0.0.1:{os.environ['BACKUPSYNC_METRICS_PORT']}/metrics").read().decode()
    with open(f"{restart}.txt", "w") as file:
        file.write(page)
    return len(re.findall(r'^backupsync_(?:worker_slow|ddp_worker_info){.*rank="1"', page, re.MULTILINE)) == 2

if __name__ == "__main__":
    restart = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    store, rank, world = next(dist.rendezvous("env://"))
    dist.init_process_group("gloo", store=dist.PrefixStore(str(restart), store), rank=rank, world_size=world)
    model = torch.nn.parallel.DistributedDataParallel(Model(1, 1))
    batches = itertools.repeat(torch.ones(1, 1))
    if restart and rank == 0:
        batches = torch.utils.data.DataLoader(Examples(), num_workers=1, multiprocessing_context="spawn")
    for step, batch in enumerate(batches):
        model(batch).sum().backward()
        if step == 3 and not restart:
            os._exit(1)
        is_done = torch.tensor(int(step > 20 and rank == 0 and names_a_slow_worker()))
        dist.all_reduce(is_done)
        if is_done:
            break
    del model
    dist.destroy_process_group()
"""


def free_port():
    with socket.create_server(("", 0)) as server:
        return str(server.getsockname()[1])


def test_an_unchanged_torchrun_serves_its_slow_node_also_after_a_restart(tmp_path):
    (tmp_path / "train.py").write_text(SLOW_AND_RESTARTED)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    command += ["--nproc-per-node=2", "--max-restarts=1", "train.py"]
    variables = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "BACKUPSYNC_OBSERVE": "1"}
    variables |= {"BACKUPSYNC_METRICS_PORT": free_port(), "BACKUPSYNC_NODE": "node-a"}
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "without observation" not in done.stderr
    families = list(text_string_to_metric_families((tmp_path / "1.txt").read_text()))
    labels = {family.name: [sample.labels for sample in family.samples] for family in families}
    assert "1" in [worker["rank"] for worker in labels["backupsync_worker_slow"]]
    assert {"rank": "1", "rank_node": "node-a"} in labels["backupsync_ddp_worker_info"]
    assert labels.keys() <= Metrics().registry._names_to_collectors.keys()


def test_observing_adds_no_collective_and_leaves_batches_equal(launch):
    script = """
from backupsync.ddp import balance
examples = list(range(8))
loader = torch.utils.data.DataLoader(examples, 2, sampler=torch.utils.data.DistributedSampler(examples))
assert balance(loader, max_batch_size=4)._start() is None
"""
    assert mentions(launch(OBSERVE + "observe()" + COUNT_COLLECTIVES + script), "43 iterations")


@pytest.mark.parametrize(("unobserved", "fact"), [(0, "until rank 0"), (1, "not heard from rank 1")])
def test_a_rank_without_the_variable_costs_one_line(launch, unobserved, fact):
    patience = "own_launcher._ADDRESS_SECONDS = 0.1\n" if unobserved == 0 else ""
    output = launch(OBSERVE + patience + f"if rank != {unobserved}: observe()" + COUNT_COLLECTIVES)
    assert mentions(output, fact, "BACKUPSYNC_OBSERVE=1", "every rank")
    assert output.count("backupsync:") == 1


def test_an_aggregator_that_starts_slowly_is_not_taken_for_a_missing_variable(launch):
    script = """
import threading
own_launcher._ADDRESS_SECONDS = 1.0
trained = threading.Event()
own_launcher._OwnRank._start_observer = lambda *_: trained.wait() and ""
observe()
search = own_launcher.Rank.current._start_search()
while not own_launcher.Rank.current._is_announced:
    search.join(0.01)
train(wrap(), 2)
trained.set()
"""
    assert "backupsync:" not in launch(OBSERVE + script)


@pytest.mark.parametrize("observed_steps", [0, 3])
def test_a_script_that_calls_enable_still_skips(launch, observed_steps):
    script = f"""
import time
observe()
model = wrap()
model.module.register_forward_hook(lambda *_: time.sleep(0.1 * rank))
train(model, {observed_steps})
enable(backup_workers=1, skip_policy="IterationTime")
while True:
    model.zero_grad()
    model(torch.tensor([[1.0 + 2 * rank]])).sum().backward()
    if model.module.weight.grad.item() == 1:  # that of rank 0 alone
        break
"""
    output = launch(OBSERVE + script)
    assert mentions(output, "worker 1 skipped 1 of")
    assert "warning" not in output


def test_an_observed_rank_does_not_count_as_one_that_has_called_enable(launch):
    script = "own_launcher._ADDRESS_SECONDS = 0.1\nobserve()\nif rank == 0: enable()"
    assert mentions(launch(OBSERVE + script + COUNT_COLLECTIVES), "plain DDP", "rank 1 did not")


def test_ddp_mode_that_is_already_on_keeps_its_options(launch):
    assert mentions(launch(OBSERVE + "enable(1); observe(); train(wrap(), 2)"), "worker 1 skipped 0 of 2")


def test_a_port_in_use_costs_one_line(launch):
    with socket.create_server(("", 0)) as owner:
        port = str(owner.getsockname()[1])
        output = launch(OBSERVE + "observe(); train(wrap(), 3)", BACKUPSYNC_METRICS_PORT=port)
    assert mentions(output, f"port {port}", "BACKUPSYNC_METRICS_PORT")
    assert mentions(output, "3 iterations")
    assert output.count("warning") == 1


def test_a_dead_aggregator_costs_one_line(launch):
    script = """
from pathlib import Path
observe()
model = wrap()
train(model, 2)
if rank == 0:
    own_launcher.Rank.current._aggregator.kill()
has_noticed = torch.zeros(1)
while not has_noticed:
    train(model, 1)
    has_noticed += "backupsync:" in Path("0.log").read_text()
    dist.all_reduce(has_noticed)
"""
    output = launch(OBSERVE + script)
    assert mentions(output, "rank 0 trains", "until it can connect")
    assert output.count("backupsync:") == 1


def test_a_script_whose_ranks_never_communicate_prints_nothing(launch):
    script = "observe()\nfor _ in range(25): torch.ones(1, requires_grad=True).sum().backward()"
    assert launch(OBSERVE + script).count("backupsync:") == 0


def test_an_untested_or_changed_torch_keeps_its_own_functions(launch):
    script = """
backward = torch.autograd.backward
assert "newer than" in own_launcher.observe("2.999.0")
del torch.amp.grad_scaler.GradScaler.scale
try:
    own_launcher.observe(torch.__version__)
except AttributeError:
    print("failed")
assert torch.autograd.backward is backward and own_launcher.Rank.current is None
train(wrap(), 2)
"""
    assert launch(OBSERVE + script).count("failed") == 2


def test_ranks_find_the_aggregator_although_their_nodes_have_counted_other_restarts(launch):
    restarts = [{"TORCHELASTIC_RESTART_COUNT": "1"}, {"TORCHELASTIC_RESTART_COUNT": "0"}]
    assert mentions(launch(OBSERVE + "observe(); train(wrap(), 3)", restarts), "3 iterations")


def test_the_ranks_of_our_own_job_do_not_get_the_variable(fork_server, tmp_path):
    (tmp_path / "train.py").write_text("import os\nassert 'BACKUPSYNC_OBSERVE' not in os.environ")
    command = [sys.executable, str(Path(sys.executable).with_name("backupsync")), "run", "--ddp"]
    command += ["--workers=1", "--backup-workers=0", "train.py"]
    variables = os.environ | {"BACKUPSYNC_OBSERVE": "1"}
    done = forked_python.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


WAITS_IN_A_COLLECTIVE = """
import time
model = wrap()
model.module.register_forward_hook(lambda *_: time.sleep(0.1 * rank))
for _ in range(12):
    output = model(torch.ones(1, 1)).sum()
    dist.all_reduce(torch.ones(1))
    output.backward()
"""


@pytest.mark.parametrize(("start", "is_advised"), [("observe()", False), ("enable(backup_workers=0)", True)])
def test_an_observed_job_is_not_told_what_prevents_a_skip(launch, start, is_advised):
    output = launch(OBSERVE + start + WAITS_IN_A_COLLECTIVE)
    assert "12 iterations" in output
    assert ("no skip can save that time" in output) == is_advised
