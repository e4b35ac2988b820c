"""Training scripts, run end to end like a user runs them."""

import signal

import pytest
from message_facts import mentions

pytestmark = pytest.mark.usefixtures("_commands_in_this_process")

HEAD = """
import atexit, os, signal, sys, threading, time, pathlib, torch
from backupsync import join
from torch.utils.data import DataLoader

HERE = pathlib.Path(__file__).parent

def wait_for(name):
    while not (HERE / name).exists():
        time.sleep(0.02)
"""
LOOP = """
with join() as session:
    model = session.attach(torch.nn.Linear(4, 1))
    for step in session:
        session.push(model(torch.randn(8, 4)).square().mean())
"""


def write(job, text, workers=1, program=None, **sections):
    (job.directory / "train.py").write_text(HEAD + text)
    program = {"entrypoint": None, "script": "train.py"} | (program or {})
    return job.write(program=program, **({"aggregation": {"workers": workers}} | sections))


def reasons(job):
    return sorted(remark["reason"] for remark in job.report["remarks"])


@pytest.mark.integration
def test_the_job_waits_for_the_script_its_threads_and_its_atexit_functions(threaded_job):
    text = f"""
import argparse
parser = argparse.ArgumentParser()
parser.add_argument("--name", required=True)
name = parser.parse_args().name
warm = torch.nn.Linear(1, 1)
for _ in range(5):
    warm(torch.ones(1)).backward()
{LOOP}
    wait_for("go")
    tuning = torch.optim.SGD(model.parameters(), lr=0.1)
    model(torch.ones(4)).backward()
    tuning.step()

def upload():
    wait_for("upload")
    (HERE / name).write_text(session.args["text"])

threading.Thread(target=upload).start()
atexit.register(lambda: (HERE / "uploaded").write_text((HERE / name).read_text()))
"""
    job = write(threaded_job, text, program={"argv": ["--name", "a b"], "args": {"text": "done"}}).start()
    job.wait(lambda: any(member.after_loop for member in job.status.members))
    assert (job.status.phase, job.status.trained) == ("Running", True)
    (job.directory / "go").touch()
    (job.directory / "upload").touch()
    assert job.finish() == 0
    assert (job.directory / "uploaded").read_text() == "done"
    assert reasons(job) == []


@pytest.mark.parametrize(
    ("rest", "sections", "expected"),
    [
        ("raise OSError('disk full')", {}, "OSError: disk full"),
        ("os.kill(os.getpid(), signal.SIGKILL)", {}, signal.SIGKILL.name),
        ("wait_for('never')", {"runPolicy": {"afterLoopSeconds": 0.2}}, "ScriptTimedOut"),
        ("        if step.iteration == 19: break\n    sys.exit('no result')", {}, "no result"),
    ],
)
def test_a_script_that_fails_after_its_loop_fails_the_job_and_keeps_the_model(job, rest, sections, expected):
    assert write(job, LOOP + rest, **sections).run("-q") == 1
    assert expected in job.output
    assert "the model and the checkpoint are kept" in job.output
    assert job.call("get-model", job.name, "--local", "--out", "fetched").returncode == 0
    assert (job.directory / "fetched" / "model.safetensors").exists()


def test_a_failure_after_break_counts_even_if_the_aggregator_reads_the_last_gradient_late(job):
    text = """
with join() as session:
    model = session.attach(torch.nn.Linear(4, 1))
    for step in session:
        if step.iteration == 19:
            wait_for("frozen")
        session.push(model(torch.randn(8, 4)).square().mean())
        if step.iteration == 19:
            break
    sys.exit("no result")
"""
    write(job, text).start().wait_for_iteration(19)
    aggregator = job.aggregator_pid()
    job.kill(aggregator, signal.SIGSTOP)
    (job.directory / "frozen").touch()
    job.wait(lambda: job.worker_pid(0) is None)
    job.kill(aggregator, signal.SIGCONT)
    assert job.finish() == 1
    assert "the model and the checkpoint are kept" in job.output


def test_a_process_that_fails_after_its_loop_lets_the_others_finish(job):
    rest = """
if session.process == 1:
    (HERE / "pid").write_text(str(os.getpid()))
    (HERE / "failing").touch()
    sys.exit(3)
wait_for("failing")
while os.path.exists("/proc/" + (HERE / "pid").read_text()):
    time.sleep(0.02)
(HERE / "saved").touch()
"""
    assert write(job, LOOP + rest, worker={"processes": 2}).run("-q") == 1
    assert mentions(job.output, "process 1", "code 3")
    assert (job.directory / "saved").exists()


