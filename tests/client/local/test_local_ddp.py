"""Local DDP jobs with real processes, compared with real torchrun."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack

import psutil
import pytest
import torch
import yaml
from ddp_scripts.impatient import PATIENCE, impatient_environment
from documents import job_document
from message_facts import mentions
from tools import ROOT

from backupsync.trace import Gradient
from backupsync_client.cli import local_backend
from backupsync_client.local.sockets import reserved_free_port

DESCRIBES_ITSELF = """
import atexit, json, os, pathlib, signal, sys, threading, torch
import ddp_digits

seen = {
    "environment": dict(os.environ), "argv": sys.argv, "path": sys.path[:], "cwd": os.getcwd(),
    "file": __file__, "name": __name__, "threads": torch.get_num_threads(), "seed": torch.initial_seed(),
    "signals": [str(signal.getsignal(n)) for n in (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT)],
}
ddp_digits.main()
threading.Timer(0.2, seen.update, kwargs={"waits for threads": True}).start()
atexit.register(lambda: pathlib.Path(f"out/{os.environ['RANK']}.json").write_text(json.dumps(seen)))
"""
FAILS = """
import sys, torch.distributed as dist

dist.init_process_group("gloo")
print("hello from rank", dist.get_rank())
dist.barrier()
if dist.get_rank() == 1:
    try:
        sys.exit(75)  # the code with which our workers ask for a restart
    finally:
        dist.destroy_process_group()
dist.barrier()
"""
SAVES_WHEN_STOPPED = """
import os, pathlib, signal, subprocess, sys, time

def save(*_):
    pathlib.Path("saving").touch(exist_ok=False)
    while not pathlib.Path("may-finish").exists():
        time.sleep(0.02)
    print("has saved")
    sys.exit(0)

if os.environ["RANK"] == "0":
    signal.signal(signal.SIGTERM, save)
subprocess.Popen(["sh", "-c", "trap '' TERM; sleep 300"])
pathlib.Path(f"ready-{os.environ['RANK']}-{os.getpid()}").touch()
while True:
    time.sleep(0.02)
"""
STANDS_STILL = """
import os, pathlib, threading, time

def wait_for(name):
    while not pathlib.Path(name).exists(): time.sleep(0.05)

wait_for("unlocked")
if os.environ["RANK"] == "1":
    threading.Thread(target=wait_for, args=["may-exit"]).start()
"""
PRINTS_ITS_GRADIENTS = """
import os, torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
stop = torch.zeros(1)
while not stop:
    model.zero_grad()
    model(torch.tensor([[float(dist.get_rank())]])).sum().backward()
    assert abs(model.module.bias.grad.item() - 1) < 1e-6
    if dist.get_rank() == 0:
        print(f"mean rank {model.module.weight.grad.item():.2f}")
    dist.all_reduce(stop.fill_(os.path.exists("stop")))
dist.destroy_process_group()
"""
TAKES_ITS_LOCAL_RANK = """
import os, pathlib, sys, time, torch, torch.distributed as dist

rank, world = int(os.environ["LOCAL_RANK"]), int(os.environ["WORLD_SIZE"])
dist.init_process_group("gloo", **({"rank": rank, "world_size": world} if "--init" in sys.argv else {}))
own = list(torch.utils.data.DistributedSampler(range(60), num_replicas=world, rank=rank))
torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))(torch.tensor([1.0 * rank])).backward()
dist.all_reduce(seen := torch.zeros(60).index_fill(0, torch.tensor(own), 1))
print(f"trained on {seen.count_nonzero()} of 60 examples")
while not pathlib.Path("may-finish").exists():
    time.sleep(0.02)
dist.destroy_process_group()
"""
SAVES_ON_CTRL_C = """
import os, pathlib, signal, sys, time

signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
rank = os.environ["LOCAL_RANK"] + os.environ["RANK"]
try:
    pathlib.Path(f"ready-{rank}").touch()
    while True:
        time.sleep(0.02)
finally:
    pathlib.Path(f"saved-{rank}").write_text(sys.exc_info()[0].__name__)
