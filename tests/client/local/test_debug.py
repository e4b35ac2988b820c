"""`backupsync run --debug` on a terminal, and breakpoints in other runs."""

import os
import select
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from functools import partial

import forked_python
import pytest
from message_facts import mentions
from real_jobs.local_job import LocalJob
from safetensors.torch import load_file
from typer.testing import CliRunner

from backupsync.runtime.exit_codes import NO_DEBUGGER
from backupsync_aggregator.tensors.learning_rate import pace_by
from backupsync_client.cli.app import app
from backupsync_client.cli.validation import read_job
from backupsync_client.local.debug_run import debug_job
from backupsync_client.local.events import read_events
from backupsync_client.local.processes import error_output

PLACES = ["import", "init", "model", "dataset", "collate", "loss", "getitem", "evaluate"]
TIMEOUT_SECONDS = 0.1
DEMANDING = {
    "aggregation": {
        "backupWorkers": 1,
        "shards": 2,
        "mirrorShards": True,
        "adaptiveWait": True,
        "overlapForward": True,
        "choose": "Adapt",
        "belowQuorum": {"policy": "Shrink", "minimum": 2, "deadlineSeconds": TIMEOUT_SECONDS},
        "wire": {
            "heartbeatSeconds": 0.05,
            "timeoutSeconds": TIMEOUT_SECONDS,
            "stallSeconds": TIMEOUT_SECONDS,
        },
    },
    "training": {
        "minBatchSize": 2,
        "loader": {"workers": 2},
        "evaluation": {"everyIterations": 10, "deadlineSeconds": TIMEOUT_SECONDS},
    },
    "checkpoint": {"path": "out", "best": {"metric": "bias", "direction": "Minimize"}},
    "worker": {"processes": 2},
    "stragglers": {"mode": "Enforce"},
    "runPolicy": {"activeDeadlineSeconds": TIMEOUT_SECONDS},
}


class Terminal:
    """A debug run on a pseudo-terminal."""

    def __init__(self, job, *python_options, **environment):
        self.job = job
        self.unread = ""
        self.descriptor, child_end = os.openpty()
        if python_options:
            popen = partial(subprocess.Popen, preexec_fn=lambda: log_in(child_end))
        else:
            streams = dict.fromkeys(("stdin", "stdout", "stderr"), child_end)
            popen = partial(forked_python.Popen, start_new_session=True, **streams)
        job.engine = popen(
            [sys.executable, *python_options, "-m", "backupsync", "run", "--debug", "job.yaml"],
            cwd=job.directory,
            env=os.environ | {"BACKUPSYNC_HOME": str(job.state), "TERM": "dumb"} | environment,
        )
        os.close(child_end)

    def expect(self, text):
        """Return the output before `text`."""
        self.job.wait(lambda: text in self._read())
        before, _, self.unread = self.unread.partition(text)
        self.job.processes()
        return before

    def send(self, keys):
        os.write(self.descriptor, keys.encode())

    def ask(self, command):
        self.send(f"{command}\n")
        return self.expect("(Pdb) ")

    def finish(self):
        self.job.wait(lambda: self._read() is not None and self.job.engine.poll() is not None)
        self.job.wait_until_nothing_is_left()
        self._read()
        return self.job.engine.returncode

    def _read(self):
        with suppress(OSError), self.job.output_file.open("ab") as transcript:
            while select.select([self.descriptor], [], [], 0)[0]:
                data = os.read(self.descriptor, 1 << 16)
                transcript.write(data)
                self.unread += data.decode(errors="replace")
        return self.unread


def log_in(terminal):
    os.login_tty(terminal)
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # a test run in the background inherits SIG_IGN


@pytest.fixture
def debug():
    with ExitStack() as stack:

        def start(*arguments, **environment):
            terminal = Terminal(*arguments, **environment)
            stack.callback(os.close, terminal.descriptor)
            return terminal

        yield start