def test_script_warnings_appear_in_the_summary_and_the_status(job):
    text = """
def noisy(examples):
    return torch.stack(examples) + torch.randn(8, 4), torch.stack(examples)[:, 0]

with join() as session:
    seeded = torch.Generator().manual_seed(42)
    loader = iter(DataLoader(torch.randn(320, 4), 8, shuffle=True, generator=seeded, collate_fn=noisy))
    backbone = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout()).eval()
    model = session.attach(torch.nn.Sequential(backbone, torch.nn.Linear(4, 1)))
    optimizer = torch.optim.Adam(model.parameters())
    for step in session:
        session.push(model(next(loader)[0]).square().mean())
optimizer.state_dict()
"""
    assert write(job, text, 2, {"args": {"width": 64}, "argv": ["--fast"]}).run("-q") == 0
    expected = ["ArgsNotRead", "ArgvNotRead", "OptimizerIgnored", "SameMiniBatches", "TrainsInEvalMode"]
    assert reasons(job) == expected
    assert sorted(remark.reason for remark in job.status.progress.remarks) == expected
    assert all(remark["fact"] in job.output for remark in job.report["remarks"])


def test_identical_data_slices_and_the_scripts_own_args_are_reported(job):
    text = "data = torch.randn(20, 8, 4)\n" + LOOP.replace("torch.randn(8, 4)", "data[step.iteration]")
    assert (
        write(job, text + "def keep(self, args): self.args = args", 2, {"args": {"width": 64}}).run("-q") == 0
    )
    assert reasons(job) == ["ArgsNotRead", "SameMiniBatches"]


def test_a_rejected_command_line_fails_the_job_at_once_with_its_message(job):
    text = "import argparse; argparse.ArgumentParser().parse_args()"
    assert write(job, text, program={"argv": ["--widht", "4"]}).run("-q") == 1
    assert "error: unrecognized arguments: --widht 4" in job.output
    assert job.status.ranks[0].attempts == 1


@pytest.mark.integration
def test_training_before_the_join_is_reported_until_the_script_joins(threaded_job):
    text = "for _ in range(3):\n    torch.nn.Linear(1, 1)(torch.ones(1)).backward()\nwait_for('go')"
    job = write(threaded_job, text + LOOP).start()
    job.wait(lambda: "TrainsWithoutJoining" in job.status.remarked)
    (job.directory / "go").touch()
    assert job.finish() == 0
    assert (job.status.progress.remarks, reasons(job)) == ((), [])


def test_a_script_that_cannot_join_is_refused_while_it_trains(job):
    text = "import time, torch\nwhile not time.sleep(0.05):\n    torch.ones(1).requires_grad_().backward()"
    (write(job, "").directory / "train.py").write_text(text)
    assert job.run("-q") == 1
    assert "train.py trains but has never joined" in job.output


def test_a_stopped_script_can_tell_that_its_model_is_unfinished(job):
    rest = '(HERE / "succeeded").write_text(str(session.succeeded))'
    write(job, LOOP + rest, training={"iterations": 10**7}).start("-q")
    job.wait_for_iteration(1)
    job.interrupt()
    assert job.finish() == 130
    assert (job.directory / "succeeded").read_text() == "False"
    assert "`if session.succeeded:`" in job.output


def test_a_thread_that_outlives_the_script_is_not_taken_for_a_hang(job):
    wire = {"heartbeatSeconds": 0.5, "timeoutSeconds": 5, "stallSeconds": 5}
    rest = 'threading.Timer(6, (HERE / "uploaded").touch).start()'
    assert write(job, LOOP + rest, aggregation={"workers": 1, "wire": wire}).run("-q") == 0
    assert ((job.directory / "uploaded").exists(), reasons(job)) == (True, [])


def test_threads_of_the_loop_are_awaited_unless_they_are_blocked_forever(job):
    before = """
import concurrent.futures, queue, yaml, backupsync_worker.background_threads

backupsync_worker.background_threads.BLOCKED_SECONDS = 0.3
final, batches = queue.Queue(), queue.Queue(1)

def save():
    model = final.get()
    wait_for("last-line")
    for _ in range(20):
        time.sleep(0.05)
    (HERE / "saved").write_text(yaml.safe_dump(sys.argv[1:] + [type(sys.argv).__name__]))
    raise OSError("upload failed")

threading.Thread(target=save).start()
concurrent.futures.ThreadPoolExecutor(1, "prefetcher").submit(lambda: [batches.put(n) for n in range(9)])
"""
    after = 'final.put(model)\nsession.log(test=1)\n(HERE / "last-line").touch(); OSError().args'
    assert write(job, before + LOOP + after, program={"argv": ["a"], "args": {"unread": 1}}).run("-q") == 0
    assert (job.directory / "saved").read_text() == "- a\n- list\n"
    assert reasons(job) == ["ArgsNotRead", "LoggedAfterTraining", "ScriptCutOff", "ScriptThreadFailed"]
    assert "the thread prefetcher_0 was still blocked" in job.output


def test_a_job_fails_and_keeps_its_model_if_a_script_gets_no_final_parameters(job):
    before = """
from backupsync_worker.training.worker_loop import WorkerLoop

load = WorkerLoop._load
WorkerLoop._load = lambda self, *rest: self._member.inbox.leave is None and load(self, *rest)
"""
    write(job, before + LOOP + '(HERE / "saved").touch()', checkpoint={"path": str(job.directory / "out")})
    assert job.run("-q") == 1
    assert "ScriptFailed" in job.output
    assert "has not received the final parameters" in " ".join(job.output.split())
    assert (job.directory / "out" / "model.safetensors").exists()
    assert not (job.directory / "saved").exists()
