"""When one worker of a DDP job is told to stop, all ranks save the same step, and no step is repeated."""

import random
import re
import signal
import uuid
from pathlib import Path

import psutil
import pytest
import torch
import yaml
from documents import job_document
from message_facts import mentions
from tools import ROOT
from torch_features import needs_fsdp2_on_cpu

from support.recipes import with_recipe

PROGRAMS = ROOT / "e2e/programs"
WITHOUT_OPTIMIZER = """
import os, pathlib, signal, time, torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
signals = []
if dist.get_rank() == 0:
    signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
step = 0
while not signals:
    model(torch.ones(1)).backward()
    step += 1
    print(step, file=open(f"steps-{dist.get_rank()}", "a"))
    time.sleep(0.01)
pathlib.Path("saved").write_text(str(step))
"""
FAILS_AFTER_TRAINING = """
import os, time, torch, torch.distributed as dist

has_trained = os.path.exists("enough")
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
while not os.path.exists("enough"):
    model(torch.ones(1)).backward()
    time.sleep(0.01)
assert has_trained, "the export fails once"
"""
TRAINS_UNTIL_TOLD = """
import os, time, torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
enough = torch.zeros(1)
while not enough:
    model(torch.ones(1)).backward()
    dist.all_reduce(enough.fill_(os.path.exists("enough")))
    time.sleep(0.01)
"""
KEEPS_A_CACHE = """
import multiprocessing, os, signal, sys, time, torch, torch.distributed as dist
from multiprocessing import shared_memory

signal.signal(signal.SIGTERM, lambda *_: None)
has_crashed = os.path.exists("crash")
cache = shared_memory.SharedMemory(sys.argv[1] + os.environ["RANK"], create=True, size=1024)
multiprocessing.get_context("fork").Process(target=time.sleep, args=(3600,), daemon=True).start()
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
if has_crashed:
    cache.unlink()
    os._exit(0)
stops = torch.zeros(1)
while not stops:
    model(torch.ones(1)).backward()
    stops += os.path.exists("crash")
    dist.all_reduce(stops)
    time.sleep(0.01)
if dist.get_rank() == 1:
    os.kill(os.getpid(), signal.SIGKILL)
time.sleep(3600)  # like a rank that waits for a dead peer with NCCL
"""
JOINS = """
import itertools, pathlib, signal, time, torch, torch.distributed as dist

dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
with model.join():
    for step in itertools.count(1) if rank else range(1, 4):
        model(torch.ones(1)).backward()
        optimizer.step()
        print(step, file=open(f"steps-{rank}", "a"))
        time.sleep(0.01)
        if signals:
            break
pathlib.Path(f"signals-{rank}").write_text(str(len(signals)))
"""
FAILS_TO_SAVE = """
import os, pathlib, signal, sys, time, torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
while not signals:
    model(torch.ones(1)).backward()
    optimizer.step()
    time.sleep(0.01)
if dist.get_rank() == 0:
    pathlib.Path("saving").touch()
    exec(sys.argv[1])
dist.barrier()
"""
STARTS_ITS_TRAINING = """
import os, pathlib, signal, time

signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
if child := os.fork():
    os.waitpid(child, 0)
else:
    pathlib.Path("ready").touch()
    while not signals:
        time.sleep(0.02)
    pathlib.Path("saved").touch()
"""


def start(job, source, *argv, workers=2, processes=1, grace=60, resumes=True, options=()):
    (job.directory / "train.py").write_text(source)
    program = {"script": "train.py", "ddp": True, "argv": list(argv)}
    if resumes:
        program |= {"resumes": True, "savesOnSigterm": True}
    spec = {
        "program": program,
        "aggregation": {"workers": workers, "backupWorkers": 0},
        "training": {},
        "worker": {"processes": processes},
        "runPolicy": {"suspendGraceSeconds": grace},
    }
    job.manifest.write_text(yaml.safe_dump(job_document({"name": job.name}, spec)))
    return job.start(*options)


def program(name):
    return (PROGRAMS / name).read_text()


def steps(job, rank=0):
    log = job.directory / f"steps-{rank}"
    return list(map(int, log.read_text().split())) if log.exists() else []


def train_more(job, count):
    """Wait until the job has counted some steps, so that the next eviction follows training."""
    target = len(steps(job)) + count
    job.wait(lambda: len(steps(job)) >= target)
    job.wait_for_iteration(job.traced_iterations() + 1)
    job.wait(lambda: job.iteration > job.status.group.iteration)  # the engine decides by the status