"""


def write(job, source, workers=2, processes=1, backups=0, **program):
    (job.directory / "train.py").write_text(source)
    shutil.copy(ROOT / "examples/ddp_digits.py", job.directory)
    spec = {
        "program": {"script": "train.py", "ddp": True} | program,
        "aggregation": {"workers": workers, "backupWorkers": backups},
        "training": {},
        "worker": {"processes": processes},
    }
    job.manifest.write_text(yaml.safe_dump(job_document({"name": job.name}, spec)))
    return job


def torchrun(directory, *arguments):
    """Run two nodes on this machine. Like the job, they start from a shell, which sets variables too."""
    with ExitStack() as stack:
        port = stack.enter_context(reserved_free_port())
        command = ["/bin/sh", "-c", 'exec "$0" "$@"', sys.executable, "-m", "torch.distributed.run"]
        command += ["--nnodes=2", f"--master-port={port}"]
        nodes = []
        for rank in range(2):
            node = subprocess.Popen(
                [*command, f"--node-rank={rank}", *arguments], cwd=directory, env=os.environ
            )
            nodes.append(stack.enter_context(node))
            stack.callback(node.terminate)
        assert [node.wait() for node in nodes] == [0, 0]


def description(out, rank):
    """Return what a rank saw, without the values that differ between any two runs."""
    seen = json.loads((out / f"{rank}.json").read_text())
    for name in ("MASTER_PORT", "TORCHELASTIC_RUN_ID", "TORCHELASTIC_ERROR_FILE"):
        del seen["environment"][name]
    for name in ("TORCHELASTIC_SIGNALS_TO_HANDLE", "BACKUPSYNC_TERMINATION_LOG"):  # for the launchers
        seen["environment"].pop(name, None)
    return seen


def test_the_script_sees_what_torchrun_gives_it_and_trains_the_same_weights(job):
    write(job, DESCRIBES_ITSELF, processes=2, argv=["--steps", "20"])
    torchrun(job.directory, "--nproc-per-node=2", "train.py", "--steps", "20")
    ours = job.directory / "out"
    theirs = ours.rename(job.directory / "torchrun")

    assert job.start_cold().engine.wait() == 0, job.explain()

    for rank in range(4):
        seen, expected = description(ours, rank), description(theirs, rank)
        assert seen.pop("seed") != expected.pop("seed")
        assert seen.pop("environment") == expected.pop("environment")
        assert seen == expected
    torch.testing.assert_close(torch.load(ours / "model.pt"), torch.load(theirs / "model.pt"), rtol=0, atol=0)
    assert "spec.program.ddp" in job.call("export", job.name, "--csv", "metrics.csv").stderr


@pytest.mark.parametrize(("workers", "processes"), [(2, 1), (2, 2)])
def test_with_standalone_the_script_sees_what_one_torchrun_node_gives_it(job, workers, processes):
    write(job, DESCRIBES_ITSELF, workers, processes, argv=["--steps", "20"])
    ranks = workers * processes
    command = ["/bin/sh", "-c", 'exec "$0" "$@"', sys.executable, "-m", "torch.distributed.run"]
    command += ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    subprocess.run([*command, "train.py", "--steps", "20"], cwd=job.directory, env=os.environ, check=True)
    ours = job.directory / "out"
    theirs = ours.rename(job.directory / "torchrun")

    assert job.start_cold("--standalone").finish() == 0, job.explain()

    for rank in range(ranks):
        seen, expected = description(ours, rank), description(theirs, rank)
        assert seen.pop("environment") == expected.pop("environment")
        assert seen | {"seed": 0} == expected | {"seed": 0}
    torch.testing.assert_close(torch.load(ours / "model.pt"), torch.load(theirs / "model.pt"), rtol=0, atol=0)


def same_rank_warning(job):
    return next((line for line in job.output.splitlines() if "warning: SameRank" in line), "")


def test_ranks_that_read_the_same_examples_are_told_about_standalone_while_they_run(job):
    write(job, TAKES_ITS_LOCAL_RANK).start()
    job.wait(lambda: same_rank_warning(job) and "trained on 30 of 60" in job.output)
    assert mentions(same_rank_warning(job), "rank 1", "DistributedSampler", "LOCAL_RANK", "--standalone")


def test_ranks_that_hang_because_they_claim_the_same_rank_are_told_about_standalone(job):
    write(job, TAKES_ITS_LOCAL_RANK, argv=["--init"]).start()
    job.wait(lambda: same_rank_warning(job))
    assert mentions(same_rank_warning(job), "rank 1", "init_process_group", "LOCAL_RANK", "--standalone")


def test_ranks_that_do_not_move_are_shown_and_outlast_the_hang_timeout_also_at_exit(job):
    patience = impatient_environment(job.directory, PATIENCE.replace("5.0", "15.0"))
    write(job, STANDS_STILL).start_cold("--set", "runPolicy.hangTimeoutSeconds=10", **patience)
    job.wait(lambda: mentions(job.output, "no rank has moved", "ranks 0, 1", "train.py, line 5"))
    (job.directory / "unlocked").touch()
    job.wait(lambda: mentions(job.output, "rank 1 is exiting", "train.py, line 5"))
    (job.directory / "may-exit").touch()
    assert job.finish() == 0, job.explain()


def test_with_standalone_a_script_that_takes_its_local_rank_trains_on_all_examples(job):
    (job.directory / "may-finish").touch()
    write(job, TAKES_ITS_LOCAL_RANK, backups=1, argv=["--init"])
    assert job.run("--standalone") == 0, job.explain()
    assert "trained on 60 of 60" in job.output
    assert "LOCAL_RANK" not in job.output


@pytest.mark.parametrize(
    ("options", "number", "ranks", "exception"),
    [
        (["--standalone"], signal.SIGINT, ["00", "11"], "KeyboardInterrupt"),
        (["--standalone"], signal.SIGTERM, ["00", "11"], "SystemExit"),
        ([], signal.SIGINT, ["00", "01"], "SystemExit"),
    ],
)
def test_only_ctrl_c_with_standalone_reaches_the_script_as_sigint(job, options, number, ranks, exception):
    write(job, SAVES_ON_CTRL_C).start(*options)
    job.wait(lambda: len(list(job.directory.glob("ready-*"))) == 2)
    job.kill(job.engine.pid, number)
    assert job.finish() == 130, job.explain()
    assert [(job.directory / f"saved-{rank}").read_text() for rank in ranks] == [exception] * 2
    (hint,) = (line for line in job.output.splitlines() if "resume with" in line)
    assert ("--standalone" in hint) == bool(options)


def test_ctrl_c_reaches_a_script_that_makes_no_system_call(job):
    write(job, SAVES_ON_CTRL_C.replace("time.sleep(0.02)", "pass")).start("--standalone")
    job.wait(lambda: len(list(job.directory.glob("ready-*"))) == 2)
    job.kill(job.engine.pid, signal.SIGINT)
    assert job.finish() == 130, job.explain()
    assert [path.read_text() for path in job.directory.glob("saved-*")] == ["KeyboardInterrupt"] * 2


def test_a_failure_names_the_rank_that_caused_it(job):
    assert write(job, FAILS, script=None, module="train").run() == 1, job.explain()
    (failed,) = (condition for condition in job.status.conditions if condition.type == "Failed")
    assert "rank 1" in failed.message
    assert "sys.exit(75)" in failed.message
    assert "hello from rank 0" in job.output
    assert "hello from rank 1" not in job.output
    assert "hello from rank 1" in job.home.worker_log(1, 1, 0).read_text()
    assert local_backend._delete(job.home, checkpoints=False) is None
    assert not job.home.path.exists()


def start_until_ready(job, processes):
    """Return the script's processes by rank."""
    write(job, SAVES_WHEN_STOPPED, workers=1, processes=processes).start()
    job.wait(lambda: len(list(job.directory.glob("ready-*"))) == processes)
    running = job.processes()
    return [running[int(path.name.split("-")[2])] for path in sorted(job.directory.glob("ready-*"))]


