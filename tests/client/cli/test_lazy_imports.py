"""The CLI imports no heavy packages at startup, and needs only the `cluster` extra for a cluster."""

import subprocess
import sys
from importlib.util import find_spec

import pytest
from message_facts import mentions

pytestmark = pytest.mark.integration

HEAVY = ("kubernetes", "torch", "numpy", "zmq", "safetensors", "matplotlib", "aiohttp", "kopf")


def python(text: str) -> subprocess.CompletedProcess:
    command = [sys.executable, "-c", text]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)


def test_startup_imports_no_heavy_package():
    done = python(
        "import sys; import backupsync_client.cli.app, backupsync_client.cluster; "
        f"print(sorted(name for name in {HEAVY!r} if name in sys.modules))"
    )
    assert done.stdout.strip() == "[]", done.stderr


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs lazy imports")
@pytest.mark.parametrize(
    "arguments", [["--help"], ["list", "--local"], ["status", "absent", "--local"]], ids=str
)
def test_a_command_that_only_reads_imports_little_and_collects_no_garbage(arguments, tmp_path, monkeypatch):
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path))
    unused = (
        "backupsync.planner.lifecycle.plan",
        "backupsync_client.local.engine",
        "backupsync_client.cluster.client",
    )
    done = python(
        f"import atexit, gc, sys; sys.argv = ['backupsync', *{arguments!r}]; "
        "from backupsync_client.cli import main; before = gc.get_stats(); "
        f"atexit.register(lambda: print(set({unused!r}) & set(sys.modules), gc.get_stats() == before)); "
        "main()"
    )
    assert "Traceback" not in done.stderr
    assert done.stdout.splitlines()[-1] == "set() True"


@pytest.mark.parametrize("command", ["list", "--help"])
@pytest.mark.skipif(find_spec("kubernetes") is None, reason="the extra `cluster` is not installed")
def test_the_cluster_extra_is_enough(command, tmp_path):
    absent = ("torch", "numpy", "zmq", "safetensors", "matplotlib", "setproctitle", "psutil")
    text = (
        "import sys; "
        f"[sys.modules.__setitem__(name, None) for name in {absent!r}]; "
        f"sys.argv = ['backupsync', {command!r}, '--kubeconfig', {str(tmp_path / 'none')!r}]; "
        "from backupsync_client.cli import main; main()"
    )
    done = python(text)
    assert "which is not installed" not in done.stderr
    if command == "list":
        assert done.returncode == 2
        assert mentions(done.stderr, "no such file", "--kubeconfig")


@pytest.mark.parametrize(
    "call",
    [
        "sys.argv = ['backupsync', 'run', 'job.yaml']; main()",
        "sys.argv = ['backupsync', 'plan', 'job.yaml']; main()",
        "backupsync.run('job.yaml')",
    ],
)
def test_training_without_the_local_extra_names_it_and_starts_nothing(call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path / "state"))
    hide = "import sys, backupsync; from backupsync_client.cli import main; "
    hide += "sys.modules.update(torch=None, cloudpickle=None); "
    python(f"{hide}sys.argv = ['backupsync', 'init', '--template', 'program']; main()")
    done = python(hide + call)
    assert "pip install '.[local]'" in done.stderr
    assert not (tmp_path / "state").exists()


def test_a_missing_kubernetes_client_is_reported_with_a_remedy():
    done = python(
        "import sys; sys.modules['kubernetes'] = None; "
        "sys.argv = ['backupsync', 'list', '--cluster']; from backupsync_client.cli import main; main()"
    )
    assert done.returncode == 2
    assert "pip install '.[cluster]'" in done.stderr
    assert "Traceback" not in done.stderr