def end_training(job):
    """Name a last step that no rank has reached, as the ranks read that file at different moments."""
    pause = job.directory / "pause-in-evaluation"
    pause.touch()
    job.wait((job.directory / "paused-in-evaluation").exists)
    (job.directory / "last-step").write_text(str(len(steps(job)) + 1))
    pause.unlink()


def agents(job):
    """Return the running processes of the workers, by rank."""
    started = re.findall(r"worker (\d+) [^\n]*? as process (\d+)", job.home.events_file.read_text())
    running = job.processes()
    return {int(worker): running[int(pid)] for worker, pid in started if int(pid) in running}


def evict(job, worker, meanwhile=lambda: None):
    """Tell one worker to stop, and wait until it has exited."""
    job.wait(lambda: len(agents(job)) == 2 and not job.status.group.awaits_start)
    old = agents(job)
    job.kill(old[worker].pid, signal.SIGTERM)
    meanwhile()
    job.wait(lambda: not old[worker].is_running())


def assert_no_step_was_repeated(job, ranks=2):
    expected = list(range(1, len(steps(job)) + 1))
    assert [steps(job, rank) for rank in range(ranks)] == [expected] * ranks, job.explain()


def evict_and_stop(job, ranks=2):
    train_more(job, 5)
    evict(job, 1)
    train_more(job, 5)
    job.interrupt()
    assert job.finish() == 130, job.explain()
    assert_no_step_was_repeated(job, ranks)
    assert mentions(job.output, "does not count against backoffLimit", "worker 1", "terminated externally")
    assert "warning: NoSigtermHandler" not in job.output
    assert "SaveFailed" not in job.output
    assert "as plain DDP" not in job.explain()


LEAVES_A_DAEMON = """
import os, pathlib, subprocess
daemon = subprocess.Popen(["sleep", "300"], start_new_session=True)
pathlib.Path(f"daemon-{daemon.pid}").touch()
print("rank", os.environ["RANK"], "has a checkpoint:", os.path.exists("checkpoint.pt"))
"""


def test_after_an_exception_the_ranks_restart_inside_their_workers(job):
    start(job, LEAVES_A_DAEMON + program("stopped_loop.py"))
    job.wait((job.directory / "checkpoint.pt").exists)
    workers = agents(job)
    daemons = [psutil.Process(int(path.name.split("-")[1])) for path in job.directory.glob("daemon-*")]
    (job.directory / "crash-1").touch()
    job.wait(lambda: "TrainingResumed" in job.output)

    assert agents(job) == workers
    assert [daemon.is_running() for daemon in daemons] == [False, False]
    assert mentions(job.output, "restart 1 of at most 6", "worker 1 (attempt 1)", "a passing error")
    (log,) = job.directory.glob("**/worker-1-2-0.log")
    log.with_name("worker-1-3-0.log").write_text("the output of a replacement that has not taken over")
    for rank in "01":
        latest = job.call("logs", job.name, "--local", "--rank", rank).stdout
        assert ("checkpoint: True" in latest, "checkpoint: False" in latest) == (True, False)
    previous = job.call("logs", job.name, "--local", "--rank", "1", "--previous").stdout
    assert ("a passing error" in previous, "checkpoint: True" in previous) == (True, False)
    end_training(job)
    assert job.finish() == 0, job.explain()
    assert f"logs {job.name} --local --state-dir {job.state} --all" in " ".join(job.output.split())
    assert "worker 1 (attempt 2) exited with code 0" in job.call("events", job.name, "--local").stdout
    explanation = job.call("explain", job.name, "--local").stdout
    assert "worker 1: 1 crash" in explanation
    assert "1 restart of all workers" in explanation
    for path in job.directory.glob("daemon-*"):
        assert not psutil.pid_exists(int(path.name.split("-")[1])), "nor do they outlive the job"


def test_a_restart_after_the_last_step_does_not_warn_that_ddp_is_unused(job):
    start(job, FAILS_AFTER_TRAINING)
    job.wait(lambda: job.status.begun)
    (job.directory / "enough").touch()
    assert job.finish() == 0, job.explain()
    assert ("WorkersRestarted" in job.output, "DdpNotUsed" in job.output) == (True, False)