def test_pdb_stops_in_every_part_of_a_program_for_longer_than_any_timeout(visited, debug):
    job = visited(**DEMANDING)
    terminal = debug(job, PLACES=" ".join(PLACES))
    for place in PLACES:
        terminal.expect("(Pdb) ")
        assert f"('{place}', {job.engine.pid})" in terminal.ask("p place, os.getpid()")
        job.engine.send_signal(signal.SIGSTOP)  # as a debugger that suspends all threads
        time.sleep(3 * TIMEOUT_SECONDS)
        job.engine.send_signal(signal.SIGCONT)
        terminal.send("continue\n")
    assert terminal.finish() == 0, job.output
    assert mentions(terminal.unread, "Succeeded after 20 iterations", "bias")
    assert job.output.count("loss of worker 0.1") == 20 * 2
    assert job.output.count("evaluate of worker 0.1") == 2
    assert "WARNING" not in job.output
    assert not job.state.exists()
    assert not (job.directory / "out").exists()


@pytest.mark.parametrize("place", ["import", "getitem", "evaluate"])
def test_quitting_the_debugger_ends_the_run(visited, debug, place):
    terminal = debug(visited(), PLACES=place)
    terminal.expect("(Pdb) ")
    terminal.send("quit\n")
    if sys.version_info >= (3, 14):
        terminal.expect("[y/n] ")
        terminal.send("y\n")
    assert terminal.finish() == 130
    assert "Traceback" not in terminal.unread


@pytest.mark.parametrize(("ending", "code"), [("Ctrl-C", 130), ("killed", -9), ("aggregator killed", 2)])
def test_an_interrupted_run_leaves_no_process(job, debug, ending, code):
    terminal = debug(job.write(program={"args": {"step_seconds": 0.1}}, training={"iterations": 10**6}))
    terminal.expect("tiny: iteration")
    if ending == "Ctrl-C":
        terminal.send("\x03")
    else:
        job.kill(job.engine.pid if ending == "killed" else job.aggregator_pid())
    assert terminal.finish() == code
    assert "Traceback" not in terminal.unread


@pytest.mark.parametrize("place", ["init", "getitem", "loss", "evaluate"])
def test_the_first_error_ends_the_run_with_the_programs_own_traceback(visited, place):
    job = visited().start("--debug", PLACES=place, ACTION="raise")
    assert job.finish() == 1
    _, traceback = job.output.split("Traceback (most recent call last):\n")
    assert "debugged_program.py" in traceback.splitlines()[0]
    assert f"EOFError: planted in {place}" in traceback


@pytest.mark.parametrize(
    "method",
    [
        "Tiny.collate = lambda self, examples: examples[6] and torch.utils.data.default_collate(examples)",
        "Tiny.loss = lambda self, model, batch: model(batch[0][6]).sum()",
    ],
    ids=["collate", "loss"],
)
def test_an_error_in_a_short_mini_batch_ends_the_run_and_names_drop_last(job, method):
    job.write(training={"batchSize": 7, "iterations": None, "epochs": 1})
    with (job.directory / "tiny.py").open("a") as program:
        program.write(method)
    assert job.run("--debug") == 1, job.output
    assert "IndexError" in job.output
    assert mentions(job.output, "of 7 examples", "spec.training.loader.dropLast")


@pytest.mark.skipif(sys.version_info[:3] == (3, 13, 0), reason="this pdb rejects the options of a module")
def test_a_debugger_that_starts_the_module_has_breakpoints_and_a_post_mortem(visited, debug):
    job = visited({"crashes": True}, aggregation={"overlapForward": True})
    lines = (job.directory / "debugged_program.py").read_text().splitlines()
    terminal = debug(job, "-m", "pdb")
    terminal.expect("(Pdb) ")
    terminal.ask(f"tbreak debugged_program.py:{lines.index('        Visited.steps += 1') + 1}")
    assert "loss()" in terminal.ask("continue")
    assert "post mortem" in terminal.ask("continue")
    assert "(3, True)" in terminal.ask("p self.steps, bool(model(batch).isfinite().all())")