def test_after_ctrl_c_a_script_can_save_although_another_rank_has_exited(job):
    _, other = start_until_ready(job, processes=2)
    job.interrupt()
    job.wait(lambda: (job.directory / "saving").exists() and other.status() == psutil.STATUS_ZOMBIE)
    (job.directory / "may-finish").touch()
    assert job.finish() == 130, job.explain()
    assert "has saved" in job.output
    job.wait_until_nothing_is_left()


def test_nothing_outlives_a_killed_backend(job):
    start_until_ready(job, processes=1)
    job.kill(job.engine.pid, signal.SIGKILL)
    job.finish()
    job.wait_until_nothing_is_left()


@pytest.mark.parametrize(
    ("processes", "without_worker_1", "with_all"),
    [pytest.param(1, "0.00", "0.50", marks=pytest.mark.smoke), (2, "0.50", "1.50")],
)
def test_training_goes_on_as_plain_ddp_while_the_aggregator_is_frozen(
    job, processes, without_worker_1, with_all
):
    def wait_for_gradients(mean):
        before = job.output.count(mean)
        job.wait(lambda: job.output.count(mean) >= before + 5)

    def traced_skips():
        return sum(isinstance(line, Gradient) and line.outcome != "accepted" for line in job.trace)

    write(job, PRINTS_ITS_GRADIENTS, workers=1, backups=1, processes=processes, shuffles=True)
    job.start("--inject", str(ROOT / "examples/profiles/persistent.yaml"))
    wait_for_gradients(f"mean rank {without_worker_1}")  # all processes of worker 1 skip
    job.wait(lambda: traced_skips() >= 5)  # a killed aggregator loses the last second of its trace

    job.kill(aggregator := job.aggregator_pid(), signal.SIGSTOP)
    wait_for_gradients(f"mean rank {with_all}")
    job.kill(aggregator)
    skips_before = traced_skips()
    wait_for_gradients(f"mean rank {without_worker_1}")
    job.wait(lambda: traced_skips() >= skips_before + 5)

    (job.directory / "stop").touch()
    assert job.finish() == 0, job.explain()
    assert job.report["workers"][1]["skipped"] >= 10