@pytest.mark.parametrize(("workers", "processes"), [(2, 1), (1, 2)])
def test_a_hard_crash_leaves_no_shared_memory_and_the_restart_waits_for_no_blocked_rank(
    job, workers, processes
):
    name = f"cache-{uuid.uuid4().hex[:8]}-"
    start(
        job,
        KEEPS_A_CACHE,
        name,
        workers=workers,
        processes=processes,
        grace=3600,
        options=["--set", "runPolicy.backoffLimit=1"],
    )
    job.wait(lambda: job.status.begun)
    (job.directory / "crash").touch()
    assert job.finish() == 0, job.explain()
    assert (job.status.group.restarts, list(Path("/dev/shm").glob(f"{name}*"))) == (1, [])


def test_after_a_hang_the_blocked_ranks_are_killed_and_their_workers_stay(job):
    start(job, program("stopped_loop.py"), options=["--set", "runPolicy.hangTimeoutSeconds=10"])
    train_more(job, 5)
    workers = agents(job)
    (job.directory / "pause-in-evaluation").touch()
    job.wait(lambda: job.status.group.started_at is not None)
    (job.directory / "pause-in-evaluation").unlink()
    job.wait(lambda: "TrainingResumed" in job.output)
    assert (agents(job), "SaveFailed" in job.output) == (workers, False)


def test_an_eviction_and_ctrl_c_cost_a_plain_loop_no_step(job):
    evict_and_stop(start(job, program("stopped_loop.py"), options=["--standalone"]))
    assert torch.load(job.directory / "checkpoint.pt")[0] == steps(job)[-1]


@pytest.mark.parametrize(
    ("kind", "processes"), [("ddp", 2), pytest.param("fsdp", 1, marks=needs_fsdp2_on_cpu), ("manual", 1)]
)
def test_that_holds_with_accumulation_however_the_gradients_are_exchanged(job, kind, processes):
    start(job, program("stopped_loop.py"), "--kind", kind, "--micro-batches", "2", processes=processes)
    evict_and_stop(job, ranks=2 * processes)


def test_the_trainer_saves_the_last_step_with_the_random_state_of_every_rank(job):
    pytest.importorskip("transformers", minversion="5.0")
    evict_and_stop(start(job, with_recipe(program("stopped_trainer.py"), "trainer")))
    checkpoints = list((job.directory / "out").glob("checkpoint-*"))
    assert len(checkpoints) == 2
    assert job.directory / f"out/checkpoint-{steps(job)[-1]}" in checkpoints
    for checkpoint in checkpoints:
        names = {path.name for path in checkpoint.iterdir()}
        assert names >= {"trainer_state.json", "rng_state_0.pth", "rng_state_1.pth"}


def evict_while_paused(job, worker, place, *, until_signalled=False):
    pause = job.directory / f"pause-in-{place}"
    paused = job.directory / f"paused-in-{place}"
    paused.unlink(missing_ok=True)
    pause.touch()
    job.wait(paused.exists)

    def resume():
        if until_signalled:
            job.wait(lambda: job.explain().count("no step ended within 40 s") >= 2)
            job.wait((job.directory / f"signalled-in-{place}").exists)
        pause.unlink()

    evict(job, worker, resume)


def test_ten_evictions_leave_the_weights_of_an_undisturbed_run(jobs):
    choose = random.Random(0)
    job = start(jobs(), program("stopped_loop.py"))
    moments = ["save", "evaluation", "long evaluation", "start", *["training"] * 6]
    choose.shuffle(moments)
    for moment in moments:
        worker = choose.randrange(2)
        if moment != "start":
            train_more(job, choose.randrange(1, 30))
        if moment in ("start", "training"):
            evict(job, worker)
        else:
            evict_while_paused(job, worker, moment.split()[-1], until_signalled=moment.startswith("long"))
    last_step = str(len(steps(job)) + 50)
    (job.directory / "last-step").write_text(last_step)
    assert job.finish() == 0, job.explain()
    assert job.output.count("WorkersRestarted") == 10
    assert_no_step_was_repeated(job)

    undisturbed = jobs()
    (undisturbed.directory / "last-step").write_text(last_step)
    assert start(undisturbed, program("stopped_loop.py")).finish() == 0, undisturbed.explain()
    weights = [torch.load(each.directory / "checkpoint.pt")[1] for each in (job, undisturbed)]
    torch.testing.assert_close(*weights, rtol=0, atol=0)


def test_a_stop_needs_no_aggregator_and_is_not_taken_for_the_end_of_the_script(job):
    start(job, program("stopped_loop.py"), resumes=False)
    train_more(job, 5)
    job.kill(job.aggregator_pid())
    job.kill(agents(job)[0].pid, signal.SIGTERM)
    assert job.finish() == 1, job.explain()
    assert mentions(job.output, "worker 0", "terminated externally", "program.resumes")
    assert_no_step_was_repeated(job)
    assert torch.load(job.directory / "checkpoint.pt")[0] == steps(job)[-1]