def test_a_finished_job_gives_its_weights_and_stays_untouched(job):
    def files():
        return {file: file.read_bytes() for file in job.state.rglob("*") if file.is_file()}

    assert job.write().run() == 0
    before = files()
    with (job.directory / "tiny.py").open("a") as program:
        program.write("Tiny.evaluate = lambda self, model: print(model.bias.item()) or {'mse': 0}")
    job.write(checkpoint={"from": {"job": "tiny"}}, training={"optimizer": {"name": "SGD", "lr": 1e-30}})
    assert job.run("--debug", "--replace") == 0, job.output
    assert str(load_file(job.home.checkpoints / "model.safetensors")["bias"].item()) in job.output
    assert files() == before


@pytest.mark.parametrize(
    ("place", "action"),
    [
        ("loss", "breakpoint"),
        ("import", "breakpoint"),
        ("getitem", "swallow"),
        ("evaluate", "swallow"),
        ("dataloader", "breakpoint"),
        ("getitem", "set_trace"),
        ("loss", "set_trace"),
        ("evaluate", "set_trace"),
    ],
)
def test_a_breakpoint_ends_an_ordinary_run_and_names_the_option(visited, place, action):
    loader = {"workers": int(place == "getitem")}
    job = visited(training={"loader": loader, "evaluation": {"everyIterations": 5}})
    assert job.start(PLACES=place, ACTION=action).finish() == 1, job.explain()
    (failure,) = (condition for condition in job.status.conditions if condition.type == "Failed")
    assert "backupsync run --debug" in failure.message
    assert [event.reason for event in read_events(job.home.events_file)].count("Started") == 3


def test_pythonbreakpoint_is_respected(visited):
    assert visited().start(PLACES="loss", PYTHONBREAKPOINT="0").finish() == 0


def test_an_earlier_traceback_in_the_log_does_not_hide_a_breakpoint():
    log = f"Traceback (most recent call last):\nKeyError\n00:00:01.000 ERROR worker 0: pdb, {NO_DEBUGGER}\n"
    assert error_output(log) == f"pdb, {NO_DEBUGGER}"


@pytest.mark.parametrize("length", [{"iterations": 20}, {"iterations": None, "examples": 640}])
def test_the_schedule_has_as_many_steps_as_in_the_job(tmp_path, length):
    manifest = LocalJob(tmp_path, "tiny").write(aggregation={"workers": 4}, training=length).manifest
    spec = debug_job(read_job(manifest)).spec
    assert pace_by(spec.training, spec.reference_workers, 1).steps == 20


def test_a_debug_run_uses_neither_the_jobs_store_nor_its_port(tmp_path):
    wire = {"transport": "Tcp", "port": 5555}
    job = LocalJob(tmp_path, "tiny").write(aggregation={"wire": wire}, checkpoint={"path": "s3://bucket/run"})
    spec = debug_job(read_job(job.manifest)).spec
    assert (spec.store_urls, spec.aggregation.wire.transport) == ({}, "Ipc")


@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        ("--workers 2 tiny.py", ["Program", "DDP", "torchrun"]),
        ("--resume job.yaml", ["--resume", "checkpoint.from.job=tiny"]),
        ("--replay trace.jsonl job.yaml", ["--replay", "trace.jsonl"]),
    ],
)
def test_what_cannot_be_debugged_is_refused(tmp_path, monkeypatch, arguments, facts):
    monkeypatch.chdir(LocalJob(tmp_path, "tiny").write().directory)
    done = CliRunner().invoke(app, ["run", "--debug", *arguments.split()])
    assert done.exit_code == 2
    assert "--debug" in done.stderr
    assert mentions(done.stderr, *facts)
