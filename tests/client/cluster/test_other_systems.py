"""The cluster commands need nothing that macOS or Windows lacks, and local jobs there ask for Linux."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from message_facts import mentions

from backupsync.runtime.exit_codes import killed_by

from .cluster_objects import JOB, job_object, pod_object, pod_path

pytestmark = pytest.mark.integration

COMMANDS = """
from backupsync_client.cli import main
for command in sys.argv[1:]:
    sys.argv[1:] = command.split()
    try:
        main()
    except SystemExit as exit:
        print("exit code", exit.code)
"""


@pytest.fixture(params=["win32", "darwin"])
def python(request, tmp_path, kubeconfig):
    project = tmp_path / "project"
    (project / "src").mkdir(parents=True)
    (project / "src" / "train.py").write_text("print('θ é')\n")

    def run(*arguments):
        command = [sys.executable, Path(__file__).with_name("other_system.py"), request.param, *arguments]
        env = os.environ | {"BACKUPSYNC_TARGET": "cluster", "BACKUPSYNC_HOME": str(tmp_path / "state")}
        if request.param == "win32":  # where the default encoding is not UTF-8
            env |= {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONIOENCODING": "cp1252"}
        return subprocess.run(command, cwd=project, env=env, capture_output=True, text=True, check=False)

    return run


def test_the_cluster_commands_work(python, fake):
    fake.put(JOB, job_object("Running"))
    fake.put(pod_path("worker", 0), pod_object("worker", 0))
    fake.write(pod_path("worker", 0), "2026-01-02T03:04:05Z", "loss θ")
    reading = [f"{command} digits" for command in ("status", "events", "explain", "logs --rank 0")]
    reading += ["--version", "--help", "list"]
    done = python(COMMANDS, *reading)  # in a process of their own, since they make its imports lazy
    assert done.stdout.count("exit code 0") == len(reading), done.stderr
    assert "loss θ" in done.stdout
    commands = [
        *(f"{command} digits" for command in ("scale --workers 3", "suspend", "resume", "delete")),
        *("submit --ddp --dry-run src/train.py", "submit --ddp src/train.py", "run --dry-run src/train.py"),
        *("init new --template program", "validate new/job.yaml", "submit new/job.yaml"),
    ]
    done = python(COMMANDS, *commands)
    assert done.stdout.count("exit code 0") == len(commands), done.stderr
    assert JOB not in fake.objects
    assert JOB.replace("digits", "train") in fake.objects


def test_local_jobs_ask_for_linux_and_start_nothing(python, tmp_path):
    local = ("run src/train.py", "run new/job.yaml", "plan new/job.yaml", "delete digits --local")
    done = python(COMMANDS, "init new --template program", *local)
    assert done.stdout.count("exit code 2") == done.stderr.count("WSL") == len(local), done.stderr
    assert mentions(python("import backupsync; backupsync.run('new/job.yaml')").stderr, "Linux", "WSL")
    assert not (tmp_path / "state").exists()


def test_the_signals_of_pods_keep_their_linux_names():
    assert all(f"({each.name})" in killed_by(128 + each) for each in signal.Signals)