def test_a_rank_without_a_handler_is_named_and_the_other_still_saves(job):
    start(job, WITHOUT_OPTIMIZER)
    job.wait(lambda: mentions(job.output, "NoSigtermHandler", "savesOnSigterm", "rank 1"))
    job.interrupt()
    assert job.finish() == 130, job.explain()
    # Rank 1 ends after its backward pass, before it logs the step.
    assert int((job.directory / "saved").read_text()) == steps(job, 0)[-1] == steps(job, 1)[-1] + 1


def test_a_save_that_fails_is_reported(job):
    (job.directory / "saved").mkdir()
    start(job, WITHOUT_OPTIMIZER)
    train_more(job, 5)
    job.kill(agents(job)[1].pid, signal.SIGTERM)
    job.wait(lambda: "WorkersRestarted" in job.output)
    job.wait(lambda: mentions(job.output, "SaveFailed", "rank 0", "IsADirectoryError"))


@pytest.mark.parametrize(
    ("save", "grace", "cause"),
    [
        ("raise OSError(28, 'No space left')", 60, "No space left"),
        ("os.kill(os.getpid(), signal.SIGKILL)", 60, "SIGKILL"),
        ("sys.exit(3)", 60, "with code 3"),
        ("time.sleep(300)", 5, "suspendGraceSeconds (5)"),
    ],
)
def test_a_failed_save_after_ctrl_c_is_in_the_events_the_summary_and_explain(job, save, grace, cause):
    start(job, FAILS_TO_SAVE, save, grace=grace)
    job.wait(lambda: job.iteration > 0)
    job.interrupt()
    assert job.finish() == 130, job.explain()
    events, _, summary = " ".join(job.output.split()).partition("the job is suspended")
    for text in (events, summary, job.call("explain", job.name, "--local").stdout):
        assert mentions(text, "not have saved", cause), job.explain()
    assert "warning: SaveFailed" in events
    assert "no step is lost" not in job.output


def test_a_save_that_a_second_ctrl_c_kills_is_reported(job):
    start(job, FAILS_TO_SAVE, "time.sleep(300)")
    job.wait(lambda: job.iteration > 0)
    job.interrupt()
    job.wait((job.directory / "saving").exists)
    job.interrupt()
    assert job.finish() == 130, job.explain()
    for text in (job.output, job.call("explain", job.name, "--local").stdout):
        assert mentions(text, "SaveFailed", "was killed")


def test_a_rank_that_waits_in_join_gets_its_signal_too(job):
    start(job, JOINS)
    job.wait(lambda: len(steps(job, 1)) > 10)
    job.interrupt()
    assert job.finish() == 130, job.explain()
    assert [(job.directory / f"signals-{rank}").read_text() for rank in range(2)] == ["1", "1"]


def test_a_script_that_only_starts_the_training_process_shares_the_signal_with_it(job):
    start(job, STARTS_ITS_TRAINING, workers=1, grace=20)
    job.wait((job.directory / "ready").exists)
    job.interrupt()
    assert job.finish() == 130, job.explain()
    assert (job.directory / "saved").exists()


def test_the_other_workers_log_nothing_about_the_store_when_worker_0_fails(job):
    source = "import os, time; time.sleep(3 if os.environ['RANK'] == '0' else 300); raise ValueError"
    assert start(job, source, resumes=False).finish() == 1
    assert "TCPStore" not in job.home.worker_log(1, 1, 0).read_text()


def test_a_script_that_does_not_resume_refuses_its_suspension_and_finishes(job):
    start(job, TRAINS_UNTIL_TOLD, resumes=False).wait(lambda: job.iteration > 0)
    suspended = job.call("suspend", job.name, "--local")
    assert mentions(" ".join(suspended.stdout.split()), "SuspendRefused", "Ctrl-C", "--script-resumes")
    assert suspended.returncode == 1
    job.wait(lambda: job.status.suspend_refused)
    scaled = job.call("scale", job.name, "--local", "--workers", "3")
    assert "keep the sum at 2" in " ".join(scaled.stderr.split())
    (job.directory / "enough").touch()
    assert job.finish() == 0, job.explain()
    assert (job.status.phase, job.status.ranks[0].attempts) == ("Succeeded", 1)