def start_faulty(job, *options, argv=(), **program):
    source = (ROOT / "e2e/programs/faulty_ranks.py").read_text()
    write(job, source, argv=["--faults", ".", *argv], **program).start(*options)
    job.wait_for_iteration(10)


def failures_by_worker(job):
    return [history.crashes_total + history.losses_total for history in job.status.ranks]


def test_a_rank_whose_peer_has_crashed_prints_no_traceback_before_the_cause(job):
    script = FAILS.replace("sys.exit(75)", 'raise ValueError("a corrupt example")')
    assert write(job, script).run() == 1, job.explain()
    assert "ValueError: a corrupt example" in job.output
    assert "Traceback" not in job.home.worker_log(0, 1, 0).read_text()


def test_a_finished_worker_exits_while_rank_0_exports(job):
    start_faulty(job)
    (job.directory / "finish-0").touch()
    job.wait(lambda: job.status.group.succeeded == (1,))
    (job.directory / "export-0").touch()
    assert job.finish() == 0, job.explain()
    assert (job.directory / "final").exists()


@pytest.mark.parametrize(("options", "argv"), [(["--hang-timeout", "15"], []), ([], ["--timeout", "20"])])
def test_either_timeout_names_the_stuck_rank_and_its_line(job, options, argv):
    start_faulty(job, *options, argv=argv)
    (job.directory / "hang-1").touch()
    assert job.finish() == 1, job.explain()
    line = (job.directory / "train.py").read_text().splitlines().index("        time.sleep(3600)") + 1
    (failed,) = (condition for condition in job.status.conditions if condition.type == "Failed")
    assert mentions(failed.message.splitlines()[0], "worker 1", "rank 1", "train.py", str(line))
    assert set(re.findall(r"\w+\.py", failed.message)) == {"train.py"}
    assert (failed.reason, failures_by_worker(job)) == ("RankHung", [0, 1])


def test_a_frozen_worker_is_named_and_all_workers_restart(job):
    start_faulty(job, resumes=True)
    agent = job.processes()[
        int(re.search(r"worker 1 .* as process (\d+)", job.home.events_file.read_text())[1])
    ]
    for process in (agent, *agent.children(recursive=True)):
        if process.name() != "sh":  # it kills the ranks when their agent is killed
            process.suspend()
    job.wait(lambda: "warning: WorkerSilent" in job.output)
    job.wait(lambda: "cause: worker 1 is silent" in job.output)
    job.wait_for_iteration(job.traced_iterations() + 5)
    assert failures_by_worker(job) == [0, 1]
    assert (
        "rank 1 is resuming from step 0" in job.call("logs", job.name, "--local", "--rank", "1", "-p").stdout
    )
